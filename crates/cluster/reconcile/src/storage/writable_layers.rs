//! Passes the writable layers of a replica on to its successor, where Docker would start the same containers again: after a stop, an
//! exit or a restart.
//!
//! **Invariant:** a layer has one user, so a successor that starts while its predecessor may run gets a new one.
//! Out of scope: pinning. The successor only prefers its predecessor's node.

use gantry_model::ReplicaId;
use gantry_model::object::{Replica, Service, StopCause};
use gantry_model::phase::Desired;
use gantry_state::State;

use crate::plan::HISTORY_PER_SLOT;

/// The annotation of a replica that a user has removed, and whose record stays to locate its volumes.
pub const ANNOTATION_REMOVED: &str = "gantry.removed";

/// Returns the [predecessors](gantry_model::object::ReplicaExtra::predecessors) of a new replica of `revision` in a slot with these replicas.
pub(crate) fn predecessors(state: &State, service: &Service, slot: &[&Replica], revision: u32) -> Vec<ReplicaId> {
    let placed = slot.iter().filter(|replica| replica.node.is_some());
    // After a failed update, an older replica has outlasted the newest.
    let last = placed
        .clone()
        .max_by_key(|replica| (replica.observed.at, replica.created_at));
    let Some(last) = last.filter(|last| was_only_stopped(last) && continues(state, service, last, revision)) else {
        return Vec::new();
    };
    let has_started = last.observed.started_at.is_some();
    let earlier = if has_started { &[][..] } else { &last.extra.predecessors };
    if placed.clone().any(|replica| replica.holds_resources()) || (!has_started && earlier.is_empty()) {
        return Vec::new();
    }
    let all = std::iter::once(&last.id).chain(earlier);
    all.take(HISTORY_PER_SLOT).copied().collect()
}

/// Returns whether a replica of `revision` takes over the writable layers of `earlier`, once that has stopped.
pub(crate) fn continues(state: &State, service: &Service, earlier: &Replica, revision: u32) -> bool {
    let runs_same_containers = earlier.revision == revision
        || (is_restart(service, earlier, revision) && has_same_template(state, service, earlier.revision, revision));
    runs_same_containers && service.spec.lasting_layers().next().is_some()
}

/// Whether two revisions of a service have the same template, or neither is retained.
fn has_same_template(state: &State, service: &Service, first: u32, second: u32) -> bool {
    let first = state.revision_of(service.id, first);
    let second = state.revision_of(service.id, second);
    first.map(|record| &record.spec.template) == second.map(|record| &record.spec.template)
}

/// Returns whether the node that stops a replica has to keep its writable layers for a successor.
#[must_use]
pub fn keeps_writable_layers(state: &State, replica: &Replica) -> bool {
    replica.desired == Desired::Stop
        && state
            .service(replica.service)
            .is_some_and(|service| will_be_continued(service, replica))
}

/// Whether the replica stops because its service is stopped, put to sleep or restarted, and has layers that outlast that.
fn will_be_continued(service: &Service, replica: &Replica) -> bool {
    let reason = &replica.desired_reason;
    let is_restarted = reason.is(StopCause::Replaced) && is_restart(service, replica, service.revision);
    let is_stopped = reason.is(StopCause::Other) || reason.is(StopCause::Asleep);
    (is_stopped || is_restarted) && service.spec.lasting_layers().next().is_some()
}

/// Whether `revision` restarts that of `earlier`, or rolls such a restart back.
fn is_restart(service: &Service, earlier: &Replica, revision: u32) -> bool {
    service.metadata.continuing_revision == Some(revision.max(earlier.revision))
}

/// Whether the replica has not been deleted, scaled in or moved.
fn was_only_stopped(replica: &Replica) -> bool {
    let cause = replica.desired_reason.cause();
    matches!(
        cause,
        None | Some(StopCause::Other | StopCause::Asleep | StopCause::Replaced)
    ) && replica.desired < Desired::Remove
        && !replica.is_disrupted()
        && !replica.metadata().annotations.set.contains_key(ANNOTATION_REMOVED)
}
