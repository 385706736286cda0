//! Queries of the images that nodes prepare ahead of replicas.

use std::collections::BTreeMap;

use gantry_model::object::{ImageRequest, PREPARED_IMAGES_MAX, Preparation, PreparationState, PreparedImage, Replica};
use gantry_model::{Name, NodeId, ReplicaId};

use crate::State;

impl State {
    /// Iterates over the replicas for whose slots a node prepares images.
    pub fn replicas_prepared_on(&self, node: NodeId) -> impl Iterator<Item = &Replica> {
        let range = (node, ReplicaId(0))..=(node, ReplicaId(u64::MAX));
        self.indexes
            .preparations
            .range(range)
            .filter_map(|(_, id)| self.replica(*id))
    }

    /// Returns the images that a node is to prepare, once per namespace.
    #[must_use]
    pub fn images_to_prepare(&self, node: NodeId) -> Vec<ImageRequest> {
        let mut images = BTreeMap::new();
        for replica in self.replicas_prepared_on(node) {
            for (digest, image) in replica
                .preparation()
                .into_iter()
                .flat_map(|preparation| &preparation.images)
            {
                images.insert((&replica.namespace, digest), image);
            }
        }
        let requests = images.into_iter().map(|((namespace, digest), image)| ImageRequest {
            namespace: namespace.clone(),
            digest: digest.clone(),
            image: image.clone(),
        });
        requests.take(PREPARED_IMAGES_MAX).collect()
    }

    /// Returns whether the node of a preparation is expected to report an image as ready, and has not yet.
    #[must_use]
    pub fn is_preparing(&self, namespace: &Name, preparation: &Preparation) -> bool {
        let Some(node) = self.node(preparation.node).filter(|node| node.facts.prepares_images) else {
            return false;
        };
        preparation
            .images
            .keys()
            .any(|digest| match node.prepared_image(namespace, digest) {
                Some(report) => report.state != PreparationState::Ready,
                None => node.facts.prepared_images.len() < PREPARED_IMAGES_MAX,
            })
    }

    /// Returns a report about an image for a replica's slot that is not ready, preferably a failure, with the name of its node.
    #[must_use]
    pub fn unprepared_image(&self, replica: &Replica) -> Option<(&str, &PreparedImage)> {
        let preparation = replica.preparation()?;
        let node = self.node(preparation.node)?;
        let report = preparation
            .images
            .keys()
            .filter_map(|digest| node.prepared_image(&replica.namespace, digest))
            .filter(|report| report.state != PreparationState::Ready)
            .min_by_key(|report| report.state != PreparationState::Failed)?;
        Some((node.name.as_str(), report))
    }

    /// Like [`Self::unprepared_image`], only for a failure.
    #[must_use]
    pub fn preparation_failure(&self, replica: &Replica) -> Option<(&str, &PreparedImage)> {
        self.unprepared_image(replica)
            .filter(|(_, report)| report.state == PreparationState::Failed)
    }
}
