//! The queues of the frontends that have a demand policy, and the measurement of their demand. All workers share them.
//!
//! A request that finds no replica with room takes a [`Place`], and states in a [`Claim`] which replicas it could use. When a request
//! ends, its replica is granted to the oldest one that can use it. A queue knows no table: after each change, the waiting requests
//! renew their claims, and none is served before the older ones have done so.
//!
//! **Invariant:** while a frontend has a policy, the load of its replicas changes only under the lock of its queue.
//!
//! **Invariant:** locks are taken in the order registry, queue, busy list.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use gantry_env::Env;
use gantry_model::demand::Flow;
use gantry_model::{ReplicaId, ServiceId};
use tokio::sync::{Notify, watch};

use crate::load::{ReplicaLoad, least_loaded};

/// The loads and queues that are in use. A frontend without requests has none.
pub(crate) struct Demand {
    env: Arc<dyn Env>,
    loads: Mutex<HashMap<(ServiceId, ReplicaId), Weak<ReplicaLoad>>>,
    queues: Mutex<HashMap<ServiceId, Weak<Queue>>>,
    /// The queues that have something to report.
    busy: Mutex<Vec<Arc<Queue>>>,
    /// Whether a request has begun to wait for a wake-up since the last call of [`Self::take`].
    needs_wake_up: watch::Sender<bool>,
}

impl Demand {
    pub(crate) fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
            loads: Mutex::default(),
            queues: Mutex::default(),
            busy: Mutex::default(),
            needs_wake_up: watch::Sender::new(false),
        }
    }

    pub(crate) fn load(&self, frontend: ServiceId, replica: ReplicaId) -> Arc<ReplicaLoad> {
        find_or_create(&self.loads, (frontend, replica), ReplicaLoad::default)
    }

    pub(crate) fn queue(self: &Arc<Self>, frontend: ServiceId) -> Arc<Queue> {
        find_or_create(&self.queues, frontend, || Queue {
            frontend,
            env: Arc::clone(&self.env),
            demand: Arc::downgrade(self),
            state: Mutex::default(),
        })
    }

    /// Returns the flows since the previous call, without the idle ones.
    pub(crate) fn take(&self) -> BTreeMap<ServiceId, Flow> {
        // A concurrent call would miss the queues that this one has taken from the list.
        let _registry = lock(&self.queues);
        self.needs_wake_up.send_if_modified(std::mem::take);
        let busy = std::mem::take(&mut *lock(&self.busy));
        let flows = busy.iter().map(|queue| (queue.frontend, queue.take_flow()));
        flows.filter(|(_, flow)| !flow.is_idle()).collect()
    }

    /// Must be called after the request has been counted, so that the next [`Self::take`] has it.
    pub(crate) fn request_wake_up(&self) {
        self.needs_wake_up
            .send_if_modified(|is_needed| !std::mem::replace(is_needed, true));
    }

    /// Completes once [`Self::request_wake_up`] has been called since the last [`Self::take`].
    pub(crate) async fn wake_up_requested(&self) {
        // This fails only without a sender.
        let _ = self.needs_wake_up.subscribe().wait_for(|is_needed| *is_needed).await;
    }
}

fn find_or_create<K: Eq + Hash, V>(registry: &Mutex<HashMap<K, Weak<V>>>, key: K, new: impl FnOnce() -> V) -> Arc<V> {
    let mut registry = lock(registry);
    if let Some(found) = registry.get(&key).and_then(Weak::upgrade) {
        return found;
    }
    if registry.len() == registry.capacity() {
        registry.retain(|_, value| value.strong_count() > 0);
    }
    let created = Arc::new(new());
    registry.insert(key, Arc::downgrade(&created));
    created
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How a request that asks for a replica counts in the flow of its frontend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counting {
    Arrival,
    /// Its arrival has been counted.
    Retry,
    /// It is a health check, a scrape or the copy for a mirror.
    Exempt,
}

/// How a request that has had a replica counts when it ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Incomplete,
    /// The replica has answered it.
    Completed,
    Exempt,
}

