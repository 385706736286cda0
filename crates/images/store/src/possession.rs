//! Keeps an image from obtaining stored content by naming it.
//!
//! Blobs and unpacked layers are shared by all images. Suppose that one namespace has a private image with the blob B, which unpacks
//! to the diff ID D, and that another namespace pulls an image of its own making:
//!
//! - Its config lists D for some other blob. [`Store::unpack`] finds the layer unpacked, but checks that blob against D all the same.
//! - Its manifest lists B. The pull reuses B only if it [came from](Store::is_from_registry) the same registry.
//!
//! What has been established about a blob is kept in extended attributes of its file, so it is deleted with the blob. They are
//! neither synced nor required: a lost one costs a download or a decompression.

use std::io::{self, Read};

use gantry_archive::compression::decompress;
use gantry_image_spec::HashingReader;
use gantry_model::Digest;
use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::blobs::check_digest;
use crate::error::{ImageError, Result};
use crate::layer_record::LayerRecord;
use crate::layers::LayerPlan;
use crate::limits::Limits;
use crate::store::Store;

impl Store {
    /// Records that a registry, given as `HOST[:PORT]`, has sent the content of a stored blob.
    pub fn record_registry(&self, blob: Digest, registry: &str) {
        self.set_mark(blob, &registry_mark(registry));
    }

    /// Returns whether the blob is stored, and [`Store::record_registry`] has been called for it and this registry.
    #[must_use]
    pub fn is_from_registry(&self, blob: Digest, registry: &str) -> bool {
        self.has_mark(blob, &registry_mark(registry))
    }

    /// Returns whether `blob` is already known to decompress to the layer of `record`.
    pub(crate) fn is_known_source(&self, blob: Digest, record: &LayerRecord) -> bool {
        blob == record.diff_id
            || record.blob.as_ref().is_some_and(|source| source.digest == blob)
            || self.has_mark(blob, &diff_id_mark(record.diff_id))
    }

    /// Checks that a layer's blob decompresses to its diff ID, without unpacking it.
    pub(crate) fn check_diff_id(&self, layer: &LayerPlan) -> Result<()> {
        let blob = layer.blob.digest;
        let what = format!("layer {blob} (decompressed)");
        let failed = |error: io::Error| ImageError::reading(what.clone())(error);
        let (_, plain) = decompress(self.blobs.open_blob(blob)?).map_err(failed)?;
        let mut hashing = HashingReader::new(plain.take(Limits::layer(layer.blob.size).bytes));
        io::copy(&mut hashing, &mut io::sink()).map_err(failed)?;
        check_digest(&what, layer.diff_id, hashing.digest())?;
        self.set_mark(blob, &diff_id_mark(layer.diff_id));
        Ok(())
    }

    fn set_mark(&self, blob: Digest, mark: &str) {
        if let Err(error) = setxattr(self.blobs.path(blob), mark, b"1", XattrFlags::empty()) {
            tracing::debug!(%error, %blob, mark, "failed to set an extended attribute of a blob");
        }
    }

    fn has_mark(&self, blob: Digest, mark: &str) -> bool {
        let mut value = [0_u8; 1];
        getxattr(self.blobs.path(blob), mark, &mut value[..]).is_ok()
    }
}

fn registry_mark(registry: &str) -> String {
    format!("user.gantry.registry.{registry}")
}

fn diff_id_mark(diff_id: Digest) -> String {
    format!("user.gantry.diff-id.{}", diff_id.hex())
}
