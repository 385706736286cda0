//! The tolerations that Kubernetes adds to every pod. They are only shown: a node has their taints only as a view of its conditions.

use gantry_kube_objects::Json;
use serde_json::{Value, json};

/// The taint of a cordoned node.
pub(crate) const TAINT_UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// The taints of a node that has failed.
const FAILURE_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// How long a pod tolerates those by default.
const DEFAULT_SECONDS: u32 = 300;

/// The conditions of a node that do not keep the pod of a DaemonSet from being placed.
const DAEMON_CONDITIONS: [&str; 4] = ["disk-pressure", "memory-pressure", "pid-pressure", "unschedulable"];

/// Adds a toleration for each taint of a failed node that a `PodSpec` does not tolerate yet.
pub(crate) fn add_defaults(pod: &mut Value) {
    let mut tolerations = pod.items("tolerations").to_vec();
    for key in FAILURE_TAINTS {
        let applies = |toleration: &Value| {
            ["", key].contains(&toleration.text("key")) && matches!(toleration.text("effect"), "" | "NoExecute")
        };
        if !tolerations.iter().any(applies) {
            tolerations.push(default_for(key));
        }
    }
    pod.set("tolerations", tolerations);
}

/// Returns whether [`add_defaults`] adds this toleration.
pub(crate) fn is_default(toleration: &Value) -> bool {
    FAILURE_TAINTS.into_iter().any(|key| *toleration == default_for(key))
}

/// Adds the tolerations of a DaemonSet to a `PodSpec`. They replace those that differ only in their duration.
pub(crate) fn add_for_daemon(pod: &mut Value) {
    let of_host_network = pod.is_true("hostNetwork").then_some("network-unavailable");
    let conditions = DAEMON_CONDITIONS.into_iter().chain(of_host_network);
    let conditions = conditions.map(|condition| (format!("node.kubernetes.io/{condition}"), "NoSchedule"));
    let failures = FAILURE_TAINTS.map(|key| (key.to_string(), "NoExecute"));
    let mut tolerations = pod.items("tolerations").to_vec();
    for (key, effect) in failures.into_iter().chain(conditions) {
        let added = json!({"key": key, "operator": "Exists", "effect": effect});
        let is_same = |own: &Value| {
            ["key", "operator", "effect"]
                .iter()
                .all(|field| own.at(field) == added.at(field))
        };
        match tolerations.iter().position(is_same) {
            Some(index) => tolerations[index] = added,
            None => tolerations.push(added),
        }
    }
    pod.set("tolerations", tolerations);
}

fn default_for(key: &str) -> Value {
    json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": DEFAULT_SECONDS})
}
