//! `Store::resume_layer`: unpacks a layer while it is being received, so that a pull makes a single pass over the data.
//!
//! The caller's thread writes and hashes the blob, and a second thread passes it to a helper, which writes the files.
//!
//! **Invariant:** a layer corrupted in transit is reported as such, regardless of the resulting tar errors, and is
//! discarded entirely. An interrupted layer is kept as a partial blob, as with [`Store::resume_blob`].

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use gantry_image_spec::Descriptor;
use gantry_model::Digest;

use crate::config::ImageConfig;
use crate::document::Manifest;
use crate::error::{ImageError, Result};
use crate::incoming::IncomingBlob;
use crate::keyed_lock::KeyedGuard;
use crate::layers::{LayerPlan, plan};
use crate::lease::{GcNode, Lease};
use crate::store::Store;

/// How long a transfer waits for another of the same blob before it receives a copy of its own. Any registry can list any blob, and
/// send it as slowly as it likes.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);

impl Store {
    /// Receives and concurrently unpacks the layer `blob` of an image whose manifest and config are present. `offset`
    /// must be [`Store::partial_len`], or 0 to restart. The lease retains the layer until [`Store::commit_image`]
    /// registers the complete image. Several layers may be received in parallel. `previous` is as in [`Store::unpack_after`].
    ///
    /// # Errors
    /// As [`Store::resume_blob`]. Also fails if the layer cannot be unpacked, in which case the blob is still stored.
    pub fn resume_layer(
        &self,
        lease: &Lease,
        (image, previous): (Digest, Option<Digest>),
        blob: &Descriptor,
        offset: u64,
        source: impl Read,
    ) -> Result<()> {
        self.layer_of(image, blob.digest)?;
        lease.retain(GcNode::Blob(blob.digest))?;
        let incoming = Arc::default();
        let (received, unpacked) = thread::scope(|scope| {
            let unpacking = scope.spawn(|| self.unpack_incoming(lease, image, blob.digest, previous, &incoming));
            // Keep receiving if unpacking fails: only the digest shows whether the layer or the transfer is at fault.
            let received = self.receive_blob(blob, offset, source, &incoming);
            (received, unpacking.join())
        });
        received?;
        unpacked.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Like [`Store::resume_blob`], and lets the readers of `incoming` follow.
    ///
    /// # Errors
    /// As [`Store::resume_blob`]. The readers then fail too.
    pub fn receive_blob(
        &self,
        blob: &Descriptor,
        offset: u64,
        source: impl Read,
        incoming: &IncomingBlob,
    ) -> Result<()> {
        let advance = |path: &Path, bytes: &[u8]| incoming.advance(path, bytes.len());
        let guard = self.lock_partial(blob.digest, offset);
        let received = match guard {
            None => self.blobs.receive_separately(blob, source, advance),
            Some(_) if self.blobs.size(blob.digest).is_some() => Ok(()),
            Some(_) => self.blobs.receive(blob, offset, source, advance),
        };
        match (
            &received,
            self.blobs.open_blob(blob.digest),
            self.blobs.size(blob.digest),
        ) {
            (Ok(()), Ok(file), Some(size)) => incoming.complete(file, size),
            _ => incoming.abandon(),
        }
        received
    }

    /// Unpacks the layer `blob` of an image, whose manifest and config are present, as it arrives. The lease retains the layer.
    /// `previous` is as in [`Store::unpack_after`].
    ///
    /// # Errors
    /// Fails if the blob is not received intact, or as [`Store::unpack`].
    pub fn unpack_incoming(
        &self,
        lease: &Lease,
        image: Digest,
        blob: Digest,
        previous: Option<Digest>,
        incoming: &Arc<IncomingBlob>,
    ) -> Result<()> {
        let layer = self.layer_of(image, blob)?;
        lease.retain(GcNode::Layer(layer.chain))?;
        if self.blobs.has_layer(layer.chain) {
            return Ok(());
        }
        let staged = self.stage_layer(LayerPlan { previous, ..layer }, None)?;
        staged.extract(incoming.reader(0))
    }

    /// Locks a blob's partial download. Returns `None` if another transfer is slow to release it, and this one does not need it.
    fn lock_partial(&self, digest: Digest, offset: u64) -> Option<KeyedGuard<'_>> {
        match offset {
            0 => self.blob_locks.lock_within(digest, TRANSFER_WAIT_MAX),
            _ => Some(self.blob_locks.lock(digest)),
        }
    }

    /// Returns the layer with this blob. If the image uses the blob several times, returns the lowest; the others are
    /// unpacked with the image.
    pub(crate) fn layer_of(&self, image: Digest, blob: Digest) -> Result<LayerPlan> {
        let mut layers = self.layers_of(image)?.into_iter();
        layers
            .find(|layer| layer.blob.digest == blob)
            .ok_or_else(|| ImageError::not_found("image layer", blob))
    }

    /// Returns the layers of an image that need not be in the catalog, base layer first.
    pub(crate) fn layers_of(&self, image: Digest) -> Result<Vec<LayerPlan>> {
        let manifest = Manifest::parse(image, &self.blobs.read_document(image)?)?;
        manifest.require_image(image)?;
        let config = manifest.config.digest;
        let config = ImageConfig::parse(config, &self.blobs.read_document(config)?)?;
        Ok(plan(&manifest.layers, &config.diff_ids))
    }
}
