//! Limits the number of concurrent steps and prevents two steps from building the same layer.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};

use gantry_dockerfile::Key;

use crate::cancel::Cancel;
use crate::error::Result;

/// A semaphore for steps, combined with per-key locks.
#[derive(Debug)]
pub(crate) struct Permits {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    free: usize,
    locked: BTreeSet<Key>,
}

/// The exclusive lock on building one layer.
#[derive(Debug)]
pub(crate) struct KeyGuard<'a> {
    permits: &'a Permits,
    key: Key,
}

/// A permit to execute one step.
#[derive(Debug)]
pub(crate) struct Permit<'a>(&'a Permits);

impl Permits {
    pub(crate) fn new(count: usize) -> Self {
        Self {
            state: Mutex::new(State {
                free: count.max(1),
                locked: BTreeSet::new(),
            }),
            changed: Condvar::new(),
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_all();
    }

    /// Locks a key, waiting until no other step is building its layer.
    pub(crate) fn lock_key(&self, key: Key, cancel: &Cancel) -> Result<KeyGuard<'_>> {
        cancel.wait_for(&self.state, &self.changed, |state| {
            state.locked.insert(key).then_some(())
        })?;
        Ok(KeyGuard { permits: self, key })
    }

    /// Waits for a permit.
    pub(crate) fn permit(&self, cancel: &Cancel) -> Result<Permit<'_>> {
        cancel.wait_for(&self.state, &self.changed, |state| {
            state.free = state.free.checked_sub(1)?;
            Some(())
        })?;
        Ok(Permit(self))
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.permits.change(|state| {
            state.locked.remove(&self.key);
        });
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.free += 1);
    }
}
