//! The placement of a native service, as the affinities, spread constraints and tolerations of a pod.
//!
//! **Invariant:** the required node affinity admits every node that the service can run on. The annotations have the exact constraints.

use gantry_kube_objects::Json;
use gantry_model::Name;
use gantry_model::resource::{LABEL_SERVICE, LabelSelector};
use gantry_model::spec::{
    Affinity, Bound, Constraint, ConstraintKey, ConstraintOp, ConstraintSet, LabelAffinity, LabelSpread, Placement,
    ServiceAffinity, ServiceAffinityRule, TaintEffect, Toleration,
};
use serde_json::{Value, json};

use super::{push, seconds, set_given};
use crate::admission_review::annotations::{self, settings};
use crate::node_terms;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Precedes an attribute of nodes that no label shows, as in `gantry.io/node.role`.
const ATTRIBUTE_PREFIX: &str = "gantry.io/";

pub(super) fn add(pod: &mut Value, placement: &Placement) {
    let Placement {
        constraints,
        alternatives,
        affinities,
        service_affinity,
        label_affinity,
        preferences,
        label_spread,
        tolerations,
        scheduler,
        scheduling_gates,
        gang,
        priority,
        priority_class,
        never_preempts,
        names_other_namespaces,
        max_replicas_per_node,
        strategy,
        volumes,
        rebalance,
        safe_to_move,
        slot_offset,
        ignores_cordon,
        max_unavailable,
        disruption_group,
        shared_budgets,
        // The server derives these from the images and claims.
        image_volumes: _,
        file_shares: _,
        attached_volumes: _,
        claim_access: _,
    } = placement;
    add_required_nodes(pod, constraints, alternatives);
    for Affinity { constraint, weight } in affinities {
        let term = json!({"weight": weight, "preference": {"matchExpressions": [show_constraint(constraint)]}});
        push(pod, &format!("spec.affinity.nodeAffinity.{PREFERRED}"), term);
    }
    for ServiceAffinity { service, within, rule } in service_affinity {
        let term = json!({"labelSelector": select_service(service.as_str())});
        add_pod_term(pod, term, within.as_ref(), *rule);
    }
    for affinity in label_affinity {
        add_label_affinity(pod, affinity);
    }
    for preference in preferences {
        let own = select_service(pod.at("metadata.labels")[LABEL_SERVICE].text(""));
        let shown = show_spread(own, preference.key(), preference.max_skew());
        push(pod, "spec.topologySpreadConstraints", shown);
    }
    for spread in label_spread {
        push(pod, "spec.topologySpreadConstraints", show_label_spread(spread));
    }
    for toleration in tolerations {
        push(pod, "spec.tolerations", show_toleration(toleration));
    }
    if !scheduler.is_empty() {
        pod.set("spec.schedulerName", scheduler.as_str());
    }
    for gate in scheduling_gates {
        push(pod, "spec.schedulingGates", json!({"name": gate}));
    }
    // Only a pod has a priority, not its template.
    let settings = settings! {
        constraints alternatives affinities priority priority_class never_preempts names_other_namespaces gang
        max_replicas_per_node strategy volumes rebalance safe_to_move slot_offset ignores_cordon max_unavailable disruption_group
        shared_budgets
    };
    annotations::add(pod, &["placement"], &settings);
}

/// A node must satisfy one of the terms, so each repeats the common constraints.
fn add_required_nodes(pod: &mut Value, common: &[Constraint], alternatives: &[ConstraintSet]) {
    let path = format!("spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms");
    if alternatives.is_empty() && !common.is_empty() {
        push(pod, &path, show_term(common, &[]));
    }
    for ConstraintSet { constraints } in alternatives {
        push(pod, &path, show_term(common, constraints));
    }
}

fn show_term(common: &[Constraint], own: &[Constraint]) -> Value {
    json!({"matchExpressions": Vec::from_iter(common.iter().chain(own).map(show_constraint))})
}

/// Values that match in any case appear in lower case, so that `GPU` does not pass a policy about `gpu`. A comparison that a
/// selector cannot express appears as `Exists`.
fn show_constraint(constraint: &Constraint) -> Value {
    let Constraint { key, op, value } = constraint;
    let is_integer = value.parse::<i64>().is_ok();
    let (operator, values): (&str, Vec<String>) = match op {
        ConstraintOp::Equal => ("In", vec![value.to_lowercase()]),
        ConstraintOp::NotEqual => ("NotIn", vec![value.to_lowercase()]),
        ConstraintOp::In => ("In", constraint.values().map(str::to_lowercase).collect()),
        ConstraintOp::NotIn => ("NotIn", constraint.values().map(str::to_lowercase).collect()),
        ConstraintOp::InExactly => ("In", constraint.values().map(String::from).collect()),
        ConstraintOp::NotInExactly => ("NotIn", constraint.values().map(String::from).collect()),
        ConstraintOp::Number(Bound::Above) if is_integer => ("Gt", vec![value.clone()]),
        ConstraintOp::Number(Bound::Below) if is_integer => ("Lt", vec![value.clone()]),
        ConstraintOp::Exists | ConstraintOp::Number(_) | ConstraintOp::Version(_) => ("Exists", Vec::new()),
        ConstraintOp::Missing => ("DoesNotExist", Vec::new()),
    };
    let mut shown = json!({"key": label_of(key), "operator": operator});
    shown.set_or_omit("values", values);
    shown
}

