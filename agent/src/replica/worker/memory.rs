//! Notices the OOM kills that a container survives.
//!
//! Out of scope: containers without a memory limit. Only a lack of memory on the node affects them, and the usage sampler reports that.

use std::sync::Arc;
use std::time::Duration;

use gantry_lifecycle::{Attempt, ContainerEvent, Event};
use gantry_model::phase::OomCause;
use gantry_rpc::task::JoinSetExt;

use super::{Outcome, Worker};

/// The least time between two reports about a container, each of which is a write to the cluster's state.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

impl Worker {
    /// Begins to watch a container that has started or was found running.
    pub(super) fn watch_memory(&mut self, index: usize) {
        if self.record.container(index).0.resources.memory_limit.is_none() {
            return;
        }
        // With cgroup v1, the counter includes earlier runs.
        let is_first = self.record.machine.containers()[index].attempt() == Attempt(1);
        let known = (is_first && self.launches.contains_key(&index)).then_some(0);
        self.await_oom_kill(index, known, Duration::ZERO);
    }

    pub(super) fn unwatch_memory(&mut self, index: usize) {
        if let Some(task) = self.oom_tasks.remove(&index) {
            task.abort();
        }
    }

    pub(super) fn on_oom_kill(&mut self, index: usize, attempt: Attempt, kills: u64, cause: Option<OomCause>) {
        let container = &self.record.machine.containers()[index];
        if container.attempt() == attempt && container.is_running() {
            self.step(Event::Container(index, ContainerEvent::OomKilled(cause)));
            self.await_oom_kill(index, Some(kills), REPORT_INTERVAL);
        }
    }

    fn await_oom_kill(&mut self, index: usize, known: Option<u64>, delay: Duration) {
        self.unwatch_memory(index);
        let runtime = Arc::clone(&self.shared.drivers.runtime);
        let id = self.record.container(index).1;
        let attempt = self.record.machine.containers()[index].attempt();
        let task = self.tasks.spawn_boxed(async move {
            tokio::time::sleep(delay).await;
            match runtime.wait_oom_kill(id, known).await {
                Ok(kills) => Outcome::OomKilled(index, attempt, kills, runtime.oom_cause(id).await),
                Err(error) => {
                    tracing::debug!(%error, "leaving OOM kills to the usage sampler");
                    Outcome::Event(None)
                }
            }
        });
        self.oom_tasks.insert(index, task);
    }
}
