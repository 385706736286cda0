//! Removal and garbage collection: by name ([`Store::remove`]), on request ([`Store::prune`]), and automatically when
//! the disk fills up ([`Store::collect`]).
//!
//! All three update the catalog first and then sweep: [`mark`] computes the live set, and the remaining candidates are
//! deleted. The roots are the catalog (tags and children of indexes), the images that the caller reports as in use,
//! leases and root sets.
//!
//! **Invariant:** the catalog and lease locks are held across marking and deletion, so nothing can acquire a new
//! reference in between.

mod collect;
mod mark;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use gantry_model::{ByteSize, Digest, DurationMs, ImageReference, Timestamp};
use serde::{Deserialize, Serialize};

use crate::catalog::Catalog;
use crate::error::{ImageError, Result};
use crate::lease::GcNode;
use crate::store::{ImageInfo, Selector, State, Store, select};

pub use collect::{DiskUsage, GcPolicy};
pub use mark::mark;

/// The result of [`Store::remove`], [`Store::prune`] or [`Store::collect`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The tags that were removed.
    pub untagged: Vec<ImageReference>,
    /// The images and indexes that were deleted.
    pub deleted: Vec<Digest>,
    /// The size of the deleted blobs, not counting unpacked layers.
    pub freed: ByteSize,
}

/// Options for [`Store::prune_images`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneOptions {
    /// Also remove tagged images.
    pub all: bool,
    /// Only remove images that have been unused for this long.
    pub unused_for: DurationMs,
    /// Report what would be removed without removing it.
    pub dry_run: bool,
    /// Also remove images referenced by root sets.
    pub rooted: bool,
}

/// A partial download that has been idle for this long is considered abandoned; resuming it restarts from the
/// beginning.
const PARTIAL_EXPIRY: DurationMs = DurationMs(600_000);

impl Store {
    /// Removes a tag from an image, or all its tags if it is selected by digest. An image left without tags is deleted
    /// along with its unshared blobs and layers. `in_use` lists the images of this node's replicas, which are never
    /// deleted.
    ///
    /// # Errors
    /// Fails if the image does not exist, or if it is selected by digest and is in use.
    pub fn remove(&self, selector: &Selector, in_use: &BTreeSet<Digest>) -> Result<Removed> {
        let mut removed = Removed::default();
        let mut candidates = BTreeSet::new();
        self.update_state(|state| {
            let target = select(&state.catalog, selector)?;
            let mut catalog = state.catalog.clone();
            let family = family(&catalog, target);
            let by_digest = match selector {
                Selector::Digest(_) => true,
                Selector::Reference(reference) => reference.digest().is_some(),
            };
            if by_digest && let Some(digest) = family.iter().find(|digest| is_used(state, in_use, **digest)) {
                return Err(ImageError::InUse { digest: *digest });
            }
            removed.untagged = match selector {
                Selector::Reference(reference) if !by_digest => vec![reference.clone()],
                Selector::Reference(_) | Selector::Digest(_) => {
                    let tags = catalog.tags.iter().filter(|(_, digest)| **digest == target);
                    let own = tags.map(|(reference, _)| reference.clone());
                    own.chain(catalog.references(target))
                        .collect::<BTreeSet<_>>()
                        .into_iter()
                        .collect()
                }
            };
            for reference in &removed.untagged {
                catalog.tags.remove(reference);
            }
            candidates = remove_unreferenced(
                &mut catalog,
                &family,
                |digest| is_used(state, in_use, digest),
                &mut removed.deleted,
            );
            Ok(catalog)
        })?;
        removed.freed = self.remove_unused(&candidates)?;
        Ok(removed)
    }

