//! Shows in a container's status how far the images are that it waits for.

use gantry_lifecycle::{ContainerEvent, Event};
use gantry_model::DurationMs;
use gantry_model::event::EventKind;
use gantry_model::phase::StateReason;
use gantry_rpc::task::JoinSetExt;

use super::{Outcome, Worker};
use crate::drivers::ImageProgress;

impl Worker {
    /// Schedules the next report about a container that has been preparing for `elapsed`.
    pub(super) fn watch_fetch(&mut self, index: usize, elapsed: DurationMs) {
        self.unwatch_fetch(index);
        let delay = ImageProgress::report_delay(elapsed);
        let timer = self.tasks.spawn_boxed(async move {
            tokio::time::sleep(delay.to_std()).await;
            Outcome::ProgressDue(index, elapsed + delay)
        });
        self.progress_timers.insert(index, timer);
    }

    pub(super) fn unwatch_fetch(&mut self, index: usize) {
        if let Some(timer) = self.progress_timers.remove(&index) {
            timer.abort();
        }
    }

    pub(super) fn on_progress_due(&mut self, index: usize, elapsed: DurationMs) {
        if !self.progress_timers.contains_key(&index) || !self.record.machine.containers()[index].is_preparing() {
            return;
        }
        if let Some((image, progress)) = self.fetch_progress(index) {
            let message = progress.describe(image);
            self.step(Event::Container(index, ContainerEvent::FetchingImage(message)));
        }
        self.watch_fetch(index, elapsed);
    }

    /// Records the final figures of a fetch whose progress was shown. Must be called before the machine learns of the preparation.
    pub(super) fn report_fetched(&self, index: usize) {
        if self.record.machine.containers()[index].reason() == Some(StateReason::FetchingImage)
            && let Some((image, progress)) = self.fetch_progress(index)
        {
            self.shared
                .outbox
                .warn_as(self.id(), EventKind::Pulled, progress.summarize(image));
        }
    }

    /// Returns the container's image of which most is missing.
    fn fetch_progress(&self, index: usize) -> Option<(&str, ImageProgress)> {
        let images = self.record.container(index).0.spec.images();
        let fetched = images.filter_map(|(image, digest)| {
            let progress = self.shared.drivers.images.progress(digest.as_ref()?.parse().ok()?)?;
            Some((image.as_str(), progress))
        });
        fetched.max_by_key(|(_, progress)| progress.total.saturating_sub(progress.done))
    }
}