/// The waiting requests and the flow of one frontend.
pub(crate) struct Queue {
    pub(crate) frontend: ServiceId,
    env: Arc<dyn Env>,
    demand: Weak<Demand>,
    state: Mutex<State>,
}

/// The time of a request's arrival, and a number that makes it unique.
type Position = (u64, u64);

#[derive(Default)]
struct State {
    flow: Flow,
    /// The time in progress at replicas that has not been reported, up to `now_us`.
    busy_us: u64,
    now_us: u64,
    is_listed_as_busy: bool,
    waiters: BTreeMap<Position, Waiter>,
    waiting_bytes: u64,
    /// The replicas that have been granted to requests whose tasks have not run since.
    grants: HashMap<Position, Arc<ReplicaLoad>>,
    /// No waiter before this position can be served, unless a request ends.
    unchecked: Position,
    /// That of the newest table of any claim.
    generation: u64,
    places: u64,
}

struct Waiter {
    claim: Claim,
    is_demand: bool,
    granted: Arc<Notify>,
}

/// What a waiting request asks for.
pub(crate) struct Claim {
    /// That of the table from which the claim follows.
    pub(crate) generation: u64,
    /// The replicas that it can use, in round-robin order.
    pub(crate) replicas: Vec<Arc<ReplicaLoad>>,
    /// Whether no other request can use a replica that it cannot.
    pub(crate) has_all_replicas: bool,
    /// The most requests in progress at a replica.
    pub(crate) limit: u32,
    /// The memory that it takes while it waits.
    pub(crate) bytes: u64,
}

impl Queue {
    /// Counts a request. Unless others wait, `start` may add it to the load of a replica, which it then returns.
    pub(crate) fn try_start<T>(self: &Arc<Self>, counting: Counting, start: impl FnOnce() -> Option<T>) -> Option<T> {
        let mut state = self.lock();
        state.flow.arrived += u64::from(counting == Counting::Arrival);
        let started = state.waiters.is_empty().then(start).flatten();
        state.flow.active += u32::from(started.is_some() && counting != Counting::Exempt);
        started
    }

    /// Ends a request, and passes its replica on.
    pub(crate) fn end(self: &Arc<Self>, replica: &ReplicaLoad, outcome: Outcome) {
        let mut state = self.lock();
        state.flow.completed += u64::from(outcome == Outcome::Completed);
        state.release(replica, (outcome != Outcome::Exempt).into());
        state.dispatch();
    }

    /// Counts requests that have started before the frontend had a policy.
    pub(crate) fn add_active(self: &Arc<Self>, requests: u32) {
        self.lock().flow.active += requests;
    }

    /// Stops counting requests, because the frontend has lost its policy.
    pub(crate) fn remove_active(self: &Arc<Self>, requests: u32) {
        self.lock().flow.active -= requests;
    }

    /// Returns the number of waiting requests, and their memory.
    pub(crate) fn size(&self) -> (usize, u64) {
        let state = lock(&self.state);
        (state.waiters.len(), state.waiting_bytes)
    }

    fn take_flow(self: &Arc<Self>) -> Flow {
        let mut state = lock(&self.state);
        state.advance(self.env.monotonic_us());
        let flow = Flow {
            arrived: std::mem::take(&mut state.flow.arrived),
            completed: std::mem::take(&mut state.flow.completed),
            busy_ms: state.busy_us / 1000,
            ..state.flow
        };
        state.busy_us %= 1000;
        state.is_listed_as_busy = false;
        if flow.active > 0 || !state.waiters.is_empty() {
            self.list_as_busy(&mut state);
        }
        flow
    }

    /// Locks the state for a change.
    fn lock(self: &Arc<Self>) -> MutexGuard<'_, State> {
        let now_us = self.env.monotonic_us();
        let mut state = lock(&self.state);
        state.advance(now_us);
        self.list_as_busy(&mut state);
        state
    }

    fn list_as_busy(self: &Arc<Self>, state: &mut State) {
        if !std::mem::replace(&mut state.is_listed_as_busy, true)
            && let Some(demand) = self.demand.upgrade()
        {
            lock(&demand.busy).push(Arc::clone(self));
        }
    }
}

