//! Finds a replica for a request or a connection, and waits in the frontend's queue if its demand policy requires that.
//!
//! **Invariant:** a lease is for an upstream of the worker's current table, and under the policy of that table.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use gantry_model::demand::DemandPolicy;
use gantry_model::{ReplicaId, ServiceId};
use hyper::http::request::Parts;

use crate::backends::Backend;
use crate::demand::{Claim, Counting, Place};
use crate::evidence::Observer;
use crate::load::ReplicaLoad;
use crate::probe::is_probe;
use crate::routing::{BackendHint, Pool, Turn};
use crate::slots::Reservation;
use crate::socket::CloseState;
use crate::upstream::{Lease, Upstream, micros};
use crate::worker::Worker;

/// How often a waiting request renews its claim, because the failures of replicas expire.
const RENEWAL_US: u64 = 1_000_000;
/// A refused request pauses for this fraction of its age, so that it is at most that much later than a replica that starts to listen.
const PAUSE_DIVISOR: u64 = 8;
/// The shortest pause: two ticks of the runtime's timer.
const PAUSE_US_MIN: u64 = 2_000;
/// The longest pause.
const PAUSE_US_MAX: u64 = 250_000;

/// The reason why a request gets no replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaseError {
    #[error("the rule has changed")]
    Outdated,
    #[error("the route has no valid backend")]
    NoBackend,
    #[error("no replica is ready")]
    NoReplica,
    #[error("the frontend does not have the port of this route")]
    NoPort,
    /// Only for a health check or a scrape.
    #[error("the service is asleep")]
    Asleep,
    #[error("the client has left")]
    Abandoned,
    #[error("the route's timeout has expired while the request waited for a replica")]
    TimedOut,
    #[error(transparent)]
    Shed(#[from] Shed),
}

/// The reason why a request may not wait, or no longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shed {
    #[error("too many requests wait for a replica")]
    Full,
    #[error("timed out waiting for a replica")]
    Expired,
    #[error("the ingress was stopped while the request waited for a replica")]
    Draining,
}

/// What a request keeps of its dealings with queues, across retries and changes of its rule.
#[derive(Default)]
pub(crate) struct Ticket {
    /// The frontend that has counted its arrival.
    frontend: Option<ServiceId>,
    /// When it first asked a frontend with a policy for a replica.
    arrived_us: Option<u64>,
    /// The policy under which it has last asked.
    policy: DemandPolicy,
    /// What counts its result, if the frontend is on trial.
    pub(crate) observer: Option<Rc<Observer>>,
    has_waited: bool,
    has_paused: bool,
    must_pause: bool,
}

impl Ticket {
    /// Returns whether the last lease counts against a limit.
    pub(crate) const fn is_limited(&self) -> bool {
        self.policy.max_concurrency.is_some()
    }

    /// Decides whether a request that could not connect goes back to waiting. The replica of a service that can sleep may be just
    /// stopping, or not listen yet.
    pub(crate) const fn pause_after_refusal(&mut self, has_retries: bool) -> bool {
        self.must_pause = self.policy.can_sleep && (self.has_paused || !has_retries);
        self.has_paused |= self.must_pause;
        self.must_pause
    }
}

/// A request or a connection that needs a replica.
pub(crate) struct LeaseRequest<'a> {
    pub(crate) worker: &'a Worker,
    pub(crate) backend: &'a Backend,
    pub(crate) sticky: Option<ReplicaId>,
    /// Selects the replica if the cookie does not.
    pub(crate) hash: Option<u64>,
    pub(crate) tried: &'a [ReplicaId],
    /// Set if the request could be a health check or a scrape.
    pub(crate) head: Option<&'a Parts>,
    /// Without one, the request cannot wait.
    pub(crate) reservation: Option<&'a Reservation>,
    /// What its body may take in addition.
    pub(crate) body_bytes: u64,
    /// Set if the end of the client's input means that it has left.
    pub(crate) socket: Option<&'a CloseState>,
    /// When the whole response must be complete.
    pub(crate) deadline_us: Option<u64>,
    /// Returns whether the request still belongs to the rule with this backend.
    pub(crate) is_current: &'a dyn Fn() -> bool,
}

