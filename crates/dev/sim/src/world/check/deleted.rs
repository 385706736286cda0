//! Deleted objects leave nothing in the state. The convergence check covers the nodes.

use super::Checker;

impl Checker {
    /// Describes an object that outlived its deleted owner, if any.
    pub(super) fn orphan(&self) -> Option<String> {
        let is_deleted = |id| self.state.service(id).is_none();
        if let Some(run) = self.state.services().find(|run| run.owner.is_some_and(is_deleted)) {
            return Some(format!("{} outlives its cron job", run.object()));
        }
        let replica = self.state.replicas().find(|replica| is_deleted(replica.service))?;
        Some(format!("{} outlives its service", replica.object()))
    }
}
