//! `Store::unpack`: unpacks an image's layers into directories for overlayfs.
//!
//! **Invariant:** a directory under `layers/` is complete and verified against its diff ID. It is extracted in `tmp/`
//! and only then renamed into place. Layers that a power loss may have corrupted are tracked (`layer_record`) and
//! dropped at the next start.
//! **Invariant:** an image gets a layer only if its own blob matches that diff ID (`possession`).
//!
//! Layers are independent of each other, so several are unpacked in parallel, each by a helper with a worker
//! that decompresses.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::thread;

use gantry_archive::TarError;
use gantry_helper::{Grant, with_input};
use gantry_image_spec::Descriptor;
use gantry_model::Digest;

use crate::blobs::{check_digest, create_layer_dir};
use crate::catalog::Entry;
use crate::error::{ImageError, Result};
use crate::keyed_lock::KeyedGuard;
use crate::layer_record::{LayerRecord, LayerStats, chain_ids, measure};
use crate::store::{Store, lookup};
use crate::unpack::{UnpackLayer, UnpackedLayer};

/// Maximum number of layers unpacked in parallel. More threads than CPUs help only while some wait for the disk.
const PARALLEL_LAYERS_MAX: usize = 4;

/// A layer of an image: its source blob and its position in the chain.
#[derive(Debug, Clone)]
pub(crate) struct LayerPlan {
    pub(crate) blob: Descriptor,
    pub(crate) diff_id: Digest,
    pub(crate) chain: Digest,
    pub(crate) parent: Option<Digest>,
    /// The image whose files the layer may share.
    pub(crate) previous: Option<Digest>,
}

impl LayerPlan {
    fn record(&self, extent: LayerStats) -> LayerRecord {
        LayerRecord {
            parent: self.parent,
            diff_id: self.diff_id,
            extent,
            blob: Some(self.blob.clone()),
            built_locally: false,
            is_assembled: false,
            is_sealed: true,
            tree_digest: None,
        }
    }
}

/// Returns the layers of an image, base layer first.
pub(crate) fn plan(layers: &[Descriptor], diff_ids: &[Digest]) -> Vec<LayerPlan> {
    let chain = chain_ids(diff_ids);
    let parents = std::iter::once(None).chain(chain.iter().copied().map(Some));
    let numbered = layers.iter().zip(diff_ids).zip(chain.iter().zip(parents));
    let layer = |((blob, diff_id), (chain, parent)): ((&Descriptor, &Digest), (&Digest, Option<Digest>))| LayerPlan {
        blob: blob.clone(),
        diff_id: *diff_id,
        chain: *chain,
        parent,
        previous: None,
    };
    numbered.map(layer).collect()
}

/// A layer being extracted in `tmp/`. It is removed on drop unless it has been moved into place.
pub(crate) struct StagedLayer<'a> {
    store: &'a Store,
    tmp: PathBuf,
    layer: LayerPlan,
    /// The layer's lock. A layer that is still being received takes it only for its installation, so a slow source blocks no other.
    guard: Option<KeyedGuard<'a>>,
    /// The tar comes from a delta.
    pub(crate) is_assembled: bool,
}

impl Drop for StagedLayer<'_> {
    fn drop(&mut self) {
        // A no-op after the rename. A leftover is removed the next time the store is opened.
        let _ = gantry_sys::tree::remove_all(&self.tmp);
    }
}

