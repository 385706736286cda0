//! The catalog of the store's images and their tags: `tags.json`.
//!
//! **Invariant:** the file is replaced by an atomic rename, so a crash leaves either the old or the new version.
//!
//! **Invariant:** every tag points to an image or index in the catalog, and every image in the catalog has all its
//! blobs, except those of layers that were assembled from a delta.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_image_spec::Platform;
use gantry_model::{ByteSize, Digest, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::document::{to_json, trusted_json};
use crate::error::{ImageError, Result};
use crate::lease::GcNode;
use crate::limits::INDEX_DEPTH_MAX;

/// The file format version. Any other version is rejected.
const FORMAT: u32 = 3;
const FILE: &str = "tags.json";

/// An image manifest in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// Digest of the config.
    pub(crate) config: Digest,
    /// Digests of the layer blobs, base layer first.
    pub(crate) layers: Vec<Digest>,
    /// Chain IDs of the layers, in the same order. Empty if the manifest is not a runnable image.
    pub(crate) chain: Vec<Digest>,
    /// Some layers were assembled from deltas, so their blobs need not be stored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lacks_blobs: bool,
    /// Total size of the layer blobs.
    pub(crate) size: ByteSize,
    /// The platform, such as `linux/amd64`.
    pub(crate) platform: String,
    /// The creation time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created_at: Option<Timestamp>,
    /// Digests of indexes that resolved to this image but are not stored locally.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) aliases: BTreeSet<Digest>,
    /// The artifact type, if the manifest is not a runnable image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) artifact: Option<String>,
    /// The manifest that this one refers to (OCI `subject`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<Digest>,
}

/// An image index in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexEntry {
    /// The manifests that the index lists, in order, whether or not they are present.
    pub(crate) manifests: Vec<Digest>,
    /// The manifest that this index refers to (OCI `subject`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<Digest>,
}

impl Entry {
    /// All blobs of the image with this manifest.
    pub(crate) fn blobs(&self, manifest: Digest) -> impl Iterator<Item = Digest> {
        [manifest, self.config].into_iter().chain(self.layers.iter().copied())
    }
}

/// The content of `tags.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalog {
    format: u32,
    /// By manifest digest.
    pub(crate) images: BTreeMap<Digest, Entry>,
    /// By digest.
    #[serde(default)]
    pub(crate) indexes: BTreeMap<Digest, IndexEntry>,
    /// Maps a normalized reference without a digest to an image or index.
    pub(crate) tags: BTreeMap<ImageReference, Digest>,
    /// The local and remote digests of pushed references for which they differ, because layers were compressed during
    /// the push.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pushed: BTreeMap<ImageReference, (Digest, Digest)>,
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

