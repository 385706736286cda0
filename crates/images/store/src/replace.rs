//! Replaces the directory of a layer with a new copy from its verified tar, while containers may have the old one mounted.
//!
//! Suppose that a byte of a layer has changed under a running web server:
//!
//! 1. The layer's tar is unpacked into `tmp/` and checked against the diff ID ([`Store::verified_copy`]).
//! 2. One rename exchanges the copy with the layer ([`Store::replace_layer`]). Every later mount gets the copy.
//! 3. The old directory is *retired*: it stays in `retired/` for the web server, until no image in use has the layer or the node has
//!    rebooted ([`Store::remove_retired_layers`]).
//!
//! **Invariant:** a directory that may be mounted is neither deleted nor moved to `tmp/`, which the next agent clears.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use gantry_helper::Grant;
use gantry_model::{Digest, DurationMs};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::diff::DiffMode;
use crate::error::{ImageError, Result};
use crate::gc::mark;
use crate::layer_record::LayerRecord;
use crate::lease::{GcNode, Lease, replace};
use crate::store::{Store, lookup};
use crate::unpack::UnpackLayer;
use crate::workspace::Workspace;

/// Longer than any layer takes to copy. The lease ends with the operation or the process.
const LEASE_TTL: DurationMs = DurationMs::secs(24 * 3600);

/// A new directory in `tmp/` with the files of a layer. It is removed on drop unless it has replaced the layer.
pub(crate) struct LayerCopy {
    pub(crate) path: PathBuf,
    _workspace: Workspace,
}

/// Where the tar of a layer may come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TarSource {
    Blob(Digest),
    /// Packing reproduces the tar of an intact layer that Gantry has built, on any node.
    Directory,
}

/// A former directory of a layer.
pub(crate) struct RetiredLayer {
    pub(crate) chain: Digest,
    pub(crate) path: PathBuf,
    pub(crate) is_of_this_boot: bool,
}

impl Store {
    /// Keeps a layer and its blob from garbage collection.
    pub(crate) fn retain_layer(&self, chain: Digest) -> Result<Lease> {
        let lease = self.lease_in_memory(LEASE_TTL);
        lease.retain(GcNode::Layer(chain))?;
        Ok(lease)
    }

    pub(crate) fn empty_copy(&self) -> Result<LayerCopy> {
        let workspace = self.workspace();
        Ok(LayerCopy {
            path: workspace.create_subdir("layer")?,
            _workspace: workspace,
        })
    }