impl StagedLayer<'_> {
    /// Has a helper unpack the layer's tar, which may be compressed.
    fn unpack(&self, tar: Grant) -> Result<UnpackedLayer> {
        let similar = self.store.similar_layer_dirs(&self.layer);
        let (destination, root) = self.store.destination(&self.tmp, &similar)?;
        let job = UnpackLayer {
            destination,
            blob: self.layer.blob.digest,
            blob_bytes: self.layer.blob.size,
            // Without a blob, this is the only time at which the files are known to be those of the tar.
            wants_tree_digest: self.is_assembled,
        };
        self.store.run_job(&job, [root, tar])
    }

    /// Unpacks a tar as it is read, and moves the layer into place if `source` can be read to its end.
    pub(crate) fn extract(self, mut source: impl Read) -> Result<()> {
        let failed = |error| ImageError::Archive {
            what: format!("layer {}", self.layer.blob.digest),
            source: TarError::Read(error),
        };
        let unpacked = with_input(&mut source, |tar| self.unpack(tar)).map_err(failed)??;
        // A blob is verified only at its end, which a decoder need not reach.
        io::copy(&mut source, &mut io::sink()).map_err(failed)?;
        self.install(&unpacked)
    }

    fn install(self, unpacked: &UnpackedLayer) -> Result<()> {
        let what = format!("layer {} (decompressed)", self.layer.blob.digest);
        check_digest(&what, self.layer.diff_id, unpacked.diff_id)?;
        let blobs = &self.store.blobs;
        let _guard = self
            .guard
            .is_none()
            .then(|| self.store.layer_locks.lock(self.layer.chain));
        if blobs.has_layer(self.layer.chain) {
            return Ok(());
        }
        let record = LayerRecord {
            is_assembled: self.is_assembled,
            tree_digest: unpacked.tree_digest,
            ..self.layer.record(unpacked.extent)
        };
        blobs.install_layer(&self.tmp, self.layer.chain, &record, &self.store.boot_id)
    }
}

/// Protects an image and its layers from removal.
struct PinGuard<'a> {
    store: &'a Store,
    digests: Vec<Digest>,
}

impl Drop for PinGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.store.state();
        for digest in &self.digests {
            state.unpin(*digest);
        }
    }
}

impl Store {
    /// Returns the image's layers as overlayfs lower directories, topmost first, unpacking them as needed. The list is
    /// empty for an image without layers. The caller must report the image as in use from before this call until
    /// nothing is mounted from it.
    ///
    /// # Errors
    /// Fails if the image is missing, if a layer is corrupt or malicious, or on an I/O error. No partial layer is left
    /// behind.
    pub fn unpack(&self, digest: Digest) -> Result<Vec<PathBuf>> {
        self.unpack_after(digest, None)
    }

    /// Like [`Store::unpack`], and stores only once the files that the image `previous` has too. A user of the new image can see
    /// which those are, and so must have access to `previous`.
    ///
    /// # Errors
    /// As [`Store::unpack`].
    pub fn unpack_after(&self, digest: Digest, previous: Option<Digest>) -> Result<Vec<PathBuf>> {
        let (pinned, image, Entry { chain, layers, .. }) = self.pin_image(digest)?;
        self.touch(image);
        chain.iter().try_for_each(|layer| self.seal_before_use(*layer))?;
        let parents = std::iter::once(None).chain(chain.iter().copied().map(Some));
        let mut sources = chain.iter().zip(parents).zip(&layers);
        if !sources.all(|((chain, parent), blob)| self.is_unpacked_from(*chain, parent, *blob)) {
            let layers = self.layers_of(image)?.into_iter();
            self.unpack_missing(layers.map(|layer| LayerPlan { previous, ..layer }).collect())?;
        }
        let dirs = self.lower_dirs(chain.iter().copied())?;
        drop(pinned);
        Ok(dirs)
    }

    /// Returns the chain ID of an image's topmost layer, which is the base for builds from it. Unpacks the image if
    /// necessary.
    ///
    /// # Errors
    /// As [`Store::unpack`].
    pub fn top_layer(&self, digest: Digest) -> Result<Option<Digest>> {
        self.unpack(digest)?;
        let state = self.state();
        Ok(lookup(&state.catalog, digest)?.1.chain.last().copied())
    }

    /// Returns the directories that the layers of an image have once it is unpacked, topmost first.
    ///
    /// # Errors
    /// Fails if the image is missing.
    pub fn layer_dirs(&self, digest: Digest) -> Result<Vec<PathBuf>> {
        let state = self.state();
        let chain = &lookup(&state.catalog, digest)?.1.chain;
        Ok(chain.iter().rev().map(|chain| self.blobs.layer_path(*chain)).collect())
    }

