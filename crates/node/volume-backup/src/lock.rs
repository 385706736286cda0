//! restic's lock files. A client writes its lock, then checks for conflicts, so of two clients at least one sees the other.
//!
//! **Invariant:** a holder considers its lock lost well before others consider it stale, which allows for clock skew.
//! A lock is deleted earlier only by the machine of its holder, once that process has ended.
//! [`break_lock`] protects the data if either judgement is wrong.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backend::{Name, Section};
use crate::id::Id;
use crate::process::Process;
use crate::store::{self, Store};
use crate::{Error, Result, index};

/// restic's values.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
const LOST_AFTER: SignedDuration = SignedDuration::from_mins(22);
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);

/// How long to wait for an exclusive lock while a user waits for the result. The error then explains the delay.
pub const INTERACTIVE_LOCK_WAIT: Duration = Duration::from_secs(20);

/// How long to wait for an exclusive lock otherwise.
pub const UNATTENDED_LOCK_WAIT: Duration = Duration::from_mins(10);

/// How often the locks are listed if some of them disappear before they are read.
const LISTINGS_MAX: usize = 10;

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
struct LockFile {
    time: String,
    exclusive: bool,
    username: String,
    #[serde(flatten)]
    holder: Process,
}

/// A lock that this process holds. Dropping it deletes the file, unless it is abandoned.
pub struct Lock<'a> {
    store: &'a Store,
    exclusive: bool,
    /// The current file and its time.
    current: Mutex<(Id, Timestamp)>,
    is_abandoned: AtomicBool,
}

impl<'a> Lock<'a> {
    /// Acquires a lock that only excludes pruning, or fails with [`Error::Locked`] after `wait`.
    pub fn shared(store: &'a Store, wait: Duration, cancel: &AtomicBool) -> Result<Self> {
        let deadline = System.monotonic().0 + wait.as_millis() as u64;
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        loop {
            check_cancel(cancel)?;
            match Self::acquire(store, false) {
                Err(Error::Locked { .. }) if System.monotonic().0 < deadline => {}
                result => return result,
            }
            std::thread::sleep(backoff.next_delay(&System));
        }
    }

    /// Writes a shared lock although another is exclusive. It keeps only later pruning out, so its holder must not write.
    pub fn shared_despite_conflict(store: &'a Store) -> Result<Self> {
        Ok(Self {
            store,
            exclusive: false,
            current: Mutex::new(write(store, false)?),
            is_abandoned: AtomicBool::new(false),
        })
    }

    /// Acquires the only lock, or fails with [`Error::Locked`] without waiting.
    pub fn exclusive(store: &'a Store) -> Result<Self> {
        Self::acquire(store, true)
    }

    fn acquire(store: &'a Store, exclusive: bool) -> Result<Self> {
        check_conflicts(store, exclusive, None)?;
        let (id, time) = write(store, exclusive)?;
        let lock = Self {
            store,
            exclusive,
            current: Mutex::new((id, time)),
            is_abandoned: AtomicBool::new(false),
        };
        check_conflicts(store, exclusive, Some(id))?;
        Ok(lock)
    }

    /// Refreshes the lock while `work` runs, then releases it.
    pub fn hold<T>(self, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let lock = &self;
        std::thread::scope(|scope| {
            let (_running, finished) = mpsc::channel::<()>();
            scope.spawn(move || {
                while finished.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    // `verify` reports a lock that has not been refreshed for too long.
                    let _ = lock.refresh();
                }
            });
            work(lock)
        })
    }

    /// Fails unless the lock has been held without interruption.
    pub fn verify(&self) -> Result<()> {
        self.verify_file(*self.current())
    }

    /// Leaves the file behind, as a crash would, so that the next client has to [break](break_lock) the lock.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    fn verify_file(&self, (id, time): (Id, Timestamp)) -> Result<()> {
        let exists = self.store.backend.read(Name::File(Section::Locks, id), None)?.is_some();
        (exists && crate::now().duration_since(time) < LOST_AFTER)
            .then_some(())
            .ok_or(Error::LockLost)
    }

    fn refresh(&self) -> Result<()> {
        let mut current = self.current();
        let mut obsolete = write(self.store, self.exclusive)?;
        if self.verify_file(*current).is_ok() {
            std::mem::swap(&mut *current, &mut obsolete);
        }
        self.store.delete(Section::Locks, obsolete.0)
    }

    fn current(&self) -> MutexGuard<'_, (Id, Timestamp)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        if !self.is_abandoned.load(Ordering::Relaxed) {
            // A lock that cannot be deleted becomes stale.
            let _ = self.store.delete(Section::Locks, self.current().0);
        }
    }
}

