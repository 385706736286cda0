//! Finds the images that must stay on this node.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_image_store::Store;
use gantry_lifecycle::State;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::{ApiError, Digest, ImageReference};

use super::NodeService;
use crate::node::context::Shared;

impl NodeService {
    /// Runs a blocking store operation with the images that this node's replicas and containers use.
    pub(super) async fn with_used_images<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Store, BTreeSet<Digest>) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let shared = Arc::clone(&self.shared);
        let containers = self.engine.images();
        let with_used = move |store: &Store| {
            let mut used = of_replicas(&shared, store)?;
            used.extend(containers);
            store.recover_images(used.iter().copied());
            operation(store, used)
        };
        self.images.with_store(with_used).await
    }
}

/// Returns the images that this node's replicas may still need.
pub(super) fn of_replicas(shared: &Shared, store: &Store) -> Result<BTreeSet<Digest>, ApiError> {
    let records = shared.disk.records()?;
    let active = records.iter().filter(|record| {
        let state = record.machine.state();
        !matches!(state, State::Ended | State::Removing { .. } | State::Gone)
    });
    let started = active.clone().flat_map(|record| record.images.values());
    let started = started.filter_map(|image| image.digest);
    // The record of a replica names a new image only once that has been fetched.
    let view = shared.cluster_view.load_full();
    let changed = view.running().filter(|item| item.with_current_images().is_some());
    let assigned: Vec<_> = changed.map(ReplicaAssignment::extended_spec).collect();
    let specs = active.map(|record| &record.item.spec).chain(&assigned);
    let containers = specs.flat_map(|spec| spec.containers());
    let containers: Vec<_> = containers.collect();
    let project_mounts = containers.iter().flat_map(|container| container.project_mounts.iter());
    let project_files = project_mounts.filter_map(|mount| mount.image()?.parse().ok());
    let images = containers.iter().flat_map(|container| container.images());
    let digests = images.filter_map(|(image, digest)| match digest {
        Some(digest) => digest.parse().ok(),
        None => store.resolve(&image.parse().ok()?),
    });
    // A pinned reference may name an index, against which the image is checked at every start.
    let references = containers.iter().flat_map(|container| container.images());
    let pinned = references.filter_map(|(image, _)| image.parse::<ImageReference>().ok()?.digest());
    Ok(digests.chain(project_files).chain(pinned).chain(started).collect())
}
