//! Queries of the images that nodes prepare ahead of replicas.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{ImageRequest, PREPARED_IMAGES_MAX, Preparation, PreparationState, PreparedImage, Replica};
use gantry_model::{Name, NodeId, ReplicaId, ServiceId};

use crate::State;

/// A service with more images pays for them before its turn, or it could take all places ahead of other namespaces.
const TURN_IMAGES_MAX: usize = 16;

/// The references of images by namespace, service and digest.
type WantedImages<'a> = BTreeMap<&'a Name, BTreeMap<ServiceId, BTreeMap<&'a String, &'a String>>>;

impl State {
    /// Iterates over the replicas for whose slots a node prepares images.
    pub fn replicas_prepared_on(&self, node: NodeId) -> impl Iterator<Item = &Replica> {
        let range = (node, ReplicaId(0))..=(node, ReplicaId(u64::MAX));
        self.indexes
            .preparations
            .range(range)
            .filter_map(|(_, id)| self.replica(*id))
    }

    /// Returns the images that a node is to prepare, once per namespace. Those beyond [`PREPARED_IMAGES_MAX`] wait for a place.
    #[must_use]
    pub fn images_to_prepare(&self, node: NodeId) -> Vec<ImageRequest> {
        let mut wanted = WantedImages::new();
        for replica in self.replicas_prepared_on(node) {
            if let Some(preparation) = replica.preparation() {
                let services = wanted.entry(&replica.namespace).or_default();
                services
                    .entry(replica.service)
                    .or_default()
                    .extend(preparation.images.iter());
            }
        }
        share_requests(wanted)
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
                None => true,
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

/// Chooses the requests of a node: the namespace that has the fewest so far adds those of its next service.
///
/// A rollout releases its places only after it has had all of its images, perhaps on several nodes. So that rollouts cannot deadlock,
/// the images of a service stay together, and all nodes break ties in the same order.
fn share_requests(wanted: WantedImages<'_>) -> Vec<ImageRequest> {
    let mut queue = Vec::new();
    for (namespace, services) in wanted {
        let mut queued: BTreeSet<&String> = BTreeSet::new();
        for images in services.into_values() {
            let mut turn = queued.len();
            if images.len() > TURN_IMAGES_MAX {
                turn += images.keys().filter(|digest| !queued.contains(*digest)).count();
            }
            for (digest, image) in images {
                if queued.insert(digest) {
                    queue.push((turn, namespace, digest, image));
                }
            }
        }
    }
    queue.sort_by_key(|(turn, ..)| *turn);
    let requests = queue.into_iter().map(|(_, namespace, digest, image)| ImageRequest {
        namespace: namespace.clone(),
        digest: digest.clone(),
        image: image.clone(),
    });
    requests.take(PREPARED_IMAGES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of requests of each namespace, given its number of services and of images per service.
    fn shares(namespaces: &[(usize, usize)]) -> Vec<usize> {
        let names: Vec<Name> = (0..namespaces.len())
            .map(|index| format!("team{index:03}").parse().unwrap())
            .collect();
        let digests: Vec<String> = (0..400).map(|index| format!("sha256:{index:064}")).collect();
        let mut wanted = WantedImages::new();
        for (name, (count, size)) in names.iter().zip(namespaces) {
            for (index, images) in digests.chunks(*size).take(*count).enumerate() {
                let services = wanted.entry(name).or_default();
                services.insert(ServiceId(index as u64), images.iter().zip(images).collect());
            }
        }
        let requests = share_requests(wanted);
        names
            .iter()
            .map(|name| requests.iter().filter(|request| request.namespace == *name).count())
            .collect()
    }

    #[test]
    fn namespaces_share_the_requests_of_a_node() {
        assert_eq!(shares(&[(100, 4)]), [256]);
        assert_eq!(shares(&[(100, 4), (100, 4), (2, 4)]), [124, 124, 8]);
        assert_eq!(shares(&[(1, 300), (2, 4)]), [248, 8]);
    }

    #[test]
    fn the_images_of_a_service_are_requested_together() {
        assert_eq!(shares(&[(1, 4); 128]), [[4_usize; 64], [0; 64]].concat());
    }
}
