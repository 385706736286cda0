//! Restarts a container within its replica when its image has changed.
//!
//! **Invariant:** the container keeps running until its new image is on the node, so a mistyped tag stops nothing.

use std::sync::Arc;

use gantry_lifecycle::{ContainerEvent, Event, Stage};
use gantry_model::DurationMs;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::spec::ContainerSpec;
use gantry_rpc::task::JoinSetExt;

use super::{Outcome, Worker};
use crate::replica::volumes::RETRY_INTERVAL;

/// The wait before an image is fetched. Changes that follow each other within it cause one restart.
const SETTLE_TIME: DurationMs = DurationMs::secs(2);

impl Worker {
    /// Fetches the images of an assignment that are pinned and differ from those of the containers.
    pub(super) fn follow_images(&mut self, item: &ReplicaAssignment) {
        if !item.spec.behavior.updates_images_in_place || !self.is_live() {
            return;
        }
        let template = &item.spec.template;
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
        let task = self.tasks.spawn_boxed(async move {
            tokio::time::sleep(SETTLE_TIME.to_std()).await;
            while let Err(failure) = shared.drivers.images.ensure(&spec).await {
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
        // A start that is under way would use the earlier image, and ignore the restart.
        if container.stage() == Stage::Starting || (container.is_preparing() && container.reason().is_none()) {
            return self.fetch(index, new);
        }
        let template = &mut Arc::make_mut(&mut self.record.item.spec).template;
        let mut containers = template.init_containers.iter_mut().chain(&mut template.containers);
        if let Some(own) = containers.nth(index) {
            own.spec.image = new.image;
            own.spec.image_digest = new.image_digest;
        }
        self.step(Event::Container(index, ContainerEvent::SpecChanged));
    }
}
