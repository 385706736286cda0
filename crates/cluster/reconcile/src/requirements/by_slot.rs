//! An index of one service's replicas by slot, built once per plan.

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Slot};
use gantry_state::State;

/// A service's replicas, sorted by slot.
pub(crate) struct ReplicasBySlot<'a> {
    /// Sorted by slot, then oldest first.
    replicas: Vec<&'a Replica>,
    /// The slot of each replica, stored contiguously for fast search.
    slots: Vec<Slot>,
}

impl<'a> ReplicasBySlot<'a> {
    pub(crate) fn of(state: &'a State, service: ServiceId) -> Self {
        let mut replicas: Vec<&Replica> = state.replicas_of(service).collect();
        replicas.sort_by_cached_key(|replica| (replica.slot, replica.created_at, replica.id));
        let slots = replicas.iter().map(|replica| replica.slot).collect();
        Self { replicas, slots }
    }

    /// Returns all replicas, sorted by slot, then oldest first.
    pub(crate) fn all(&self) -> &[&'a Replica] {
        &self.replicas
    }

    /// Returns a slot's replicas, oldest first.
    pub(crate) fn slot(&self, slot: Slot) -> &[&'a Replica] {
        // Fast path: usually each slot has exactly one replica.
        let guess = slot
            .index()
            .map(|index| index as usize)
            .filter(|position| self.starts_at(slot, *position));
        let from = guess.unwrap_or_else(|| self.slots.partition_point(|other| *other < slot));
        &self.replicas[from..][..self.slots[from..].iter().take_while(|other| **other == slot).count()]
    }

    /// Whether the slot's replicas start at this position.
    fn starts_at(&self, slot: Slot, position: usize) -> bool {
        self.slots.get(position) == Some(&slot) && self.slots[..position].last() != Some(&slot)
    }
}
