//! The work queue of a controller: which objects it has to examine, and which wait or keep failing.
//!
//! **Invariant:** an object leaves the queue only when an examination of the committed state finds nothing to write for it.
//!
//! # Example
//!
//! A client creates the claim `shop/data`, for which a volume is free.
//!
//! 1. [`Controller::observe`] queues the claim, and nothing else.
//! 2. [`Controller::plan`] returns the transaction that binds it. The claim stays queued, because that may not commit.
//! 3. The changes of the commit queue the volume too. The next pass finds nothing to write, and [`Controller::finish`] empties the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_model::DurationMs;
use gantry_state::{Change, Key, State, Transaction};

use super::batch::{Batch, Outcome};
use super::checks::{Check, Verdict};
use crate::storage::stateful_sets::CLAIM_CREATOR;

/// Interval between the examinations of all objects. It bounds the delay if a controller fails to trace a change to an object.
const RESYNC_INTERVAL: DurationMs = DurationMs::secs(300);

/// Interval between the examinations of the objects that wait or have failed.
const POLL_INTERVAL: DurationMs = DurationMs::secs(2);

/// The same for a controller whose objects wait for hours.
const SLOW_POLL_INTERVAL: DurationMs = DurationMs::secs(10);

/// The decisions of a controller, and its indexes.
pub(super) trait Reconciler: Send + Sync {
    /// Builds the indexes of a new reconciler, and returns every object that may need a step.
    fn list(&mut self, state: &State) -> Vec<Key>;

    /// Updates the indexes, and returns the objects that changes may affect, apart from those that wait. `state` has the changes.
    fn affected(&mut self, _state: &State, changes: &[Change]) -> Vec<Key> {
        changes.iter().map(|change| change.key.clone()).collect()
    }

    /// Adds the steps for one object, which may be gone or of another type.
    fn sync(&self, batch: &mut Batch<'_>, key: &Key);
}

/// What a controller is, and what it reads.
#[derive(Clone, Copy)]
pub struct Definition {
    /// The name of its task.
    pub name: &'static str,
    /// Selects the changes for [`Controller::observe`].
    pub reads: fn(&Change) -> bool,
    pub(super) create: fn() -> Box<dyn Reconciler>,
    /// The author of its writes.
    pub(super) author: &'static str,
    poll_interval: DurationMs,
}

impl Definition {
    pub(super) const fn new<R: Reconciler + Default + 'static>(name: &'static str, reads: fn(&Change) -> bool) -> Self {
        Self {
            name,
            reads,
            create: || Box::new(R::default()),
            author: CLAIM_CREATOR,
            poll_interval: POLL_INTERVAL,
        }
    }

    pub(super) const fn polled_slowly(mut self) -> Self {
        self.poll_interval = SLOW_POLL_INTERVAL;
        self
    }

    pub(super) const fn written_by(mut self, author: &'static str) -> Self {
        self.author = author;
        self
    }
}

/// An object whose step has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Such as `service shop/db`.
    pub object: String,
    /// The error.
    pub message: String,
}

/// The result of examining the queued objects.
#[derive(Debug)]
pub struct Pass {
    /// The steps; without operations if there are none.
    pub transaction: Transaction,
    /// The number of objects that were examined, as a measure of the work.
    pub examined: usize,
    /// The objects that came before the first step, and so were examined on the committed state.
    settled: Vec<(Key, Outcome)>,
    /// The last object that has added a step.
    last_written: Option<Key>,
}

/// A running controller. Times are monotonic.
pub struct Controller {
    definition: Definition,
    reconciler: Box<dyn Reconciler>,
    /// The revision up to which it has seen the changes.
    revision: u64,
    queue: BTreeSet<Key>,
    /// A pass starts after this object, so that one with many steps cannot hold up the others.
    cursor: Key,
    /// The objects that wait or have failed. They are queued after any change, and periodically.
    waiting: BTreeSet<Key>,
    failures: BTreeMap<Key, Failure>,
    poll_at: DurationMs,
    resync_at: DurationMs,
}

