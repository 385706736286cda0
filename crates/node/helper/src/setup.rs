//! What a helper is sent before it confines itself.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The kinds of helpers, which differ in their jobs and privileges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Unpacks, packs and imports layers, and copies the files of builds.
    Images,
    /// Copies files into and out of a container.
    Copy,
    /// Reads and writes one backup repository.
    Repository,
}

impl Kind {
    /// Returns the name in the command line `gantry worker NAME`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Images => "images",
            Self::Copy => "copy",
            Self::Repository => "repository",
        }
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::Images, Self::Copy, Self::Repository];
        all.into_iter().find(|kind| kind.name() == name)
    }
}

/// The settings that last for the life of a helper. By default it creates files as root, and its root directory is empty.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Setup {
    /// The host UID with which it creates files.
    pub file_uid: u32,
    /// The host GID with which it creates files.
    pub file_gid: u32,
    /// What it sees besides its grants, in the order of mounting.
    pub paths: Vec<VisiblePath>,
}

/// A file or directory of the node that a helper sees. One that does not exist is skipped.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VisiblePath {
    /// The absolute path on the node.
    pub source: PathBuf,
    /// The absolute path in the helper's root.
    pub target: PathBuf,
    /// Whether the helper may change it.
    pub is_writable: bool,
}

impl VisiblePath {
    /// Shows a path at its own place.
    pub fn read_only(path: impl Into<PathBuf>) -> Self {
        let source = path.into();
        Self {
            target: source.clone(),
            source,
            is_writable: false,
        }
    }

    /// Like [`Self::read_only`], and lets the helper change it.
    pub fn writable(path: impl Into<PathBuf>) -> Self {
        Self {
            is_writable: true,
            ..Self::read_only(path)
        }
    }
}
