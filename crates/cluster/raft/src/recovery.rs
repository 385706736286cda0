//! A server whose directory is damaged or a copy may have forgotten votes and entries that it acknowledged. It is *recovering* until it
//! has caught up with a leader.
//!
//! **Invariant:** a recovering server helps to elect only a leader that has every committed entry, and never votes twice in a term. It
//! first asks enough voters to meet every majority that it may have been part of, and adopts their newest term and entry as a floor.
//! A voter that is recovering too reports its watermark. Servers that were all moved to new disks therefore still elect a leader, and
//! servers that have all lost an entry do not.
//!
//! A copy is recognized by the file `ORIGIN`, which holds its own inode number and creation time, and is replaced at every start.
//! A block device that was rolled back looks like a reboot. So a server recovers after every reboot too, but only as a precaution that
//! it drops after a few seconds, because a majority must start without the other servers.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use gantry_env::{WriteOptions, sync_dir, write_atomic};

use crate::types::LogId;
use crate::watermark::Record;

const ORIGIN_FILE: &str = "ORIGIN";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The log has everything that this server acknowledged.
    Complete,
    /// Nothing is known about what was forgotten.
    Unknown,
    /// A log that reaches this entry has everything that was committed with this server's acknowledgement.
    Floor(Option<LogId>),
}

/// Whether this server may vote.
#[derive(Debug)]
pub struct Recovery {
    pub origin: PathBuf,
    /// Whether the only reason to recover is a reboot.
    pub is_precaution: bool,
    /// The newest entry that the watermark had at the start.
    pub acknowledged: Option<LogId>,
    stage: Mutex<Stage>,
}

impl Recovery {
    /// Makes the next [`Recovery::open`] start a recovery.
    pub fn require(dir: &Path) -> io::Result<()> {
        write_atomic(&dir.join(ORIGIN_FILE), b"", WriteOptions::PUBLIC)
    }

    /// Checks the origin of a locked directory. One without the file is new. Blocking.
    pub fn open(dir: &Path, recorded: &Record, boot: &str) -> io::Result<Self> {
        let origin = dir.join(ORIGIN_FILE);
        let is_copy = match fs::read(&origin) {
            Ok(recorded) => recorded != describe(&File::open(&origin)?)?.as_bytes(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        let has_rebooted = recorded.boot != boot && !recorded.is_blank() && !recorded.is_only_voter();
        let stage = if is_copy || has_rebooted {
            Stage::Unknown
        } else {
            Stage::Complete
        };
        let recovery = Self {
            origin,
            is_precaution: has_rebooted && !is_copy,
            acknowledged: recorded.last,
            stage: Mutex::new(stage),
        };
        if !is_copy {
            recovery.write_origin()?;
        }
        Ok(recovery)
    }

    /// Ends the recovery. If the file cannot be written, it is repeated after the next start. Blocking.
    pub fn complete(&self) -> io::Result<()> {
        *self.lock() = Stage::Complete;
        self.write_origin()
    }

    /// The content depends on the file itself, so it cannot be passed to `write_atomic`.
    fn write_origin(&self) -> io::Result<()> {
        let temporary = self.origin.with_extension("part");
        let mut file = File::create(&temporary)?;
        let description = describe(&file)?;
        file.write_all(description.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &self.origin)?;
        self.origin.parent().map_or(Ok(()), sync_dir)
    }

    pub fn stage(&self) -> Stage {
        *self.lock()
    }

    /// Records a floor. Each one is sufficient, so the lowest counts.
    pub fn lower_floor(&self, floor: Option<LogId>) {
        let mut stage = self.lock();
        *stage = match *stage {
            Stage::Complete => Stage::Complete,
            Stage::Unknown => Stage::Floor(floor),
            Stage::Floor(earlier) => Stage::Floor(earlier.min(floor)),
        };
    }

    /// Returns whether this server may vote for a candidate, including itself, whose log ends at `last`.
    pub fn may_elect(&self, last: Option<LogId>) -> bool {
        match self.stage() {
            Stage::Complete => true,
            Stage::Unknown => false,
            Stage::Floor(floor) => last >= floor,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns what distinguishes a file from its copies. Some file systems have no creation time.
fn describe(file: &File) -> io::Result<String> {
    let metadata = file.metadata()?;
    let created = metadata
        .created()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(format!(
        "{} {}\n",
        metadata.ino(),
        created.unwrap_or(Duration::ZERO).as_nanos()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_recovers_until_it_is_complete_even_across_restarts() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
        let open = |dir: &Path| Recovery::open(dir, &Record::new(gantry_model::ServerId(1)), "").unwrap();
        let stage = |dir: &Path| open(dir).stage();
        assert_eq!([stage(original.path()), stage(original.path())], [Stage::Complete; 2]);
        fs::copy(original.path().join(ORIGIN_FILE), copy.path().join(ORIGIN_FILE)).unwrap();
        assert_eq!([stage(copy.path()), stage(copy.path())], [Stage::Unknown; 2]);
        open(copy.path()).complete().unwrap();
        assert_eq!(stage(copy.path()), Stage::Complete);
    }
}
