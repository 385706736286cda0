//! The digests by which a receiver remembers what it has of each file. [`gantry_archive::unchanged`] explains what they prove.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use gantry_archive::unchanged::{self, FileSystem, Flush, Version};
use gantry_env::{Env, System};
use serde::{Deserialize, Serialize};

use crate::tree::{Status, Tree};

/// A digest that identifies one version of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(pub [u8; 16]);

impl Stamp {
    /// Combines the version of a file with `context`.
    pub fn new(context: &[u8], version: Version) -> Self {
        let digest = digest(&SHA256, &[context, &version.to_bytes()].concat());
        Self(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

impl From<unchanged::Stamp<'_>> for Stamp {
    fn from(stamp: unchanged::Stamp<'_>) -> Self {
        Self::new(stamp.boot_id.as_bytes(), stamp.version)
    }
}

/// Computes the stamps of a source tree.
pub struct ChangeDetector {
    file_system: Option<FileSystem>,
    flush: Option<Flush>,
}

impl ChangeDetector {
    pub fn new(tree: &Tree) -> Self {
        Self {
            file_system: FileSystem::of(tree),
            flush: None,
        }
    }

    /// Writes back the file system, so that stamps can be recorded.
    pub fn flush(&mut self, tree: &Tree, settle_time: Duration) {
        let now = Duration::from_millis(System.now().0);
        self.flush = Flush::perform(tree, now.saturating_sub(settle_time));
    }

    /// Returns the stamp to compare with a recorded one.
    pub fn stamp(&self, status: &Status) -> Option<Stamp> {
        self.file_system.as_ref()?.stamp(status.version()).map(Stamp::from)
    }

    /// Returns the stamp to record for content that is read after `status` was taken.
    pub fn stamp_to_record(&self, status: &Status) -> Option<Stamp> {
        self.flush.as_ref()?.stamp_of_read(status.version()).map(Stamp::from)
    }
}
