//! The directory of a cgroup in one hierarchy.

use std::path::{Path, PathBuf};

/// A cgroup directory, tagged with its hierarchy's version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CgroupPath {
    V2(PathBuf),
    V1(PathBuf),
}

impl CgroupPath {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::V2(path) | Self::V1(path) => path,
        }
    }
}
