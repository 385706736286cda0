//! `Store::compressed`: prepares an image for a push. Layers are stored locally as they were created, because CPU is
//! scarcer than bandwidth within a cluster; towards a registry it is usually the reverse.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_image_spec::Descriptor;
use gantry_model::Digest;

use crate::attestation::REFERENCE_DIGEST;
use crate::commit::GZIP_LEVEL;
use crate::document::{Document, to_json};
use crate::error::{ImageError, Result};
use crate::gzip::GzipWriter;
use crate::lease::{GcNode, Lease};
use crate::store::{CompressedBlobs, Store};
use gantry_archive::compression::Compression;

/// The media type suffix of an uncompressed layer, in both OCI and Docker formats.
const PLAIN: &str = ".tar";
/// The suffix appended for gzip, by media type prefix.
const GZIP: [(&str, &str); 2] = [("application/vnd.oci.", "+gzip"), ("application/vnd.docker.", ".gzip")];

impl Store {
    /// Returns the digest of an equivalent image or index whose uncompressed layers are gzipped. The lease retains the
    /// new manifest. Returns `target` itself if there is nothing to compress, or if attestations refer to the digests
    /// of an index's images. The result is deterministic.
    ///
    /// # Errors
    /// Fails if the manifest is missing or corrupt, or on an I/O error.
    pub fn compressed(&self, lease: &Lease, target: Digest) -> Result<Digest> {
        let mut has_changed = false;
        let bytes = match Document::parse(target, &self.blobs.read_document(target)?)? {
            Document::Manifest(mut manifest) => {
                for layer in &mut manifest.layers {
                    if let Some(gzipped) = self.gzipped_layer(lease, layer)? {
                        *layer = gzipped;
                        has_changed = true;
                    }
                }
                to_json(&manifest)
            }
            Document::Index(mut index) => {
                if index
                    .manifests
                    .iter()
                    .any(|entry| entry.annotation(REFERENCE_DIGEST).is_some())
                {
                    return Ok(target);
                }
                for entry in &mut index.manifests {
                    // Not every platform's image is present.
                    if self.blobs.size(entry.digest).is_none() {
                        continue;
                    }
                    let gzipped = self.compressed(lease, entry.digest)?;
                    if gzipped != entry.digest {
                        entry.digest = gzipped;
                        entry.size = self.blobs.size(gzipped);
                        has_changed = true;
                    }
                }
                to_json(&index)
            }
        };
        if !has_changed {
            return Ok(target);
        }
        Ok(self.put_manifest(lease, &bytes, None)?.digest)
    }

    /// Returns the compressed layer, or `None` if the blob is already compressed, is not a layer, or is missing.
    fn gzipped_layer(&self, lease: &Lease, layer: &Descriptor) -> Result<Option<Descriptor>> {
        let suffix = GZIP.iter().find(|(prefix, _)| layer.media_type.starts_with(prefix));
        let Some((_, suffix)) = suffix.filter(|_| layer.media_type.ends_with(PLAIN)) else {
            return Ok(None);
        };
        if self.blobs.size(layer.digest).is_none() || self.blobs.compression(layer.digest)? != Compression::None {
            return Ok(None);
        }
        let _guard = self.blob_locks.lock(layer.digest);
        let known = locked(&self.compressed_blobs).get(&layer.digest).copied();
        if let Some(known) = known {
            lease.retain(GcNode::Blob(known))?;
        }
        let digest = match known.filter(|known| self.blobs.size(*known).is_some()) {
            Some(known) => known,
            None => self.compress_blob(lease, layer.digest)?,
        };
        let media_type = format!("{}{suffix}", layer.media_type);
        let size = self.blobs.size(digest);
        Ok(Some(Descriptor {
            media_type,
            digest,
            size,
            ..layer.clone()
        }))
    }

    fn compress_blob(&self, lease: &Lease, layer: Digest) -> Result<Digest> {
        let failed = |error: io::Error| ImageError::reading(format!("blob {layer}"))(error);
        // Verify while reading, so that corrupt content never gets a valid digest.
        let mut plain = self.read_blob(layer, 0)?;
        let mut gzip = GzipWriter::new(self.blobs.stage_writer()?, GZIP_LEVEL).map_err(failed)?;
        io::copy(&mut plain, &mut gzip).map_err(failed)?;
        let staged = gzip.finish().map_err(failed)?.finish()?;
        lease.retain(GcNode::Blob(staged.digest))?;
        self.blobs.publish(&staged)?;
        locked(&self.compressed_blobs).insert(layer, staged.digest);
        Ok(staged.digest)
    }
}

fn locked(gzipped: &Mutex<CompressedBlobs>) -> MutexGuard<'_, CompressedBlobs> {
    gzipped.lock().unwrap_or_else(PoisonError::into_inner)
}
