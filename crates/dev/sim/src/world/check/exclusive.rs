//! Two containers of an exclusive slot never run concurrently, even during a partition.

use gantry_model::{ReplicaId, ServiceId};

use super::Checker;

impl Checker {
    /// Returns whether two replicas of one slot must not run concurrently, that is, whether the service was exclusive
    /// when the later one was placed. Duplicates from before then are allowed.
    pub(crate) fn excludes(&self, service: ServiceId, first: ReplicaId, other: ReplicaId) -> bool {
        let since = self.exclusive_since.get(&service);
        let later = self.placed_by.get(&first).max(self.placed_by.get(&other));
        since.is_some_and(|since| later.is_some_and(|later| since <= later))
    }
}
