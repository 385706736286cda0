//! The conditions of a pod that is held back from the scheduler, or is taken off its node.

use gantry_kube_objects::Json;
use gantry_kube_objects::json::format_time;
use gantry_model::object::{Replica, StopCause};
use gantry_model::phase::Phase;
use gantry_model::spec::CONDITION_DISRUPTED;
use serde_json::{Value, json};

use crate::messages;

/// Shows that a pod without a replica waits for its scheduling gates, if it has any.
pub(super) fn show_gates(pod: &mut Value) {
    let gates: Vec<&str> = pod
        .items("spec.schedulingGates")
        .iter()
        .map(|gate| gate.text("name"))
        .collect();
    if gates.is_empty() {
        return;
    }
    let condition = json!({
        "type": "PodScheduled", "status": "False", "lastProbeTime": null, "lastTransitionTime": pod.at("metadata.creationTimestamp"),
        "reason": "SchedulingGated", "message": format!("waiting for its scheduling gates to be removed: {}", gates.join(", ")),
    });
    pod.set("status.conditions", vec![condition]);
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
