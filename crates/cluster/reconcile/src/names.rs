//! The names of replicas as users see and type them, and their states in messages.

use gantry_model::object::{Replica, Slot};
use gantry_model::phase::{Exit, OomCause, Phase};
use gantry_model::plural;
use gantry_state::State;

/// `web.3`, or `shipper.alpha` for the replica of a global service on node alpha. The id stands in for a node that was removed.
#[must_use]
pub fn replica_name(state: &State, replica: &Replica) -> String {
    let node = match replica.slot {
        Slot::Node(node) => state.node(node),
        Slot::Index(_) => None,
    };
    node.map_or_else(
        || replica.name(),
        |node| format!("{}.{}", replica.service_name, node.name),
    )
}

/// Returns the name of a replica's Kubernetes pod. A one-off command has only a copy of the spec, and so not of the name.
pub(crate) fn pod_name(state: &State, replica: &Replica) -> Option<String> {
    let spec = &state.revision_without_changes(replica)?.spec;
    // A submitted pod that is never restarted is a one-off too.
    let is_copy = spec.is_one_off() && state.service(replica.service)?.managing_owner().is_none();
    spec.template
        .identity
        .name(replica.id, replica.slot)
        .filter(|_| !is_copy)
}

/// The name for messages. For a workload of Kubernetes it is that of the pod, because `db.1` is the pod `db-0` and would be taken for `db-1`.
pub(crate) fn display_name(state: &State, replica: &Replica) -> String {
    let revision = state.revision_without_changes(replica);
    let is_pod = revision.is_some_and(|revision| revision.spec.behavior.names_replicas_as_pods());
    let pod = pod_name(state, replica).filter(|_| is_pod);
    pod.unwrap_or_else(|| replica_name(state, replica))
}

/// The object part of a message: `replica shop/shipper.alpha`.
pub(crate) fn replica_object(state: &State, replica: &Replica) -> String {
    format!("replica {}/{}", replica.namespace, replica_name(state, replica))
}

/// Describes how the replica's container last exited.
pub(crate) fn last_exit(replica: &Replica) -> Option<String> {
    Some(describe_exit((*replica.observed.last_exit)?, replica.observed.restarts))
}

/// Describes the exit behind the replica's last restart, unless [`last_exit`] does.
pub(crate) fn auxiliary_exit(replica: &Replica) -> Option<String> {
    let container = replica.observed.last_restarted()?;
    let exit = container
        .last_exit
        .filter(|exit| Some(*exit) != *replica.observed.last_exit)?;
    Some(format!(
        "container {} {}",
        container.name,
        describe_exit(exit, container.restarts)
    ))
}

fn describe_exit(exit: Exit, restarts: u32) -> String {
    let again = if restarts > 0 {
        format!(", restarted {}", plural(restarts, "time"))
    } else {
        String::new()
    };
    match (exit.oom_killed, exit.code) {
        (true, code) => format!(
            "OOM-killed{} (exit code {code}){again}",
            OomCause::remark(exit.oom_cause)
        ),
        (false, code @ 129..=192) => format!("terminated by signal {}{again}", code - 128),
        (false, code) => format!("exited with code {code}{again}"),
    }
}

/// Returns the agent's warning about a ready replica, such as that nothing listens on its published port.
pub(crate) fn warning(replica: &Replica) -> Option<&str> {
    let observed = &replica.observed;
    let has_warning = replica.is_ready() && !observed.message.is_empty();
    has_warning.then_some(&observed.message)
}

/// Briefly describes why a replica is not serving.
pub(crate) fn not_serving_reason(replica: &Replica) -> Option<String> {
    let observed = &replica.observed;
    match observed.phase {
        Phase::Pending => replica.explanation.as_ref().map(|why| why.summary.clone()),
        Phase::Failed | Phase::Rejected | Phase::Lost if observed.message.is_empty() => {
            Some(observed.phase.to_string())
        }
        Phase::Failed | Phase::Rejected | Phase::Lost => Some(format!("{}: {}", observed.phase, observed.message)),
        Phase::Assigned | Phase::Preparing | Phase::Starting if !observed.message.is_empty() => {
            Some(observed.message.to_string())
        }
        Phase::Running if !observed.ready && !observed.message.is_empty() => Some(observed.message.to_string()),
        Phase::Assigned | Phase::Preparing | Phase::Starting | Phase::Running => None,
        Phase::Completed | Phase::Stopped => None,
    }
    .map(|text| text.trim_end().to_string())
}
