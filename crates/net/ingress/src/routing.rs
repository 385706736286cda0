//! A worker's view of the routing table: the upstreams of the backends that it has used, and the load balancing among them.
//!
//! **Invariant:** upstreams are only created from the current table, and are retired as soon as their endpoint leaves it.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_model::assignment::{FrontendAssignment, TrafficSplit};
use gantry_model::demand::DemandPolicy;
use gantry_model::id_map::mix;
use gantry_model::spec::UpstreamProtocol;
use gantry_model::trial::{SHARE_ALL, TrialStep};
use gantry_model::{ReplicaId, ServiceId};
use tokio::sync::{Notify, Semaphore};

use crate::affinity;
use crate::backend_tls::BackendTls;
use crate::backends::{Backend, Destination};
use crate::demand::{Demand, Queue};
use crate::evidence::{Observer, Trials};
use crate::limits::LONG_IDLE_MAX;
use crate::load::{ReplicaLoad, least_loaded};
use crate::snapshot::external_name;
use crate::table::Table;
use crate::upstream::Upstream;

/// How long a pool is kept without a request, in microseconds.
const POOL_IDLE_US: u64 = 300_000_000;
/// The memory for the copies of requests that a worker sends to mirrors.
const MIRROR_BYTES_MAX: usize = 32 << 20;
/// How many replicas are compared for a request without a limit. Each may cost a cache miss, because all workers write its load.
const COMPARED_MAX: usize = 8;

/// Identifies an upstream.
#[derive(PartialEq, Eq, Hash)]
struct UpstreamKey {
    frontend: ServiceId,
    replica: ReplicaId,
    address: SocketAddr,
    external_name: Option<String>,
    protocol: UpstreamProtocol,
    tls: Option<Arc<BackendTls>>,
}

/// The routing state of one worker.
pub(crate) struct Routing {
    table: RefCell<Rc<Table>>,
    /// Notifies its waiters of each new table.
    pub(crate) changed: Notify,
    demand: Arc<Demand>,
    trials: Arc<Trials>,
    pools: RefCell<HashMap<Arc<Destination>, Rc<Pool>>>,
    upstreams: RefCell<HashMap<UpstreamKey, Rc<Upstream>>>,
    /// Has a permit for each byte.
    pub(crate) mirror_memory: Arc<Semaphore>,
}

/// The load balancer of a destination.
#[derive(Default)]
pub(crate) struct Pool {
    /// Whether the frontend has the destination's port.
    pub(crate) has_port: bool,
    /// Set if the frontend has a demand policy.
    pub(crate) queue: Option<Arc<Queue>>,
    /// That policy, or else the default, which neither holds nor limits requests.
    pub(crate) policy: DemandPolicy,
    /// Set while the requests are evidence for a trial.
    pub(crate) observer: Option<Rc<Observer>>,
    /// The number of the frontend's endpoints and held replicas, of which the destination may have fewer.
    pub(crate) endpoints: usize,
    /// Each with whether it runs the canary revision.
    upstreams: Vec<(Rc<Upstream>, bool)>,
    share: Option<Share>,
    /// The round-robin position.
    cursor: Cell<usize>,
    used_us: Cell<u64>,
}

/// Selects the requests that go to the new revision.
enum Share {
    /// Exactly this percentage. The credit is in percent of a request.
    Canary { percent: u32, credit: Cell<u32> },
    /// A random sample, because a verdict must not depend on the order of a client's requests. `random` is the state of the generator.
    Trial {
        step: TrialStep,
        random: Cell<u64>,
        trials: Arc<Trials>,
    },
}

impl Share {
    /// Returns `None` if the revisions are only compared.
    fn of(split: &TrafficSplit, trials: &Arc<Trials>) -> Option<Self> {
        match split.deciding_trial() {
            Some(step) => Some(Self::Trial {
                step,
                random: trials.random_seed().into(),
                trials: Arc::clone(trials),
            }),
            None if split.trial.is_some() && split.percent == 0 => None,
            None => Some(Self::Canary {
                percent: split.percent,
                credit: Cell::new(0),
            }),
        }
    }

