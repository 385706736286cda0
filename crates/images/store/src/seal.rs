//! Takes over the layers of 0.1.0, which moved the directory of a build step into the store.
//!
//! Such a layer may have been changed since, and a descriptor may still change it, or a pulled layer that has a hard link to one of its
//! files. *Sealing* replaces both with copies from their verified tars (`replace`). Other layers are only marked. That can take minutes
//! in all, so the store opens at once: a layer is sealed before its first use, and the agent seals the rest in the background.
//!
//! **Invariant:** a layer that is not sealed shares no file with a new layer. It is mounted only if the disk has no room for its copy.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{MutexGuard, PoisonError};

use gantry_archive::{CopyMode, copy_tree};
use gantry_model::Digest;

use crate::error::{ImageError, Result};
use crate::layer_files::{DiskUse, disk_use};
use crate::layer_record::LayerRecord;
use crate::repack::packs_to;
use crate::replace::LayerCopy;
use crate::store::Store;

impl Store {
    pub(crate) fn unsealed(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        // Poisoning is harmless: every change is a single insertion or removal.
        self.unsealed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn find_unsealed_layers(&self) -> Result<()> {
        let mut layers = self.blobs.list_layers()?;
        layers.retain(|chain| self.blobs.layer_record(*chain).is_none_or(|record| !record.is_sealed));
        self.unsealed().extend(layers);
        Ok(())
    }

    /// Returns the layers that [`Store::seal_layer`] has yet to take over.
    #[must_use]
    pub fn unsealed_layers(&self) -> Vec<Digest> {
        self.unsealed().iter().copied().collect()
    }

    /// Seals a layer if necessary, after which it may be gone. A full disk must not keep a container from restarting, so a layer is then
    /// used as it is, a built one only if it matches its diff ID now.
    pub(crate) fn seal_before_use(&self, chain: Digest) -> Result<()> {
        let Err(error) = self.seal_layer(chain) else {
            return Ok(());
        };
        let record = self.require_layer(chain)?;
        if error.is_disk_full() && (!record.built_locally || packs_to(&self.blobs.layer_path(chain), record.diff_id)) {
            return Ok(());
        }
        Err(error)
    }

    /// Makes sure that no descriptor of a build step can change a layer that 0.1.0 has stored. A layer that no tar can restore is dropped,
    /// and built again on demand. No image is lost with it, because an image has the blobs of the layers that were built for it.
    ///
    /// # Errors
    /// Fails if the disk has no room for a copy, or on an I/O error.
    pub fn seal_layer(&self, chain: Digest) -> Result<()> {
        if !self.unsealed().contains(&chain) {
            return Ok(());
        }
        // The links to the files of a built layer can be seen only while it exists.
        if self.is_built(chain) && disk_use(&self.blobs.layer_path(chain)).is_ok_and(|found| found.shares_inodes) {
            for other in self
                .unsealed_layers()
                .into_iter()
                .filter(|other| !self.is_built(*other))
            {
                self.seal_alone(other)?;
            }
        }
        self.seal_alone(chain)
    }

    fn is_built(&self, chain: Digest) -> bool {
        self.blobs
            .layer_record(chain)
            .is_some_and(|record| record.built_locally)
    }

    fn seal_alone(&self, chain: Digest) -> Result<()> {
        let _lease = self.retain_layer(chain)?;
        let _guard = self.layer_locks.lock(chain);
        // A layer without a record cannot be used before `rebuild_record` has listed it again.
        if let Some(record) = self.require_layer(chain).ok().filter(|record| !record.is_sealed) {
            self.take_over(chain, &record)?;
        }
        self.unsealed().remove(&chain);
        Ok(())
    }

    fn take_over(&self, chain: Digest, record: &LayerRecord) -> Result<()> {
        let dir = self.blobs.layer_path(chain);
        let sealed = LayerRecord {
            is_sealed: true,
            ..record.clone()
        };
        let found = disk_use(&dir).map_err(ImageError::io("read", &dir))?;
        if !record.built_locally && !found.shares_inodes {
            return self.blobs.update_record(chain, &sealed);
        }
        self.check_room(&dir, &found)?;
        if record.built_locally && !packs_to(&dir, record.diff_id) {
            tracing::warn!(%chain, "a layer was changed after it had been built; build the images that use it again, without the cache");
        }
        let Some(copy) = self.verified_copy(chain, record)? else {
            return match record.is_assembled {
                true => self.replace_layer(chain, &sealed, &self.plain_copy(&dir)?),
                false => self.retire_layer(chain),
            };
        };
        if !record.built_locally || packs_to(&copy.path, record.diff_id) {
            return self.replace_layer(chain, &sealed, &copy);
        }
        // 0.1.0 has packed attributes that unpacking ignores, so the copy cannot yield the blob again, just as a pulled layer cannot.
        match record.blob.as_ref().and_then(|blob| self.blobs.size(blob.digest)) {
            Some(_) => self.replace_layer(
                chain,
                &LayerRecord {
                    built_locally: false,
                    ..sealed
                },
                &copy,
            ),
            None => self.retire_layer(chain),
        }
    }

    /// Fails unless a copy leaves half of the free space to the containers.
    fn check_room(&self, dir: &Path, needed: &DiskUse) -> Result<()> {
        let disk = self.disk_usage()?;
        match needed.allocated_bytes <= disk.total.saturating_sub(disk.used).0 / 2 {
            true => Ok(()),
            false => Err(ImageError::io("copy", dir)(io::ErrorKind::StorageFull.into())),
        }
    }

    /// Copies a layer that came from a delta. It cannot be verified until its blob has been fetched.
    fn plain_copy(&self, dir: &Path) -> Result<LayerCopy> {
        let copy = self.empty_copy()?;
        copy_tree(dir, &copy.path, CopyMode::Copy).map_err(ImageError::io("copy", dir))?;
        Ok(copy)
    }
}
