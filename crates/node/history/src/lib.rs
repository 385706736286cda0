//! What a node remembers of its replicas: their logs, and what they have used and served. Everything here blocks.
//!
//! | path below the root | contents |
//! |---|---|
//! | `NAMESPACE/logs/SERVICE/*.zst` | about 2 MiB of one container's log each, compressed; the name has the times and the container |
//! | `NAMESPACE/usage/*.minutes`, `*.summary` | six hours of one kind of measurement, by minute and by half hour |
//!
//! # Example
//!
//! The shim of `shop/web.1` writes `container.log`, and renames it to `container.log.1` at 2 MiB. [`History::archive`] compresses
//! that file into a segment, and deletes it. A deployment removes the replica, and the next call takes the rest. A
//! [`Search`] for last night opens only the segments whose names overlap that time. Two weeks later, [`History::expire`] deletes them.
//!
//! **Invariant:** a line is in its container's directory or in a synced segment, and a reader sees it once.
//! **Invariant:** nothing here delays or fails a container. A shim never waits for the history.
//! Out of scope: an index, and copies on other nodes.

mod archive;
mod chunk;
mod filter;
mod retention;
mod search;
mod source;
mod space;
#[cfg(test)]
mod tests;
pub mod usage;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, Weak};

pub use archive::{Archived, FILE_BYTES, FILES_MAX, Hold};
pub use chunk::Line;
pub use filter::{FilterError, LineFilter};
pub use retention::Retention;
pub use search::{Found, LogQuery, NamespaceStart, Search, Selector};
pub use source::{LogDirectory, LogSource};
pub use space::{SpaceTrend, SpaceWarning};

/// The least that a file or a directory takes on a disk. Counting it also bounds their number.
const DISK_BLOCK_BYTES: u64 = 4096;

/// The history of one node.
#[derive(Debug)]
pub struct History {
    root: PathBuf,
    /// The log directories that have a [`Hold`]. It is locked while lines move to a segment, and while a reader lists where they are.
    holds: Mutex<BTreeMap<PathBuf, Weak<RwLock<()>>>>,
    /// The uncompressed files that searches have opened, by namespace.
    open_files: Mutex<BTreeMap<String, Vec<Weak<fs::File>>>>,
    /// The measurements.
    pub usage: usage::UsageLog,
}

impl History {
    /// Returns the history in a directory, which is created with its first file.
    #[must_use]
    pub fn new(root: PathBuf) -> Self {
        Self {
            usage: usage::UsageLog::new(root.clone()),
            holds: Mutex::default(),
            open_files: Mutex::default(),
            root,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Weak<RwLock<()>>>> {
        self.holds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn segment_dir(&self, source: &LogSource) -> PathBuf {
        self.root.join(&source.namespace).join("logs").join(&source.service)
    }
}

/// Returns the names in a directory; none if it is missing. Callers compare them with the names in a request, so none of those becomes
/// part of a path.
fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

/// Returns the namespaces below the root that a request selects. An empty name selects all.
fn namespaces_in(root: &Path, wanted: &str) -> Vec<String> {
    let mut namespaces = names_in(root);
    namespaces.retain(|namespace| wanted.is_empty() || namespace == wanted);
    namespaces
}

fn disk_space(file: &Path) -> u64 {
    let length = fs::metadata(file).map_or(0, |metadata| metadata.len());
    length.max(1).next_multiple_of(DISK_BLOCK_BYTES)
}
