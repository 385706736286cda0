//! Keeps an image from obtaining stored content by naming it.
//!
//! Blobs and unpacked layers are shared by all images. Suppose that one namespace has a private image with the blob B, which unpacks
//! to the diff ID D, and that another namespace pulls an image of its own making:
//!
//! - Its config lists D for some other blob. [`Store::unpack`] finds the layer unpacked, but checks that blob against D all the same.
//! - Its manifest lists B. The pull reuses B only if it [came from](Store::is_from_registry) the same registry.
//! - Its config lists the chain ID of a private layer as the diff ID of its base layer, whose chain ID is then the same. The record has
//!   another parent, so the blob is checked. Only the text that a chain ID hashes has that digest, and it is too short for a tar.
//!
//! What has been established about a blob is kept in extended attributes of its file, so it is deleted with the blob. They are
//! neither synced nor required: a lost one costs a download or a decompression.

use std::io::{self, Read};

use gantry_archive::compression::decompress;
use gantry_archive::limits::TAR_BLOCK_BYTES;
use gantry_helper::{Grant, Job, Session};
use gantry_image_spec::{Descriptor, HashingReader, digest_of};
use gantry_model::{ApiError, Digest, ImageReference};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use serde::{Deserialize, Serialize};

use crate::blobs::check_digest;
use crate::document::invalid;
use crate::error::{ImageError, Result};
use crate::layer_record::LayerRecord;
use crate::lease::{GcNode, Lease};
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

    /// Records that a namespace has been given an unpacked image under this reference.
    pub fn record_use(&self, image: Digest, namespace: &str, reference: &ImageReference) {
        let mark = use_mark(namespace, reference);
        if let Ok(info) = self.info(image)
            && !self.has_mark(info.digest, &mark)
        {
            self.set_mark(info.digest, &mark);
        }
    }

    /// Returns the image of the reference's repository that a namespace has used last on this node.
    #[must_use]
    pub fn previous_version(&self, namespace: &str, reference: &ImageReference) -> Option<Digest> {
        let mark = use_mark(namespace, reference);
        let images: Vec<Digest> = self.state().catalog.images.keys().copied().collect();
        let used = images.into_iter().filter(|image| self.has_mark(*image, &mark));
        used.max_by_key(|image| self.last_used(*image))
    }

    /// Returns a stored blob that decompresses to `diff_id`, preferably `named`, and retains it. A delta shows only that an image has a
    /// layer's content, not that the blob which the image names has, so that blob must not get into other images unchecked.
    pub(crate) fn verified_source(
        &self,
        lease: &Lease,
        named: &Descriptor,
        diff_id: Digest,
    ) -> Result<Option<Descriptor>> {
        let mark = diff_id_mark(diff_id);
        if self.has_mark(named.digest, &mark) {
            return Ok(Some(named.clone()));
        }
        match self.check_diff_id(named, diff_id) {
            Ok(()) => return Ok(Some(named.clone())),
            Err(error @ ImageError::Helper(_)) => return Err(error),
            Err(_) => {}
        }
        let mut blobs = self.blobs.list_blobs()?.into_iter();
        let Some(blob) = blobs.find(|blob| *blob == diff_id || self.has_mark(*blob, &mark)) else {
            return Ok(None);
        };
        lease.retain(GcNode::Blob(blob))?;
        let media_type = self.blobs.compression(blob)?.layer_media_type();
        Ok(self
            .blobs
            .size(blob)
            .map(|size| Descriptor::new(media_type, blob, size)))
    }

    /// Records that a stored blob decompresses to `diff_id`.
    pub(crate) fn record_diff_id(&self, blob: Digest, diff_id: Digest) {
        self.set_mark(blob, &diff_id_mark(diff_id));
    }

    /// Returns whether `blob` is already known to decompress to the layer of `record`.
    pub(crate) fn is_known_source(&self, blob: Digest, record: &LayerRecord) -> bool {
        blob == record.diff_id
            || record.blob.as_ref().is_some_and(|source| source.digest == blob)
            || self.has_mark(blob, &diff_id_mark(record.diff_id))
    }

    /// Checks that a layer's blob decompresses to its diff ID, without unpacking it.
    pub(crate) fn check_diff_id(&self, layer: &Descriptor, diff_id: Digest) -> Result<()> {
        let blob = layer.digest;
        let what = format!("layer {blob} (decompressed)");
        let job = HashLayer {
            blob,
            blob_bytes: layer.size,
        };
        let HashedLayer { digest, bytes } = self.run_job(&job, [Grant::descriptor(self.blobs.open_blob(blob)?)])?;
        check_digest(&what, diff_id, digest)?;
        if (1..TAR_BLOCK_BYTES as u64).contains(&bytes) {
            return Err(invalid(what, "is shorter than one tar header"));
        }
        self.record_diff_id(blob, diff_id);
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

/// Decompresses and hashes a layer's blob, which is the grant.
#[derive(Serialize, Deserialize)]
pub(crate) struct HashLayer {
    blob: Digest,
    blob_bytes: Option<u64>,
}

/// The digest and size of a decompressed layer.
#[derive(Serialize, Deserialize)]
pub(crate) struct HashedLayer {
    digest: Digest,
    bytes: u64,
}

impl Job for HashLayer {
    const NAME: &'static str = "hash layer";
    type Output = HashedLayer;

    fn run(self, session: &mut Session) -> std::result::Result<HashedLayer, ApiError> {
        let failed = |error| ImageError::reading(format!("layer {} (decompressed)", self.blob))(error);
        let (_, plain) = decompress(session.next_grant()?).map_err(failed)?;
        let mut hashing = HashingReader::new(plain.take(Limits::layer(self.blob_bytes).bytes));
        let bytes = io::copy(&mut hashing, &mut io::sink()).map_err(failed)?;
        let digest = hashing.digest();
        Ok(HashedLayer { digest, bytes })
    }
}

fn registry_mark(registry: &str) -> String {
    format!("user.gantry.registry.{registry}")
}

fn use_mark(namespace: &str, reference: &ImageReference) -> String {
    // The names together can exceed the 255 bytes of an attribute's name.
    let user = digest_of(format!("{namespace} {}", reference.name()).as_bytes());
    format!("user.gantry.used.{}", user.hex())
}

fn diff_id_mark(diff_id: Digest) -> String {
    format!("user.gantry.diff-id.{}", diff_id.hex())
}
