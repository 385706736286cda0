//! Adds images atomically: blobs are written first, then all images are registered in the catalog at once.
//!
//! **Invariant:** nothing that a batch depends on is removed while it is open. An uncommitted batch leaves no blobs
//! behind.

use std::collections::{BTreeMap, BTreeSet};

use gantry_image_spec::digest_of;
use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::{ByteSize, Digest, ImageReference};

use crate::blobs::StagedBlob;
use crate::catalog::{Entry, IndexEntry};
use crate::config::ImageConfig;
use crate::document::{Document, Manifest, invalid};
use crate::error::{ImageError, Result};
use crate::layer_record::chain_ids;
use crate::lease::GcNode;
use crate::limits::INDEX_DEPTH_MAX;
use crate::store::{ImageInfo, Store};

/// An image or index to register in the catalog.
#[derive(Debug)]
pub(crate) struct NewImage {
    pub(crate) manifest: Digest,
    /// Digests of indexes that resolved to this image but are not stored locally.
    pub(crate) aliases: BTreeSet<Digest>,
    pub(crate) references: Vec<ImageReference>,
    /// Also accept manifests that are not runnable images.
    pub(crate) allow_artifact: bool,
    /// Also register those manifests of an index that are only blobs so far. Anyone who can add an image can store a manifest as a
    /// blob, and have it name the content of others.
    pub(crate) trusts_members: bool,
    /// Accept a layer that was assembled from a delta in place of its blob. A user who adds an image from outside must present the blob.
    pub(crate) accepts_assembled: bool,
}

impl NewImage {
    /// An image, or an index of images.
    pub(crate) const fn named(manifest: Digest, references: Vec<ImageReference>) -> Self {
        Self {
            manifest,
            aliases: BTreeSet::new(),
            references,
            allow_artifact: false,
            trusts_members: false,
            accepts_assembled: false,
        }
    }
}

/// Validated catalog entries to register.
#[derive(Debug, Default)]
struct Entries {
    images: BTreeMap<Digest, Entry>,
    indexes: BTreeMap<Digest, IndexEntry>,
    /// The members of indexes that have been read. Nested indexes can list one in a huge number of ways.
    visited: BTreeSet<Digest>,
}

