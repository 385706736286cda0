//! The replicas of one service by slot, gathered once for a plan.

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Slot};
use gantry_state::State;

/// See the module.
pub(crate) struct Roster<'a> {
    /// Slot by slot, oldest first.
    replicas: Vec<&'a Replica>,
}

impl<'a> Roster<'a> {
    pub(crate) fn of(state: &'a State, service: ServiceId) -> Self {
        let mut replicas: Vec<&Replica> = state.replicas_of(service).collect();
        replicas.sort_unstable_by_key(|replica| (replica.slot, replica.created_at, replica.id));
        Self { replicas }
    }

    /// Slot by slot, oldest first.
    pub(crate) fn all(&self) -> &[&'a Replica] {
        &self.replicas
    }

    /// Those of a slot, oldest first.
    pub(crate) fn slot(&self, slot: Slot) -> &[&'a Replica] {
        let from = &self.replicas[self.replicas.partition_point(|replica| replica.slot < slot)..];
        &from[..from.iter().take_while(|replica| replica.slot == slot).count()]
    }
}