impl Controller {
    /// Creates a controller that examines every object at its first [`Self::poll`].
    #[must_use]
    pub fn new(definition: Definition) -> Self {
        Self {
            definition,
            reconciler: (definition.create)(),
            revision: 0,
            queue: BTreeSet::new(),
            cursor: Key::Cluster,
            waiting: BTreeSet::new(),
            failures: BTreeMap::new(),
            poll_at: DurationMs::ZERO,
            resync_at: DurationMs::ZERO,
        }
    }

    /// Returns what it was created from.
    #[must_use]
    pub const fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Queues every object, for a caller that has missed changes.
    pub fn resync(&mut self, state: &State, now: DurationMs) {
        self.reconciler = (self.definition.create)();
        self.queue.extend(self.reconciler.list(state));
        self.revision = state.revision();
        self.resync_at = now + RESYNC_INTERVAL;
        self.retry();
    }

    /// Queues the objects that may be affected by the changes that [`Definition::reads`] has selected, and that lead to `state`.
    pub fn observe(&mut self, state: &State, changes: &[Change]) {
        self.revision = state.revision();
        if !changes.is_empty() {
            self.queue.extend(self.reconciler.affected(state, changes));
            self.retry();
        }
    }

    /// Queues the objects that wait or have failed.
    pub fn retry(&mut self) {
        self.queue.append(&mut self.waiting);
    }

    /// Queues what is due by the clock. `state` must be that of the last [`Self::observe`].
    pub fn poll(&mut self, state: &State, now: DurationMs) {
        if now >= self.resync_at {
            self.resync(state, now);
        }
        if now >= self.poll_at {
            self.poll_at = now + self.definition.poll_interval;
            self.retry();
        }
    }

    /// Returns when [`Self::poll`] next queues anything.
    #[must_use]
    pub fn next_poll(&self) -> DurationMs {
        match self.waiting.is_empty() {
            true => self.resync_at,
            false => self.resync_at.min(self.poll_at),
        }
    }

    /// Returns whether any object is queued.
    #[must_use]
    pub fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Examines the queued objects until the transaction is full. `state` may be newer than the observed changes.
    #[must_use]
    pub fn plan(&self, state: &State, env: &dyn Env, ask: &dyn Fn(Check) -> Verdict) -> Pass {
        let principal = Principal::task(self.definition.author);
        let mut batch = Batch::new(state, env, &principal, ask);
        let mut settled = Vec::new();
        let mut last_written = None;
        let after_cursor = self
            .queue
            .range::<Key, _>((Bound::Excluded(&self.cursor), Bound::Unbounded));
        for key in after_cursor.chain(self.queue.range::<Key, _>(..=&self.cursor)) {
            if batch.is_full() {
                break;
            }
            // The indexes may lack what such an object was written for, such as the volume of a new claim. Its change is on its way.
            if *key != Key::Cluster && state.modified(key) > self.revision {
                continue;
            }
            let steps_before = batch.steps;
            batch.examined += 1;
            self.reconciler.sync(&mut batch, key);
            let outcome = std::mem::take(&mut batch.outcome);
            if batch.steps == 0 {
                settled.push((key.clone(), outcome));
            } else if batch.steps > steps_before {
                last_written = Some(key.clone());
            }
        }
        Pass {
            examined: batch.examined,
            transaction: batch.write.finish().0,
            settled,
            last_written,
        }
    }

    /// Takes the result of a pass over the observed `state`, whether or not its transaction has committed. Returns the objects that have
    /// begun to fail.
    pub fn finish(&mut self, state: &State, pass: Pass) -> Vec<Failure> {
        let mut begun = Vec::new();
        for (key, outcome) in pass.settled {
            self.queue.remove(&key);
            if outcome.is_waiting || outcome.error.is_some() {
                self.waiting.insert(key.clone());
            }
            let Some(error) = outcome.error else {
                self.failures.remove(&key);
                continue;
            };
            let failure = Failure {
                object: describe(state, &key),
                message: error.message,
            };
            if self.failures.insert(key, failure.clone()).is_none() {
                begun.push(failure);
            }
        }
        if let Some(key) = pass.last_written {
            self.cursor = key;
        }
        begun
    }

    /// Iterates over the objects whose last examination has failed.
    pub fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.failures.values()
    }
}

fn describe(state: &State, key: &Key) -> String {
    match state.get(key).and_then(|stored| stored.object.as_service()) {
        Some(service) => format!("service {}/{}", service.namespace, service.name),
        None => key.to_string(),
    }
}