/// Returns the label of a Node that shows an attribute. No two attributes have the same one.
fn label_of(key: &ConstraintKey) -> String {
    match key {
        ConstraintKey::Hostname => "kubernetes.io/hostname".to_string(),
        ConstraintKey::Os => "kubernetes.io/os".to_string(),
        ConstraintKey::Arch => "kubernetes.io/arch".to_string(),
        ConstraintKey::NodeLabel(label) if node_terms::attribute(label) == *key && !is_attribute(label) => {
            label.clone()
        }
        ConstraintKey::NodeLabel(_)
        | ConstraintKey::EngineLabel(_)
        | ConstraintKey::NodeId
        | ConstraintKey::Ip
        | ConstraintKey::Role
        | ConstraintKey::Kernel => format!("{ATTRIBUTE_PREFIX}{key}"),
    }
}

fn is_attribute(label: &str) -> bool {
    let name = label.strip_prefix(ATTRIBUTE_PREFIX);
    name.is_some_and(|name| name.parse::<ConstraintKey>().is_ok())
}

fn add_label_affinity(pod: &mut Value, affinity: &LabelAffinity) {
    let LabelAffinity {
        selector,
        namespaces,
        namespace_selector,
        within,
        rule,
    } = affinity;
    let mut term = json!({"labelSelector": show_selector(selector)});
    term.set_or_omit("namespaces", Vec::from_iter(namespaces.iter().map(Name::as_str)));
    let namespace_selector = namespace_selector.as_deref().map(show_selector);
    set_given(&mut term, "namespaceSelector", namespace_selector);
    add_pod_term(pod, term, within.as_ref(), *rule);
}

fn add_pod_term(pod: &mut Value, mut term: Value, within: Option<&ConstraintKey>, rule: ServiceAffinityRule) {
    term.set("topologyKey", label_of(within.unwrap_or(&ConstraintKey::Hostname)));
    let (kind, list, entry) = match rule {
        ServiceAffinityRule::Affinity => ("podAffinity", REQUIRED, term),
        ServiceAffinityRule::AntiAffinity => ("podAntiAffinity", REQUIRED, term),
        ServiceAffinityRule::Weight(weight) => {
            let kind = if weight < 0 { "podAntiAffinity" } else { "podAffinity" };
            let entry = json!({"weight": weight.unsigned_abs(), "podAffinityTerm": term});
            (kind, PREFERRED, entry)
        }
    };
    push(pod, &format!("spec.affinity.{kind}.{list}"), entry);
}

fn show_label_spread(spread: &LabelSpread) -> Value {
    let LabelSpread {
        selector,
        by,
        max_skew,
        min_domains,
        ignores_constraints,
        ignores_taints,
    } = spread;
    let mut shown = show_spread(show_selector(selector), by, *max_skew);
    shown.set_or_omit("minDomains", *min_domains);
    shown.set(
        "nodeAffinityPolicy",
        if *ignores_constraints { "Ignore" } else { "Honor" },
    );
    shown.set("nodeTaintsPolicy", if *ignores_taints { "Ignore" } else { "Honor" });
    shown
}

fn show_spread(selector: Value, by: &ConstraintKey, max_skew: Option<u32>) -> Value {
    let action = if max_skew.is_some() {
        "DoNotSchedule"
    } else {
        "ScheduleAnyway"
    };
    let mut shown = json!({"topologyKey": label_of(by), "maxSkew": max_skew.unwrap_or(1), "whenUnsatisfiable": action});
    shown.set("labelSelector", selector);
    shown
}

fn select_service(name: &str) -> Value {
    json!({"matchLabels": {LABEL_SERVICE: name}})
}

fn show_selector(text: &str) -> Value {
    LabelSelector::parse(text).map_or(Value::Null, |selector| selector.to_json())
}

fn show_toleration(toleration: &Toleration) -> Value {
    let Toleration {
        key,
        value,
        effect,
        duration,
    } = toleration;
    let mut shown = json!({"operator": if value.is_some() { "Equal" } else { "Exists" }});
    let effect = effect.map(|effect| match effect {
        TaintEffect::PreferNoSchedule => "PreferNoSchedule",
        TaintEffect::NoSchedule => "NoSchedule",
        TaintEffect::NoExecute => "NoExecute",
    });
    set_given(&mut shown, "key", key.as_deref());
    set_given(&mut shown, "value", value.as_deref());
    set_given(&mut shown, "effect", effect);
    set_given(&mut shown, "tolerationSeconds", duration.map(seconds));
    shown
}
