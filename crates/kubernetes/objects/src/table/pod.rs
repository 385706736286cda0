//! The row of a Pod, whose status summarizes its phase and its containers.

use serde_json::{Value, json};

use super::{NONE, Row, or};
use crate::Json;

pub(super) fn cells(row: &Row<'_>) -> Value {
    let pod = row.object;
    let is_sidecar = |container: &&Value| container["restartPolicy"] == "Always";
    let sidecars: Vec<&Value> = pod.items("spec.initContainers").iter().filter(is_sidecar).collect();
    let is_sidecar = |status: &Value| sidecars.iter().any(|sidecar| sidecar["name"] == status["name"]);
    let has_started = |status: &Value| is_sidecar(status) && status.is_true("started");

    let init = pod.items("status.initContainerStatuses");
    let has_succeeded = |status: &Value| status.integer("state.terminated.exitCode") == Some(0);
    let pending = init
        .iter()
        .position(|status| !has_succeeded(status) && !has_started(status));
    let reached = init.iter().take(pending.map_or(init.len(), |index| index + 1));
    let mut ready = reached
        .clone()
        .filter(|status| has_started(status) && status.is_true("ready"))
        .count();
    let mut counted: Vec<&Value> = reached.collect();
    let mut status = match pending {
        Some(index) => init_status(&init[index], index, row.count("spec.initContainers")),
        None => phase(row).to_string(),
    };
    if pending.is_none() || row.has_condition("Initialized") {
        let containers = pod.items("status.containerStatuses");
        counted.retain(|status| is_sidecar(status));
        counted.extend(containers);
        ready += containers.iter().filter(|status| is_serving(status)).count();
        status = container_status(row, containers).unwrap_or(status);
    }
    if row.is_deleted() && row.text("status.reason") == "NodeLost" {
        status = "Unknown".into();
    } else if row.is_deleted() && !matches!(row.text("status.phase"), "Succeeded" | "Failed") {
        status = "Terminating".into();
    }
    json!([
        row.name(),
        format!("{ready}/{}", row.count("spec.containers") + sidecars.len()),
        status,
        restarts(row, &counted),
        row.age(),
        row.text_or("status.podIP", NONE),
        row.text_or("spec.nodeName", NONE),
        row.text_or("status.nominatedNodeName", NONE),
        readiness_gates(row),
    ])
}

fn phase<'a>(row: &'a Row<'_>) -> &'a str {
    let is_gated = |condition: &Value| condition["type"] == "PodScheduled" && condition["reason"] == "SchedulingGated";
    if row.object.items("status.conditions").iter().any(is_gated) {
        return "SchedulingGated";
    }
    or(row.text("status.reason"), row.text("status.phase"))
}

fn is_serving(status: &Value) -> bool {
    status.is_true("ready") && status.has("state.running")
}

/// Returns why a container is waiting or has terminated.
fn reason(status: &Value) -> Option<String> {
    let terminated = status.at("state.terminated");
    let reason = or(status.text("state.waiting.reason"), terminated.text("reason"));
    match terminated.integer("signal") {
        _ if !reason.is_empty() => Some(reason.into()),
        _ if terminated.is_null() => None,
        None | Some(0) => Some(format!("ExitCode:{}", terminated["exitCode"])),
        Some(signal) => Some(format!("Signal:{signal}")),
    }
}

fn init_status(status: &Value, index: usize, total: usize) -> String {
    match reason(status).filter(|reason| reason != "PodInitializing") {
        Some(reason) => format!("Init:{reason}"),
        None => format!("Init:{index}/{total}"),
    }
}

/// Returns the reason of the first container that has one. `Completed` applies only if no other container runs or has failed.
fn container_status(row: &Row<'_>, containers: &[Value]) -> Option<String> {
    let first = containers.iter().find_map(reason)?;
    if first != "Completed" {
        return Some(first);
    }
    let is_running = containers.iter().any(is_serving);
    if is_running && row.has_condition("Ready") {
        return Some("Running".into());
    }
    let has_failed = |status: &&Value| {
        status
            .integer("state.terminated.exitCode")
            .is_some_and(|code| code != 0)
    };
    let failure = containers.iter().find(has_failed).and_then(reason);
    Some(failure.unwrap_or(if is_running { "NotReady".into() } else { first }))
}

fn restarts(row: &Row<'_>, statuses: &[&Value]) -> String {
    let counts = statuses.iter().filter_map(|status| status.integer("restartCount"));
    let count = counts.fold(0, i64::saturating_add);
    let times = statuses
        .iter()
        .map(|status| status.text("lastState.terminated.finishedAt"));
    match times.max().filter(|time| count != 0 && !time.is_empty()) {
        Some(time) => format!("{count} ({} ago)", row.since(time)),
        None => count.to_string(),
    }
}

fn readiness_gates(row: &Row<'_>) -> String {
    let gates = row.object.items("spec.readinessGates");
    let open = gates
        .iter()
        .filter(|gate| row.has_condition(gate.text("conditionType")));
    match gates.len() {
        0 => NONE.into(),
        total => format!("{}/{total}", open.count()),
    }
}
