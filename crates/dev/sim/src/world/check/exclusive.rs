//! Two containers of an exclusive slot never run concurrently, even during a partition.

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::{ReplicaId, ServiceId};

use super::Checker;
use crate::world::node::Node;

impl Checker {
    /// Notes a record that a rollback is about to restore. If the replica has ended since, and needs no lease, the node runs it until a
    /// server stops it (`docs/design/faults.md`). The check of convergence requires that it then stops.
    pub(crate) fn record_restored(&mut self, node: &Node, item: &ReplicaAssignment) {
        let record = node.records.get(&item.id);
        let has_ended = record.is_none_or(|(_, machine)| machine.observed().phase.is_terminal())
            || self.state.replica(item.id).is_none_or(|replica| !replica.is_active());
        if has_ended && !item.spec.is_leased() {
            self.revived.insert(item.id);
        }
    }

    /// Returns whether two replicas of one slot must not run concurrently, that is, whether the service was exclusive
    /// when the later one was placed. Duplicates from before then are allowed.
    pub(crate) fn excludes(&self, service: ServiceId, first: ReplicaId, other: ReplicaId) -> bool {
        if self.revived.contains(&first) || self.revived.contains(&other) {
            return false;
        }
        let since = self.exclusive_since.get(&service);
        let later = self.placed_by.get(&first).max(self.placed_by.get(&other));
        since.is_some_and(|since| later.is_some_and(|later| since <= later))
    }
}
