//! Nothing runs twice, and a replica only ever runs on one node.

use gantry_model::ReplicaId;
use gantry_model::object::Service;
use gantry_model::spec::Concurrency;

use super::Checker;

impl Checker {
    /// Checks that a cron job runs once per scheduled time regardless of failovers and clock skew, and that its
    /// concurrency policy holds.
    pub(super) fn check_run(&mut self, now: u64, run: &Service) {
        let Some(owner) = run.owner else { return };
        if !self.runs.insert((owner, run.name.clone())) {
            return self.violation(now, "once", format!("{} was started twice", run.object()));
        }
        let cron = self.state.service(owner).and_then(|owner| owner.spec.cron.as_ref());
        let forbids_overlap = cron.is_some_and(|cron| cron.concurrency != Concurrency::Allow);
        let is_active_run = |run: &&Service| run.owner == Some(owner) && run.job.ended.is_none() && !run.deleting;
        let active: Vec<String> = self
            .state
            .services()
            .filter(is_active_run)
            .map(Service::object)
            .collect();
        if forbids_overlap && active.len() > 1 {
            let message = format!("{} was started while other runs are active: {active:?}", run.object());
            self.violation(now, "once", message);
        }
    }

    /// Checks a container start.
    pub(crate) fn container_started(&mut self, now: u64, node: usize, replica: ReplicaId, already: bool) {
        if already {
            self.violation(now, "once", format!("replica {replica} runs twice on node {node}"));
        }
        let home = *self.replica_nodes.entry(replica).or_insert(node);
        if home != node {
            self.violation(
                now,
                "one-node",
                format!("replica {replica} runs on node {home} and on node {node}"),
            );
        }
    }
}
