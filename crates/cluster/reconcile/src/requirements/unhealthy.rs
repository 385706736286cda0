//! Replicas that keep running although their health check fails, as containers do in Docker.
//!
//! The check may be wrong for the program, as when a worker inherits that of a web image. Such a replica therefore counts as failed
//! only where a better one exists.

use gantry_model::object::{Replica, Rollout};
use gantry_model::phase::{Health, Phase};
use gantry_model::{ReplicaId, ServiceId};
use gantry_state::State;

/// Returns whether a replica is unhealthy and left running. It gets the traffic of its service while no replica is ready.
#[must_use]
pub fn is_kept_unhealthy(state: &State, replica: &Replica) -> bool {
    replica.observed.is_unhealthy() && !replica.observed.is_paused() && runs_regardless(state, replica)
}

fn runs_regardless(state: &State, replica: &Replica) -> bool {
    let spec = state.effective_spec(replica);
    replica.is_active()
        && replica.observed.phase == Phase::Running
        && spec.is_some_and(|spec| spec.template.all().all(|container| container.keeps_unhealthy))
}

/// Whether the failed replicas of a rollout are merely unhealthy, and pausing it would preserve no ready replica.
pub(crate) fn is_tolerated(state: &State, service: ServiceId, rollout: &Rollout) -> bool {
    rollout.failed.iter().all(|id| is_merely_unhealthy(state, *id))
        && !state
            .replicas_of(service)
            .any(|replica| is_preserved_by_pause(rollout, replica))
}

/// Whether a replica that a rollout counts as failed has never restarted, and keeps running although it is or was unhealthy.
fn is_merely_unhealthy(state: &State, id: ReplicaId) -> bool {
    let Some(replica) = state.replica(id) else {
        return false;
    };
    let observed = &replica.observed;
    // It may have recovered since it was counted.
    observed.total_restarts() == 0 && (observed.is_unhealthy() || observed.ready) && runs_regardless(state, replica)
}

/// Whether pausing the rollout would keep this replica in service.
fn is_preserved_by_pause(rollout: &Rollout, replica: &Replica) -> bool {
    replica.revision != rollout.to && replica.is_endpoint()
}

/// Whether no active replica has ever passed its check. Waiting for that between batches would only delay the rollout.
pub(crate) fn never_passed(state: &State, service: ServiceId) -> bool {
    let mut active = state
        .replicas_of(service)
        .filter(|replica| replica.is_active())
        .peekable();
    active.peek().is_some()
        && active.all(|replica| {
            let observed = &replica.observed;
            matches!(observed.health, Health::Starting | Health::Unhealthy)
                && observed.ready_since.is_none()
                && runs_regardless(state, replica)
        })
}
