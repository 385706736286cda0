//! `Store::resume_layer`: unpacks a layer while it is being received, so that a pull makes a single pass over the data.
//!
//! The caller's thread writes and hashes the blob, a second thread decompresses it, and a third writes the files.
//!
//! **Invariant:** a layer corrupted in transit is reported as such, regardless of the resulting tar errors, and is
//! discarded entirely. An interrupted layer is kept as a partial blob, as with [`Store::resume_blob`].

use std::io::Read;
use std::thread;
use std::time::Duration;

use gantry_image_spec::Descriptor;
use gantry_model::Digest;

use crate::config::ImageConfig;
use crate::document::Manifest;
use crate::error::{ImageError, Result};
use crate::keyed_lock::KeyedGuard;
use crate::layers::{LayerPlan, plan};
use crate::lease::{GcNode, Lease};
use crate::pipeline::{channel, pump};
use crate::store::Store;
use gantry_archive::compression::decompress;

/// How long a transfer waits for another of the same blob before it receives a copy of its own. Any registry can list any blob, and
/// send it as slowly as it likes.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);

impl Store {
    /// Receives and concurrently unpacks the layer `blob` of an image whose manifest and config are present. `offset`
    /// must be [`Store::partial_len`], or 0 to restart. The lease retains the layer until [`Store::commit_image`]
    /// registers the complete image. Several layers may be received in parallel.
    ///
    /// # Errors
    /// As [`Store::resume_blob`]. Also fails if the layer cannot be unpacked, in which case the blob is still stored.
    pub fn resume_layer(
        &self,
        lease: &Lease,
        image: Digest,
        blob: &Descriptor,
        offset: u64,
        source: impl Read,
    ) -> Result<()> {
        lease.retain(GcNode::Blob(blob.digest))?;
        let layer = self.layer_of(image, blob.digest)?;
        lease.retain(GcNode::Layer(layer.chain))?;
        let Some(_guard) = self.lock_partial(blob.digest, offset) else {
            self.blobs.receive_separately(blob, source)?;
            return self.unpack_received(layer);
        };
        if self.blobs.size(blob.digest).is_some() {
            return self.unpack_received(layer);
        }
        if self.blobs.has_layer(layer.chain) {
            return self.blobs.receive(blob, offset, source, |_| {});
        }
        let staged = self.stage_layer(layer, None)?;
        let (received, unpacked) = thread::scope(|scope| {
            let (incoming, compressed) = channel();
            let (decompressed, plain) = channel();
            scope.spawn(move || match decompress(compressed) {
                Ok((_, reader)) => pump(reader, &decompressed),
                // The receiver is gone if unpacking has failed.
                Err(error) => drop(decompressed.send(Err(error))),
            });
            let unpacking = scope.spawn(move || staged.extract(plain));
            let mut is_unpacking = true;
            let received = self.blobs.receive(blob, offset, source, |bytes| {
                // Keep receiving: only the digest shows whether the layer or the transfer is at fault.
                is_unpacking = is_unpacking && incoming.send(Ok(bytes.to_vec())).is_ok();
            });
            drop(incoming);
            (received, unpacking.join())
        });
        received?;
        unpacked.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Locks a blob's partial download. Returns `None` if another transfer is slow to release it, and this one does not need it.
    pub(crate) fn lock_partial(&self, digest: Digest, offset: u64) -> Option<KeyedGuard<'_>> {
        match offset {
            0 => self.blob_locks.lock_within(digest, TRANSFER_WAIT_MAX),
            _ => Some(self.blob_locks.lock(digest)),
        }
    }

    /// Returns the layer with this blob. If the image uses the blob several times, returns the lowest; the others are
    /// unpacked with the image.
    fn layer_of(&self, image: Digest, blob: Digest) -> Result<LayerPlan> {
        let manifest = Manifest::parse(image, &self.blobs.read_document(image)?)?;
        manifest.require_image(image)?;
        let config = manifest.config.digest;
        let config = ImageConfig::parse(config, &self.blobs.read_document(config)?)?;
        let mut layers = plan(&manifest.layers, &config.diff_ids).into_iter();
        layers
            .find(|layer| layer.blob.digest == blob)
            .ok_or_else(|| ImageError::not_found("image layer", blob))
    }
}
