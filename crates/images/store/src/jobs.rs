//! What the store's jobs for [helpers](gantry_helper) have in common. A helper parses every tar, and writes the files of every layer.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use gantry_helper::{Call, Grant, Job};
use gantry_sys::path::proc_path;
use serde::{Deserialize, Serialize};

use crate::error::{ImageError, Result};
use crate::store::Store;

/// Where a job creates a layer, relative to its first grant.
#[derive(Serialize, Deserialize)]
pub(crate) struct Destination {
    /// An empty directory.
    target: PathBuf,
    /// Layers whose files the new one may share.
    similar: Vec<PathBuf>,
}

impl Destination {
    /// Returns the path of the target in a helper.
    pub(crate) fn target(&self, grant: &File) -> PathBuf {
        path_of(grant).join(&self.target)
    }

    /// Returns the paths of the similar layers in a helper.
    pub(crate) fn similar(&self, grant: &File) -> impl Iterator<Item = PathBuf> {
        self.similar.iter().map(move |layer| path_of(grant).join(layer))
    }

    /// Opens those similar layers that still exist.
    pub(crate) fn open_similar(&self, grant: &File) -> Vec<OwnedFd> {
        let opened = self.similar(grant).flat_map(File::open);
        opened.map(OwnedFd::from).collect()
    }
}

impl Store {
    pub(crate) fn run_job<J: Job>(&self, job: &J, grants: impl IntoIterator<Item = Grant>) -> Result<J::Output> {
        Ok(self.helpers().run(job, Call::with(grants))?)
    }

    /// Describes and grants an empty directory of the store. A hard link cannot cross grants, so with `similar` layers the helper gets the
    /// whole store.
    pub(crate) fn destination(&self, target: &Path, similar: &[PathBuf]) -> Result<(Destination, Grant)> {
        let root = if similar.is_empty() { target } else { &self.dir };
        let relative = |path: &Path| Path::new(".").join(path.strip_prefix(root).unwrap_or(path));
        let destination = Destination {
            target: relative(target),
            similar: similar.iter().map(|layer| relative(layer)).collect(),
        };
        Ok((destination, writable(root)?))
    }
}

pub(crate) fn writable(dir: &Path) -> Result<Grant> {
    Grant::directory(dir).map_err(ImageError::io("open", dir))
}

pub(crate) fn readable(dir: &Path) -> Result<Grant> {
    Grant::read_only_directory(dir).map_err(ImageError::io("open", dir))
}

/// Returns a path of a granted directory whose last component is no symlink.
pub(crate) fn path_of(grant: &File) -> PathBuf {
    proc_path(grant).join(".")
}
