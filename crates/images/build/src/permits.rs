//! Limits the number of concurrent steps and prevents two steps from building the same layer.
//!
//! **Invariant:** a namespace can always run one step, because the steps of another may never end.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};

use gantry_dockerfile::Key;
use gantry_model::Name;

use crate::cancel::Cancel;
use crate::error::Result;

/// A semaphore for steps, combined with per-key locks.
#[derive(Debug)]
pub(crate) struct Permits {
    steps_max: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The namespace of each running step; `None` for a shared image.
    running: Vec<Option<Name>>,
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
pub(crate) struct Permit<'a> {
    permits: &'a Permits,
    namespace: Option<Name>,
}

impl Permits {
    pub(crate) fn new(steps_max: usize) -> Self {
        Self {
            steps_max,
            state: Mutex::default(),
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
    pub(crate) fn permit(&self, namespace: Option<Name>, cancel: &Cancel) -> Result<Permit<'_>> {
        cancel.wait_for(&self.state, &self.changed, |state| {
            let has_room = state.running.len() < self.steps_max || !state.running.contains(&namespace);
            has_room.then(|| state.running.push(namespace.clone()))
        })?;
        Ok(Permit {
            permits: self,
            namespace,
        })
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
        self.permits.change(|state| {
            if let Some(index) = state.running.iter().position(|namespace| *namespace == self.namespace) {
                state.running.swap_remove(index);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_of_one_namespace_do_not_block_another() {
        let permits = Permits::new(2);
        let cancel = Cancel::new().unwrap();
        let take = |namespace| permits.permit(Name::new(namespace).ok(), &cancel);
        let _running = ["busy", "busy", "other"].map(|namespace| take(namespace).unwrap());
        assert_eq!(permits.state.lock().unwrap().running.len(), 3);
    }
}
