//! Pods for the property tests, built by the production translator, and the invariants of their placement.
//!
//! - A required pod affinity has a selected pod in its domain, and a required anti-affinity has none.
//! - A required topology spread keeps its maximum skew among the zones that the pod's node selector allows.
//! - A pod may stay on a node that no longer matches its node selector.
//!
//! Each pod names its rule in labels, so that the checks do not depend on the translator.

use std::collections::BTreeMap;

use gantry_model::object::Node;
use gantry_model::spec::ServiceSpec;
use gantry_scheduler::{Decision, Request, Tenant, may_stay};
use gantry_sim::kubernetes::api;
use proptest::prelude::{Strategy, TestCaseError, prop_assert};
use proptest::sample::select;
use serde_json::{Value, json};

const APPS: &[&str] = &["web", "db", "cache"];
const RULES: &[&str] = &["none", "affinity", "anti-affinity", "preference", "spread"];

/// The app that affinities select.
const SELECTED: &str = "web";

/// Generates the spec of a Deployment.
pub fn any_spec() -> impl Strategy<Value = ServiceSpec> {
    let choices = (
        select(APPS),
        select(RULES),
        select(vec!["zone", "node"]),
        0u64..3,
        0u64..3,
        0u8..5,
    );
    choices.prop_map(|(app, rule, domain, halves, sizes, rare)| {
        let mut pod = placement(app, rule, domain);
        let requests = json!({"cpu": format!("{}m", halves * 500), "memory": format!("{}Mi", sizes * 128)});
        pod["containers"] = json!([{"name": "main", "image": "app:1", "resources": {"requests": requests}}]);
        match rare {
            0 => pod["nodeSelector"] = json!({"zone": "a"}),
            1 => pod["tolerations"] = json!([{"key": "repair", "operator": "Exists"}]),
            2 => pod["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8000}]),
            _ => {}
        }
        let labels = json!({"app": app, "rule": rule, "domain": domain});
        api::translate(json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"namespace": "default", "name": app},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        }))
    })
}

/// Returns the fields of a pod that express a rule.
fn placement(app: &str, rule: &str, domain: &str) -> Value {
    let key = if domain == "zone" {
        "zone"
    } else {
        "kubernetes.io/hostname"
    };
    let term = json!({"labelSelector": {"matchLabels": {"app": SELECTED}}, "topologyKey": key});
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
    let preferred =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 10, "podAffinityTerm": term}]});
    match rule {
        "affinity" => json!({"affinity": {"podAffinity": required}}),
        "anti-affinity" => json!({"affinity": {"podAntiAffinity": required}}),
        "preference" => json!({"affinity": {"podAntiAffinity": preferred}}),
        "spread" => json!({"topologySpreadConstraints": [{
            "labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
        }]}),
        _ => json!({}),
    }
}

/// A placed pod.
struct Pod<'a> {
    request: &'a Request,
    node: &'a Node,
}

impl Pod<'_> {
    fn label(&self, key: &str) -> &str {
        &self.request.spec.template.labels[key]
    }

    /// Whether the other pod is selected by this one's affinity term, and in its domain.
    fn is_near_selected(&self, other: &Self) -> bool {
        let shares_zone = self.label("domain") == "zone" && self.node.labels["zone"] == other.node.labels["zone"];
        other.label("app") == SELECTED && (shares_zone || self.node.id == other.node.id)
    }
}

/// Checks the placements of a batch, if it consists of pods.
pub fn check(nodes: &[Node], requests: &[Request], decisions: &[Decision]) -> Result<(), TestCaseError> {
    let mut pods = Vec::new();
    for (request, decision) in requests.iter().zip(decisions) {
        if let Ok(placed) = &decision.result
            && request.spec.template.labels.contains_key("rule")
        {
            let node = nodes
                .iter()
                .find(|node| node.id == placed.node)
                .expect("a node of the cluster");
            pods.push(Pod { request, node });
        }
    }
    for pod in &pods {
        let mut near = pods.iter().filter(|other| pod.is_near_selected(other));
        let is_satisfied = match pod.label("rule") {
            // The first pod of a group may satisfy its own affinity.
            "affinity" => near.next().is_some(),
            "anti-affinity" => near.all(|other| other.request.replica == pod.request.replica),
            "spread" => is_spread(nodes, &pods, pod),
            _ => true,
        };
        prop_assert!(
            is_satisfied,
            "{} violates its {}",
            pod.request.replica,
            pod.label("rule")
        );
        let mut relabeled = pod.node.clone();
        relabeled.labels.remove("zone");
        prop_assert!(may_stay(&relabeled, &pod.request.spec, Tenant::SHARED).is_ok());
    }
    Ok(())
}

/// Whether the pod's Deployment has at most one pod more in its zone than its app has in any zone. Other Deployments of that app may add
/// pods later, without a constraint.
fn is_spread(nodes: &[Node], pods: &[Pod<'_>], pod: &Pod<'_>) -> bool {
    let has_one_zone = !pod.request.spec.placement.constraints.is_empty();
    let mut of_app: BTreeMap<&str, usize> = nodes.iter().map(|node| (node.labels["zone"].as_str(), 0)).collect();
    let mut own = 0;
    for other in pods.iter().filter(|other| other.label("app") == pod.label("app")) {
        let zone = other.node.labels["zone"].as_str();
        *of_app.entry(zone).or_default() += 1;
        own += usize::from(other.request.service == pod.request.service && zone == pod.node.labels["zone"]);
    }
    has_one_zone || of_app.values().all(|count| own <= count + 1)
}
