//! The last step before unpacked layers are mounted: their implied directories get the attributes of the layers below.
//!
//! **Invariant:** the step counts as done only for one chain ID and one boot. It is therefore repeated for a copy of the layer on
//! another parent, and after a power loss, so that it needs no sync.

use std::path::PathBuf;

use gantry_archive::{has_pending_directories, inherit_directories};
use gantry_model::Digest;

use crate::error::{ImageError, Result};
use crate::store::Store;

impl Store {
    /// Makes the unpacked layers of `chain`, base layer first, ready to be mounted, and returns their directories, topmost first. A
    /// layer that is ready costs one system call.
    pub(crate) fn lower_dirs(&self, chain: impl IntoIterator<Item = Digest>) -> Result<Vec<PathBuf>> {
        let mut lower: Vec<PathBuf> = Vec::new();
        for layer in chain {
            self.seal_before_use(layer)?;
            let path = self.blobs.layer_path(layer);
            // The stamp differs from that of 0.1.0, under which a lower layer may have been changed.
            let stamp = format!("{layer} on sealed layers {}", self.boot_id);
            if has_pending_directories(&path, &stamp).map_err(ImageError::io("read", &path))? {
                // A second thread finds nothing to change, so it cannot disturb a mount by the first.
                let _guard = self.layer_locks.lock(layer);
                inherit_directories(&path, &lower, &stamp)
                    .map_err(ImageError::io("set the attributes of directories in", &path))?;
            }
            lower.insert(0, path);
        }
        Ok(lower)
    }
}