    /// Removes unused untagged images, unreferenced blobs and layers, and partial downloads.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn prune(&self, in_use: &BTreeSet<Digest>) -> Result<Removed> {
        let mut removed = self.prune_images(PruneOptions::default(), in_use, |_| true)?;
        removed.freed += ByteSize(self.blobs.remove_partials(Timestamp(u64::MAX))?);
        Ok(removed)
    }

    /// Removes the unused images that match the options and `wanted`, unreferenced blobs and layers, and partial
    /// downloads that have been idle for at least ten minutes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn prune_images(
        &self,
        options: PruneOptions,
        in_use: &BTreeSet<Digest>,
        wanted: impl Fn(&ImageInfo) -> bool,
    ) -> Result<Removed> {
        let unused_since = self.env.now().0.saturating_sub(options.unused_for.0);
        let victims: Vec<ImageInfo> = self.list();
        let victims = victims.into_iter().filter(|info| {
            let is_old = options.unused_for == DurationMs(0) || self.last_used(info.digest).0 <= unused_since;
            (options.all || info.references.is_empty()) && is_old && wanted(info)
        });
        let victims: BTreeSet<Digest> = victims.map(|info| info.digest).collect();
        let mut removed = Removed::default();
        self.update_state(|state| {
            let mut catalog = state.catalog.clone();
            let rooted = match options.rooted {
                true => BTreeSet::new(),
                false => self.rooted(&catalog),
            };
            let used = |digest: Digest| is_used(state, in_use, digest) || rooted.contains(&digest);
            for digest in victims.iter().filter(|digest| !used(**digest)) {
                let names = if options.all {
                    catalog.references(*digest)
                } else {
                    Vec::new()
                };
                for name in names {
                    catalog.tags.remove(&name);
                    removed.untagged.push(name);
                }
            }
            let images = catalog.images.iter();
            let untagged = images.filter(|(digest, entry)| victims.contains(digest) || entry.artifact.is_some());
            let untagged = untagged.map(|(digest, _)| *digest).collect::<Vec<_>>();
            let family = untagged.into_iter().flat_map(|digest| family(&catalog, digest));
            let indexes = catalog
                .indexes
                .keys()
                .copied()
                .filter(|digest| catalog.images_below(*digest).is_empty());
            let family: BTreeSet<_> = family.chain(indexes).collect();
            remove_unreferenced(&mut catalog, &family, used, &mut removed.deleted);
            if options.dry_run {
                removed.freed = self.reclaimable_size(&removed.deleted, &state.catalog, &catalog);
                return Ok(state.catalog.clone());
            }
            Ok(catalog)
        })?;
        if !options.dry_run {
            let partial_cutoff = Timestamp(self.env.now().0.saturating_sub(PARTIAL_EXPIRY.0));
            removed.freed =
                self.remove_unused(&self.all_nodes()?)? + ByteSize(self.blobs.remove_partials(partial_cutoff)?);
        }
        Ok(removed)
    }

    /// Removes unreferenced blobs and layers, but no images.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn prune_layers(&self) -> Result<ByteSize> {
        self.remove_unused(&self.all_nodes()?)
    }

    /// Returns the size of the blobs that `images` reference in the old catalog and that nothing references in the new
    /// one.
    fn reclaimable_size(&self, images: &[Digest], now: &Catalog, after: &Catalog) -> ByteSize {
        let needed: BTreeSet<GcNode> = images.iter().flat_map(|image| now.parts(*image)).collect();
        let kept = after.images.keys().chain(after.indexes.keys());
        let kept: BTreeSet<GcNode> = kept.flat_map(|image| after.parts(*image)).collect();
        let size = |node: &GcNode| match node {
            GcNode::Blob(digest) => self.blobs.size(*digest).unwrap_or(0),
            GcNode::Layer(_) | GcNode::Manifest(_) => 0,
        };
        ByteSize(needed.difference(&kept).map(size).sum())
    }

    /// Returns every blob and layer on disk.
    pub(crate) fn all_nodes(&self) -> Result<BTreeSet<GcNode>> {
        let blobs = self.blobs.list_blobs()?.into_iter().map(GcNode::Blob);
        let layers = self.blobs.list_layers()?.into_iter().map(GcNode::Layer);
        Ok(blobs.chain(layers).collect())
    }

    /// Returns the manifests referenced by leases and root sets, including their children.
    pub(super) fn rooted(&self, catalog: &Catalog) -> BTreeSet<Digest> {
        let held = self.leases.lock();
        let leased = held.leases.values().flat_map(|lease| &lease.nodes);
        let mut rooted = BTreeSet::new();
        for node in held.roots.values().flatten().chain(leased) {
            if let GcNode::Manifest(digest) = node {
                rooted.insert(*digest);
                rooted.extend(catalog.images_below(*digest));
            }
        }
        rooted
    }

    /// Removes the candidate blobs and layers that are unreferenced. Returns the size of the removed blobs.
    pub(crate) fn remove_unused(&self, candidates: &BTreeSet<GcNode>) -> Result<ByteSize> {
        if candidates.is_empty() {
            return Ok(ByteSize(0));
        }
        self.leases.expire();
        let mut freed = 0;
        let mut victims = Vec::new();
        {
            let state = self.state();
            let held = self.leases.lock();
            let roots = held.roots.values().flatten().copied();
            let roots = roots.chain(state.catalog.nodes()).chain(state.pinned_nodes());
            let live = mark(roots, held.leases.values(), self.env.now(), |node| match node {
                // Referrers are roots anyway, and finding them would take quadratic time under the locks.
                GcNode::Manifest(digest) => state.catalog.parts(digest),
                GcNode::Blob(_) | GcNode::Layer(_) => self.edges(&state.catalog, node),
            });
            // Layers go first. After a crash in between, one without its blob could be used again, but not verified.
            for node in candidates.difference(&live) {
                if let GcNode::Layer(chain) = node {
                    victims.extend(self.move_layer_to_tmp(*chain)?);
                }
            }
            for node in candidates.difference(&live) {
                if let GcNode::Blob(digest) = node {
                    freed += self.blobs.remove(*digest)?;
                }
            }
        }
        // Deleting large layers is slow, so it is done outside the locks.
        for tmp in victims {
            gantry_sys::tree::remove_all(&tmp).map_err(ImageError::io("remove", &tmp))?;
        }
        Ok(ByteSize(freed))
    }

    /// Moves a layer to `tmp/`, where it can be deleted later.
    pub(crate) fn move_layer_to_tmp(&self, chain: Digest) -> Result<Option<PathBuf>> {
        self.move_layer(chain, self.blobs.tmp_path())
    }

    /// Moves a layer out of the store, and deletes its record. Returns `to` if the layer existed.
    pub(crate) fn move_layer(&self, chain: Digest, to: PathBuf) -> Result<Option<PathBuf>> {
        let layer = self.blobs.layer_path(chain);
        let moved = match fs::rename(&layer, &to) {
            Ok(()) => Some(to),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(ImageError::io("remove", &layer)(error)),
        };
        for path in [self.blobs.record_path(chain), self.blobs.unsynced_path(chain)] {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(ImageError::io("remove", &path)(error));
                }
                _ => {}
            }
        }
        Ok(moved)
    }

    /// Returns the direct dependencies of a node in the GC graph.
    pub(crate) fn edges(&self, catalog: &Catalog, node: GcNode) -> Vec<GcNode> {
        match node {
            GcNode::Manifest(digest) => catalog.dependencies(digest),
            GcNode::Blob(_) => Vec::new(),
            GcNode::Layer(chain) => {
                let Some(record) = self.blobs.layer_record(chain) else {
                    return Vec::new();
                };
                let blob = record.blob.map(|blob| GcNode::Blob(blob.digest));
                record.parent.map(GcNode::Layer).into_iter().chain(blob).collect()
            }
        }
    }
}

