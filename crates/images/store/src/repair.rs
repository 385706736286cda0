//! Finds and repairs damage without an operator. The catalog is rebuilt from the blobs, and a damaged blob is dropped, so that it is
//! fetched again.
//!
//! Out of scope: checking the whole store, which `verify` does on request.

use gantry_model::Digest;

use crate::batch::{Batch, NewImage};
use crate::error::Result;
use crate::store::{Store, lookup};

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
}
