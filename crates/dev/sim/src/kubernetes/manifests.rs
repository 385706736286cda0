//! Generators of Kubernetes objects.

use gantry_kube_objects::Json;
use serde_json::{Value, json};

use super::{NAMESPACE, Workload};
use crate::rng::Rng;
use crate::specs::{BEHAVIOR_VARIABLE, Behavior, IMAGE};

/// The `minAvailable` of the Deployment's disruption budget.
pub const AVAILABLE_MIN: usize = 2;
/// The number of pods that the quota allows.
pub const PODS_MAX: usize = 9;
/// The zone that node selectors ask for.
pub const ZONE: &str = "a";

/// Returns a random version of a workload. What Kubernetes does not let a user change depends only on the `seed` of the run.
pub fn workload(workload: Workload, seed: u64, rng: &mut Rng) -> Value {
    let fixed = &mut Rng::new(seed ^ 0xF1ED ^ workload as u64);
    let mut template = template(workload, rng);
    if fixed.one_in(3) {
        // An unreachable node then stops the pod, so that it can be replaced without an operator.
        let toleration = json!({
            "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0,
        });
        template.set("spec.tolerations", json!([toleration]));
    }
    let (api_version, spec) = match workload {
        Workload::Deployment => ("apps/v1", deployment(&template, fixed, rng)),
        Workload::StatefulSet => ("apps/v1", stateful_set(template, fixed, rng)),
        Workload::DaemonSet => ("apps/v1", daemon_set(&template, rng)),
        Workload::Job => ("batch/v1", job(template, fixed, rng)),
        Workload::Pod => ("v1", template["spec"].take()),
    };
    let mut object = object(api_version, &format!("{workload:?}"), workload.name(), &spec);
    object.set("metadata.labels", labels(workload));
    object
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"namespace": NAMESPACE, "name": name}, "spec": spec})
}

fn labels(workload: Workload) -> Value {
    json!({"workload": workload.name()})
}

fn selector(workload: Workload) -> Value {
    json!({"matchLabels": labels(workload)})
}

fn environment(version: u64, behavior: Behavior) -> Value {
    json!([{"name": "VERSION", "value": version.to_string()}, {"name": BEHAVIOR_VARIABLE, "value": behavior.word()}])
}

fn template(workload: Workload, rng: &mut Rng) -> Value {
    let behavior = match rng.below(12) {
        0 => Behavior::Crashes,
        1 => Behavior::Flaky,
        2 | 3 if workload == Workload::Job => Behavior::Crashes,
        2 => Behavior::Unhealthy,
        3 => Behavior::PrepareFails,
        _ => Behavior::Good,
    };
    let mut container = json!({
        "name": "main",
        "image": IMAGE,
        "env": environment(rng.below(3), behavior),
        "resources": {"requests": {"cpu": format!("{}m", 100 + rng.below(3) * 300)}},
    });
    if behavior == Behavior::Unhealthy || rng.one_in(3) {
        container["readinessProbe"] = json!({"tcpSocket": {"port": 80}, "periodSeconds": 1});
    }
    let mut spec = json!({"containers": [container], "terminationGracePeriodSeconds": 2});
    if rng.one_in(4) {
        spec["initContainers"] = json!([
            {"name": "prepare", "image": IMAGE},
            {"name": "proxy", "image": IMAGE, "restartPolicy": "Always"},
        ]);
    }
    if matches!(workload, Workload::Deployment | Workload::DaemonSet) && rng.one_in(4) {
        spec["nodeSelector"] = json!({"zone": ZONE});
    }
    json!({"metadata": {"labels": labels(workload)}, "spec": spec})
}

fn deployment(template: &Value, fixed: &mut Rng, rng: &mut Rng) -> Value {
    let (surge, unavailable) = rng.pick(&[(1, 0), (0, 1), (1, 1), (2, 2)]).unwrap_or((1, 0));
    let strategy = match fixed.one_in(4) {
        true => json!({"type": "Recreate"}),
        false => json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}),
    };
    json!({"replicas": rng.between(1, 5), "selector": selector(Workload::Deployment), "template": template, "strategy": strategy})
}

fn stateful_set(mut template: Value, fixed: &mut Rng, rng: &mut Rng) -> Value {
    let mut claims = Vec::new();
    if !fixed.one_in(3) {
        template["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        claims.push(json!({"metadata": {"name": "data"}, "spec": spec}));
    }
    json!({
        "replicas": rng.between(1, 4),
        "selector": selector(Workload::StatefulSet),
        "template": template,
        "podManagementPolicy": if fixed.one_in(3) { "Parallel" } else { "OrderedReady" },
        "volumeClaimTemplates": claims,
    })
}

fn daemon_set(template: &Value, rng: &mut Rng) -> Value {
    let (surge, unavailable) = rng.pick(&[(0, 1), (0, 2), (1, 0)]).unwrap_or((0, 1));
    let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
    json!({"selector": selector(Workload::DaemonSet), "template": template, "updateStrategy": strategy})
}

fn job(mut template: Value, fixed: &mut Rng, rng: &mut Rng) -> Value {
    template.set("spec.restartPolicy", "Never");
    let mut spec = json!({
        "completions": rng.between(2, 8),
        "parallelism": rng.between(1, 3),
        "backoffLimit": rng.below(3),
        "completionMode": if fixed.one_in(2) { "Indexed" } else { "NonIndexed" },
        "template": template,
    });
    let mut rules = Vec::new();
    if fixed.one_in(3) {
        rules.push(json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}));
    }
    if fixed.one_in(3) {
        rules.push(json!({"action": "FailJob", "onExitCodes": {"operator": "In", "values": [1]}}));
    }
    if !rules.is_empty() {
        spec["podFailurePolicy"] = json!({"rules": rules});
    }
    spec
}

/// Returns a Service for the pods of the Deployment.
pub fn service() -> Value {
    let spec = json!({"selector": labels(Workload::Deployment), "ports": [{"port": 80}]});
    object("v1", "Service", "web", &spec)
}

/// Returns a disruption budget for the pods of the Deployment.
pub fn budget() -> Value {
    let spec = json!({"selector": selector(Workload::Deployment), "minAvailable": AVAILABLE_MIN});
    object("policy/v1", "PodDisruptionBudget", "web", &spec)
}

/// Returns a quota on the number of pods.
pub fn quota() -> Value {
    object(
        "v1",
        "ResourceQuota",
        "pods",
        &json!({"hard": {"pods": PODS_MAX.to_string()}}),
    )
}

/// Returns the patch that gives a workload a new template, whose pods become ready. The DaemonSet must leave the nodes outside [`ZONE`].
pub fn healing_patch(workload: Workload) -> Value {
    let container = json!({"name": "main", "env": environment(9, Behavior::Good)});
    let nodes = (workload == Workload::DaemonSet).then(|| json!({"zone": ZONE}));
    json!({"spec": {"template": {"spec": {"containers": [container], "nodeSelector": nodes}}}})
}
