//! Decides which writes a standby copy lacks after its source has gone down, and whether the source has failed or was stopped.
//!
//! A policy that promotes automatically accepts the loss of the writes before a *failure*. A machine that was stopped on purpose is
//! expected back with all of them, so there the same promotion would be the only cause of a loss.

use gantry_model::object::{Availability, Node, Replica};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{DurationMs, Timestamp};
use gantry_state::State;

/// The writes that a promotion would give up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingWrites {
    /// The copy was taken after the source had stopped all containers for a shutdown.
    None,
    /// The same, but a user has no lease. It runs again, and may write, if the source boots without reaching a server.
    AfterBoot,
    /// Those of this span of time before the source was declared down, rounded up to whole seconds.
    UntilFailure(DurationMs),
    /// Those between the copy and a stop that may have been intended.
    UntilPlannedStop(PlannedStop),
}

/// The evidence that a source was stopped on purpose. Each message follows the name of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlannedStop {
    /// The node has reported a shutdown of its machine.
    #[error("was shut down before the copy had its last writes")]
    Shutdown,
    /// Its agent has reported that it exits, while the containers keep running.
    #[error("had its agent stopped or restarted while the replicas were writing")]
    AgentStop,
    /// An operator has announced maintenance.
    #[error("went down while it was drained for maintenance")]
    Drain,
    /// The users were stopped after the copy was taken, as is usual before a machine is switched off.
    #[error("went down after its replicas were stopped, before the copy had their last writes")]
    UsersStopped,
    /// The leader has no report of a stop, but the target has received one, or has restarted and may have missed it.
    #[error(
        "may have been stopped on purpose: it has announced that to the copy's node, or that node's agent has restarted since the copy"
    )]
    NotRuledOut,
}

impl MissingWrites {
    /// Judges the standby copy of `record`, whose source is down. `None` if there is no complete copy, or the source was removed.
    #[must_use]
    pub fn of(state: &State, record: &VolumeMove) -> Option<Self> {
        let source = state.node(record.transfer.source)?;
        let taken_at = record.taken_at.or_else(|| state.standby_taken_at(record))?;
        let announcement = source
            .move_report(record.id())
            .filter(|report| report.is_planned_stop());
        // Both times are by the target's clock. The target may have made further copies of the idle volumes.
        let last_copy = announcement.and_then(|report| report.taken_at);
        if last_copy.is_some_and(|last_copy| taken_at >= last_copy) {
            return Some(match are_users_leased(state, record) {
                true => Self::None,
                false => Self::AfterBoot,
            });
        }
        let follows_source = state
            .move_report(record.transfer.target, record.id())
            .is_some_and(|report| report.follows_source());
        let stop = if source.was_shut_down() || source.is_shutting_down() {
            PlannedStop::Shutdown
        } else if announcement.is_some() {
            PlannedStop::AgentStop
        } else if source.availability == Availability::Drain {
            PlannedStop::Drain
        } else if have_users_stopped_since(state, record, source, taken_at) {
            PlannedStop::UsersStopped
        } else if !follows_source {
            PlannedStop::NotRuledOut
        } else {
            // The span ends when the source went down, and not now: no write has been lost since.
            let span_ms = source.status_since.since(taken_at).0;
            return Some(Self::UntilFailure(DurationMs::secs(span_ms.div_ceil(1000))));
        };
        Some(Self::UntilPlannedStop(stop))
    }
}

/// Returns whether the users of the volumes start only on a node that has a lease.
fn are_users_leased(state: &State, record: &VolumeMove) -> bool {
    let volumes = record.keys.iter().filter_map(|key| state.volume(key));
    let mut users = volumes.flat_map(|volume| state.users_of(volume));
    users.all(|service| service.spec.is_leased())
}

/// Returns whether no user was running when the source went down, and one has exited after `taken_at`. This compares the clocks of two
/// nodes, whose usual difference is small against the shortest interval of copies.
fn have_users_stopped_since(state: &State, record: &VolumeMove, source: &Node, taken_at: Timestamp) -> bool {
    let users: Vec<&Replica> = state
        .replicas_on(source.id)
        .filter(|replica| uses_volumes(state, replica, record))
        .collect();
    !users.iter().any(|user| user.holds_resources())
        && users
            .iter()
            .any(|user| user.observed.last_exit.is_some_and(|exit| exit.at > taken_at))
}

fn uses_volumes(state: &State, replica: &Replica, record: &VolumeMove) -> bool {
    let claims = state.claims_of(replica);
    claims.iter().any(|claim| record.keys.contains(&claim.key))
}