fn write(store: &Store, exclusive: bool) -> Result<(Id, Timestamp)> {
    let time = crate::now();
    let file = LockFile {
        time: time.to_string(),
        exclusive,
        username: "gantry".into(),
        holder: Process::current(),
    };
    Ok((store.save(Section::Locks, &file)?, time))
}

/// Fails if another lock conflicts. Stale locks are deleted, which their holders notice and restic requires.
fn check_conflicts(store: &Store, exclusive: bool, own: Option<Id>) -> Result<()> {
    for (id, other, age) in remove_abandoned(store, own)? {
        // A lock from a clock that was ahead would otherwise block until then.
        if age.abs() > STALE_AFTER {
            break_lock(store, id, &other)?;
        } else if exclusive || other.exclusive {
            let Process { pid, hostname, .. } = other.holder;
            let minutes = (STALE_AFTER - age).as_mins() + 1;
            let holder =
                format!("process {pid} on {hostname:?}, whose lock expires within {minutes} min unless it is renewed");
            return Err(Error::Locked { holder });
        }
    }
    Ok(())
}

/// Deletes the locks of processes that have ended on this machine.
pub fn clean_up(store: &Store) -> Result<()> {
    remove_abandoned(store, None).map(drop)
}

/// Deletes the locks of processes that have ended on this machine. Returns the others, apart from `own`, with their ages.
fn remove_abandoned(store: &Store, own: Option<Id>) -> Result<Vec<(Id, LockFile, SignedDuration)>> {
    let current = Process::current();
    'listing: for _ in 0..LISTINGS_MAX {
        let mut remaining = Vec::new();
        for (id, bytes) in store
            .backend
            .list(Section::Locks)?
            .into_iter()
            .filter(|(id, _)| Some(*id) != own)
        {
            let other: LockFile = match store.load(Section::Locks, id) {
                // A missing lock may have been replaced by one that is not in the listing.
                Ok(None) => continue 'listing,
                // An interrupted upload leaves an empty file on some servers.
                Err(Error::Damaged { .. }) if bytes == 0 => continue,
                Ok(Some(other)) => other,
                Err(error) => return Err(error),
            };
            let time = store::parse_time(&other.time, Name::File(Section::Locks, id))?;
            let age = crate::now().duration_since(time);
            if other.holder.has_ended(&current, age.try_into().unwrap_or_default()) {
                break_lock(store, id, &other)?;
            } else {
                remaining.push((id, other, age));
            }
        }
        return Ok(remaining);
    }
    Err(Error::Locked {
        holder: "other processes".into(),
    })
}

/// Deletes the lock of another process.
///
/// Gantry's pruning verifies its lock before each deletion, so one more can follow: the request of a killed process may still be on its way, or
/// the holder may be a running clone or have a wrong clock. A late deletion of a pack is harmless, because no index file lists it. That of
/// an index file would take blobs from a backup that has read it, unless the file has a copy.
fn break_lock(store: &Store, id: Id, lock: &LockFile) -> Result<()> {
    if !lock.exclusive {
        return store.delete(Section::Locks, id);
    }
    // The holder must stop before the index is copied, and backups must wait until afterwards. After a failure, the
    // substitute stays, and is broken like the original.
    let substitute = store.save(Section::Locks, lock)?;
    store.delete(Section::Locks, id)?;
    index::duplicate_files(store)?;
    store.delete(Section::Locks, substitute)
}

