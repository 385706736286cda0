//! Node selectors, affinities, tolerations, topology spread and priority.

use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{FieldError, Json, Status};
use gantry_model::object::Availability;
use gantry_model::spec::{
    Affinity, Bound, Constraint, ConstraintKey, ConstraintOp, ConstraintSet, LabelAffinity, PREFERENCES_MAX, Placement,
    Preference, ServiceAffinityRule, ServiceSpec, TaintEffect, Toleration,
};
use gantry_state::State;
use serde_json::{Value, json};

use super::Input;
use crate::Write;
use crate::priority;

/// The placement of one template.
struct Rules<'a> {
    input: &'a Input<'a>,
    placement: &'a mut Placement,
    errors: Vec<FieldError>,
    warnings: Vec<String>,
}

/// Sets the placement of `spec` from the template.
pub(super) fn apply(write: &mut Write<'_>, input: &Input<'_>, spec: &mut ServiceSpec) -> Result<(), Status> {
    let pod = input.template.at("spec");
    let mut rules = Rules {
        input,
        placement: &mut spec.placement,
        errors: Vec::new(),
        warnings: Vec::new(),
    };
    rules.node_selector(pod);
    rules.node_affinity(pod.at("affinity.nodeAffinity"));
    rules.pod_affinity(pod, "affinity.podAffinity", ServiceAffinityRule::Affinity);
    rules.pod_affinity(pod, "affinity.podAntiAffinity", ServiceAffinityRule::AntiAffinity);
    rules.spread(pod);
    let tolerations = pod.items("tolerations").iter();
    let lasting = tolerations.filter(|toleration| toleration.integer("tolerationSeconds") != Some(0));
    rules.placement.tolerations = lasting.map(toleration).collect();
    rules.node_name(write.state(), pod.text("nodeName"));
    let name = pod.text("priorityClassName");
    match priority::class(write.state(), name) {
        Some(class) => {
            rules.placement.priority = priority::native(class.integer("value").unwrap_or(0));
            rules.placement.priority_class = class.text("metadata.name").to_string();
        }
        None if name.is_empty() => {}
        None => {
            let why = format!("no PriorityClass with name {name} was found");
            return Err(Status::forbidden(input.resource, input.name, why));
        }
    }
    if !rules.errors.is_empty() {
        return Err(Status::invalid(input.resource, input.name, &rules.errors));
    }
    rules.warnings.into_iter().for_each(|warning| write.warn(warning));
    Ok(())
}

/// Returns the attribute that a label of a Node shows.
fn attribute(label: &str) -> ConstraintKey {
    match label {
        "kubernetes.io/hostname" => ConstraintKey::Hostname,
        "kubernetes.io/os" | "beta.kubernetes.io/os" => ConstraintKey::Os,
        "kubernetes.io/arch" | "beta.kubernetes.io/arch" => ConstraintKey::Arch,
        _ => ConstraintKey::NodeLabel(label.to_string()),
    }
}

/// Translates a requirement; `None` if a constraint cannot express it.
fn constraint(key: ConstraintKey, operator: &str, values: &[String]) -> Option<Constraint> {
    // A constraint has no empty values. A label with one is a marker, such as the role of a node.
    let (op, values) = match (operator, values) {
        ("In", [only]) if only.is_empty() => (ConstraintOp::Exists, &[][..]),
        ("NotIn", [only]) if only.is_empty() => (ConstraintOp::Missing, &[][..]),
        ("In", [_]) => (ConstraintOp::Equal, values),
        ("In", _) => (ConstraintOp::In, values),
        ("NotIn", _) => (ConstraintOp::NotIn, values),
        ("Exists", _) => (ConstraintOp::Exists, values),
        ("DoesNotExist", _) => (ConstraintOp::Missing, values),
        ("Gt", _) => (ConstraintOp::Number(Bound::Above), values),
        ("Lt", _) => (ConstraintOp::Number(Bound::Below), values),
        _ => return None,
    };
    let value = values.join(",");
    // A constraint is stored as text.
    Some(Constraint { key, op, value }).filter(|constraint| constraint.to_string().parse().as_ref() == Ok(constraint))
}

