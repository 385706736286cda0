//! Deduplicated, encrypted backups of a volume in restic's repository format, in a directory or on S3.
//!
//! A *series* such as `shop/data` names the history of one volume. Its snapshots have the host name `gantry` and the
//! path `/shop/data` on every node. Many series may share a repository, from several nodes at once. All calls block.
//!
//! **Invariant:** a snapshot file is written last, under a lock that is still held, and only if every entry was read.
//! **Invariant:** neither a volume nor a repository is trusted. No lookup follows a symlink, and every blob is compared
//! with its ID before it is used.
//! **Invariant:** frozen writers never wait for the repository.
//!
//! A hostile repository can take any amount of memory, so a daemon must use this crate in a process with a limit.
//!
//! Memory use does not depend on the size of a volume, but the format stores each directory as one blob, which is held
//! in memory. The format is implemented here because `rustic_core` 0.13 holds the whole index in memory and cannot skip
//! holes; `docs/design/crates.md` has the figures.

mod backend;
mod backup;
mod check;
mod chunker;
mod compare;
mod content;
mod crypto;
mod error;
mod fingerprint;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod id;
mod index;
mod listing;
mod location;
mod lock;
mod metadata;
mod node;
mod pack;
mod process;
mod prune;
mod reader;
mod restore;
mod retention;
mod scan;
mod snapshot;
mod spool;
mod store;
mod table;

use std::io::{self, Read, Write};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_env::{Env, System};
use serde::{Deserialize, Serialize};

pub use error::{Error, Result};
pub use location::{Credentials, Location};
pub use lock::{INTERACTIVE_LOCK_WAIT, UNATTENDED_LOCK_WAIT};

/// An open repository. It holds no lock between calls and can be shared between threads.
pub struct Repository {
    store: store::Store,
}

/// A completed backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// 64 hexadecimal digits, of which restic shows the first 8.
    pub id: String,
    /// The history that it belongs to.
    pub series: String,
    /// When its last pass started, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The number of entries other than directories.
    pub files: u64,
    /// The total size of the regular files, including holes.
    pub bytes: u64,
    /// The bytes that it added to the repository, after deduplication and compression.
    pub added_bytes: u64,
    /// restic's tags.
    pub tags: Vec<String>,
}

/// The arguments of [`Repository::backup`].
#[derive(Debug, Clone, Copy)]
pub struct BackupRequest<'a> {
    /// File names separated by slashes, such as `shop/data`.
    pub series: &'a str,
    /// The volume's directory. `O_PATH` suffices.
    pub root: BorrowedFd<'a>,
    /// A private directory outside the volume, on the same file system. Nothing is left in it. If it is full, memory is used.
    pub scratch: &'a Path,
    /// Stored with the snapshot.
    pub tags: &'a [String],
    /// How long to wait for an exclusive lock to be released.
    pub lock_wait: Duration,
    /// Ends the backup with [`Error::Cancelled`] when set.
    pub cancel: &'a AtomicBool,
}

/// Suspends the processes that write to a volume. A backup freezes them at most once, and always thaws them.
pub trait Freeze {
    /// Returns whether any process may write to the volume. If not, it is called again after the only pass.
    fn has_writers(&self) -> bool;

    /// Returns when all writers are suspended.
    ///
    /// # Errors
    /// An error fails the backup. [`Freeze::thaw`] is still called.
    fn freeze(&mut self) -> io::Result<()>;

    /// Resumes the writers.
    ///
    /// # Errors
    /// Must fail if the freeze did not hold throughout, which fails the backup.
    fn thaw(&mut self) -> io::Result<()>;
}

/// Which snapshots of a series to keep: the `last` ones, and the newest of each of the most recent hours, days, ISO
/// weeks, months and years (in UTC) that have one. If all counts are 0, all snapshots are kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are described together")]
pub struct Keep {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
    /// The time before a jump of the clock, in milliseconds. What the periods selected then is kept as well.
    pub also_as_of: Option<u64>,
}

/// The result of [`Repository::forget`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forgotten {
    /// The deleted snapshots, oldest first.
    pub removed: Vec<Snapshot>,
    /// By how many bytes the pack files shrank. `None` if pruning was skipped because the repository is in use; the
    /// next call then frees the space.
    pub freed_bytes: Option<u64>,
}

/// How much file content [`Repository::check`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Coverage {
    /// Randomly chosen packs with about 2 % of it, but about 64 MiB at least.
    Sample,
    /// All of it.
    All,
}

/// The regular files of a snapshot, as [`Repository::compare`] has found them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// Those with the same content in the copy and in the volume.
    pub identical_files: u64,
    /// Those that differ, and may have been written or removed since the snapshot.
    pub changed_files: u64,
}

