//! Finds and repairs damage without an operator. The catalog is rebuilt from the blobs, and a damaged blob is dropped, so that it is
//! fetched again.
//!
//! Out of scope: checking the whole store, which `verify` does on request.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;

use gantry_model::Digest;

use crate::batch::{Batch, NewImage};
use crate::error::{ImageError, Result};
use crate::layer_record::content_digest;
use crate::store::{Store, lookup};
use crate::verify::Finding;

impl Store {
    /// Registers every complete manifest among the blobs. The tags are lost.
    pub(crate) fn rebuild_catalog(&self) -> Result<()> {
        let recovered = self.recover_images(self.blobs.list_blobs()?);
        if recovered > 0 {
            tracing::warn!(
                images = recovered,
                "rebuilt the catalog of images from their blobs, without their local tags"
            );
        }
        Ok(())
    }

    /// Registers those of `digests` that are complete manifests, and that the catalog lacks. Returns their number. Otherwise the layers of
    /// an image that is in use would be garbage after a rollback of the catalog.
    pub fn recover_images(&self, digests: impl IntoIterator<Item = Digest>) -> usize {
        let mut recovered = 0;
        for digest in digests {
            let is_known = self.state().catalog.target_of(digest).is_some();
            if is_known || self.manifest(digest).is_err() {
                continue;
            }
            let image = NewImage {
                allow_artifact: true,
                trusts_members: true,
                accepts_assembled: true,
                ..NewImage::named(digest, Vec::new())
            };
            // It fails for the manifest of an unfinished transfer.
            recovered += usize::from(Batch::new(self).commit(vec![image]).is_ok());
        }
        recovered
    }

    /// Removes the damaged blobs of an image, and returns whether any of its blobs has to be fetched again.
    ///
    /// # Errors
    /// Fails if the image is not in the catalog, or on an I/O error.
    pub fn drop_damaged_blobs(&self, image: Digest) -> Result<bool> {
        let blobs: Vec<Digest> = {
            let state = self.state();
            let (manifest, entry) = lookup(&state.catalog, image)?;
            entry.blobs(manifest).collect()
        };
        for digest in &blobs {
            if self.check_blob(*digest)?.is_some() {
                tracing::warn!(path = %self.blobs.path(*digest).display(), "removing a damaged blob");
                self.blobs.remove(*digest)?;
            }
        }
        Ok(blobs.iter().any(|digest| self.blobs.size(*digest).is_none()))
    }

    /// Reads the unpacked layers of `images`, and returns the damaged ones with their directories.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn damaged_layers(&self, images: &BTreeSet<Digest>) -> Result<Vec<(PathBuf, Finding)>> {
        let chains: BTreeSet<Digest> = {
            let state = self.state();
            let entries = images.iter().filter_map(|image| lookup(&state.catalog, *image).ok());
            entries.flat_map(|(_, entry)| entry.chain.iter().copied()).collect()
        };
        let mut damaged = Vec::new();
        // A lost record is rebuilt when the layer is next used.
        for chain in chains
            .into_iter()
            .filter(|chain| self.blobs.layer_record(*chain).is_some())
        {
            damaged.extend(
                self.check_layer(chain)?
                    .map(|finding| (self.blobs.layer_path(chain), finding)),
            );
        }
        Ok(damaged)
    }

    /// Adds the digest of a layer's files to its record, unless it has one or has been removed.
    pub(crate) fn record_content_digest(&self, chain: Digest) -> Result<()> {
        if self
            .blobs
            .layer_record(chain)
            .is_none_or(|record| record.content.is_some())
        {
            return Ok(());
        }
        let path = self.blobs.layer_path(chain);
        let content = match content_digest(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            content => content.map_err(ImageError::io("read", &path))?,
        };
        let _guard = self.layer_locks.lock(chain);
        let Some(mut record) = self.blobs.layer_record(chain) else {
            return Ok(());
        };
        record.content = Some(content);
        // The garbage collection that follows is what frees a full disk.
        match self.blobs.write_record(chain, &record) {
            Err(error) if error.is_disk_full() => Ok(()),
            written => written,
        }
    }
}