fn toleration(toleration: &Value) -> Toleration {
    Toleration {
        key: Some(toleration.text("key").to_string()).filter(|key| !key.is_empty()),
        value: (toleration.text("operator") != "Exists").then(|| toleration.text("value").to_string()),
        effect: match toleration.text("effect") {
            "PreferNoSchedule" => Some(TaintEffect::PreferNoSchedule),
            "NoSchedule" => Some(TaintEffect::NoSchedule),
            "NoExecute" => Some(TaintEffect::NoExecute),
            _ => None,
        },
    }
}

fn weight(term: &Value) -> i32 {
    term.integer("weight")
        .and_then(|weight| i32::try_from(weight).ok())
        .unwrap_or(1)
}

impl Rules<'_> {
    fn warn(&mut self, path: &str, warning: &str) {
        self.warnings.push(format!("{}.{path}: {warning}", self.input.path));
    }

    fn reject(&mut self, path: &str, value: &Value, why: &str) {
        self.errors
            .push(FieldError::invalid(format!("{}.{path}", self.input.path), value, why));
    }

    fn node_selector(&mut self, pod: &Value) {
        let mut wanted: Vec<(String, String)> = pod.string_map("nodeSelector").into_iter().collect();
        if !pod.text("nodeName").is_empty() {
            wanted.push(("kubernetes.io/hostname".to_string(), pod.text("nodeName").to_string()));
        }
        let requirement = |(key, value)| json!({"key": key, "operator": "In", "values": [value]});
        let term = json!({"matchExpressions": wanted.into_iter().map(requirement).collect::<Value>()});
        self.placement.constraints = self.node_term("nodeSelector", &term);
    }

    /// In Kubernetes, a pod with a node name bypasses the scheduler, and with it `NoSchedule` taints and cordons.
    fn node_name(&mut self, state: &State, name: &str) {
        if name.is_empty() {
            return;
        }
        self.placement.tolerations.push(Toleration {
            key: None,
            value: None,
            effect: Some(TaintEffect::NoSchedule),
        });
        if state
            .node_named(name)
            .is_some_and(|node| node.availability != Availability::Active)
        {
            self.warn(
                "nodeName",
                &format!("node {name} is cordoned, so new pods wait until it is uncordoned"),
            );
        }
    }

    fn node_term(&mut self, path: &str, term: &Value) -> Vec<Constraint> {
        let labels = term
            .items("matchExpressions")
            .iter()
            .map(|requirement| (attribute(requirement.text("key")), requirement));
        // The only field that can be selected is the name.
        let fields = term
            .items("matchFields")
            .iter()
            .map(|requirement| (ConstraintKey::Hostname, requirement));
        let mut constraints = Vec::new();
        for (key, requirement) in labels.chain(fields) {
            match constraint(key, requirement.text("operator"), &requirement.strings("values")) {
                Some(constraint) => constraints.push(constraint),
                None => self.reject(path, requirement, "Gantry cannot match these values"),
            }
        }
        constraints
    }

    fn node_affinity(&mut self, affinity: &Value) {
        let path = "affinity.nodeAffinity";
        let terms = affinity.items("requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
        let mut sets: Vec<Vec<Constraint>> = terms.iter().map(|term| self.node_term(path, term)).collect();
        // An empty term matches no node.
        sets.retain(|set| !set.is_empty());
        match sets.as_slice() {
            [] if terms.is_empty() || !self.errors.is_empty() => {}
            [] => self.reject(path, affinity, "no node can match it"),
            [only] => self.placement.constraints.extend_from_slice(only),
            _ => {
                self.placement.alternatives = sets
                    .into_iter()
                    .map(|constraints| ConstraintSet { constraints })
                    .collect()
            }
        }
        for term in affinity.items("preferredDuringSchedulingIgnoredDuringExecution") {
            let constraints = self.node_term(path, term.at("preference"));
            if constraints.len() > 1 {
                self.warn(
                    path,
                    "the weight of a preference is divided among its requirements, which count separately",
                );
            }
            let weight = (weight(term) / i32::try_from(constraints.len().max(1)).unwrap_or(i32::MAX)).max(1);
            let affinities = constraints
                .into_iter()
                .map(|constraint| Affinity { constraint, weight });
            self.placement.affinities.extend(affinities);
        }
    }

    fn pod_affinity(&mut self, pod: &Value, path: &str, required: ServiceAffinityRule) {
        let sign = if required == ServiceAffinityRule::Affinity {
            1
        } else {
            -1
        };
        for term in pod.at(path).items("requiredDuringSchedulingIgnoredDuringExecution") {
            self.pod_term(path, term, required);
        }
        for term in pod.at(path).items("preferredDuringSchedulingIgnoredDuringExecution") {
            self.pod_term(
                path,
                term.at("podAffinityTerm"),
                ServiceAffinityRule::Weight(sign * weight(term)),
            );
        }
    }

    fn pod_term(&mut self, path: &str, term: &Value, rule: ServiceAffinityRule) {
        let is_own = |namespace: &Value| namespace.as_str() == Some(self.input.namespace.as_str());
        self.placement.names_other_namespaces |= term.has("namespaceSelector") || term.has("namespaces");
        if term.has("namespaceSelector") || !term.items("namespaces").iter().all(is_own) {
            if !matches!(rule, ServiceAffinityRule::Weight(_)) {
                return self.reject(
                    path,
                    term,
                    "a required affinity can select only pods of its own namespace in Gantry",
                );
            }
            self.warn(path, "only pods of the same namespace are selected");
        }
        let selector = match LabelSelector::from_json(&self.with_label_keys(term)) {
            Ok(selector) if !selector.is_nothing() => selector.to_string(),
            Ok(_) if rule != ServiceAffinityRule::Affinity => return,
            Ok(_) => return self.reject(path, term, "it selects no pod, so no node can match it"),
            Err(why) => return self.reject(path, term, &why),
        };
        let within = Some(attribute(term.text("topologyKey"))).filter(|key| *key != ConstraintKey::Hostname);
        self.placement
            .label_affinity
            .push(LabelAffinity { selector, within, rule });
    }

    /// Returns the selector of a term with the requirements that follow from the pod's own labels.
    fn with_label_keys(&self, term: &Value) -> Value {
        let mut selector = term.at("labelSelector").clone();
        let labels = self.input.template.at("metadata.labels");
        let mut requirements = selector.items("matchExpressions").to_vec();
        for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let keys = term.strings(list).into_iter().filter(|key| labels[key].is_string());
            requirements.extend(keys.map(|key| json!({"key": key, "operator": operator, "values": [labels[&key]]})));
        }
        if !selector.is_null() {
            selector.set("matchExpressions", requirements);
        }
        selector
    }

    /// The scheduler spreads the replicas of one service, over domains that are nested in the order of the preferences.
    fn spread(&mut self, pod: &Value) {
        let path = "topologySpreadConstraints";
        let mut constraints: Vec<&Value> = pod.items(path).iter().collect();
        constraints.sort_by_key(|constraint| attribute(constraint.text("topologyKey")) == ConstraintKey::Hostname);
        for constraint in constraints {
            let by = attribute(constraint.text("topologyKey"));
            let is_required = constraint.text("whenUnsatisfiable") == "DoNotSchedule";
            // A node without the key is in no domain. Every node has the other attributes.
            if is_required && matches!(by, ConstraintKey::NodeLabel(_)) {
                let has_key = json!({"key": constraint.at("topologyKey"), "operator": "Exists"});
                let has_key = self.node_term(path, &json!({"matchExpressions": [has_key]}));
                self.placement.constraints.extend(has_key);
            }
            let selector = LabelSelector::from_json(constraint.at("labelSelector"));
            if !selector.is_ok_and(|selector| selector.matches_json(self.input.template.at("metadata.labels"))) {
                self.warn(path, "a constraint that does not select the pod itself spreads nothing");
            } else if self.placement.preferences.len() == PREFERENCES_MAX {
                self.reject(
                    path,
                    constraint,
                    &format!("Gantry supports at most {PREFERENCES_MAX} constraints"),
                );
            } else {
                let max_skew = constraint
                    .integer("maxSkew")
                    .and_then(|skew| u32::try_from(skew).ok())
                    .unwrap_or(1);
                self.placement.preferences.push(match is_required {
                    true => Preference::Even { by, max_skew },
                    false => Preference::Spread(by),
                });
            }
        }
        if self.input.resource.kind == "Pod" && !self.placement.preferences.is_empty() {
            self.warn(
                path,
                "only the pods of one workload are spread, so this does not spread a single pod",
            );
        }
    }
}