impl Repository {
    /// Opens an existing repository. Deriving the key takes 32 MiB for a moment, or what restic chose for its own.
    ///
    /// # Errors
    /// [`Error::NoRepository`], [`Error::WrongPassword`], [`Error::MissingCredential`], [`Error::Denied`],
    /// [`Error::Refused`] and [`Error::Unreachable`], among others.
    pub fn open(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Self> {
        store::Store::open(location, credentials, dialer).map(|store| Self { store })
    }

    /// Like [`Repository::open`], but no call changes a file of the repository, not even a lock. A restore therefore does not hold up
    /// pruning, and fails if that removes a file that it needs.
    ///
    /// # Errors
    /// As for [`Repository::open`].
    pub fn open_read_only(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Self> {
        let mut store = store::Store::open(location, credentials, dialer)?;
        store.backend = Box::new(backend::ReadOnly {
            inner: store.backend,
            location: location.to_string(),
        });
        Ok(Self { store })
    }

    /// Opens a repository, and first creates it and its directory or bucket if necessary. Concurrent callers get the
    /// same repository.
    ///
    /// # Errors
    /// As for [`Repository::open`].
    pub fn open_or_create(location: &Location, credentials: &Credentials, dialer: &Dialer) -> Result<Self> {
        store::Store::open_or_create(location, credentials, dialer).map(|store| Self { store })
    }

    /// Returns the random ID that the repository got when it was created.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.store.id
    }

    /// Deletes the locks that a crash or a power cut of this machine has left, which other machines must respect for 30 minutes.
    ///
    /// # Errors
    /// Fails if a lock cannot be read or deleted.
    pub fn remove_abandoned_locks(&self) -> Result<()> {
        lock::clean_up(&self.store)
    }

    /// Saves a crash-consistent snapshot of a volume.
    ///
    /// # Errors
    /// Fails without a snapshot if an entry cannot be read, the freeze does not hold, or the lock is not acquired or is lost.
    pub fn backup(&self, request: &BackupRequest<'_>, writers: &mut dyn Freeze) -> Result<Snapshot> {
        backup::volume(&self.store, request, writers)
    }

    /// Saves a snapshot that contains `content` as the file `/SERIES/NAME`. Waits up to `lock_wait` for an exclusive lock to be released.
    ///
    /// # Errors
    /// Fails without a snapshot if `content` or the repository fails.
    pub fn backup_file(
        &self,
        series: &str,
        name: &str,
        mut content: impl Read,
        lock_wait: Duration,
    ) -> Result<Snapshot> {
        backup::file(&self.store, series, name, &mut content, lock_wait)
    }

    /// Lists the snapshots of one series or of all, oldest first. Snapshots of other hosts than `gantry` are omitted.
    ///
    /// # Errors
    /// Fails if a snapshot file cannot be read.
    pub fn snapshots(&self, series: Option<&str>) -> Result<Vec<Snapshot>> {
        let listed = snapshot::list(&self.store, series)?;
        Ok(listed.into_iter().map(|(snapshot, _)| snapshot).collect())
    }

    /// Returns the snapshot that `selector` names: `latest`, or a prefix of its ID.
    ///
    /// # Errors
    /// [`Error::NoSnapshot`] and [`Error::AmbiguousSnapshot`], besides those of [`Repository::snapshots`].
    pub fn find(&self, series: &str, selector: &str) -> Result<Snapshot> {
        snapshot::select(self.snapshots(Some(series))?, series, selector)
    }

    /// Restores a snapshot into an empty directory, which gets the metadata of the volume's root, and syncs it.
    ///
    /// # Errors
    /// Fails if the directory is not empty, the snapshot is damaged, or anything cannot be written or set. The caller
    /// must then discard the directory.
    pub fn restore(&self, snapshot: &Snapshot, into: BorrowedFd<'_>, cancel: &AtomicBool) -> Result<()> {
        restore::volume(&self.store, snapshot, into, cancel)
    }

    /// Compares a restored copy with the snapshot's metadata, and with the content of the volume, which may be in use.
    ///
    /// # Errors
    /// [`Error::Differs`] if the metadata differs, or something that has provably not changed in the volume.
    pub fn compare(
        &self,
        snapshot: &Snapshot,
        restored: BorrowedFd<'_>,
        volume: BorrowedFd<'_>,
        cancel: &AtomicBool,
    ) -> Result<Comparison> {
        compare::run(&self.store, snapshot, [restored, volume], cancel)
    }

    /// Reads all directories in the snapshots of a series, checks that no content is missing, and reads a part of that.
    ///
    /// # Errors
    /// [`Error::Damaged`] for the first damage.
    pub fn check(&self, series: &str, coverage: Coverage, cancel: &AtomicBool) -> Result<()> {
        check::run(&self.store, series, coverage, cancel)
    }

    /// Writes the file of a snapshot from [`Repository::backup_file`] to `output`.
    ///
    /// # Errors
    /// Fails if the snapshot has other content or is damaged. A part of the file may have been written.
    pub fn dump_file(&self, snapshot: &Snapshot, mut output: impl Write) -> Result<()> {
        restore::file(&self.store, snapshot, &mut output)
    }

    /// Deletes the snapshots of a series that have `tag` and that `keep` does not select among those, then the data
    /// that no snapshot uses.
    ///
    /// # Errors
    /// Fails, without deleting data, if any snapshot in the repository is incomplete. An interruption at any point
    /// leaves the remaining snapshots intact.
    pub fn forget(&self, series: &str, tag: &str, keep: &Keep) -> Result<Forgotten> {
        let removed = retention::forget(&self.store, series, tag, keep)?;
        let freed_bytes = prune::run(&self.store)?;
        Ok(Forgotten { removed, freed_bytes })
    }
}

fn now() -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(System.now().0.cast_signed()).unwrap_or_default()
}
