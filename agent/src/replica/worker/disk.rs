//! How a worker saves its record, and what it does while the disk fails or hangs.

use std::pin::pin;
use std::sync::Arc;

use gantry_lifecycle::{Action, Attempt, ContainerEvent, Event, Failure};
use gantry_model::ApiError;

use super::{Outcome, Worker};
use crate::limits::{DISK_SLOW_SAVE, RECORD_SAVE_RETRY};
use crate::node::context::Shared;
use crate::node::health;

impl Worker {
    /// Saves the record. A failure must not keep a container running that should stop; the next agent finds the
    /// container anyway.
    pub(super) fn save(&mut self) {
        let shared = Arc::clone(&self.shared);
        let record = self.record.clone();
        self.current = Some(Box::pin(async move {
            let mut saving = pin!(shared.on_disk(move |disk| disk.save_record(&record)));
            let saved = match tokio::time::timeout(DISK_SLOW_SAVE.to_std(), &mut saving).await {
                Ok(saved) => saved,
                Err(_) => {
                    shared.disk.probe.request();
                    saving.await
                }
            };
            Outcome::Saved(saved)
        }));
    }

    /// Schedules another save after a failure. A replica that has ended may never change again, and its outdated record would keep
    /// its image and volumes in use.
    pub(super) fn on_saved(&mut self, result: Result<(), ApiError>) {
        let was_failing = self.save_retry_at.take().is_some();
        let Err(error) = result else { return };
        self.save_retry_at = Some(self.shared.clock.now().after(RECORD_SAVE_RETRY));
        if !was_failing {
            tracing::error!(%error, replica = %self.id(), "failed to save replica record; retrying");
        }
        self.shared.outbox.warn(self.id(), error.reason);
        self.shared.disk.probe.request();
    }

    /// Reports that a replica is no longer ready without waiting for the saves before that report, because the disk may hang.
    pub(super) fn report_unready_at_once(&mut self) {
        let Some(Action::Report(observed)) = self.queue.back() else {
            return;
        };
        // An end that is reported before it is saved could be undone by the next agent.
        if observed.ready || observed.phase.is_terminal() {
            return;
        }
        let report = Action::Report(observed.clone());
        self.queue.retain(|action| !matches!(action, Action::Report(_)));
        self.begin(report);
    }
}

/// Returns the outcome of a start that has failed.
pub(super) async fn failed_start(shared: &Shared, index: usize, attempt: Attempt, failure: Failure) -> Outcome {
    match health::blame_disk(shared, &failure).await {
        Some(message) => Outcome::Blocked(
            index,
            ContainerEvent::DiskUnwritable(message),
            shared.pod_data.subscribe(),
        ),
        None => {
            let event = ContainerEvent::StartFailed { attempt, failure };
            Outcome::Event(Some(Event::Container(index, event)))
        }
    }
}