    fn includes_next(&self, now_us: u64) -> bool {
        match self {
            Self::Canary { percent, credit } => {
                let sum = credit.get() + (*percent).min(100);
                credit.set(sum % 100);
                sum >= 100
            }
            Self::Trial { random, .. } => {
                random.update(mix);
                self.includes_hash(random.get(), now_us)
            }
        }
    }

    fn includes_hash(&self, hash: u64, now_us: u64) -> bool {
        match self {
            Self::Canary { percent, .. } => hash % 100 < u64::from(*percent),
            // Each attempt gets other clients, so that one whose requests always fail does not fail both.
            Self::Trial { step, trials, .. } => {
                trials.is_watched(now_us)
                    && mix(hash ^ mix(step.attempt.into())) % u64::from(SHARE_ALL) < u64::from(step.share_ppm)
            }
        }
    }
}

/// The input of backend selection.
#[derive(Default, Clone, Copy)]
pub(crate) struct BackendHint<'a> {
    /// The replica from the client's sticky cookie.
    pub(crate) sticky: Option<ReplicaId>,
    /// Selects the replica if the cookie does not.
    pub(crate) hash: Option<u64>,
    /// Replicas that have already been tried.
    pub(crate) tried: &'a [ReplicaId],
    pub(crate) now_us: u64,
}

/// A request's position in the round-robin order and in a traffic split, which it keeps while it waits.
#[derive(Clone, Copy)]
pub(crate) struct Turn {
    first: usize,
    /// Whether it goes to a canary; `None` if any replica will do.
    group: Option<bool>,
}

impl Routing {
    pub(crate) fn new(demand: Arc<Demand>, trials: Arc<Trials>) -> Self {
        Self {
            table: RefCell::default(),
            changed: Notify::new(),
            demand,
            trials,
            pools: RefCell::default(),
            upstreams: RefCell::default(),
            mirror_memory: Arc::new(Semaphore::new(MIRROR_BYTES_MAX)),
        }
    }

    /// Returns the current table.
    pub(crate) fn table(&self) -> Rc<Table> {
        Rc::clone(&self.table.borrow())
    }

    /// Installs a table, and retires the upstreams whose endpoints are not in it.
    pub(crate) fn set_table(&self, table: Table) {
        let table = Rc::new(table);
        let previous = self.table.replace(Rc::clone(&table));
        self.changed.notify_waiters();
        let before = previous.snapshot();
        let after = table.snapshot();
        let is_same_policy = before.address_policy == after.address_policy;
        if is_same_policy && before.frontends.ptr_eq(&after.frontends) {
            return;
        }
        let is_unchanged = |id: &ServiceId| before.frontends.get(id) == after.frontends.get(id);
        let mut pools = self.pools.borrow_mut();
        pools.retain(|destination, _| is_same_policy && is_unchanged(&destination.frontend));
        self.upstreams.borrow_mut().retain(|key, upstream| {
            let remains = || {
                after
                    .frontends
                    .get(&key.frontend)
                    .is_some_and(|frontend| key.is_of(frontend))
            };
            let is_kept = (is_same_policy || key.external_name.is_none()) && (is_unchanged(&key.frontend) || remains());
            if !is_kept {
                upstream.retire();
            } else if !is_unchanged(&key.frontend) {
                let frontend = after.frontends.get(&key.frontend);
                upstream.set_queue(frontend.and_then(|frontend| self.queue_of(frontend)));
            }
            is_kept
        });
    }

    /// Returns the load balancer of a backend, or `None` if its frontend does not exist.
    pub(crate) fn pool(&self, backend: &Backend) -> Option<Rc<Pool>> {
        let destination = backend.destination.as_ref()?;
        if let Some(pool) = self.pools.borrow().get(destination) {
            return Some(Rc::clone(pool));
        }
        let pool = Rc::new(self.new_pool(destination)?);
        self.pools
            .borrow_mut()
            .insert(Arc::clone(destination), Rc::clone(&pool));
        Some(pool)
    }

    fn queue_of(&self, frontend: &FrontendAssignment) -> Option<Arc<Queue>> {
        frontend.queue_policy().map(|_| self.demand.queue(frontend.id))
    }

