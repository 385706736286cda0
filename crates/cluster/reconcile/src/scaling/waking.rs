//! Recognizes a service that is waking up from its replicas, so that no state beyond theirs has to survive a failover.

use gantry_model::object::{Replica, Service, StopCause};
use gantry_state::State;

/// Returns whether the last replicas of a service stopped for sleep, and those since have neither served nor failed.
#[must_use]
pub fn is_waking(state: &State, service: &Service) -> bool {
    if state.replicas_of(service.id).any(Replica::is_endpoint) {
        return false;
    }
    let slept = state.replicas_of(service.id).filter(|replica| has_slept(replica));
    slept.map(|replica| replica.created_at).max().is_some_and(|slept_at| {
        state
            .replicas_of(service.id)
            .filter(|replica| replica.created_at > slept_at)
            .all(is_first_start)
    })
}

pub(crate) fn has_slept(replica: &Replica) -> bool {
    replica.desired_reason.is(StopCause::Asleep)
}

/// Returns whether a replica is on its way, and has neither served nor failed.
pub(crate) fn is_first_start(replica: &Replica) -> bool {
    let observed = &replica.observed;
    replica.is_active() && !observed.ready && observed.ready_since.get().is_none() && observed.restarts == 0
}
