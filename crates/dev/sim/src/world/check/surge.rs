//! No service exceeds its surge limit, even across leader changes.

use std::collections::BTreeMap;

use gantry_model::ServiceId;
use gantry_model::object::{Replica, Slot};

use super::{Checker, RACE_ENTRIES};

impl Checker {
    /// Checks that a slot has at most two active replicas: the current one and its replacement.
    pub(super) fn check_slots(&mut self, now: u64, service: ServiceId) {
        let mut active: BTreeMap<Slot, usize> = BTreeMap::new();
        // If a node recovers before the replacement is committed, both replicas exist until the next decision.
        let just_recovered = |replica: &&Replica| {
            let since = replica.node.and_then(|node| self.ready_since.get(&node));
            since.is_some_and(|since| self.entries.len() <= since + RACE_ENTRIES)
        };
        let active_replicas = self.state.replicas_of(service).filter(|replica| replica.is_active());
        for replica in active_replicas.filter(|replica| !just_recovered(replica)) {
            *active.entry(replica.slot).or_default() += 1;
        }
        if let Some((slot, count)) = active.into_iter().find(|(_, count)| *count > 2) {
            let message = format!(
                "slot {slot} of service {service} has {count} active replicas\n{}",
                self.describe()
            );
            self.violation(now, "surge", message);
        }
    }
}