/// Blobs being added to the store.
pub(crate) struct Batch<'a> {
    store: &'a Store,
    pinned: Vec<Digest>,
    /// The blobs that were not present before.
    added: Vec<Digest>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self {
            store,
            pinned: Vec::new(),
            added: Vec::new(),
        }
    }

    /// Pins the blob until the batch is dropped. Returns whether the blob is present.
    pub(crate) fn pin(&mut self, digest: Digest) -> bool {
        self.store.state().pin(digest);
        self.pinned.push(digest);
        self.store.blobs.size(digest).is_some()
    }

    pub(crate) fn add(&mut self, staged: &StagedBlob) -> Result<()> {
        if !self.pin(staged.digest) {
            self.added.push(staged.digest);
            self.store.blobs.publish(staged)?;
        }
        Ok(())
    }

    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) -> Result<Digest> {
        let digest = digest_of(bytes);
        if !self.pin(digest) {
            self.added.push(digest);
            self.store.blobs.publish_bytes(bytes)?;
        }
        Ok(digest)
    }

    /// Registers the images if all of them are complete. For an index, registers those of its images that are complete.
    pub(crate) fn commit(mut self, images: Vec<NewImage>) -> Result<Vec<ImageInfo>> {
        let mut entries = Entries::default();
        for image in &images {
            self.register(image.manifest, image, INDEX_DEPTH_MAX, &mut entries)?;
        }
        self.store.update(|catalog| {
            for (digest, entry) in &entries.images {
                let mut entry = entry.clone();
                if let Some(old) = catalog.images.get(digest) {
                    entry.aliases.extend(&old.aliases);
                }
                catalog.images.insert(*digest, entry);
            }
            catalog.indexes.extend(entries.indexes.clone());
            for image in &images {
                for reference in &image.references {
                    catalog.tags.insert(reference.clone().without_digest(), image.manifest);
                }
            }
            Ok(())
        })?;
        let registered: BTreeSet<_> = {
            let state = self.store.state();
            let images = images.iter().filter_map(|image| state.catalog.image_of(image.manifest));
            images.collect()
        };
        registered.into_iter().map(|digest| self.store.info(digest)).collect()
    }

    fn register(&mut self, digest: Digest, image: &NewImage, depth: usize, entries: &mut Entries) -> Result<()> {
        self.pin(digest);
        let store = self.store;
        let slot = store.parse_slots.acquire();
        match Document::parse(digest, &store.blobs.read_document(digest)?)? {
            Document::Manifest(manifest) => {
                let mut entry = self.entry(digest, &manifest, image)?;
                if digest == image.manifest {
                    entry.aliases.extend(&image.aliases);
                }
                entries.images.insert(digest, entry);
                Ok(())
            }
            Document::Index(_) if depth == 0 => {
                Err(invalid(format!("index {digest}"), "indexes are nested too deeply"))
            }
            Document::Index(index) => {
                let entry = IndexEntry {
                    manifests: index.preferred_order(),
                    subject: index.subject.as_ref().map(|subject| subject.digest),
                };
                // Each member queues for a slot of its own, because there can be thousands.
                drop(index);
                drop(slot);
                self.register_index(digest, entry, image, depth, entries)
            }
        }
    }

    fn register_index(
        &mut self,
        digest: Digest,
        index: IndexEntry,
        image: &NewImage,
        depth: usize,
        entries: &mut Entries,
    ) -> Result<()> {
        let child = NewImage {
            manifest: digest,
            aliases: BTreeSet::new(),
            references: Vec::new(),
            allow_artifact: true,
            trusts_members: image.trusts_members,
            // Only trusted members are registered.
            accepts_assembled: true,
        };
        let mut missing = None;
        for &member in &index.manifests {
            let is_trusted = image.trusts_members || self.store.state().catalog.contains(member);
            if !is_trusted || self.store.blobs.size(member).is_none() || !entries.visited.insert(member) {
                continue;
            }
            match self.register(member, &child, depth - 1, entries) {
                Ok(()) => {}
                // An index may be stored with only some of its images.
                Err(error @ ImageError::Incomplete { .. }) => missing = Some(error),
                Err(error) => return Err(error),
            }
        }
        let is_present = |digest: &Digest| entries.images.contains_key(digest) || entries.indexes.contains_key(digest);
        if !image.allow_artifact && !index.manifests.iter().any(is_present) {
            let count = index.manifests.len();
            return Err(missing.unwrap_or(ImageError::Incomplete { digest, missing: count }));
        }
        entries.indexes.insert(digest, index);
        Ok(())
    }

    fn entry(&mut self, digest: Digest, manifest: &Manifest, image: &NewImage) -> Result<Entry> {
        let allow_artifact = image.allow_artifact;
        let store = self.store;
        let mut missing = 0;
        let mut lacks_blobs = false;
        for blob in manifest.blobs() {
            self.pin(blob.digest);
            match store.blobs.size(blob.digest) {
                None if image.accepts_assembled && store.can_do_without(digest, blob.digest) => lacks_blobs = true,
                None => missing += 1,
                found if found != blob.size => {
                    return Err(ImageError::SizeMismatch {
                        what: format!("blob {}", blob.digest),
                        expected: blob.size.unwrap_or(0),
                        found: found.unwrap_or(0),
                    });
                }
                Some(_) => {}
            }
        }
        let runnable = manifest.require_image(digest);
        if !allow_artifact {
            manifest.require_image(digest)?;
        }
        if missing > 0 {
            return Err(ImageError::Incomplete { digest, missing });
        }
        let base = Entry {
            config: manifest.config.digest,
            layers: manifest.layers.iter().map(|layer| layer.digest).collect(),
            chain: Vec::new(),
            lacks_blobs,
            size: ByteSize(manifest.layers.iter().filter_map(|layer| layer.size).sum()),
            platform: String::new(),
            created_at: None,
            aliases: BTreeSet::new(),
            artifact: None,
            subject: manifest.subject.as_ref().map(|subject| subject.digest),
        };
        match runnable.and_then(|()| self.image_entry(digest, manifest, base.clone())) {
            Err(_) if allow_artifact => Ok(Entry {
                artifact: Some(truncate(manifest.artifact_type(), IDENTIFIER_BYTES_MAX).to_string()),
                ..base
            }),
            result => result,
        }
    }

    fn image_entry(&self, digest: Digest, manifest: &Manifest, base: Entry) -> Result<Entry> {
        let parsed = ImageConfig::parse(base.config, &self.store.blobs.read_document(base.config)?)?;
        if parsed.diff_ids.len() != manifest.layers.len() {
            let ids = parsed.diff_ids.len();
            let layers = manifest.layers.len();
            return Err(invalid(
                format!("image {digest}"),
                format!("config lists {ids} layers, but the manifest lists {layers}"),
            ));
        }
        Ok(Entry {
            chain: chain_ids(&parsed.diff_ids),
            platform: truncate(&parsed.platform(), IDENTIFIER_BYTES_MAX).to_string(),
            created_at: parsed.created_at,
            ..base
        })
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.store.state();
            for digest in &self.pinned {
                state.unpin(*digest);
            }
        }
        let fresh = self.added.iter().copied().map(GcNode::Blob).collect();
        if let Err(error) = self.store.remove_unused(&fresh) {
            tracing::warn!(%error, "failed to remove the blobs of a failed operation; they remain until the next prune");
        }
    }
}

impl Store {
    /// Registers an image whose blobs are all present, or an index of which an image is registered. Use
    /// [`Store::tag`] to tag it.
    ///
    /// # Errors
    /// Fails if blobs are missing or the image's documents are inconsistent.
    pub fn commit_image(&self, digest: Digest) -> Result<ImageInfo> {
        Batch::new(self).commit(vec![NewImage::named(digest, Vec::new())])?;
        self.info(digest)
    }

    /// Like [`Store::commit_image`], for an image of the cluster whose layers may have been assembled from deltas.
    ///
    /// # Errors
    /// As [`Store::commit_image`].
    pub fn commit_runnable(&self, digest: Digest) -> Result<()> {
        let image = NewImage {
            accepts_assembled: true,
            ..NewImage::named(digest, Vec::new())
        };
        Batch::new(self).commit(vec![image]).map(drop)
    }
}
