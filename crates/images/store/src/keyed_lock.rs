//! Per-digest locks, so that concurrent callers do not unpack the same layer or receive the same blob twice.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use gantry_model::Digest;

/// The set of locked digests.
#[derive(Debug, Default)]
pub(crate) struct KeyedLock {
    held: Mutex<BTreeSet<Digest>>,
    released: Condvar,
}

/// Released when dropped.
pub(crate) struct KeyedGuard<'a> {
    lock: &'a KeyedLock,
    key: Digest,
}

impl KeyedLock {
    /// Blocks until the digest is unlocked, then locks it.
    pub(crate) fn lock(&self, key: Digest) -> KeyedGuard<'_> {
        // Poisoning is harmless: a panicking holder still drops its guard, so the set stays consistent.
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        while !held.insert(key) {
            held = self.released.wait(held).unwrap_or_else(PoisonError::into_inner);
        }
        KeyedGuard { lock: self, key }
    }

    /// Like [`KeyedLock::lock`], but returns `None` if the digest is still locked after `timeout`.
    pub(crate) fn lock_within(&self, key: Digest, timeout: Duration) -> Option<KeyedGuard<'_>> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self
            .released
            .wait_timeout_while(held, timeout, |held| held.contains(&key));
        let (mut held, _) = waited.unwrap_or_else(PoisonError::into_inner);
        // Dropping a guard unlocks the digest, so none is created without the lock.
        if !held.insert(key) {
            return None;
        }
        Some(KeyedGuard { lock: self, key })
    }

    pub(crate) fn is_locked(&self, key: Digest) -> bool {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).contains(&key)
    }
}

impl Drop for KeyedGuard<'_> {
    fn drop(&mut self) {
        let mut held = self.lock.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.remove(&self.key);
        self.lock.released.notify_all();
    }
}
