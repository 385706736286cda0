//! Bind mounts of paths relative to the project directory, which exists only on the client's machine.
//!
//! Files travel as an untagged image with one layer, so they are replicated, fetched and kept for rollbacks like any other image.

use serde::{Deserialize, Serialize};

use super::anonymous_volume;
use crate::{Name, NodeId};

/// Name of the file or directory in the root of the layer that holds the content.
pub const PROJECT_CONTENT: &str = "content";

/// Label of the image that names the namespace of the files. An agent gives them to no other namespace.
pub const LABEL_PROJECT_NAMESPACE: &str = "io.gantry.project.namespace";

/// Largest total size in bytes of the files of one source. Every replica gets its own copy, so this also bounds its start time.
pub const PROJECT_BYTES_MAX: u64 = 1 << 30;

/// Largest number of files, directories and links in one source; a large `node_modules` has about 100,000.
pub const PROJECT_ENTRIES_MAX: u64 = 250_000;

/// A file or directory of the project that a container uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectMount {
    /// Path relative to the project directory, such as `./data`. It identifies the source across checkouts of the project.
    pub source: String,
    /// How the container gets it.
    pub delivery: Delivery,
}

/// How a [`ProjectMount`] reaches a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Delivery {
    /// Each replica mounts its own copy, or its slot's if the copy is [writable](ProjectMount::volume).
    Copy {
        /// Manifest digest of the image with the content.
        image: String,
        /// Absolute path inside the container.
        target: String,
        /// Whether the copy is mounted read-only.
        read_only: bool,
    },
    /// The initial content of a volume among the container's mounts. An existing volume is never changed.
    Seed {
        /// Manifest digest of the image with the content.
        image: String,
        /// Key in the application's `volumes`.
        volume: Name,
    },
    /// A directory of one node, among the container's mounts. Recorded so that an apply from another machine keeps using it.
    Bind {
        /// The node that has the directory.
        node: NodeId,
        /// Absolute path on that node.
        path: String,
    },
}

impl ProjectMount {
    /// Returns where a private copy is mounted. The other deliveries have an entry in the container's `mounts`.
    #[must_use]
    pub const fn target(&self) -> Option<&String> {
        match &self.delivery {
            Delivery::Copy { target, .. } => Some(target),
            Delivery::Seed { .. } | Delivery::Bind { .. } => None,
        }
    }

    /// Returns the name of the anonymous volume that holds a writable copy, given the slot's [prefix](super::anonymous_prefix). The
    /// name depends on the shipped content, so a replica inherits the copy only while that is unchanged.
    #[must_use]
    pub fn volume(&self, prefix: &str) -> Option<String> {
        match &self.delivery {
            Delivery::Copy { image, read_only, .. } => {
                (!read_only).then(|| anonymous_volume(prefix, image, &self.source))
            }
            Delivery::Seed { .. } | Delivery::Bind { .. } => None,
        }
    }

    /// Returns the manifest digest of the image with the content, if there is one.
    #[must_use]
    pub const fn image(&self) -> Option<&String> {
        match &self.delivery {
            Delivery::Copy { image, .. } | Delivery::Seed { image, .. } => Some(image),
            Delivery::Bind { .. } => None,
        }
    }
}
