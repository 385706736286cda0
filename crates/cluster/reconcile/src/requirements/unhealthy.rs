//! Replicas that keep running although their health check fails, as containers do in Docker.
//!
//! The check may be wrong for the program, as when a worker inherits that of a web image. Such a replica therefore counts as failed
//! only where a better one exists.

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Rollout};
use gantry_model::phase::{Health, Phase};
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
    let is_harmless = |id| {
        let replica = state.replica(id);
        replica.is_some_and(|replica| {
            let observed = &replica.observed;
            // It may have recovered since it was counted.
            observed.total_restarts() == 0
                && (observed.is_unhealthy() || observed.ready)
                && runs_regardless(state, replica)
        })
    };
    let is_preserved = |replica: &Replica| replica.revision != rollout.to && replica.is_endpoint();
    rollout.failed.iter().copied().all(is_harmless) && !state.replicas_of(service).any(is_preserved)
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
