//! Decides when a file's status proves that the file has not changed since it was read. Volume copies and backups rely on it.
//!
//! The proof is the change time, which a container cannot set. It has three gaps:
//! - A store through a shared mapping updates it only on the page fault that makes a clean page writable. A pass therefore starts with a
//!   [`Flush`], which write-protects every page. On other file systems than those listed below (tmpfs, for example), nothing is proven.
//! - It has the resolution of a clock tick, and a write sets it before copying the data. A flush therefore does not cover the files that
//!   were changed within the [`SETTLE_TIME`] before it.
//! - After a power failure, it may be older or newer than the data. A [`Stamp`] therefore includes the boot ID.
//!
//! # Example
//!
//! A pass flushes at 12:00:10, and reads three files. The next pass compares [`Flush::stamp_of_read`] with [`FileSystem::stamp`]:
//!
//! | Last changed | Since then | Result |
//! |---|---|---|
//! | 12:00:00 | nothing | the stamps are equal, so it is skipped |
//! | 12:00:00 | a write, or a restart of the machine | the stamps differ, so it is read again |
//! | 12:00:09 | nothing that shows | it got no stamp, so it is read again |

use std::os::fd::AsFd;
use std::time::Duration;

use rustix::fs::{FsWord, fstat, fstatfs, syncfs};
use serde::{Deserialize, Serialize};

/// The magic numbers of ext4, XFS and Btrfs (`statfs(2)`), whose write faults update the change time.
const RELIABLE_FILE_SYSTEMS: [FsWord; 3] = [0xEF53, 0x5846_5342, 0x9123_683E];

/// Exceeds the resolution of timestamps (up to a second) and the duration of a direct write.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Seconds and nanoseconds since the Unix epoch.
pub type FileTime = (i64, u32);

/// The fields of a file's status that a modification or a replacement changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of stat(2)")]
pub struct Version {
    pub device: u64,
    pub inode: u64,
    pub size: u64,
    pub ctime: FileTime,
    pub mtime: FileTime,
}

impl Version {
    /// Returns the fields in little-endian order, for a digest.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut fields = vec![self.device, self.inode, self.size];
        for (seconds, nanoseconds) in [self.ctime, self.mtime] {
            fields.extend([seconds.cast_unsigned(), nanoseconds.into()]);
        }
        fields.into_iter().flat_map(u64::to_le_bytes).collect()
    }
}

/// Identifies the content of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Stamp<'a> {
    /// The boot in which the file had that version.
    pub boot_id: &'a str,
    /// The file's status.
    pub version: Version,
}

/// A file system with reliable change times, during one boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSystem {
    boot_id: String,
    device: u64,
}

impl FileSystem {
    /// Returns the file system of a directory, or `None` if its change times prove nothing or it cannot be examined.
    pub fn of(directory: impl AsFd) -> Option<Self> {
        if !RELIABLE_FILE_SYSTEMS.contains(&fstatfs(&directory).ok()?.f_type) {
            return None;
        }
        Some(Self {
            boot_id: gantry_sys::boot_id()?,
            device: fstat(directory).ok()?.st_dev,
        })
    }

    /// Returns the current stamp of a file, to compare with a recorded one; `None` if the file is on another file system.
    #[must_use]
    pub fn stamp(&self, version: Version) -> Option<Stamp<'_>> {
        let boot_id = &self.boot_id;
        (version.device == self.device).then_some(Stamp { boot_id, version })
    }
}

/// A writeback that preceded a pass.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Flush {
    #[serde(flatten)]
    file_system: FileSystem,
    /// Files that were last changed before this time had no writable pages. If a stored flush lacks it, none are covered.
    #[serde(default)]
    settled_at: FileTime,
}

impl Flush {
    /// Writes back the file system of a directory. `settled_at` is the time since the Unix epoch, less the [`SETTLE_TIME`].
    ///
    /// Returns `None` if that proves nothing or fails, and the next pass then reads all files: a volume must be able to leave a failing disk.
    pub fn perform(directory: impl AsFd, settled_at: Duration) -> Option<Self> {
        let file_system = FileSystem::of(&directory)?;
        syncfs(directory).ok()?;
        Some(Self {
            file_system,
            settled_at: (settled_at.as_secs().cast_signed(), settled_at.subsec_nanos()),
        })
    }

    /// Returns whether it was a flush of this directory's file system, in this boot.
    pub fn applies_to(&self, directory: impl AsFd) -> bool {
        FileSystem::of(directory).is_some_and(|current| current == self.file_system)
    }

    /// Returns the stamp to record for a file that had `version` when it was read, after this flush; `None` if a later write may not show.
    #[must_use]
    pub fn stamp_of_read(&self, version: Version) -> Option<Stamp<'_>> {
        self.file_system
            .stamp(version)
            .filter(|_| version.ctime < self.settled_at)
    }

    /// Returns whether a file still has the content that was read after this flush, which must [apply](Flush::applies_to) to it.
    #[must_use]
    pub fn proves_unchanged(&self, read: Version, current: Version) -> bool {
        let recorded = self.stamp_of_read(read);
        recorded.is_some() && recorded == self.file_system.stamp(current)
    }
}
