//! The conditions of a pod that is held back from the scheduler, or is taken off its node.

use gantry_kube_objects::Json;
use gantry_kube_objects::json::format_time;
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::Phase;
use gantry_model::spec::{CONDITION_DISRUPTED, ServiceSpec};
use serde_json::{Value, json};

use crate::messages;

const GATES: &str = "spec.schedulingGates";

/// Shows that a pod without a replica waits for its scheduling gates, if it has any.
pub(super) fn show_gates(pod: &mut Value) {
    let gates: Vec<&str> = pod.items(GATES).iter().map(|gate| gate.text("name")).collect();
    if gates.is_empty() {
        return;
    }
    let condition = json!({
        "type": "PodScheduled", "status": "False", "lastProbeTime": null, "lastTransitionTime": pod.at("metadata.creationTimestamp"),
        "reason": "SchedulingGated", "message": format!("waiting for its scheduling gates to be removed: {}", gates.join(", ")),
    });
    pod.set("status.conditions", vec![condition]);
}

/// Omits the scheduling gates that were removed from the pod of a workload.
pub(super) fn hide_removed_gates(pod: &mut Value, replica: &Replica) {
    let removed = &replica.metadata().removed_gates;
    if !removed.is_empty() {
        let mut gates = pod.items(GATES).to_vec();
        gates.retain(|gate| removed.iter().all(|name| name != gate.text("name")));
        pod.set_or_omit(GATES, gates);
    }
}

/// Returns the scheduling gates of `spec` that a pod no longer has.
pub(super) fn removed_gates(pod: &Value, spec: &ServiceSpec) -> Vec<String> {
    let mut removed = spec.placement.scheduling_gates.clone();
    removed.retain(|name| pod.items(GATES).iter().all(|gate| gate.text("name") != name));
    removed
}

/// Returns the spec of a pod without its scheduling gates.
pub(super) fn spec_without_gates(pod: &Value) -> Value {
    let mut spec = pod.at("spec").clone();
    spec.remove_at("schedulingGates");
    spec
}

/// Adds the condition `DisruptionTarget` to a pod that the cluster or its node stops, unless a client has written it.
pub(super) fn show_disruption(pod: &mut Value, replica: &Replica) {
    let is_written = || {
        replica
            .metadata()
            .conditions
            .iter()
            .any(|condition| condition.kind == CONDITION_DISRUPTED)
    };
    if !replica.is_disrupted() || is_written() {
        return;
    }
    let reason = match replica.desired_reason.cause() {
        _ if replica.observed.phase == Phase::Lost => "DeletionByPodGC",
        Some(StopCause::Preempted) => "PreemptionByScheduler",
        Some(StopCause::Evicted) => "EvictionByEvictionAPI",
        Some(StopCause::Tainted | StopCause::NodeDown) => "DeletionByTaintManager",
        _ => "TerminationByKubelet",
    };
    let since = replica.desired_since.get().unwrap_or(replica.observed.at);
    let mut condition = json!({
        "type": CONDITION_DISRUPTED, "status": "True", "lastProbeTime": null, "lastTransitionTime": format_time(since.0), "reason": reason,
    });
    condition.set_or_omit("message", messages::stop_reason(replica));
    let mut conditions = pod.items("status.conditions").to_vec();
    conditions.push(condition);
    pod.set("status.conditions", conditions);
}
