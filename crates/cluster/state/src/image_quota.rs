//! Limits the image records that one node can add to the state.
//!
//! A proposer checks the quota in order to report an error. `apply` checks it again, because concurrent reports each
//! see the same remaining quota.

use gantry_model::limits::{NODE_IMAGES_BYTES_MAX, NODE_IMAGES_MAX};
use gantry_model::object::ImageRecord;
use gantry_model::{ApiError, NodeId};
use imbl::OrdMap;

use crate::State;

/// Estimated size of a record without its lists, in bytes.
const RECORD_BYTES: usize = 1024;
/// Estimated size of a reference to a blob or manifest, including its index entry, in bytes.
const REFERENCE_BYTES: usize = 128;

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    images: usize,
    bytes: usize,
}

/// The usage of every node that holds an image. A record counts in full for each of its holders.
#[derive(Debug, Clone, Default)]
pub(crate) struct ImageUsage(OrdMap<NodeId, Usage>);

impl ImageUsage {
    pub(crate) fn insert(&mut self, image: &ImageRecord) {
        self.add(image.nodes.iter(), size(image));
    }

    pub(crate) fn remove(&mut self, image: &ImageRecord) {
        self.subtract(image.nodes.iter(), size(image));
    }

    /// Replaces a record by one with the same manifest. Usually one of many holders changes, and the others need no update.
    pub(crate) fn replace(&mut self, before: &ImageRecord, after: &ImageRecord) {
        self.subtract(before.nodes.difference(&after.nodes), size(before));
        self.add(after.nodes.difference(&before.nodes), size(after));
    }

    fn add<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeId>, bytes: usize) {
        for node in nodes {
            let usage = self.0.entry(*node).or_default();
            usage.images += 1;
            usage.bytes += bytes;
        }
    }

    fn subtract<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeId>, bytes: usize) {
        for node in nodes {
            if let Some(usage) = self.0.remove(node).filter(|usage| usage.images > 1) {
                self.0.insert(*node, usage.without(bytes));
            }
        }
    }
}

impl Usage {
    const fn without(self, bytes: usize) -> Self {
        Self {
            images: self.images.saturating_sub(1),
            bytes: self.bytes.saturating_sub(bytes),
        }
    }
}

fn size(image: &ImageRecord) -> usize {
    let manifest = &image.manifest;
    let declared: usize = manifest
        .volumes
        .iter()
        .chain(&manifest.exposed_ports)
        .chain(manifest.labels.keys())
        .chain(manifest.labels.values())
        .map(|text| size_of::<String>() + text.len())
        .sum();
    RECORD_BYTES + declared + REFERENCE_BYTES * (manifest.blobs.len() + manifest.manifests.len())
}

/// The usage of one node while a transaction is being decided.
#[derive(Debug)]
pub struct ImageQuota<'a> {
    state: &'a State,
    node: NodeId,
    usage: Usage,
}

impl State {
    /// Returns the image quota of a node.
    #[must_use]
    pub fn image_quota(&self, node: NodeId) -> ImageQuota<'_> {
        ImageQuota {
            state: self,
            node,
            usage: self.indexes.image_usage.0.get(&node).copied().unwrap_or_default(),
        }
    }
}

