//! Decides when a file's status proves that the file has not changed since it was read.
//!
//! The proof is the change time, which a container cannot set. It has three gaps:
//! - A store through a shared mapping updates it only on the page fault that makes a clean page writable. A live pass
//!   therefore starts with `syncfs(2)`, which write-protects every page, and records only files that were last changed
//!   before that. Other file systems than those listed below (tmpfs, for example) get no stamps.
//! - It has the resolution of a clock tick, and a write sets it before copying the data. Files that were changed
//!   within the settle time are therefore not recorded.
//! - After a power failure, it may be older or newer than the data. Stamps therefore include the boot ID.

use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use gantry_env::{Env, System};
use rustix::fs::{FsWord, fstatfs, syncfs};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::error::Context;
use crate::tree::{ROOT, Status, Time, Tree};

/// The magic numbers of ext4, XFS and Btrfs (`statfs(2)`), whose write faults update the change time.
const RELIABLE_FILE_SYSTEMS: [FsWord; 3] = [0xEF53, 0x5846_5342, 0x9123_683E];

/// A digest that identifies one version of one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(pub [u8; 16]);

impl Stamp {
    /// Combines the version of a file with `context`.
    pub fn new(context: &[u8], status: &Status) -> Self {
        let digest = digest(&SHA256, &[context, &status.version()].concat());
        Self(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// Computes the stamps of a source tree.
pub struct ChangeDetector {
    boot_id: Vec<u8>,
    /// The device of the root, if its change times are reliable.
    device: Option<u64>,
    /// Files that were last changed before this time have no writable pages. `None` without a flush.
    settled_before: Option<Time>,
}

impl ChangeDetector {
    pub fn new(tree: &Tree) -> Result<Self> {
        let root = Path::new(ROOT);
        let boot_id = Path::new("/proc/sys/kernel/random/boot_id");
        let file_system = fstatfs(tree).context("read the file system type of", root)?.f_type;
        let (device, _) = Status::of(tree, root)?.id;
        Ok(Self {
            boot_id: std::fs::read(boot_id).context("read", boot_id)?,
            device: RELIABLE_FILE_SYSTEMS.contains(&file_system).then_some(device),
            settled_before: None,
        })
    }

    /// Writes back the file system, so that stamps can be recorded. If that fails, none are, and the files are read
    /// again in the next pass: a volume must be able to leave a failing disk.
    pub fn flush(&mut self, tree: &Tree, settle_time: Duration) {
        let settled = Duration::from_millis(System.now().0).saturating_sub(settle_time);
        if self.device.is_some() && syncfs(tree).is_ok() {
            self.settled_before = Some((settled.as_secs().cast_signed(), settled.subsec_nanos()));
        }
    }

    /// Returns the stamp to compare with a recorded one.
    pub fn stamp(&self, status: &Status) -> Option<Stamp> {
        (self.device == Some(status.id.0)).then(|| Stamp::new(&self.boot_id, status))
    }

    /// Returns the stamp to record for content that is read after `status` was taken.
    pub fn stamp_to_record(&self, status: &Status) -> Option<Stamp> {
        self.stamp(status)
            .filter(|_| self.settled_before.is_some_and(|time| status.ctime < time))
    }
}