impl LeaseRequest<'_> {
    /// Returns a lease on the best replica, as soon as one has room.
    pub(crate) async fn lease(&self, ticket: &mut Ticket) -> Result<Lease, LeaseError> {
        loop {
            let now_us = (self.worker.clock)();
            let pool = self.pool()?;
            let counting = self.count(&pool, ticket, now_us);
            let hint = self.hint(now_us);
            let turn = pool.next_turn(hint);
            if (!ticket.must_pause || pool.queue.is_none())
                && let Some(lease) = try_lease(self.worker, &pool, hint, turn, counting)
            {
                return Ok(lease);
            }
            let queue = pool.queue.clone().ok_or(LeaseError::NoReplica)?;
            let waiting = Waiting {
                request: self,
                place: Place::new(queue, ticket.arrived_us.unwrap_or(now_us), counting),
                pool,
                turn,
                resume_us: 0,
                is_held: false,
                ticket: &mut *ticket,
            };
            if let Some(lease) = Box::pin(waiting.run()).await? {
                return Ok(lease);
            }
        }
    }

    fn pool(&self) -> Result<Rc<Pool>, LeaseError> {
        if !(self.is_current)() {
            return Err(LeaseError::Outdated);
        }
        let pool = self.worker.routing.pool(self.backend).ok_or(LeaseError::NoBackend)?;
        pool.has_port.then_some(pool).ok_or(LeaseError::NoPort)
    }

    /// Brings the ticket up to date, and returns how the request counts.
    fn count(&self, pool: &Pool, ticket: &mut Ticket, now_us: u64) -> Counting {
        ticket.policy = pool.policy;
        ticket.observer.clone_from(&pool.observer);
        let Some(queue) = &pool.queue else {
            return Counting::Arrival;
        };
        ticket.arrived_us.get_or_insert(now_us);
        if pool.policy.can_sleep && self.head.is_some_and(is_probe) {
            Counting::Exempt
        } else if ticket.frontend.replace(queue.frontend) == Some(queue.frontend) {
            Counting::Retry
        } else {
            Counting::Arrival
        }
    }

    const fn hint(&self, now_us: u64) -> BackendHint<'_> {
        BackendHint {
            sticky: self.sticky,
            hash: self.hash,
            tried: self.tried,
            now_us,
        }
    }
}

/// Returns a lease for what cannot wait. Unless it is exempt, it still wakes the service.
pub(crate) fn lease_now(worker: &Worker, pool: &Pool, counting: Counting) -> Option<Lease> {
    let hint = BackendHint {
        now_us: (worker.clock)(),
        ..BackendHint::default()
    };
    let lease = try_lease(worker, pool, hint, pool.next_turn(hint), counting);
    if pool.holds() && counting != Counting::Exempt {
        worker.common.demand.request_wake_up();
    }
    lease
}

fn try_lease(worker: &Worker, pool: &Pool, hint: BackendHint<'_>, turn: Turn, counting: Counting) -> Option<Lease> {
    let start = || pool.pick(hint, turn).inspect(|upstream| upstream.load.begin());
    let upstream = match &pool.queue {
        Some(queue) => queue.try_start(counting, start),
        None => start(),
    };
    Some(new_lease(worker, upstream?, counting != Counting::Exempt))
}

fn new_lease(worker: &Worker, upstream: Rc<Upstream>, is_demand: bool) -> Lease {
    let idle_max = worker.common.limits.idle_per_replica;
    Lease::new(upstream, idle_max, is_demand)
}

/// A request in a queue.
struct Waiting<'a> {
    request: &'a LeaseRequest<'a>,
    ticket: &'a mut Ticket,
    place: Place,
    pool: Rc<Pool>,
    turn: Turn,
    /// Until then it claims no replica, because it has been refused.
    resume_us: u64,
    /// Whether it has asked for a wake-up, and still waits for that.
    is_held: bool,
}