impl ImageQuota<'_> {
    /// Counts an [`Op::AddImageLocation`](crate::Op::AddImageLocation) of `image`. One that adds nothing always passes.
    ///
    /// # Errors
    /// When the node would exceed a limit; the image is not counted then.
    pub fn hold(&mut self, image: &ImageRecord) -> Result<(), ApiError> {
        let known = self.state.image(&image.digest);
        let held_bytes = known.filter(|known| known.nodes.contains(&self.node)).map(size);
        let described = known.filter(|known| !known.manifest.media_type.is_empty());
        let added_bytes = size(described.unwrap_or(image)).saturating_sub(held_bytes.unwrap_or(0));
        let after = Usage {
            images: self.usage.images + usize::from(held_bytes.is_none()),
            bytes: self.usage.bytes + added_bytes,
        };
        if added_bytes > 0 && (after.images > NODE_IMAGES_MAX || after.bytes > NODE_IMAGES_BYTES_MAX) {
            let reason = format!(
                "the limit of {NODE_IMAGES_MAX} images or {} MiB of image metadata per node is reached",
                NODE_IMAGES_BYTES_MAX >> 20
            );
            let name = self.state.node_name(self.node);
            return Err(
                ApiError::exhausted(format!("node {name}"), reason).hint("run `gantry image prune` on the node")
            );
        }
        self.usage = after;
        Ok(())
    }

    /// Counts an [`Op::RemoveImageLocation`](crate::Op::RemoveImageLocation) of the image with this digest.
    pub fn release(&mut self, digest: &str) {
        if let Some(image) = self
            .state
            .image(digest)
            .filter(|image| image.nodes.contains(&self.node))
        {
            self.usage = self.usage.without(size(image));
        }
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::ErrorCode;

    use gantry_model::object::ManifestMetadata;
    use gantry_model::{ByteSize, Timestamp};

    use super::*;
    use crate::{Op, Transaction};

    const NODE: NodeId = NodeId(1);

    fn image(number: usize, volume_bytes: usize) -> ImageRecord {
        ImageRecord {
            digest: format!("sha256:{number:064x}"),
            config_digest: String::new(),
            size: ByteSize(1),
            platform: "linux/amd64".to_string(),
            created_at: None,
            nodes: Default::default(),
            pinned_on: Default::default(),
            removing_since: None,
            manifest: ManifestMetadata {
                volumes: vec!["v".repeat(volume_bytes)],
                ..ManifestMetadata::default()
            },
            verification: None,
        }
    }

    fn hold(state: &mut State, node: NodeId, image: ImageRecord) {
        let image = Box::new(image);
        write(state, Op::AddImageLocation { image, node });
    }

    fn write(state: &mut State, op: Op) {
        state.apply(state.revision() + 1, 1, &Transaction::new(Timestamp(1), vec![op]));
    }

    /// Returns a state in which the node's quota allows one more image.
    fn almost_full() -> State {
        let mut state = State::default();
        let usage = Usage {
            images: NODE_IMAGES_MAX - 1,
            bytes: 0,
        };
        state.indexes_mut().image_usage.0.insert(NODE, usage);
        state
    }

    #[test]
    fn repeated_reports_stop_at_the_limit_of_their_node() {
        let mut state = almost_full();
        hold(&mut state, NODE, image(1, 1));
        hold(&mut state, NODE, image(2, 1));
        assert_eq!(state.images().count(), 1);
        assert!(state.events().any(|event| event.message.contains("20000 images")));
        assert!(state.image_quota(NODE).hold(&image(1, 1)).is_ok(), "it adds nothing");
        hold(&mut state, NodeId(2), image(2, 1));
        assert_eq!(state.images().count(), 2, "other nodes have their own quota");
    }

    #[test]
    fn a_release_frees_quota() {
        let mut state = almost_full();
        hold(&mut state, NodeId(2), image(1, 1));
        hold(&mut state, NODE, image(1, 1));
        assert!(state.image_quota(NODE).hold(&image(2, 1)).is_err());
        let digest = image(1, 1).digest;
        write(&mut state, Op::RemoveImageLocation { digest, node: NODE });
        assert!(state.image_quota(NODE).hold(&image(2, 1)).is_ok());
    }

    #[test]
    fn enlarging_a_record_counts_against_the_size_limit() {
        let mut state = State::default();
        let usage = Usage {
            images: 1,
            bytes: NODE_IMAGES_BYTES_MAX - 2 * RECORD_BYTES,
        };
        state.indexes_mut().image_usage.0.insert(NODE, usage);
        hold(&mut state, NODE, image(1, 1));
        let refused = state.image_quota(NODE).hold(&image(1, 4000));
        assert_eq!(refused.map_err(|error| error.code), Err(ErrorCode::Exhausted));
    }
}