    /// Unpacks a layer again from a tar with its diff ID. Returns `None` if this node has no such tar. Files that a sealed layer still has,
    /// byte for byte, take no further space.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub(crate) fn verified_copy(&self, chain: Digest, record: &LayerRecord) -> Result<Option<LayerCopy>> {
        let dir = self.blobs.layer_path(chain);
        let mut outcome = Ok(None);
        for source in self.tar_sources(chain, record) {
            let copy = self.empty_copy()?;
            let similar = Vec::from_iter(record.is_sealed.then(|| dir.clone()));
            match self.unpack_source(source, &dir, &copy.path, &similar) {
                Ok(found) if found == record.diff_id => return Ok(Some(copy)),
                Ok(_) => {}
                // A cancelled build must not make a layer seem beyond repair.
                Err(error @ ImageError::Helper(_)) => return Err(error),
                Err(error) if error.is_disk_full() => outcome = Err(error),
                Err(error) => tracing::debug!(%error, %chain, "failed to unpack a layer again from one of its sources"),
            }
        }
        outcome
    }

    /// The blobs that images name come last, because an image can name any.
    fn tar_sources(&self, chain: Digest, record: &LayerRecord) -> Vec<TarSource> {
        let own = record.blob.iter().map(|blob| TarSource::Blob(blob.digest));
        let mut sources: Vec<TarSource> = own.chain([TarSource::Directory]).collect();
        for entry in self.state().catalog.images.values() {
            let position = entry.chain.iter().position(|layer| *layer == chain);
            let named = position.and_then(|position| entry.layers.get(position).copied().map(TarSource::Blob));
            sources.extend(named.filter(|named| !sources.contains(named)));
        }
        sources
    }

    /// Unpacks a tar of the layer in `dir` into `target`, and returns its digest.
    fn unpack_source(&self, source: TarSource, dir: &Path, target: &Path, similar: &[PathBuf]) -> Result<Digest> {
        let TarSource::Blob(blob) = source else {
            return Ok(self.repack(dir, DiffMode::ReadOnly, target, similar)?.diff_id);
        };
        let tar = Grant::descriptor(self.blobs.open_blob(blob)?);
        let (destination, root) = self.destination(target, similar)?;
        let job = UnpackLayer {
            destination,
            blob,
            blob_bytes: self.blobs.size(blob),
            wants_tree_digest: false,
        };
        Ok(self.run_job(&job, [root, tar])?.diff_id)
    }

    /// Makes `copy` the directory of a layer, and retires the old one. The caller holds the layer's lock.
    pub(crate) fn replace_layer(&self, chain: Digest, record: &LayerRecord, copy: &LayerCopy) -> Result<()> {
        // A container that is starting has the layer's path already. No stamp is empty, so the next start repeats this step.
        let ancestors = record
            .parent
            .and_then(|parent| self.chain(parent).ok())
            .unwrap_or_default();
        let lower: Vec<PathBuf> = ancestors
            .iter()
            .rev()
            .map(|(chain, _)| self.blobs.layer_path(*chain))
            .collect();
        self.inherit_directories(&copy.path, &lower, String::new())?;
        if record.is_assembled {
            self.sync_file_system()?;
        } else {
            replace(&self.blobs.unsynced_path(chain), self.boot_id.as_bytes())?;
        }
        let retired = self.new_retired_path(chain);
        let layer = self.blobs.layer_path(chain);
        let exchange = || -> io::Result<()> {
            fs::rename(&copy.path, &retired)?;
            Ok(renameat_with(CWD, &retired, CWD, &layer, RenameFlags::EXCHANGE)?)
        };
        exchange().map_err(ImageError::io("replace", &layer))?;
        self.blobs.update_record(chain, record)
    }

    /// Retires a layer without a replacement, so that it is unpacked, fetched or built again. The caller holds the layer's lock.
    pub(crate) fn retire_layer(&self, chain: Digest) -> Result<()> {
        self.move_layer(chain, self.new_retired_path(chain)).map(drop)
    }

    fn new_retired_path(&self, chain: Digest) -> PathBuf {
        let name = format!("{}.{}.{:016x}", chain.hex(), self.boot_id, self.env.random_u64());
        self.blobs.retired_dir().join(name)
    }

    pub(crate) fn retired_layers(&self) -> Result<Vec<RetiredLayer>> {
        let dir = self.blobs.retired_dir();
        let mut retired = Vec::new();
        for entry in fs::read_dir(&dir).map_err(ImageError::io("list", &dir))? {
            let path = entry.map_err(ImageError::io("list", &dir))?.path();
            let mut parts = path.file_name().and_then(OsStr::to_str).unwrap_or_default().split('.');
            if let Some(chain) = parts.next().and_then(Digest::from_hex) {
                let is_of_this_boot = parts.next() == Some(&self.boot_id);
                retired.push(RetiredLayer {
                    chain,
                    path,
                    is_of_this_boot,
                });
            }
        }
        Ok(retired)
    }

    /// Returns the layers that may be mounted: those of the images `in_use`, and of operations in progress.
    pub(crate) fn mounted_layers(&self, in_use: &BTreeSet<Digest>) -> BTreeSet<GcNode> {
        let state = self.state();
        let held = self.leases.lock();
        let images = in_use.iter().filter_map(|image| lookup(&state.catalog, *image).ok());
        let layers = images.flat_map(|(_, entry)| entry.chain.iter().copied().map(GcNode::Layer));
        let roots = layers.chain(state.pinned_nodes());
        mark(roots, held.leases.values(), self.env.now(), |node| {
            self.edges(&state.catalog, node)
        })
    }

    /// Deletes the former directories of layers that nothing can have mounted. `in_use` must be current.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_retired_layers(&self, in_use: &BTreeSet<Digest>) -> Result<()> {
        let retired = self.retired_layers()?;
        if retired.is_empty() {
            return Ok(());
        }
        let mounted = self.mounted_layers(in_use);
        for layer in retired {
            if !layer.is_of_this_boot || !mounted.contains(&GcNode::Layer(layer.chain)) {
                // A copy passes through this directory under the layer's lock.
                let _guard = self.layer_locks.lock(layer.chain);
                gantry_sys::tree::remove_if_exists(&layer.path).map_err(ImageError::io("remove", &layer.path))?;
            }
        }
        Ok(())
    }
}