impl State {
    fn advance(&mut self, now_us: u64) {
        self.busy_us += u64::from(self.flow.active) * now_us.saturating_sub(self.now_us);
        self.now_us = self.now_us.max(now_us);
    }

    /// Takes a request from the load of a replica, and `counted` ones from the flow.
    fn release(&mut self, replica: &ReplicaLoad, counted: u32) {
        replica.end();
        self.flow.active -= counted;
        self.unchecked = Position::default();
    }

    /// Grants replicas to the oldest waiters that can use them.
    fn dispatch(&mut self) {
        while let Some((&position, Waiter { claim, .. })) = self.waiters.range(self.unchecked..).next() {
            self.unchecked = position;
            let is_full = |replica: &Arc<ReplicaLoad>| replica.active() >= claim.limit;
            if claim.generation < self.generation || (claim.has_all_replicas && claim.replicas.iter().all(is_full)) {
                return;
            }
            self.unchecked = (position.0, position.1 + 1);
            let chosen = least_loaded(claim.replicas.iter(), |replica| &**replica, claim.limit, self.now_us);
            if let Some(replica) = chosen.cloned()
                && let Some(waiter) = self.remove(position)
            {
                replica.begin();
                self.flow.active += u32::from(waiter.is_demand);
                self.grants.insert(position, replica);
                waiter.granted.notify_one();
            }
        }
    }

    fn insert(&mut self, position: Position, waiter: Waiter) {
        self.unchecked = self.unchecked.min(position);
        if waiter.claim.generation > self.generation {
            self.generation = waiter.claim.generation;
            self.unchecked = Position::default();
        }
        self.flow.waiting += u32::from(waiter.is_demand);
        self.waiting_bytes += waiter.claim.bytes;
        self.waiters.insert(position, waiter);
    }

    fn remove(&mut self, position: Position) -> Option<Waiter> {
        let waiter = self.waiters.remove(&position)?;
        self.flow.waiting -= u32::from(waiter.is_demand);
        self.waiting_bytes -= waiter.claim.bytes;
        Some(waiter)
    }
}

/// A request's position in a queue, which it leaves on drop.
pub(crate) struct Place {
    pub(crate) queue: Arc<Queue>,
    pub(crate) is_demand: bool,
    position: Position,
    granted: Arc<Notify>,
}

impl Place {
    /// A request that returns to a queue has the same `arrived_us`, and so keeps its position.
    pub(crate) fn new(queue: Arc<Queue>, arrived_us: u64, counting: Counting) -> Self {
        let number = {
            let mut state = lock(&queue.state);
            state.places += 1;
            state.places
        };
        Self {
            queue,
            is_demand: counting != Counting::Exempt,
            position: (arrived_us, number),
            granted: Arc::default(),
        }
    }

    /// Replaces the claim and what has been granted for it. Returns a replica, whose load includes the request, if one has room now.
    pub(crate) fn claim(&self, claim: Claim) -> Option<Arc<ReplicaLoad>> {
        let mut state = self.queue.lock();
        self.withdraw(&mut state);
        let waiter = Waiter {
            claim,
            is_demand: self.is_demand,
            granted: Arc::clone(&self.granted),
        };
        state.insert(self.position, waiter);
        state.dispatch();
        state.grants.remove(&self.position)
    }

    /// Waits until [`Self::take_grant`] may have a replica.
    pub(crate) async fn granted(&self) {
        self.granted.notified().await;
    }

    /// Returns the replica that has been granted for the last claim. Its load includes the request.
    pub(crate) fn take_grant(&self) -> Option<Arc<ReplicaLoad>> {
        lock(&self.queue.state).grants.remove(&self.position)
    }

    fn withdraw(&self, state: &mut State) {
        state.remove(self.position);
        if let Some(replica) = state.grants.remove(&self.position) {
            state.release(&replica, self.is_demand.into());
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        self.withdraw(&mut state);
        state.dispatch();
    }
}
