//! Restarts a container within its replica when its image has changed, and pulls the image of a container that does so at each start.
//!
//! **Invariant:** the container keeps running until its new image is on the node, so a mistyped tag stops nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_lifecycle::{Action, ContainerEvent, Event, Stage};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::StateReason;
use gantry_model::spec::ContainerSpec;
use gantry_model::{ApiError, DurationMs};
use gantry_rpc::task::JoinSetExt;

use super::{Outcome, Worker};
use crate::replica::volumes::RETRY_INTERVAL;

/// The wait before an image is fetched. Changes that follow each other within it cause one restart.
const SETTLE_TIME: DurationMs = DurationMs::secs(2);

impl Worker {
    /// Fetches the images of an assignment that are pinned and differ from those of the containers.
    pub(super) fn follow_images(&mut self, item: &ReplicaAssignment) {
        let Some(spec) = item.with_current_images().filter(|_| self.is_live()) else {
            return;
        };
        let template = &spec.template;
        for (index, new) in template.init_containers.iter().chain(&template.containers).enumerate() {
            if let Some(earlier) = self.image_tasks.remove(&index) {
                earlier.abort();
            }
            let own = &self.record.container(index).0.spec;
            if new.spec.image_digest.is_some() && (own.image != new.spec.image || own.image_digest.is_none()) {
                self.fetch(index, Box::new(new.spec.clone()));
            }
        }
    }

    fn fetch(&mut self, index: usize, spec: Box<ContainerSpec>) {
        let shared = Arc::clone(&self.shared);
        let id = self.id();
        let namespace = self.record.item.namespace.clone();
        let task = self.tasks.spawn_boxed(async move {
            tokio::time::sleep(SETTLE_TIME.to_std()).await;
            while let Err(failure) = shared.drivers.images.ensure(namespace.as_str(), &spec).await {
                shared
                    .outbox
                    .warn(id, format!("keeps its earlier image: {}", failure.reason));
                tokio::time::sleep(RETRY_INTERVAL.to_std()).await;
            }
            Outcome::Fetched(index, spec)
        });
        self.image_tasks.insert(index, task);
    }

    pub(super) fn on_fetched(&mut self, index: usize, new: Box<ContainerSpec>) {
        let container = &self.record.machine.containers()[index];
        let is_blocked = container
            .reason()
            .is_some_and(|reason| reason != StateReason::FetchingImage);
        // A start that is under way would use the earlier image, and ignore the restart.
        if container.stage() == Stage::Starting || (container.is_preparing() && !is_blocked) {
            return self.fetch(index, new);
        }
        self.set_image(index, new.image, new.image_digest);
        self.step(Event::Container(index, ContainerEvent::SpecChanged));
    }

    /// Prepares a container, after resolving its tag if it pulls at each start. Without a server, it starts the image that it has.
    pub(super) fn pull_and_prepare(&mut self, index: usize) {
        let container = self.record.container(index).0;
        if !container.pulls_at_start || !self.shared.has_session.load(Ordering::Relaxed) {
            return self.prepare(index);
        }
        let container = Box::new(container.clone());
        let images = Arc::clone(&self.shared.drivers.images);
        let id = self.id();
        self.cancel_hooks(index);
        self.tasks.spawn_boxed(async move {
            let digest = images.pull_at_start(id, &container).await;
            Outcome::Pulled(index, container.spec.image, digest)
        });
    }

    pub(super) fn on_pulled(&mut self, index: usize, image: &str, digest: Result<String, ApiError>) {
        if !self.record.machine.containers()[index].is_preparing() {
            return;
        }
        let own = &self.record.container(index).0.spec;
        match digest {
            Ok(digest) if own.image == image && own.image_digest.as_ref() != Some(&digest) => {
                self.set_image(index, image.to_string(), Some(digest));
                self.queue.push_back(Action::Save);
            }
            Ok(_) => {}
            Err(ApiError { reason, .. }) => {
                let message = format!("starts the earlier image of {image}, which failed to pull: {reason}");
                self.shared.outbox.warn(self.id(), message);
            }
        }
        self.prepare(index);
    }

    fn set_image(&mut self, index: usize, image: String, digest: Option<String>) {
        let template = &mut Arc::make_mut(&mut self.record.item.spec).template;
        let mut containers = template.init_containers.iter_mut().chain(&mut template.containers);
        if let Some(own) = containers.nth(index) {
            own.spec.image = image;
            own.spec.image_digest = digest;
        }
    }
}