/// Returns whether a replica or an operation is using the image.
fn is_used(state: &State, in_use: &BTreeSet<Digest>, digest: Digest) -> bool {
    in_use.contains(&digest) || state.is_pinned(digest)
}

/// Returns the target, its descendants and every index that lists it: the candidates for deletion along with it.
fn family(catalog: &Catalog, target: Digest) -> BTreeSet<Digest> {
    let mut family = BTreeSet::from([target]);
    let mut pending = vec![target];
    while let Some(digest) = pending.pop() {
        let below = catalog
            .indexes
            .get(&digest)
            .into_iter()
            .flat_map(|index| index.manifests.iter().copied());
        let related: Vec<_> = below
            .chain(catalog.indexes_with(digest))
            .chain(catalog.referrers(digest))
            .collect();
        for digest in related {
            if catalog.contains(digest) && family.insert(digest) {
                pending.push(digest);
            }
        }
    }
    family
}

/// Removes the members of `family` that are no longer referenced. Returns their blobs and layers.
fn remove_unreferenced(
    catalog: &mut Catalog,
    family: &BTreeSet<Digest>,
    is_used: impl Fn(Digest) -> bool,
    deleted: &mut Vec<Digest>,
) -> BTreeSet<GcNode> {
    let mut freed = BTreeSet::new();
    loop {
        let used_below = |digest: Digest| catalog.images_below(digest).into_iter().any(&is_used);
        let has_live_subject = |digest: Digest| {
            let image = catalog.images.get(&digest).and_then(|entry| entry.subject);
            let index = catalog.indexes.get(&digest).and_then(|index| index.subject);
            image.or(index).is_some_and(|subject| catalog.contains(subject))
        };
        let is_removable = |digest: &&Digest| {
            catalog.contains(**digest)
                && !catalog.is_referenced(**digest)
                && !is_used(**digest)
                && !used_below(**digest)
                && !has_live_subject(**digest)
        };
        let Some(digest) = family.iter().find(is_removable).copied() else {
            deleted.sort_unstable();
            return freed;
        };
        freed.extend(catalog.dependencies(digest));
        catalog.images.remove(&digest);
        catalog.indexes.remove(&digest);
        deleted.push(digest);
    }
}