    fn new_pool(&self, destination: &Destination) -> Option<Pool> {
        let table = self.table();
        let frontend = table.snapshot().frontends.get(&destination.frontend)?;
        let Some(addresses) = destination.addresses(frontend) else {
            return Some(Pool::default());
        };
        let split = frontend.split();
        let queue = self.queue_of(frontend);
        let mut upstreams = self.upstreams.borrow_mut();
        let own = addresses.into_iter().map(|address| {
            let key = UpstreamKey {
                frontend: frontend.id,
                replica: address.replica,
                address: address.address,
                external_name: external_name(frontend).map(str::to_string),
                protocol: destination.protocol,
                tls: destination.tls.clone(),
            };
            let upstream = upstreams.entry(key).or_insert_with_key(|key| {
                let load = self.demand.load(key.frontend, key.replica);
                let upstream = Upstream::new(address, key.protocol, key.tls.clone(), load);
                upstream.set_queue(queue.clone());
                if let Some(name) = &key.external_name {
                    let policy = table.snapshot().address_policy.clone();
                    upstream.set_external(name, Dialer::restricted(move || policy.clone()));
                }
                Rc::new(upstream)
            });
            let is_canary = split.is_some_and(|split| split.replicas.contains(&address.replica));
            (Rc::clone(upstream), is_canary)
        });
        let mut pool = Pool {
            has_port: true,
            upstreams: own.collect(),
            queue,
            policy: frontend.queue_policy().unwrap_or_default(),
            endpoints: frontend.endpoints.len() + split.map_or(0, |split| split.held.len()),
            share: split.and_then(|split| Share::of(split, &self.trials)),
            ..Pool::default()
        };
        // A rule that only one revision serves compares nothing. Before there is a share, the old revision's requests are the baseline.
        let compared = split.filter(|split| split.held.is_empty() || pool.has_both_revisions());
        let observer = compared.and_then(|split| self.trials.observer(split));
        pool.observer = observer.map(Rc::new);
        Some(pool)
    }

    /// Closes the connections that have been idle for longer than `idle_timeout`, and forgets what is no longer used.
    pub(crate) fn sweep(&self, now_us: u64, idle_timeout: Duration) {
        let mut pools = self.pools.borrow_mut();
        pools.retain(|_, pool| now_us.saturating_sub(pool.used_us.get()) < POOL_IDLE_US);
        let mut long_idle_left = LONG_IDLE_MAX;
        self.upstreams.borrow_mut().retain(|_, upstream| {
            upstream.sweep(now_us, idle_timeout, &mut long_idle_left);
            Rc::strong_count(upstream) > 1
        });
    }
}

impl UpstreamKey {
    /// Returns whether a frontend has this endpoint.
    fn is_of(&self, frontend: &FrontendAssignment) -> bool {
        match (&self.external_name, external_name(frontend)) {
            (None, None) => {
                let held = frontend.split().map(|split| &split.held);
                held.into_iter().chain([&frontend.endpoints]).any(|endpoints| {
                    let found = endpoints.binary_search_by_key(&self.replica, |endpoint| endpoint.replica);
                    found.is_ok_and(|index| self.address.ip() == endpoints[index].address)
                })
            }
            (own, name) => own.as_deref() == name,
        }
    }
}

impl Pool {
    pub(crate) fn contains(&self, replica: ReplicaId) -> bool {
        self.upstreams.iter().any(|(upstream, _)| upstream.replica() == replica)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.upstreams.is_empty()
    }

    /// Returns whether new requests wait for a wake-up.
    pub(crate) const fn holds(&self) -> bool {
        self.policy.holds(self.endpoints > 0)
    }

    pub(crate) fn upstream_of(&self, load: &Arc<ReplicaLoad>) -> Option<Rc<Upstream>> {
        let mut upstreams = self.upstreams.iter().map(|(upstream, _)| upstream);
        upstreams.find(|upstream| Arc::ptr_eq(&upstream.load, load)).cloned()
    }

    /// Returns the turn of the next request. One that goes to its sticky replica uses up none.
    pub(crate) fn next_turn(&self, hint: BackendHint<'_>) -> Turn {
        self.used_us.set(hint.now_us);
        let first = self.cursor.get();
        if self.sticky(hint).is_some() {
            return Turn { first, group: None };
        }
        self.cursor.set(first.wrapping_add(1));
        Turn {
            first,
            group: self.group(hint),
        }
    }

