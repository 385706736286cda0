//! The desired slots of a service.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, Service, StopCause};
use gantry_model::phase::Desired;
use gantry_model::spec::Mode;
use gantry_state::State;

use crate::plan::DesiredSlots;
use crate::requirements::global;

/// Returns a service's desired slots. A cron job has none of its own.
pub(crate) fn wanted(state: &State, service: &Service) -> DesiredSlots {
    if service.spec.cron.is_some() {
        return DesiredSlots::default();
    }
    let mut wanted = match service.spec.mode {
        Mode::Replicated { .. } | Mode::ReplicatedJob { .. } => DesiredSlots {
            slots: service.spec.numbered_slots().collect(),
            frozen: BTreeSet::new(),
        },
        Mode::Global | Mode::GlobalJob => global::slots(state, service),
    };
    for slot in &service.metadata.stopped_slots {
        if wanted.slots.remove(slot) {
            wanted.frozen.insert(*slot);
        }
    }
    wanted
}

/// Whether the replica was stopped because its slot was removed. If the slot returns, it starts fresh.
pub(crate) fn was_scaled_in(replica: &Replica) -> bool {
    let reason = &replica.desired_reason;
    replica.desired > Desired::Run && (reason.is(StopCause::ScaledIn) || reason.is(StopCause::NodeExcluded))
}