impl Catalog {
    /// Reads the catalog of the store at `dir`. Returns `None` if the file is missing or damaged.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(FILE);
        let bytes = match read_checksummed(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, path = %path.display(), "ignoring the catalog of images");
                return Ok(None);
            }
            result => result.map_err(ImageError::io("read", &path))?,
        };
        let document = path.display().to_string();
        let FormatOnly { format } = trusted_json(&document, &bytes)?;
        if format != FORMAT {
            return Err(ImageError::UnsupportedFormat {
                path,
                found: format,
                supported: FORMAT,
            });
        }
        trusted_json(&document, &bytes).map(Some)
    }

    /// Fails if the catalog of the store at `dir` exists, and is damaged or has another format.
    pub(crate) fn check(dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        match read_checksummed(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImageError::io("read", &path)(error)),
            Ok(_) | Err(_) => Self::load(dir).map(drop),
        }
    }

    /// Replaces the catalog on disk.
    pub(crate) fn save(&mut self, dir: &Path) -> Result<()> {
        self.format = FORMAT;
        let path = dir.join(FILE);
        // Deleting an image rewrites the file, so that must work on a full disk.
        write_checksummed(&path, &to_json(self), WriteOptions::PUBLIC.reserved())
            .map_err(ImageError::io("write", &path))
    }

    /// Returns the digest by which the tagged image can be pulled from its registry.
    pub(crate) fn public_digest(&self, name: &ImageReference, target: Digest) -> Digest {
        let pushed = self.pushed.get(name).filter(|(local, _)| *local == target);
        pushed.map_or(target, |(_, remote)| *remote)
    }

    /// Returns whether an image or index with this digest is registered.
    pub(crate) fn contains(&self, digest: Digest) -> bool {
        self.images.contains_key(&digest) || self.indexes.contains_key(&digest)
    }

    /// Resolves a digest to an image or index, either directly or as the alias of an index that is not stored.
    pub(crate) fn target_of(&self, digest: Digest) -> Option<Digest> {
        if self.contains(digest) {
            return Some(digest);
        }
        let mut images = self.images.iter();
        images
            .find(|(_, entry)| entry.aliases.contains(&digest))
            .map(|(image, _)| *image)
    }

    /// Resolves a reference to an image or index.
    pub(crate) fn target(&self, reference: &ImageReference) -> Option<Digest> {
        match reference.digest() {
            Some(digest) => self.target_of(digest),
            None => self.tags.get(reference).copied(),
        }
    }

    /// Resolves a digest to an image. For an index, selects the image for the host platform.
    pub(crate) fn image_of(&self, digest: Digest) -> Option<Digest> {
        self.image_for(self.target_of(digest)?, None)
    }

    /// Resolves a reference to an image.
    pub(crate) fn resolve(&self, reference: &ImageReference) -> Option<Digest> {
        self.image_for(self.target(reference)?, None)
    }

    /// Selects the image of `target` that matches the requested platform. If none is requested, prefers the host
    /// platform and falls back to the first image present.
    pub(crate) fn image_for(&self, target: Digest, wanted: Option<&Platform>) -> Option<Digest> {
        let images = self.images_below(target);
        let matches_platform = |digest: &&Digest, wanted: &Platform| {
            let entry = self.images.get(digest);
            entry.is_some_and(|entry| entry.artifact.is_none() && Platform::parse(&entry.platform).matches(wanted))
        };
        match wanted {
            Some(wanted) => images.iter().find(|digest| matches_platform(digest, wanted)).copied(),
            None => {
                let host = Platform::host();
                let first = || images.iter().find(|digest| self.images[*digest].artifact.is_none());
                images
                    .iter()
                    .find(|digest| matches_platform(digest, &host))
                    .or_else(first)
                    .copied()
            }
        }
    }

    /// Returns the locally present images of a target, in order of preference.
    pub(crate) fn images_below(&self, target: Digest) -> Vec<Digest> {
        let mut images = Vec::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![(target, INDEX_DEPTH_MAX)];
        while let Some((digest, depth)) = pending.pop() {
            if self.images.contains_key(&digest) && visited.insert(digest) {
                images.push(digest);
            }
            if let Some(index) = self.indexes.get(&digest)
                && depth > 0
                && visited.insert(digest)
            {
                pending.extend(index.manifests.iter().rev().map(|child| (*child, depth - 1)));
            }
        }
        images
    }

    /// Returns the tags that resolve to an image, including through an index.
    pub(crate) fn references(&self, image: Digest) -> Vec<ImageReference> {
        let tags = self.tags.iter();
        tags.filter(|(_, target)| **target == image || self.image_for(**target, None) == Some(image))
            .map(|(reference, _)| reference.clone())
            .collect()
    }

    /// Returns the indexes that list this image or index.
    pub(crate) fn indexes_with(&self, digest: Digest) -> impl Iterator<Item = Digest> {
        let indexes = self.indexes.iter();
        indexes
            .filter(move |(_, index)| index.manifests.contains(&digest))
            .map(|(index, _)| *index)
    }

    /// Returns whether a tag or an index references the digest.
    pub(crate) fn is_referenced(&self, digest: Digest) -> bool {
        self.tags.values().any(|target| *target == digest) || self.indexes_with(digest).next().is_some()
    }

    /// Returns all images and indexes as nodes of the GC graph.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = GcNode> {
        self.images
            .keys()
            .chain(self.indexes.keys())
            .map(|digest| GcNode::Manifest(*digest))
    }

    /// Returns the [`Self::parts`] of an image or index, plus its referrers, for which it scans the catalog.
    pub(crate) fn dependencies(&self, digest: Digest) -> Vec<GcNode> {
        let mut nodes = self.parts(digest);
        nodes.extend(self.referrers(digest).map(GcNode::Manifest));
        nodes
    }

    /// Returns the blobs and layers of an image, or the blob and the present children of an index.
    pub(crate) fn parts(&self, digest: Digest) -> Vec<GcNode> {
        let mut needs = vec![GcNode::Blob(digest)];
        if let Some(entry) = self.images.get(&digest) {
            needs.extend(entry.blobs(digest).map(GcNode::Blob));
            needs.extend(entry.chain.iter().copied().map(GcNode::Layer));
        }
        if let Some(index) = self.indexes.get(&digest) {
            let local = index.manifests.iter().filter(|child| self.contains(**child));
            needs.extend(local.copied().map(GcNode::Manifest));
        }
        needs
    }

    /// Returns the manifests and indexes whose subject is this digest.
    pub(crate) fn referrers(&self, digest: Digest) -> impl Iterator<Item = Digest> {
        let images = self.images.iter().map(|(id, entry)| (*id, entry.subject));
        let indexes = self.indexes.iter().map(|(id, entry)| (*id, entry.subject));
        images
            .chain(indexes)
            .filter(move |(_, subject)| *subject == Some(digest))
            .map(|(id, _)| id)
    }
}
