//! restic's lock files. A client writes its lock, then checks for conflicts, so of two clients at least one sees the other.
//!
//! **Invariant:** a holder considers its lock lost well before others consider it stale, which allows for clock skew.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_env::{Backoff, Env, System};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::backend::{Name, Section};
use crate::id::Id;
use crate::store::{self, Store};
use crate::{Error, Result};

/// restic's values.
const REFRESH_INTERVAL: Duration = Duration::from_mins(5);
const LOST_AFTER: SignedDuration = SignedDuration::from_mins(22);
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);

/// How long a shared lock waits for an exclusive one.
const WAIT_MS_MAX: u64 = 10 * 60 * 1000;

/// How often the locks are listed if some of them disappear before they are read.
const LISTINGS_MAX: usize = 10;

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
struct LockFile {
    time: String,
    exclusive: bool,
    hostname: String,
    username: String,
    pid: i64,
}

/// A lock that this process holds. Dropping it deletes the file.
pub struct Lock<'a> {
    store: &'a Store,
    exclusive: bool,
    /// The current file and its time.
    current: Mutex<(Id, Timestamp)>,
}

impl<'a> Lock<'a> {
    /// Acquires a lock that only excludes pruning.
    pub fn shared(store: &'a Store, cancel: &AtomicBool) -> Result<Self> {
        let deadline = System.monotonic().0 + WAIT_MS_MAX;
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
        // A lock that cannot be deleted becomes stale.
        let _ = self.store.delete(Section::Locks, self.current().0);
    }
}

fn write(store: &Store, exclusive: bool) -> Result<(Id, Timestamp)> {
    let time = crate::now();
    let file = LockFile {
        time: time.to_string(),
        exclusive,
        hostname: rustix::system::uname().nodename().to_string_lossy().into(),
        username: "gantry".into(),
        pid: std::process::id().into(),
    };
    Ok((store.save(Section::Locks, &file)?, time))
}

/// Fails if another lock conflicts. Stale locks are deleted, which their holders notice and restic requires.
fn check_conflicts(store: &Store, exclusive: bool, own: Option<Id>) -> Result<()> {
    'listing: for _ in 0..LISTINGS_MAX {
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
            // A lock from a clock that was ahead would otherwise block until then.
            if crate::now().duration_since(time).abs() > STALE_AFTER {
                store.delete(Section::Locks, id)?;
            } else if exclusive || other.exclusive {
                let holder = format!("process {} on {:?} (lock written at {time})", other.pid, other.hostname);
                return Err(Error::Locked { holder });
            }
        }
        return Ok(());
    }
    Err(Error::Locked {
        holder: "other processes".into(),
    })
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
    use crate::store::tests::temporary;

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
        drop(Lock::exclusive(&store).unwrap());
        assert_eq!(store.ids(Section::Locks).unwrap(), []);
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
