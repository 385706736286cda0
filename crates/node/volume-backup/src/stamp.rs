//! Decides when a file's status proves that the file has not changed since an earlier pass or snapshot read it.
//!
//! The proof is the change time, under the conditions that `gantry-volume-sync` explains: the file system was written
//! back before the pass, so that the next store through a mapping updates the time; the file had not changed shortly
//! before that; and the machine has not been restarted since. Otherwise the file is read again.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;

use gantry_sys::boot_id;
use rustix::fs::{FsWord, fstatfs, syncfs};
use serde::{Deserialize, Serialize};

use crate::node::Node;

/// The magic numbers of ext4, XFS and Btrfs (`statfs(2)`), whose write faults update the change time.
const RELIABLE_FILE_SYSTEMS: [FsWord; 3] = [0xEF53, 0x5846_5342, 0x9123_683E];

/// Exceeds the resolution of timestamps and the duration of a write, which sets the time before it copies the data.
const SETTLE_SECONDS: i64 = 2;

/// Describes a writeback that preceded a pass. A snapshot stores it in a field that restic ignores.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Flush {
    boot_id: String,
    device: u64,
    /// Files that were last changed before this second had no writable pages.
    settled_before: i64,
}

impl Flush {
    /// Writes back the file system of `root`. Returns `None` if that fails or proves nothing.
    pub fn perform(root: &File) -> Option<Self> {
        let settled_before = crate::now().as_second() - SETTLE_SECONDS;
        let reliable = RELIABLE_FILE_SYSTEMS.contains(&fstatfs(root).ok()?.f_type) && syncfs(root).is_ok();
        reliable.then_some(Self {
            boot_id: boot_id()?,
            device: root.metadata().ok()?.dev(),
            settled_before,
        })
    }

    pub fn is_from_this_boot(&self) -> bool {
        boot_id().is_some_and(|id| id == self.boot_id)
    }

    /// Returns whether the content of `old`, which was read after this flush, is still that of `new`.
    pub fn proves_unchanged(&self, old: &Node, new: &Node, status: &Metadata) -> bool {
        old.kind == new.kind
            && status.dev() == self.device
            && status.ctime() < self.settled_before
            && (old.device_id, old.inode, old.size) == (new.device_id, new.inode, new.size)
            && (&old.ctime, &old.mtime) == (&new.ctime, &new.mtime)
    }
}