    /// Returns whether a layer is unpacked on `parent`, and is known to have the content of `blob`.
    fn is_unpacked_from(&self, chain: Digest, parent: Option<Digest>, blob: Digest) -> bool {
        let record = self.require_layer(chain);
        record.is_ok_and(|record| record.parent == parent && self.is_known_source(blob, &record))
    }

    fn pin_image(&self, digest: Digest) -> Result<(PinGuard<'_>, Digest, Entry)> {
        let mut state = self.state();
        let (image, entry) = lookup(&state.catalog, digest)?;
        let entry = entry.clone();
        let digests: Vec<_> = std::iter::once(image).chain(entry.chain.iter().copied()).collect();
        for digest in &digests {
            state.pin(*digest);
        }
        let pinned = PinGuard { store: self, digests };
        Ok((pinned, image, entry))
    }

    fn unpack_missing(&self, layers: Vec<LayerPlan>) -> Result<()> {
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let threads = threads.min(PARALLEL_LAYERS_MAX).min(layers.len());
        let queue = Mutex::new(VecDeque::from(layers));
        let failure = Mutex::new(None);
        let next_layer = || queue.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
        let work = || {
            while let Some(layer) = next_layer() {
                if let Err(error) = self.unpack_received(layer) {
                    queue.lock().unwrap_or_else(PoisonError::into_inner).clear();
                    failure
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .get_or_insert(error);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..threads {
                scope.spawn(work);
            }
            work();
        });
        failure
            .into_inner()
            .unwrap_or_else(PoisonError::into_inner)
            .map_or(Ok(()), Err)
    }

    /// Unpacks a layer whose blob is present.
    pub(crate) fn unpack_received(&self, layer: LayerPlan) -> Result<()> {
        let digest = layer.blob.digest;
        if self.blobs.has_layer(layer.chain) && self.blobs.layer_record(layer.chain).is_none() {
            self.check_diff_id(&layer.blob, layer.diff_id)?;
            return self.rebuild_record(&layer);
        }
        let Some(staged) = self.begin_layer(layer.clone())? else {
            return match self.is_unpacked_from(layer.chain, layer.parent, digest) {
                true => Ok(()),
                false => self.check_diff_id(&layer.blob, layer.diff_id),
            };
        };
        let unpacked = staged.unpack(Grant::descriptor(self.blobs.open_blob(digest)?))?;
        staged.install(&unpacked)
    }

    /// Recreates the missing or corrupt record of an unpacked layer.
    fn rebuild_record(&self, layer: &LayerPlan) -> Result<()> {
        let path = self.blobs.layer_path(layer.chain);
        let extent = measure(&path).map_err(ImageError::io("read", &path))?;
        let record = LayerRecord {
            is_sealed: false,
            ..layer.record(extent)
        };
        self.blobs.write_record(layer.chain, &record)?;
        self.unsealed().insert(layer.chain);
        Ok(())
    }

    /// Stages a layer for extraction. Returns `None` if the layer exists, possibly because another thread has just
    /// unpacked it. No thread waits for a second layer while extracting one, so this cannot deadlock.
    fn begin_layer(&self, layer: LayerPlan) -> Result<Option<StagedLayer<'_>>> {
        if self.blobs.has_layer(layer.chain) {
            return Ok(None);
        }
        let guard = self.layer_locks.lock(layer.chain);
        if self.blobs.has_layer(layer.chain) {
            return Ok(None);
        }
        self.stage_layer(layer, Some(guard)).map(Some)
    }

    /// Creates the directory into which a layer is extracted. `guard` is the layer's lock, if the caller holds it.
    pub(crate) fn stage_layer<'a>(
        &'a self,
        layer: LayerPlan,
        guard: Option<KeyedGuard<'a>>,
    ) -> Result<StagedLayer<'a>> {
        let staged = StagedLayer {
            store: self,
            tmp: self.blobs.tmp_path(),
            layer,
            guard,
            is_assembled: false,
        };
        create_layer_dir(&staged.tmp)?;
        Ok(staged)
    }
}