impl Waiting<'_> {
    /// Waits for a lease. Returns `None` if the frontend has lost its policy.
    async fn run(mut self) -> Result<Option<Lease>, LeaseError> {
        let worker = self.request.worker;
        let mut departure = pin!(departure(self.request.socket));
        self.start_pause((worker.clock)());
        loop {
            let now_us = (worker.clock)();
            let generation = worker.routing.table().generation;
            if let Some(replica) = self.place.claim(self.claim(generation, now_us)) {
                return Ok(Some(self.lease(&replica)));
            }
            self.ask_for_wake_up();
            let wait = self.admit(now_us)?;
            let is_granted = tokio::select! {
                biased;
                () = &mut departure => return Err(LeaseError::Abandoned),
                () = worker.routing.changed.notified() => false,
                () = self.place.granted() => true,
                () = worker.common.updates_ended.cancelled(), if self.pool.holds() => return Err(Shed::Draining.into()),
                () = tokio::time::sleep(wait) => false,
            };
            // The reactor and hyper get the chance to notice a client that has just left.
            tokio::select! {
                biased;
                () = &mut departure => return Err(LeaseError::Abandoned),
                () = tokio::task::yield_now() => {}
            }
            if is_granted
                && worker.routing.table().generation == generation
                && let Some(replica) = self.place.take_grant()
            {
                return Ok(Some(self.lease(&replica)));
            }
            if !self.follow_table()? {
                return Ok(None);
            }
        }
    }

    fn start_pause(&mut self, now_us: u64) {
        if std::mem::take(&mut self.ticket.must_pause) {
            let age_us = now_us.saturating_sub(self.ticket.arrived_us.unwrap_or(now_us));
            self.resume_us = now_us + (age_us / PAUSE_DIVISOR).clamp(PAUSE_US_MIN, PAUSE_US_MAX);
        }
    }

    fn claim(&self, generation: u64, now_us: u64) -> Claim {
        let mut replicas = Vec::new();
        if now_us >= self.resume_us && !self.pool.holds() {
            let candidates = self.pool.candidates(self.request.hint(now_us), self.turn);
            replicas.extend(candidates.map(|upstream| Arc::clone(&upstream.load)));
        }
        Claim {
            generation,
            has_all_replicas: self.pool.holds() || replicas.len() >= self.pool.endpoints,
            replicas,
            limit: self.pool.policy.max_concurrency.unwrap_or(u32::MAX),
            bytes: self.request.reservation.map_or(0, Reservation::bytes) + self.request.body_bytes,
        }
    }

    fn ask_for_wake_up(&mut self) {
        let was_held = std::mem::replace(&mut self.is_held, self.pool.holds());
        if self.is_held && !was_held && self.place.is_demand {
            self.request.worker.common.demand.request_wake_up();
        }
    }

    /// Checks whether the request may wait, and returns the time until its claim is due again.
    fn admit(&mut self, now_us: u64) -> Result<Duration, LeaseError> {
        let policy = self.pool.policy;
        if policy.is_asleep && !self.place.is_demand {
            return Err(LeaseError::Asleep);
        }
        if !std::mem::replace(&mut self.ticket.has_waited, true) {
            if self.pool.is_empty() && !self.pool.holds() {
                return Err(LeaseError::NoReplica);
            }
            let (requests, bytes) = self.place.queue.size();
            let has_memory = |own: &Reservation| own.usage().may_queue(bytes);
            if requests > policy.queue_size as usize || !self.request.reservation.is_some_and(has_memory) {
                return Err(Shed::Full.into());
            }
        }
        let arrived_us = self.ticket.arrived_us.unwrap_or(now_us);
        let expires_us = arrived_us.saturating_add(micros(policy.queue_timeout.to_std()));
        let deadline_us = self.request.deadline_us.unwrap_or(u64::MAX);
        if deadline_us <= now_us {
            return Err(LeaseError::TimedOut);
        }
        if expires_us <= now_us {
            return Err(Shed::Expired.into());
        }
        let renewal_us = if self.pool.holds() {
            u64::MAX
        } else if self.resume_us > now_us {
            self.resume_us
        } else {
            now_us + RENEWAL_US
        };
        Ok(Duration::from_micros(
            renewal_us.min(expires_us).min(deadline_us) - now_us,
        ))
    }

    /// Switches to the pool of the current table. Returns whether that has a queue.
    fn follow_table(&mut self) -> Result<bool, LeaseError> {
        let pool = self.request.pool()?;
        if !Rc::ptr_eq(&pool, &self.pool) {
            self.turn = pool.next_turn(self.request.hint((self.request.worker.clock)()));
            self.ticket.policy = pool.policy;
            self.ticket.observer.clone_from(&pool.observer);
            self.resume_us = 0;
            self.pool = pool;
        }
        Ok(self.pool.queue.is_some())
    }

    fn lease(&self, replica: &Arc<ReplicaLoad>) -> Lease {
        let upstream = self.pool.upstream_of(replica);
        let upstream = upstream.expect("only the replicas of the pool have been claimed");
        new_lease(self.request.worker, upstream, self.place.is_demand)
    }
}

/// Completes when the client has closed this socket. Without a descriptor for watching it, the request is assumed to be wanted.
async fn departure(socket: Option<&CloseState>) {
    if let Some(socket) = socket
        && socket.closed_by_client().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}
