//! Buffers the replicas that a log entry creates. Most are placed by the same entry, and storing them only then gives
//! watchers one change instead of two.
//!
//! **Invariant:** the state after the entry is the same as if each replica had been stored immediately.

use gantry_model::ReplicaId;
use gantry_model::id_map::IdMap;
use gantry_model::object::Replica;

/// Replicas that the current transaction has created but not yet stored.
#[derive(Default)]
pub(crate) struct PendingInserts<'a>(IdMap<ReplicaId, &'a Replica>);

impl<'a> PendingInserts<'a> {
    /// Buffers a replica. If an id is added twice, the first wins.
    pub(crate) fn add(&mut self, replica: &'a Replica) {
        self.0.entry(replica.id).or_insert(replica);
    }

    pub(crate) fn take(&mut self, id: ReplicaId) -> Option<&'a Replica> {
        self.0.remove(&id)
    }

    /// Returns the remaining replicas, sorted by service and slot.
    pub(crate) fn into_remaining(self) -> Vec<&'a Replica> {
        let mut into_remaining: Vec<&Replica> = self.0.into_values().collect();
        into_remaining.sort_unstable_by_key(|replica| (replica.service, replica.slot, replica.id));
        into_remaining
    }
}
