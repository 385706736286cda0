//! The receiver's record of which version of a source file each staged file holds.
//!
//! `stamps` is a sparse file with one slot per inode number of the staging directory. A slot combines the source's
//! stamp with the status of the copy, so it stops matching if either file changes.
//!
//! **Invariant:** the slots are used only if the marker `clean` exists, which means that all writes before it reached
//! the disk. After a crash or a disk error, every file is therefore compared again.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Context;
use crate::stamp::Stamp;
use crate::tree::Status;
use crate::{Control, Result};

const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Larger inode numbers, which overlayfs can have, get no slot. The file stays below the 16 TiB that ext4 allows.
const INODE_MAX: u64 = 1 << 39;

pub struct Index {
    /// The state directory, locked for the duration of the pass.
    _lock: File,
    marker: PathBuf,
    path: PathBuf,
    stamps: File,
}

impl Index {
    /// Waits until no other pass uses the directory `state`, and durably removes the marker.
    pub fn open(state: &Path, control: &Control) -> Result<Self> {
        let directory = File::open(state).context("open", state)?;
        loop {
            match directory.try_lock() {
                Err(TryLockError::WouldBlock) => control.sleep(LOCK_RETRY_DELAY)?,
                result => break result.context("lock", state)?,
            }
        }
        let marker = state.join("clean");
        let path = state.join("stamps");
        let is_clean = match std::fs::remove_file(&marker) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            result => result.map(|()| true).context("remove", &marker)?,
        };
        directory.sync_all().context("sync", state)?;
        let stamps = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(!is_clean)
            .open(&path);
        Ok(Self {
            _lock: directory,
            stamps: stamps.context("open", &path)?,
            marker,
            path,
        })
    }

    /// Returns whether `copy` is unchanged since it was recorded with the stamp `source`.
    pub fn is_current(&self, copy: &Status, source: Stamp) -> Result<bool> {
        let (Some(offset), mut slot) = (offset(copy), [0; 16]) else {
            return Ok(false);
        };
        match self.stamps.read_exact_at(&mut slot, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            result => result.context("read", &self.path)?,
        }
        Ok(slot == Stamp::new(&source.0, copy.version()).0)
    }

    /// Records a complete copy, or with `None` clears the slot of a copy that is about to be modified.
    pub fn record(&self, copy: &Status, source: Option<Stamp>) -> Result<()> {
        let slot = source.map_or([0; 16], |source| Stamp::new(&source.0, copy.version()).0);
        let write = |offset| self.stamps.write_all_at(&slot, offset).context("write", &self.path);
        offset(copy).map_or(Ok(()), write)
    }

    /// Creates the marker. The caller has synced the file system. Losing the marker only costs time.
    pub fn mark_clean(&self) -> Result<()> {
        File::create(&self.marker).map(drop).context("create", &self.marker)
    }
}

fn offset(copy: &Status) -> Option<u64> {
    let (_, inode) = copy.id;
    (inode <= INODE_MAX).then(|| inode * size_of::<Stamp>() as u64)
}