    /// Picks the least loaded of the candidates, if the policy lets it take another request.
    pub(crate) fn pick(&self, hint: BackendHint<'_>, turn: Turn) -> Option<Rc<Upstream>> {
        if self.holds() {
            return None;
        }
        let (limit, compared) = match self.policy.max_concurrency {
            Some(limit) => (limit, usize::MAX),
            None => (u32::MAX, COMPARED_MAX),
        };
        let candidates = self.candidates(hint, turn).take(compared);
        least_loaded(candidates, |upstream| &*upstream.load, limit, hint.now_us).cloned()
    }

    /// Iterates over the client's sticky replica, or else over those of the turn's group in round-robin order. Replicas that have been
    /// tried or are in cooldown are left out, unless there are no others: one of them may have recovered.
    pub(crate) fn candidates<'a>(
        &'a self,
        hint: BackendHint<'a>,
        turn: Turn,
    ) -> impl Iterator<Item = &'a Rc<Upstream>> + Clone {
        let first = turn.first.checked_rem(self.upstreams.len()).unwrap_or(0);
        let (before, after) = self.upstreams.split_at(first);
        let group = after.iter().chain(before).filter_map(move |(upstream, is_canary)| {
            turn.group.is_none_or(|group| group == *is_canary).then_some(upstream)
        });
        let is_untried = move |upstream: &Upstream| !hint.tried.contains(&upstream.replica());
        let has_untried = group.clone().any(|upstream| is_untried(upstream));
        let untried = group.filter(move |upstream| !has_untried || is_untried(upstream));
        let has_available = untried.clone().any(|upstream| !upstream.is_cooling_down(hint.now_us));
        let available = untried.filter(move |upstream| !has_available || !upstream.is_cooling_down(hint.now_us));
        let sticky = self.sticky(hint);
        let others = if sticky.is_some() { 0 } else { usize::MAX };
        sticky.into_iter().chain(available.take(others))
    }

    /// Returns the replica that the request's cookie or else its hash selects.
    fn sticky(&self, hint: BackendHint<'_>) -> Option<&Rc<Upstream>> {
        self.by_cookie(hint).or_else(|| self.by_hash(hint))
    }

    /// Returns the replica with the highest score that has not failed. The hash also selects the side of a traffic split.
    fn by_hash(&self, hint: BackendHint<'_>) -> Option<&Rc<Upstream>> {
        let hash = hint.hash?;
        let wants_canary = self
            .share
            .as_ref()
            .is_some_and(|share| share.includes_hash(hash, hint.now_us));
        let (best, _) = self
            .upstreams
            .iter()
            .filter(|(upstream, _)| !hint.tried.contains(&upstream.replica()) && !upstream.is_cooling_down(hint.now_us))
            .max_by_key(|(upstream, is_canary)| {
                (*is_canary == wants_canary, affinity::score(hash, upstream.replica()))
            })?;
        Some(best)
    }

    /// Returns the replica that the cookie names, unless it has failed.
    fn by_cookie(&self, hint: BackendHint<'_>) -> Option<&Rc<Upstream>> {
        let sticky = hint.sticky.filter(|sticky| !hint.tried.contains(sticky))?;
        let (own, _) = self
            .upstreams
            .iter()
            .find(|(upstream, _)| upstream.replica() == sticky)?;
        (!own.is_cooling_down(hint.now_us)).then_some(own)
    }

    /// Returns whether the next request goes to a canary, or `None` if any replica will do.
    fn group(&self, hint: BackendHint<'_>) -> Option<bool> {
        let share = self.share.as_ref().filter(|_| self.has_both_revisions())?;
        match share {
            _ if hint.tried.is_empty() => Some(share.includes_next(hint.now_us)),
            Share::Trial { .. } => Some(false),
            Share::Canary { .. } => None,
        }
    }

    fn has_both_revisions(&self) -> bool {
        let has = |group| self.upstreams.iter().any(|(_, is_canary)| *is_canary == group);
        has(true) && has(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::Address;

    fn balancer(canary_percent: Option<u32>, backends: &[(u64, bool)]) -> Pool {
        let upstream = |(id, is_canary): &(u64, bool)| {
            let backend = Address {
                replica: ReplicaId(*id),
                address: ([10, 0, 0, 1], 80).into(),
            };
            (
                Rc::new(Upstream::new(backend, UpstreamProtocol::Http, None, Arc::default())),
                *is_canary,
            )
        };
        Pool {
            upstreams: backends.iter().map(upstream).collect(),
            share: canary_percent.map(|percent| Share::Canary {
                percent,
                credit: Cell::new(0),
            }),
            ..Pool::default()
        }
    }

    fn picks(balancer: &Pool, hint: BackendHint<'_>, times: usize) -> HashMap<u64, usize> {
        let mut counts = HashMap::new();
        for _ in 0..times {
            if let Some(upstream) = balancer.pick(hint, balancer.next_turn(hint)) {
                *counts.entry(upstream.replica().0).or_default() += 1;
            }
        }
        counts
    }

    #[test]
    fn requests_are_spread_evenly() {
        let counts = picks(
            &balancer(None, &[(1, false), (2, false), (3, false)]),
            BackendHint::default(),
            30,
        );
        assert_eq!(counts, HashMap::from([(1, 10), (2, 10), (3, 10)]));
    }

    #[test]
    fn canary_share_is_independent_of_replica_count() {
        let half = balancer(Some(5), &[(1, false), (2, true)]);
        assert_eq!(
            picks(&half, BackendHint::default(), 200),
            HashMap::from([(1, 190), (2, 10)])
        );
        let only_canary = balancer(Some(5), &[(2, true)]);
        assert_eq!(
            picks(&only_canary, BackendHint::default(), 10),
            HashMap::from([(2, 10)])
        );
        let none = balancer(Some(5), &[(1, false)]);
        assert_eq!(picks(&none, BackendHint::default(), 10), HashMap::from([(1, 10)]));
    }

    #[test]
    fn a_canary_gets_its_share_of_the_hashes() {
        let pool = balancer(Some(5), &[(1, false), (2, true)]);
        let hint = |hash| BackendHint {
            hash: Some(hash),
            ..BackendHint::default()
        };
        let to_canary = (0..200).filter(|hash| picks(&pool, hint(*hash), 3) == HashMap::from([(2, 3)]));
        assert_eq!(to_canary.count(), 10);
    }

    #[test]
    fn sticky_replica_is_used_while_available() {
        let three = balancer(None, &[(1, false), (2, false), (3, false)]);
        let hint = BackendHint {
            sticky: Some(ReplicaId(2)),
            ..BackendHint::default()
        };
        assert_eq!(picks(&three, hint, 9), HashMap::from([(2, 9)]));
        let tried = [ReplicaId(2)];
        assert!(!picks(&three, BackendHint { tried: &tried, ..hint }, 9).contains_key(&2));
        let gone = BackendHint {
            sticky: Some(ReplicaId(9)),
            ..BackendHint::default()
        };
        assert_eq!(picks(&three, gone, 9).len(), 3);
    }

    #[test]
    fn prefers_idle_over_busy_over_cooling_down() {
        let three = balancer(None, &[(1, false), (2, false), (3, false)]);
        three.upstreams[0].0.cool_down_until(10);
        assert!(!picks(&three, BackendHint::default(), 9).contains_key(&1));
        for (upstream, _) in &three.upstreams {
            upstream.cool_down_until(10);
        }
        assert_eq!(
            picks(&three, BackendHint::default(), 9).values().sum::<usize>(),
            9,
            "a replica in cooldown is better than none"
        );
        three.upstreams[1].0.load.begin();
        let now = BackendHint {
            now_us: 10,
            ..BackendHint::default()
        };
        assert!(!picks(&three, now, 9).contains_key(&2));
        three.upstreams[1].0.load.end();
        assert!(picks(&three, now, 9).contains_key(&2));
        let tried = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
        assert_eq!(picks(&three, BackendHint { tried: &tried, ..now }, 9).len(), 3);
    }
}
