//! How much space a tree needs, and how much a file system has.

use std::path::Path;

use crate::error::Context;
use crate::tree::{Status, Tree};
use crate::walk::{Step, Walker};
use crate::{Control, Result};

/// An amount of disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Allocated bytes; holes do not count.
    pub bytes: u64,
    /// Files of all types.
    pub inodes: u64,
}

impl Usage {
    /// Adds an estimate for the receiver's state and for the metadata of another file system: 0.4 % of the data, 256
    /// bytes per inode, and 1 MiB.
    #[must_use]
    pub fn with_overhead(self) -> Self {
        let overhead = self
            .inodes
            .saturating_mul(256)
            .saturating_add(self.bytes / 256 + (1 << 20));
        Self {
            bytes: self.bytes.saturating_add(overhead),
            inodes: self.inodes.saturating_add(4),
        }
    }

    /// Subtracts bytes and inodes, down to zero.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            inodes: self.inodes.saturating_sub(other.inodes),
        }
    }

    /// Returns whether `free` has enough of both.
    #[must_use]
    pub fn fits_in(self, free: Self) -> bool {
        self.bytes <= free.bytes && self.inodes <= free.inodes
    }
}

/// Returns the space that a tree occupies, including its root. The tree may be changing. Each of a file's N names
/// counts for 1/N of it, so that hard links count once without a table of them.
///
/// # Errors
/// Those of the file system, [`MountPoint`](crate::Error::MountPoint), [`Limit`](crate::Error::Limit) for a path that
/// is too long, and [`Cancelled`](crate::Error::Cancelled).
pub fn measure(root: &Path, control: &Control) -> Result<Usage> {
    const FRACTION_BITS: u32 = 32;
    let tree = Tree::new(root)?;
    let mut bytes = 0_u128;
    let mut inodes = 0_u128;
    let mut count = |status: Status, names: u32| {
        let share = |amount: u64| (u128::from(amount) << FRACTION_BITS).div_ceil(names.max(1).into());
        bytes += share(status.allocated_bytes);
        inodes += share(1);
    };
    count(Status::of(&tree, root)?, 1);
    let mut walker = Walker::new(&tree)?;
    while let Some(step) = walker.step()? {
        control.check()?;
        match step {
            Step::Enter(entry) => count(entry.status, 1),
            Step::Leaf(entry) => count(entry.status, entry.status.links),
            Step::Leave(..) | Step::Vanished(_) => {}
        }
    }
    let [bytes, inodes] = [bytes, inodes].map(|sum| u64::try_from(sum >> FRACTION_BITS).unwrap_or(u64::MAX));
    Ok(Usage { bytes, inodes })
}

/// Returns the free space of the file system that contains `path`, without the part reserved for root. The number of
/// inodes is `u64::MAX` if the file system has no limit.
///
/// # Errors
/// Those of `statvfs(3)`.
pub fn available(path: &Path) -> Result<Usage> {
    let status = rustix::fs::statvfs(path).context("read the free space of", path)?;
    Ok(Usage {
        bytes: status.f_bavail.saturating_mul(status.f_frsize),
        inodes: if status.f_files == 0 { u64::MAX } else { status.f_favail },
    })
}
