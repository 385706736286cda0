//! A replica that is released or adopted keeps its template and keeps running, and only a matching workload has it.

use gantry_model::object::Replica;

use super::Checker;

impl Checker {
    /// Checks a replica that has moved to another service.
    pub(super) fn check_transfer(&mut self, now: u64, before: &Replica, after: &Replica) {
        let old = self.before.revision_without_changes(before);
        let new = self.state.revision_without_changes(after);
        let is_same = old
            .zip(new)
            .is_some_and(|(old, new)| !old.spec.replaces_replicas(&new.spec));
        let service = self.state.service(after.service);
        let selector = service.and_then(|service| service.metadata.selector.as_ref());
        let is_selected = selector.is_none_or(|selector| selector.matches(&self.state.replica_labels(after)));
        match selector {
            None => self.transfers.0 += 1,
            Some(_) => self.transfers.1 += 1,
        }
        if !is_same || !is_selected || !after.is_active() {
            let message = format!("{} wrongly became {}", before.object(), after.object());
            self.violation(now, "adoption", message);
        }
    }
}
