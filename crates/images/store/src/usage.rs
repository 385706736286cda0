//! `Store::usage`: disk usage accounting.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::{ByteSize, Digest, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::gc::mark;
use crate::lease::GcNode;
use crate::store::Store;

/// The disk usage of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUsage {
    /// Digest of the manifest.
    pub digest: Digest,
    /// The tags.
    pub references: Vec<ImageReference>,
    /// Total size of the blobs and unpacked layers.
    pub size: ByteSize,
    /// The part of `size` that is shared with other images.
    pub shared: ByteSize,
    /// The part of `size` that removing the image would free.
    pub unique: ByteSize,
    /// Whether a replica uses the image.
    pub in_use: bool,
    /// The time of last use.
    pub last_used: Timestamp,
}

/// The disk usage of the store. Unpacked layers are counted by the size of their files, including those that they share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreUsage {
    /// Usage per image, largest first.
    pub images: Vec<ImageUsage>,
    /// Total size of the images' blobs and unpacked layers, each counted once.
    pub images_size: ByteSize,
    /// The part of `images_size` that belongs only to unused images.
    pub images_reclaimable: ByteSize,
    /// The number of unpacked layers, of both images and the build cache.
    pub layers: u64,
    /// Total size of the unpacked layers.
    pub layers_size: ByteSize,
    /// Content referenced only by the build cache, the registry or operations in progress, by root set. The key
    /// `leases` covers the operations.
    pub others: BTreeMap<String, ByteSize>,
    /// Unreferenced content and partial downloads.
    pub garbage: ByteSize,
}

impl Store {
    /// Computes the store's disk usage. `in_use` lists the images of this node's replicas.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn usage(&self, in_use: &BTreeSet<Digest>) -> Result<StoreUsage> {
        let all_nodes = self.all_nodes()?;
        let sizes: BTreeMap<GcNode, u64> = all_nodes.into_iter().map(|node| (node, self.node_size(node))).collect();
        let size_of_nodes = |nodes: &BTreeSet<GcNode>| -> u64 {
            nodes
                .iter()
                .filter_map(|node| sizes.get(node))
                .copied()
                .fold(0, u64::saturating_add)
        };
        let reachable_from = |roots: &mut dyn Iterator<Item = GcNode>| {
            let state = self.state();
            mark(roots, [], Timestamp(0), |node| self.edges(&state.catalog, node))
        };
        let infos = self.list();
        let reached: Vec<BTreeSet<GcNode>> = infos
            .iter()
            .map(|info| reachable_from(&mut std::iter::once(GcNode::Manifest(info.digest))))
            .collect();
        let mut ref_counts: BTreeMap<GcNode, u32> = BTreeMap::new();
        for node in reached.iter().flatten() {
            *ref_counts.entry(*node).or_default() += 1;
        }
        let mut usage = StoreUsage::default();
        for (info, nodes) in infos.iter().zip(&reached) {
            let unique = nodes
                .iter()
                .filter(|node| ref_counts.get(node) == Some(&1))
                .copied()
                .collect();
            let size = size_of_nodes(nodes);
            let unique = size_of_nodes(&unique);
            usage.images.push(ImageUsage {
                digest: info.digest,
                references: info.references.clone(),
                size: ByteSize(size),
                shared: ByteSize(size - unique),
                unique: ByteSize(unique),
                in_use: in_use.contains(&info.digest),
                last_used: self.last_used(info.digest),
            });
        }
        usage.images.sort_by_key(|image| std::cmp::Reverse(image.size));
        let catalog: Vec<GcNode> = self.state().catalog.nodes().collect();
        let of_images = reachable_from(&mut catalog.into_iter());
        let of_used = reachable_from(&mut in_use.iter().copied().map(GcNode::Manifest));
        usage.images_size = ByteSize(size_of_nodes(&of_images));
        usage.images_reclaimable = ByteSize(size_of_nodes(&of_images.difference(&of_used).copied().collect()));
        let layers = sizes.iter().filter(|(node, _)| matches!(node, GcNode::Layer(_)));
        usage.layers = layers.clone().count() as u64;
        usage.layers_size = ByteSize(layers.map(|(_, size)| *size).fold(0, u64::saturating_add));
        let mut known = of_images;
        for (owner, roots) in self.root_sets() {
            let nodes = reachable_from(&mut roots.into_iter());
            usage.others.insert(
                owner,
                ByteSize(size_of_nodes(&nodes.difference(&known).copied().collect())),
            );
            known.extend(nodes);
        }
        let garbage: u64 = sizes
            .iter()
            .filter(|(node, _)| !known.contains(node))
            .map(|(_, size)| *size)
            .fold(0, u64::saturating_add);
        usage.garbage = ByteSize(garbage) + ByteSize(self.blobs.partials_size()?);
        Ok(usage)
    }

    /// Returns the root sets by owner, plus all leased objects.
    fn root_sets(&self) -> BTreeMap<String, BTreeSet<GcNode>> {
        let held = self.leases.lock();
        let mut sets = held.roots.clone();
        let leased: BTreeSet<GcNode> = held
            .leases
            .values()
            .flat_map(|lease| lease.nodes.iter().copied())
            .collect();
        sets.insert("leases".to_string(), leased);
        sets
    }

    fn node_size(&self, node: GcNode) -> u64 {
        match node {
            GcNode::Blob(digest) => self.blobs.size(digest).unwrap_or(0),
            GcNode::Layer(chain) => self.blobs.layer_record(chain).map_or(0, |record| record.extent.bytes),
            GcNode::Manifest(_) => 0,
        }
    }
}
