//! Counts what becomes of the requests of a service that is on trial, by revision. All workers share the counts.
//!
//! Only the first attempt of a request without a sticky replica counts, because only its revision is drawn at random.
//! Other services pay nothing for this.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::Env;
use gantry_model::assignment::TrafficSplit;
use gantry_model::trial::{Evidence, OVERDUE_AFTER, Outcomes, TrialStep, add_failing_path};
use gantry_model::{ReplicaId, ServiceId};

/// A client that leaves after this many microseconds has given up on the response. An earlier one has changed its mind.
const GIVE_UP_US: u64 = 500_000;

/// A revision loses its share if the evidence has not been taken for this many microseconds. The node's agent is then down or has no
/// leader, so no verdict could withdraw it.
const UNWATCHED_US_MAX: u64 = 3_000_000;

/// The tallies of the current steps, and of earlier ones whose requests are still in progress.
pub(crate) struct Trials {
    env: Arc<dyn Env>,
    tallies: Mutex<HashMap<TrialStep, Arc<Tally>>>,
    taken_at_us: AtomicU64,
}

impl Trials {
    pub(crate) fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
            tallies: Mutex::default(),
            taken_at_us: AtomicU64::new(0),
        }
    }

    pub(crate) fn random_seed(&self) -> u64 {
        self.env.random_u64()
    }

    /// Returns whether the leader gets the evidence.
    pub(crate) fn is_watched(&self, now_us: u64) -> bool {
        now_us.saturating_sub(self.taken_at_us.load(Relaxed)) < UNWATCHED_US_MAX
    }

    /// Returns what counts the requests of a service, if `split` belongs to a trial.
    pub(crate) fn observer(&self, split: &TrafficSplit) -> Option<Observer> {
        let mut tallies = lock(&self.tallies);
        let tally = tallies.entry(split.trial?).or_insert_with(|| {
            Arc::new(Tally {
                env: Arc::clone(&self.env),
                counts: Mutex::default(),
            })
        });
        Some(Observer {
            tally: Arc::clone(tally),
            new: split.replicas.clone(),
            neighbors: split.neighbors.clone(),
        })
    }

    /// Returns the evidence since the previous call.
    pub(crate) fn take(&self) -> BTreeMap<ServiceId, Vec<Evidence>> {
        let now_us = self.env.monotonic_us();
        self.taken_at_us.store(now_us, Relaxed);
        let mut taken: BTreeMap<ServiceId, Vec<Evidence>> = BTreeMap::new();
        lock(&self.tallies).retain(|step, tally| {
            // Read first, so that nothing is added after the last evidence has been taken.
            let is_in_use = Arc::strong_count(tally) > 1;
            let evidence = lock(&tally.counts).take(now_us);
            if evidence != Evidence::default() {
                let of_service = taken.entry(step.service).or_default();
                of_service.push(Evidence {
                    step: *step,
                    ..evidence
                });
            }
            is_in_use
        });
        taken
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Tally {
    env: Arc<dyn Env>,
    counts: Mutex<Counts>,
}

/// The start of a request in microseconds, and a number that makes it unique.
type RequestKey = (u64, u64);

#[derive(Default)]
struct Counts {
    evidence: Evidence,
    /// The requests that wait for their response and are not overdue yet, each with whether it has the new revision.
    waiting: BTreeMap<RequestKey, bool>,
    requests: u64,
}

impl Counts {
    const fn outcomes(&mut self, is_new: bool) -> &mut Outcomes {
        if is_new {
            &mut self.evidence.new
        } else {
            &mut self.evidence.old
        }
    }

    /// Counts the requests that have become overdue. Looking for them here spares each request a timer.
    fn count_overdue(&mut self, now_us: u64) {
        while let Some(oldest) = self.waiting.first_entry()
            && now_us.saturating_sub(oldest.key().0) >= OVERDUE_AFTER.0 * 1000
        {
            let is_new = oldest.remove();
            increment(&mut self.outcomes(is_new).overdue);
        }
    }

    fn take(&mut self, now_us: u64) -> Evidence {
        self.count_overdue(now_us);
        std::mem::take(&mut self.evidence)
    }
}

/// No agent takes the counts while the node's is down.
const fn increment(count: &mut u32) {
    *count = count.saturating_add(1);
}

/// Attributes the requests of one step to the two revisions.
pub(crate) struct Observer {
    tally: Arc<Tally>,
    /// The replicas of the new revision, in order.
    new: Vec<ReplicaId>,
    /// The old replicas whose latencies count, in order. If there are none, all do.
    neighbors: Vec<ReplicaId>,
}

impl Observer {
    /// Counts the start of a request to a replica.
    pub(crate) fn start(&self, replica: ReplicaId, now_us: u64) -> Observation {
        let is_new = self.new.binary_search(&replica).is_ok();
        let mut counts = lock(&self.tally.counts);
        counts.requests += 1;
        let key = (now_us, counts.requests);
        counts.waiting.insert(key, is_new);
        increment(&mut counts.outcomes(is_new).started);
        Observation {
            tally: Some(Arc::clone(&self.tally)),
            key,
            is_new,
            is_timed: is_new || self.neighbors.is_empty() || self.neighbors.binary_search(&replica).is_ok(),
        }
    }
}

/// How an attempt has ended.
#[derive(Clone, Copy)]
pub(crate) enum Ending<'a> {
    Success,
    /// With the path of the request.
    Failure(&'a str),
    /// A failure to connect, with the path of the request.
    Refusal(&'a str),
    /// It shows nothing about the replica.
    Unrelated,
}

/// A request that waits for the head of its response. Dropping it means that the client has left.
pub(crate) struct Observation {
    /// `None` once it has ended.
    tally: Option<Arc<Tally>>,
    key: RequestKey,
    is_new: bool,
    is_timed: bool,
}

impl Observation {
    pub(crate) fn end(&mut self, ending: Ending<'_>, now_us: u64) {
        let Some(tally) = self.tally.take() else { return };
        let mut counts = lock(&tally.counts);
        counts.count_overdue(now_us);
        counts.waiting.remove(&self.key);
        let outcomes = counts.outcomes(self.is_new);
        match ending {
            Ending::Success => {
                increment(&mut outcomes.succeeded);
                if self.is_timed {
                    outcomes.add_latency(now_us.saturating_sub(self.key.0));
                }
            }
            Ending::Failure(path) | Ending::Refusal(path) => {
                increment(&mut outcomes.failed);
                if matches!(ending, Ending::Refusal(_)) {
                    increment(&mut outcomes.refused);
                }
                if self.is_new {
                    add_failing_path(&mut counts.evidence.failing_paths, path);
                }
            }
            Ending::Unrelated => {}
        }
    }
}

impl Drop for Observation {
    fn drop(&mut self) {
        let Some(now_us) = self.tally.as_ref().map(|tally| tally.env.monotonic_us()) else {
            return;
        };
        let has_given_up = now_us.saturating_sub(self.key.0) >= GIVE_UP_US;
        self.end(
            if has_given_up {
                Ending::Failure("")
            } else {
                Ending::Unrelated
            },
            now_us,
        );
    }
}