pub fn check_cancel(cancel: &AtomicBool) -> Result<()> {
    if cancel.load(Ordering::Relaxed) {
        Err(Error::Cancelled)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::{BlobType, Index};
    use crate::process::tests::exited;
    use crate::restore::while_reading;
    use crate::store::tests::{temporary, with_blob};

    #[test]
    fn a_stale_lock_is_deleted() {
        let (_directory, store) = temporary();
        let time = (crate::now() - SignedDuration::from_mins(31)).to_string();
        store
            .save(
                Section::Locks,
                &LockFile {
                    time,
                    exclusive: true,
                    ..LockFile::default()
                },
            )
            .unwrap();
        // A machine that only lists snapshots must not apply its own clock, which may be wrong.
        clean_up(&store).unwrap();
        assert_eq!(store.ids(Section::Locks).unwrap().len(), 1);
        drop(Lock::exclusive(&store).unwrap());
        assert_eq!(store.ids(Section::Locks).unwrap(), []);
    }

    fn save_exclusive(store: &Store, holder: Process) {
        let file = LockFile {
            time: crate::now().to_string(),
            exclusive: true,
            username: String::new(),
            holder,
        };
        store.save(Section::Locks, &file).unwrap();
    }

    #[test]
    fn the_lock_of_a_killed_process_is_deleted_and_that_of_another_machine_is_explained() {
        let (_directory, store) = temporary();
        let cancel = AtomicBool::new(false);
        save_exclusive(&store, exited());
        drop(Lock::shared(&store, Duration::ZERO, &cancel).unwrap());
        assert_eq!(store.ids(Section::Locks).unwrap(), []);

        let hostname = "elsewhere".into();
        save_exclusive(&store, Process { hostname, ..exited() });
        let refusal = Lock::shared(&store, Duration::ZERO, &cancel).err().unwrap().to_string();
        assert!(
            refusal.contains(r#"on "elsewhere", whose lock expires within 3"#),
            "{refusal}"
        );
    }

    #[test]
    fn a_deletion_that_arrives_after_its_lock_was_broken_takes_no_blob_from_a_backup() {
        let killed = (exited(), SignedDuration::ZERO);
        let with_wrong_clock = (Process::current(), SignedDuration::from_hours(1));
        for (holder, skew) in [killed, with_wrong_clock] {
            let (directory, store, blob) = with_blob();
            let old_file = store.ids(Section::Index).unwrap()[0];
            let pruning = LockFile {
                time: (crate::now() + skew).to_string(),
                exclusive: true,
                username: String::new(),
                holder,
            };
            // Several processes may break the same lock, which must not double the index each time.
            for _ in 0..3 {
                store.save(Section::Locks, &pruning).unwrap();
                drop(Lock::shared(&store, Duration::ZERO, &AtomicBool::new(false)).unwrap());
            }
            store.delete(Section::Index, old_file).unwrap();

            let index = Index::load(&store, directory.path()).unwrap();
            assert!(index.contains(BlobType::Data, blob).unwrap());
            assert_eq!(index.files.len(), 3);
            assert_eq!(store.ids(Section::Locks).unwrap(), []);
        }
    }

    #[test]
    fn the_holder_of_a_broken_lock_stops_and_backups_wait_until_the_index_is_copied() {
        let (directory, store, _) = with_blob();
        let pruning = Lock::exclusive(&store).unwrap();
        let id = pruning.current().0;
        let file: LockFile = store.load(Section::Locks, id).unwrap().unwrap();
        let index = directory.path().join("index");
        std::fs::remove_dir_all(&index).unwrap();
        std::fs::write(&index, "not a directory").unwrap();

        break_lock(&store, id, &file).unwrap_err();
        assert!(matches!(pruning.verify(), Err(Error::LockLost)));
        drop(pruning);
        let backup = Lock::shared(&store, Duration::ZERO, &AtomicBool::new(false));
        assert!(matches!(backup, Err(Error::Locked { .. })));
    }

    #[test]
    fn a_reader_that_passes_a_lock_keeps_later_pruning_out_and_reports_no_false_damage() {
        let (_directory, store) = temporary();
        let cancel = AtomicBool::new(false);
        let missing = || Err::<(), _>(Error::damaged("pack", "the file is missing"));
        let pruning = Lock::exclusive(&store).unwrap();
        let result = while_reading(&store, Duration::ZERO, &cancel, || {
            drop(pruning);
            assert!(matches!(Lock::exclusive(&store), Err(Error::Locked { .. })));
            missing()
        });
        assert!(matches!(result, Err(Error::Locked { .. })));

        let result = while_reading(&store, Duration::ZERO, &cancel, || {
            store.delete(Section::Locks, store.ids(Section::Locks)?[0])?;
            missing()
        });
        assert!(matches!(result, Err(Error::LockLost)));
        let result = while_reading(&store, Duration::ZERO, &cancel, missing);
        assert!(matches!(result, Err(Error::Damaged { .. })));
    }

    #[test]
    fn an_empty_lock_file_is_ignored() {
        let (_directory, store) = temporary();
        store
            .backend
            .write(Name::File(Section::Locks, Id([1; 32])), b"")
            .unwrap();
        Lock::exclusive(&store).unwrap();
    }

    #[test]
    fn a_refresh_replaces_the_file_but_does_not_renew_a_lost_lock() {
        let (_directory, store) = temporary();
        let lock = Lock::exclusive(&store).unwrap();
        let first = lock.current().0;
        lock.refresh().unwrap();
        lock.verify().unwrap();
        assert!(matches!(store.ids(Section::Locks).unwrap()[..], [id] if id != first));
        lock.current().1 -= LOST_AFTER;
        lock.refresh().unwrap();
        assert!(matches!(lock.verify(), Err(Error::LockLost)));
    }
}
