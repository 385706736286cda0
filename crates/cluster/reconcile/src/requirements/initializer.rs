//! Init containers that run once for a service, like the `pre_start` hooks of Compose.
//!
//! **Invariant:** until one replica of a revision has got past them, no other replica of that revision is created. Only a replica
//! on a node that is down is given up on, as that of a job is.

use gantry_model::object::{Replica, RolloutKind, Service, Slot, StopCause};
use gantry_model::phase::{Desired, Phase};
use gantry_state::State;

/// What a new replica has to do about those containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Initialization {
    /// They have run.
    Done,
    /// The replica runs them.
    Due,
    /// Another replica runs them, or has failed to.
    Pending,
}

/// Decides for a new replica of `revision` in `slot`. `replicas` are those of the service, by slot and oldest first.
pub(crate) fn initialization(
    state: &State,
    service: &Service,
    replicas: &[&Replica],
    slot: Slot,
    revision: u32,
) -> Initialization {
    if has_run(service, replicas, revision) {
        return Initialization::Done;
    }
    let slots = replicas.chunk_by(|left, right| left.slot == right.slot);
    let mut newest = slots
        .filter_map(<[_]>::last)
        .filter(|replica| is_initializer(replica, revision));
    // Its own slot retries, as far as the restart policy allows.
    let has_failed_elsewhere = newest.any(|replica| replica.slot != slot && has_failed(replica));
    let mut initializers = replicas.iter().filter(|replica| is_initializer(replica, revision));
    match has_failed_elsewhere || initializers.any(|replica| may_run(state, replica)) {
        true => Initialization::Pending,
        false => Initialization::Due,
    }
}

/// Whether the replica was chosen to run the revision's init containers that run once.
fn is_initializer(replica: &Replica, revision: u32) -> bool {
    replica.revision == revision && replica.extra.is_initializer
}

/// Whether the replica has not ended, and is pending or on a node that is up.
pub(crate) fn may_run(state: &State, replica: &Replica) -> bool {
    !replica.observed.phase.is_terminal() && replica.node.is_none_or(|node| state.is_ready(node))
}

/// Whether the replica has failed or was rejected, and is still desired to run.
fn has_failed(replica: &Replica) -> bool {
    replica.desired == Desired::Run && matches!(replica.observed.phase, Phase::Failed | Phase::Rejected)
}

/// Returns whether a replica of the revision has started, and the service has not been stopped since. A restart and a rollback
/// continue where the earlier replicas were.
fn has_run(service: &Service, replicas: &[&Replica], revision: u32) -> bool {
    let rollout = service.rollout.as_deref();
    let is_continued = rollout.is_some_and(|rollout| {
        let is_restart =
            service.metadata.restart_revision == Some(revision) && started(replicas, rollout.from).next().is_some();
        rollout.is_running() && rollout.to == revision && (is_restart || rollout.kind == RolloutKind::Rollback)
    });
    let latest = started(replicas, revision).max_by_key(|replica| replica.created_at);
    is_continued
        || started(replicas, revision).any(|replica| replica.desired == Desired::Run)
        || latest.is_some_and(was_stopped_to_move)
}

/// Iterates over the replicas of a revision that have started.
fn started<'a>(replicas: &[&'a Replica], revision: u32) -> impl Iterator<Item = &'a Replica> {
    let all = replicas.iter().copied();
    all.filter(move |replica| replica.revision == revision && replica.observed.started_at.is_some())
}

/// Whether the replica was stopped only to continue on another node.
fn was_stopped_to_move(replica: &Replica) -> bool {
    let reason = &replica.desired_reason;
    replica.is_disrupted() || reason.is(StopCause::VolumeMoved) || reason.is(StopCause::Relocated)
}
