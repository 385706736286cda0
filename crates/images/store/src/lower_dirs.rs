//! The last step before unpacked layers are mounted: their implied directories get the attributes of the layers below.
//!
//! **Invariant:** the step counts as done only for one chain ID and one boot. It is therefore repeated for a copy of the layer on
//! another parent, and after a power loss, so that it needs no sync.

use std::path::{Path, PathBuf};

use gantry_archive::{has_pending_directories, inherit_directories};
use gantry_helper::{Job, Session};
use gantry_model::{ApiError, Digest};
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::jobs::{path_of, readable, writable};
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
                self.inherit_directories(&path, &lower, stamp)?;
            }
            lower.insert(0, path);
        }
        Ok(lower)
    }

    /// Has a helper give the implied directories in `layer` the attributes of the stored layers `lower`, topmost first.
    pub(crate) fn inherit_directories(&self, layer: &Path, lower: &[PathBuf], stamp: String) -> Result<()> {
        let root = self.blobs.layers_dir();
        let names = lower.iter().map(|dir| dir.strip_prefix(&root).unwrap_or(dir));
        let job = InheritDirectories {
            lower: names.map(PathBuf::from).collect(),
            stamp,
        };
        self.run_job(&job, [writable(layer)?, readable(&root)?])
    }
}

/// The job of [`Store::inherit_directories`]. The grants are the layer, and the directory of all layers.
#[derive(Serialize, Deserialize)]
pub(crate) struct InheritDirectories {
    /// The names of the layers below.
    lower: Vec<PathBuf>,
    stamp: String,
}

impl Job for InheritDirectories {
    const NAME: &'static str = "inherit directories";
    type Output = ();

    fn run(self, session: &mut Session) -> std::result::Result<(), ApiError> {
        let layer = session.next_grant()?;
        let root = session.next_grant()?;
        let lower: Vec<PathBuf> = self.lower.iter().map(|name| path_of(&root).join(name)).collect();
        let inherited = inherit_directories(&path_of(&layer), &lower, &self.stamp);
        Ok(inherited.map_err(ImageError::io("set the attributes of directories in", "a layer"))?)
    }
}
