//! Finds the images that must stay on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_image_store::Store;
use gantry_lifecycle::State;
use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::phase::Desired;
use gantry_model::{ApiError, Digest, ImageReference};

use super::NodeService;
use crate::node::cluster_view::ClusterView;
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

/// Returns a stopped replica of the newest revision of each service that can sleep. A wake-up prefers this node, and must not wait for a pull.
fn sleeping(view: &ClusterView) -> impl Iterator<Item = &ReplicaAssignment> {
    let mut newest = BTreeMap::new();
    let can_wake =
        |replica: &&ReplicaAssignment| replica.desired == Desired::Stop && replica.spec.sleep_after().is_some();
    for replica in view.replicas.values().map(Arc::as_ref).filter(can_wake) {
        let known: &mut &ReplicaAssignment = newest.entry(replica.service).or_insert(replica);
        if known.revision < replica.revision {
            *known = replica;
        }
    }
    newest.into_values()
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
    // A new replica has no record yet, and a record names a new image only once that has been fetched.
    let view = shared.cluster_view.load_full();
    let assigned: Vec<_> = view
        .running()
        .chain(sleeping(&view))
        .map(ReplicaAssignment::extended_spec)
        .collect();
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
    let prepared = view.node.iter().flat_map(prepared_images);
    Ok(digests
        .chain(project_files)
        .chain(pinned)
        .chain(started)
        .chain(prepared)
        .collect())
}

/// Returns the images that the node fetches for replicas that it does not have yet.
fn prepared_images(node: &NodeAssignment) -> Vec<Digest> {
    let requested = node
        .images_to_prepare
        .iter()
        .map(|request| (&request.digest, &request.image));
    let of_moves = node.volume_moves.iter().flat_map(|assignment| &assignment.images);
    let mut digests = Vec::new();
    for (digest, image) in requested.chain(of_moves) {
        digests.extend(digest.parse::<Digest>().ok());
        digests.extend(image.parse::<ImageReference>().ok().and_then(|image| image.digest()));
    }
    digests
}
