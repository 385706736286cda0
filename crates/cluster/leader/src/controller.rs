//! The controller: reconciles and schedules services.
//!
//! One transaction is in flight at a time. A pass takes the queued services, plans them with `reconcile`, places
//! replicas with `scheduler`, and proposes everything as one transaction that only this term may commit. The next pass
//! waits until that write has returned through the change feed, so every pass reads its own writes. A write with an
//! unknown outcome may still commit, so the controller commits a barrier write before deciding again.
//!
//! **Invariant:** nothing here outlives the term, and all essential state is stored.

mod adjustments;
mod fast_path;
mod gangs;
mod live_acks;
mod op_effects;
mod preparation;
mod quarantine;
mod queue;
mod statuses;

use std::cell::{LazyCell, OnceCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use gantry_env::ClockHistory;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{ConditionKind, Node, NodeStatus, ServiceStatus};
use gantry_model::panic::contain;
use gantry_model::phase::Desired;
use gantry_model::{DurationMs, MoveId, NodeId, ObjectRef, ReplicaId, ServiceId, Timestamp, Uid};
use gantry_reconcile::{InvariantViolation, View, check_invariants, disrupted_budget_members};
use gantry_scheduler::{ExplanationCache, Request, SchedulerCache};
use gantry_state::{Change, Key, NewEvent, Object, Op, Outcome, Precondition, PreconditionFailure, State, Transaction};
use quarantine::{Quarantine, QuarantineReason};
use statuses::StatusWriter;

pub use self::live_acks::VolatileState;
use self::live_acks::{ClockTrust, LiveAcks, ready};
use self::op_effects::{assumed_replica, estimated_size, is_exclusive, limit_new, replicas_added, service_record};
use self::queue::Work;
use self::statuses::is_refused;
use crate::Clocks;
use crate::attachments::{self, Attacher};
use crate::moves::Mover;
use crate::tasks::autoscale::Autoscaler;
use crate::tasks::rebalance::Rebalancer;
use crate::tasks::resize::Resizer;
use crate::tasks::sleep::Sleeper;
use crate::tasks::usage::UsageTracker;
use crate::watchers::Watchers;

/// Backoff after a failed write, so that a cluster without quorum is not hammered.
const FAILURE_BACKOFF: DurationMs = DurationMs(100);

/// Maximum operations per transaction, besides reports. Larger plans are written in several passes, so that no entry blocks the log.
const OPS_PER_PASS: usize = 2000;

/// Maximum services per pass. A new leader must reconcile all services without delaying new work; 250 services of 20
/// replicas take about 10 ms.
const SERVICES_PER_PASS: usize = 250;

/// Approximate maximum size of the reports in one transaction. Together with the largest pass, they stay below the
/// entry size limit.
const REPORT_BYTES_MAX: usize = 768 * 1024;

/// Approximate maximum size of the autoscaling writes in one transaction. The remaining services are scaled at the next
/// interval.
const ADJUSTMENT_BYTES_MAX: usize = 2 << 20;

/// Queued reports at which sessions have to wait, so that no agent can fill the leader's memory.
const REPORTS_PENDING_MAX: usize = 100_000;

/// A write with an unknown outcome: it may have been committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutcomeUnknown;

/// Whether the term continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermStatus {
    /// The term continues.
    Continue,
    /// Another leader has been elected.
    TermEnded,
}

/// The controller of one leadership term.
pub struct Controller {
    term: u64,
    state: State,
    cache: SchedulerCache,
    work: Work,
    autoscaler: Autoscaler,
    sleeper: Sleeper,
    rebalancer: Rebalancer,
    resizer: Resizer,
    usage: UsageTracker,
    mover: Mover,
    attacher: Attacher,
    /// The last pass was a step of a volume move or of attachments.
    has_moved: bool,
    quarantine: Quarantine,
    statuses: StatusWriter,
    /// Objects that the scheduler omits and for which an event was already recorded.
    omissions_recorded: BTreeSet<Key>,
    /// The number of reports at the front of `pending` that were in a failed entry; they are written one per transaction.
    suspect_reports: usize,
    /// Nodes stored as ready since the last call to `take_arrived`.
    arrived: BTreeSet<NodeId>,
    /// Reports and node changes to be written.
    pending: VecDeque<Op>,
    /// The reports in the in-flight transaction; requeued if it is rejected.
    in_flight: Vec<Op>,
    /// The decisions in the in-flight transaction; recomputed if it is rejected.
    decided: PassDecisions,
    /// A transaction is in flight.
    proposing: bool,
    /// An earlier write of this term may still commit: one with an unknown outcome, or one of a previous controller if
    /// leadership lapsed and returned within the term. Nothing is decided until a write of this controller commits,
    /// which orders all earlier writes before it in the log.
    uncertain: bool,
    /// The state revision that must be reached before the next pass.
    awaited: u64,
    /// The last pass wrote nothing and did not empty the work queue.
    has_more: bool,
    /// Acknowledgements may have advanced since the last check.
    acknowledged: bool,
    /// The node that was furthest behind at that check.
    laggard: Option<NodeId>,
    watchers: Arc<Watchers>,
    clock: ClockTrust,
    paused_until: DurationMs,
}

/// The decisions of one pass, to be reverted if its transaction fails.
#[derive(Debug, Default)]
struct PassDecisions {
    /// The reconciled services.
    services: Vec<ServiceId>,
    /// Replicas that the scheduler cache has assumed as committed.
    replicas: Vec<ReplicaId>,
    /// Other objects that the cache has assumed.
    others: Vec<Key>,
    /// The future successors whose nodes the pass has yet to predict.
    successors: Vec<Request>,
    /// The services whose status is written.
    statuses: Vec<ServiceId>,
    /// The number of operations that were planned for `services`.
    ops: usize,
    /// The transaction holds nothing but one report of a failed entry.
    is_suspect_report: bool,
}

impl Controller {
    /// Creates the controller for a term from this server's state.
    #[must_use]
    pub fn begin(term: u64, state: State) -> Self {
        let cache = SchedulerCache::from_state(&state);
        Self::with_cache(term, state, cache)
    }

    /// Like `begin`, but reuses a scheduler cache that is current for `state`, which avoids scanning all replicas.
    #[must_use]
    pub fn with_cache(term: u64, state: State, cache: SchedulerCache) -> Self {
        debug_assert_eq!(state.violations(), [], "a term must start from a valid state");
        debug_assert_eq!(
            state
                .services()
                .flat_map(|service| state.claim_violations(service))
                .next(),
            None
        );
        let mut autoscaler = Autoscaler::default();
        autoscaler.resync(&state);
        Self {
            autoscaler,
            sleeper: Sleeper::begin(&state),
            rebalancer: Rebalancer::begin(&state),
            resizer: Resizer::begin(&state),
            usage: UsageTracker::default(),
            mover: Mover::begin(&state),
            attacher: Attacher::begin(&state),
            has_moved: false,
            quarantine: Quarantine::default(),
            statuses: StatusWriter::default(),
            omissions_recorded: BTreeSet::new(),
            suspect_reports: 0,
            term,
            arrived: ready(&state).collect(),
            cache,
            work: Work::everything(&state),
            state,
            pending: VecDeque::new(),
            in_flight: Vec::new(),
            decided: PassDecisions::default(),
            proposing: false,
            uncertain: true,
            awaited: 0,
            has_more: false,
            acknowledged: false,
            laggard: None,
            watchers: Arc::default(),
            clock: ClockTrust::default(),
            paused_until: DurationMs::ZERO,
        }
    }

    /// Postpones this term's first pass over the services that appear to need nothing, until [`Controller::resume_settled`].
    pub fn postpone_settled(&mut self) {
        self.work.postpone_settled(&self.state);
    }

    /// Queues the services that [`Controller::postpone_settled`] postponed.
    pub fn resume_settled(&mut self) {
        self.work.resume();
    }

    /// Sets whether so many replicas change that throughput matters more than latency. The start of a replica then queues its service
    /// only at [`Controller::resume_starting`], and statuses wait even if nothing else is to do. One pass thus covers many reports.
    pub const fn set_busy(&mut self, is_busy: bool) {
        self.work.is_busy = is_busy;
    }

    /// Queues the services whose replicas have started while the controller was busy. Call it periodically.
    pub fn resume_starting(&mut self) {
        self.work.resume_starting();
    }

    /// Returns the controller's view of the state.
    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns the scheduler cache.
    #[must_use]
    pub const fn cache(&self) -> &SchedulerCache {
        &self.cache
    }

    /// Processes state changes.
    pub fn changed(&mut self, state: State, changes: &[Change]) {
        self.work.note(&state, changes);
        self.cache.follow(&state, changes);
        for change in changes {
            self.autoscaler.on_change(change);
            self.sleeper.on_change(&state, change);
            self.rebalancer.on_change(change);
            self.resizer.on_change(&state, change);
            self.mover.on_change(change);
            self.attacher.on_change(&state, change);
            self.pending.extend(attachments::event(change));
            self.pending.extend(preparation::events(&state, change));
            if let Key::Node(id) = change.key {
                // A removed or down node no longer needs to acknowledge.
                self.acknowledged = true;
                let is_ready = |node: &Node| node.status == NodeStatus::Ready;
                if matches!(change.after.as_deref(), Some(Object::Node(node)) if is_ready(node)) {
                    self.arrived.insert(id);
                }
            }
        }
        self.state = state;
    }

    /// Resynchronizes from `state` when the changes are unknown.
    pub fn resync(&mut self, state: State) {
        self.cache = SchedulerCache::from_state(&state);
        self.work = Work::everything(&state);
        self.autoscaler.resync(&state);
        self.sleeper = Sleeper::begin(&state);
        self.rebalancer.resync(&state);
        self.resizer = Resizer::begin(&state);
        self.mover = Mover::begin(&state);
        self.attacher = Attacher::begin(&state);
        self.arrived.extend(ready(&state));
        self.state = state;
    }

    /// Takes the ready nodes that may lack a lease: a node opens its session after registering, and may never get that
    /// far.
    pub fn take_arrived(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.arrived)
    }

    /// Queues operations to be written unmodified.
    pub fn report(&mut self, ops: Vec<Op>) {
        self.pending.extend(ops);
    }

    /// Returns the number of queued operations that no proposal has taken. Reports leave the queue in the order of their arrival.
    #[must_use]
    pub fn queued_ops(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether the queue accepts further reports.
    #[must_use]
    pub fn accepts_reports(&self) -> bool {
        self.pending.len() < REPORTS_PENDING_MAX
    }

    /// Notes that an acknowledgement has arrived.
    pub const fn acknowledged(&mut self) {
        self.acknowledged = true;
    }

    /// Replaces what is known of the clients that watch endpoints.
    pub fn set_watchers(&mut self, watchers: Arc<Watchers>) {
        self.watchers = watchers;
    }

    /// Replaces the history by which the ages of jobs are measured.
    pub fn set_clock_history(&mut self, history: Arc<ClockHistory>) {
        self.clock.history = Some(history);
    }

    /// Notes that the wall clock has been stepped to `now`. All services are planned again, because their timers are by the former time.
    pub fn clock_stepped(&mut self, now: Timestamp) {
        self.clock.stepped_at = Some(now);
        self.work = Work::everything(&self.state);
    }

    /// Queues marking a node down after its lease expired. Returns whether it was ready.
    pub fn mark_node_down(&mut self, id: NodeId) -> bool {
        let Some(node) = self.state.node(id).filter(|node| node.status == NodeStatus::Ready) else {
            return false;
        };
        let ready_since = node.status_since;
        self.pending.push_back(Op::MarkNodeDown { node: id, ready_since });
        true
    }

    /// Returns the earliest requeue time of any service or volume.
    #[must_use]
    pub fn next_wake(&self) -> Option<Timestamp> {
        let times = [
            self.work.next_wake(),
            self.statuses.next_wake(),
            self.attacher.next_wake,
        ];
        times.into_iter().flatten().min()
    }

    /// Whether to call `propose` again immediately although it returned nothing.
    #[must_use]
    pub const fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns the next transaction, if there is something to write and none is in flight. Report its outcome with
    /// [`Controller::proposed`]. `ids` generates replica IDs for a service.
    pub fn propose(
        &mut self,
        clocks: Clocks,
        volatile: VolatileState<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Option<Transaction> {
        self.has_more = false;
        // Reports also wait for the last write to return. Otherwise a steady stream of them would always leave a write
        // outstanding.
        let is_behind = !self.uncertain && self.state.revision() < self.awaited;
        if self.proposing || is_behind || clocks.monotonic < self.paused_until {
            return None;
        }
        self.record_omissions();
        self.pending.extend(self.usage.estimator.take_ops(clocks.monotonic));
        let is_alone = self.suspect_reports > 0 && !self.pending.is_empty();
        self.in_flight = self.take_reports();
        let mut transaction = Transaction::new(clocks.now, Vec::new()).requiring(Precondition::Term(self.term));
        let may_decide = !self.uncertain && !is_alone;
        // The services follow each step of a move before the next one is decided, which may depend on their budgets.
        let is_mover_deferred = may_decide && std::mem::take(&mut self.has_moved) && self.work.is_pending(clocks.now);
        if may_decide && !is_mover_deferred {
            self.move_volumes(&mut transaction, clocks, volatile, ids);
        }
        if may_decide && transaction.ops.is_empty() {
            // Adjustments go first. Their consequences are reconciled in the next pass.
            let mut bytes = 0;
            for (unchanged, ops) in contain(|| self.adjust(clocks, volatile)).unwrap_or_default() {
                bytes += ops.iter().map(estimated_size).sum::<usize>();
                if bytes > ADJUSTMENT_BYTES_MAX && !transaction.ops.is_empty() {
                    break;
                }
                transaction.require.push(unchanged);
                transaction.ops.extend(ops);
            }
        }
        if self.rebalancer.room.take_released() {
            self.work.note_capacity_change();
        }
        if may_decide && std::mem::take(&mut self.acknowledged) {
            self.check_acknowledgements(volatile.applied);
        }
        if may_decide && transaction.ops.is_empty() && self.work.is_pending(clocks.now) {
            self.decide(&mut transaction, (volatile, clocks.monotonic), ids);
            self.decided.replicas = transaction.ops.iter().filter_map(assumed_replica).collect();
            self.decided.ops = transaction.ops.len();
            self.has_more = transaction.ops.is_empty() && self.in_flight.is_empty() && self.work.has_unreconciled();
            self.statuses.mark(&self.decided.services, clocks.monotonic);
        }
        if may_decide {
            let is_empty = transaction.ops.is_empty() && self.in_flight.is_empty();
            let is_idle = is_empty && !self.work.has_unreconciled() && !self.work.is_busy;
            let changed = self
                .statuses
                .take_changed(&self.state, (clocks.now, clocks.monotonic), is_idle);
            self.has_more |= is_idle && changed.is_empty() && self.statuses.has_queued();
            self.decided.statuses = changed.iter().map(|status| status.service).collect();
            transaction
                .ops
                .extend(changed.iter().filter_map(|status| self.note_refusal(status)));
            let puts = changed.into_iter().map(|status| Op::put(Object::Status(status)));
            transaction.ops.extend(puts);
        }
        // Append reports after the decisions made without them: a replica just reported ready must not be stopped as
        // non-serving.
        transaction.ops.extend(self.in_flight.iter().cloned());
        if transaction.ops.is_empty() && !self.uncertain {
            self.decided = PassDecisions::default();
            self.has_more |= is_mover_deferred;
            return None;
        }
        self.decided.is_suspect_report = is_alone;
        self.proposing = true;
        Some(transaction)
    }

    /// Makes a service that a quota holds up wait for it. Returns the event if that is new.
    fn note_refusal(&mut self, status: &ServiceStatus) -> Option<Op> {
        let refused = status.condition(ConditionKind::CreationRefused)?;
        let service = self.state.service(status.service)?;
        self.work.await_quota(service);
        let event = NewEvent::new(
            service.reference(),
            EventKind::CreationRefused,
            refused.message.as_str(),
        );
        (!is_refused(&self.state, service.id)).then_some(Op::Record(event))
    }

    /// Returns the invariants that the just-proposed transaction violates. For the simulator and debug builds.
    #[must_use]
    pub fn invariant_violations(&self, proposed: &Transaction) -> Vec<InvariantViolation> {
        let decided = proposed.ops.len().saturating_sub(self.in_flight.len());
        check_invariants(&self.state, &proposed.ops[..decided], proposed.at)
    }

    /// Checks whether all nodes have applied the revision that a draining replica waits for. Every node sends
    /// acknowledgements, so skip the scan while the last laggard is still behind.
    fn check_acknowledgements(&mut self, applied: &dyn Fn(NodeId) -> u64) {
        let Some(awaited) = self.work.awaited_revision() else {
            return;
        };
        let is_ready = |id| self.state.node(id).is_some_and(|node| node.status == NodeStatus::Ready);
        if self.laggard.is_some_and(|id| is_ready(id) && applied(id) < awaited) {
            return;
        }
        let last = ready(&self.state).map(|id| (applied(id), id)).min();
        self.laggard = last.map(|(_, id)| id);
        self.work
            .note_acknowledgement(last.map_or(u64::MAX, |(revision, _)| revision));
    }

    /// Adds the next step of a volume move or else of the attachments, if one is due.
    fn move_volumes(
        &mut self,
        transaction: &mut Transaction,
        clocks: Clocks,
        volatile: VolatileState<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) {
        let state = &self.state;
        let now = clocks.now;
        let acks = &LiveAcks {
            state,
            least: &OnceCell::new(),
            watchers: self.watchers.clone(),
            volatile,
            monotonic: clocks.monotonic,
            clock: self.clock.clone(),
        };
        let view = View { state, now, acks };
        // Move and replica IDs are equally random.
        let mut fresh_id = |node: NodeId| MoveId(ids(ServiceId(node.0)).0);
        let of_move = contain(|| self.mover.decide(&view, clocks, &mut fresh_id)).unwrap_or_default();
        let mut fresh_uid = |node: NodeId| Uid(fresh_id(node).0);
        let attach = || self.attacher.decide(&view, clocks.monotonic, &mut fresh_uid);
        if let Some(step) = of_move.or_else(|| contain(attach).unwrap_or_default()) {
            transaction.require.extend(step.require);
            transaction.ops.extend(step.ops);
            self.has_moved = true;
        }
    }

    /// Queues an event for each node or image that the scheduler omits. A service gets its event when it is quarantined.
    fn record_omissions(&mut self) {
        for (key, reason) in self.cache.omitted() {
            if matches!(key, Key::Service(_)) || !self.omissions_recorded.insert(key.clone()) {
                continue;
            }
            let node = if let Key::Node(id) = key {
                self.state.node(*id)
            } else {
                None
            };
            let (object, message) = match node {
                Some(node) => (
                    ObjectRef::node(&node.name),
                    format!("ignored by the scheduler: {reason}"),
                ),
                None => (
                    ObjectRef::cluster(),
                    format!("{key} is ignored by the scheduler: {reason}"),
                ),
            };
            let event = NewEvent::new(object, EventKind::Quarantined, truncate(&message, MESSAGE_BYTES_MAX));
            self.pending.push_back(Op::Record(event));
        }
    }

    /// Takes as many reports as fit in one transaction, and at least one.
    fn take_reports(&mut self) -> Vec<Op> {
        if self.suspect_reports > 0
            && let Some(report) = self.pending.pop_front()
        {
            self.suspect_reports -= 1;
            return vec![report];
        }
        self.suspect_reports = 0;
        if self.pending.is_empty() {
            // A burst leaves megabytes of capacity.
            self.pending.shrink_to(OPS_PER_PASS);
        }
        let mut bytes = 0;
        let fits = |op: &&Op| {
            bytes += estimated_size(op);
            bytes <= REPORT_BYTES_MAX
        };
        let count = self.pending.iter().take_while(fits).count().max(1);
        self.pending.drain(..count.min(self.pending.len())).collect()
    }

    /// Handles the outcome of the in-flight transaction.
    pub fn proposed(&mut self, result: Result<Outcome, OutcomeUnknown>, monotonic: DurationMs) -> TermStatus {
        self.proposing = false;
        let decided = std::mem::take(&mut self.decided);
        match result {
            Ok(Outcome::Committed { revision }) => {
                self.awaited = revision;
                self.uncertain = false;
            }
            Ok(Outcome::Rejected(PreconditionFailure::Term { .. })) => return TermStatus::TermEnded,
            Ok(Outcome::Rejected(PreconditionFailure::Failed)) => self.entry_failed(decided),
            // A concurrent write won. Reconcile the service again; the reports remain valid.
            Ok(Outcome::Rejected(_)) => self.revert_and_requeue(decided),
            // The outcome is unknown. The stored state will reveal it, and reports are safe to write twice.
            Err(OutcomeUnknown) => {
                self.paused_until = monotonic + FAILURE_BACKOFF;
                self.uncertain = true;
                self.revert_and_requeue(decided);
            }
        }
        TermStatus::Continue
    }

    /// Handles a transaction that was not proposed because it exceeds a Raft entry; called instead of [`Controller::proposed`].
    pub fn too_large(&mut self) {
        self.proposing = false;
        let decided = std::mem::take(&mut self.decided);
        self.isolate(decided, QuarantineReason::TooLarge);
    }

    /// Handles an entry that `apply` could not process. Its reports are retried one by one, and one that fails alone is dropped.
    fn entry_failed(&mut self, mut decided: PassDecisions) {
        if decided.is_suspect_report {
            self.in_flight.clear();
        }
        self.suspect_reports += self.in_flight.len();
        if decided.ops == 1 && !self.in_flight.is_empty() {
            // A report may be the cause, so the service is retried instead of quarantined.
            decided.ops = 2;
        }
        self.isolate(decided, QuarantineReason::NotApplicable);
    }

    /// Retries the services of a failed transaction separately.
    fn isolate(&mut self, mut decided: PassDecisions, reason: QuarantineReason) {
        let services = std::mem::take(&mut decided.services);
        if decided.ops > 0 {
            self.quarantine.pass_failed(&services, decided.ops, reason);
        }
        // Requeue them last, so that the other services make progress regardless.
        for service in services {
            self.work.wake(service, Some(Timestamp::ZERO));
        }
        self.revert_and_requeue(decided);
    }

    /// Reverts and requeues a failed pass. The cost is proportional to the pass, not the cluster, because conflicts are
    /// common in large clusters.
    fn revert_and_requeue(&mut self, decided: PassDecisions) {
        for report in std::mem::take(&mut self.in_flight).into_iter().rev() {
            self.pending.push_front(report);
        }
        self.cache.restore(&self.state, &decided.replicas);
        for key in decided.others {
            let after = self.state.get(&key).map(|stored| stored.object.clone());
            self.cache.apply(&Change {
                revision: self.state.revision(),
                key,
                before: None,
                modified_before: 0,
                after,
            });
        }
        self.statuses.mark(&decided.statuses, DurationMs::ZERO);
        self.work.put_back(decided.services.into_iter());
    }

    /// Runs one pass: plans the queued services and places their new replicas.
    fn decide(
        &mut self,
        transaction: &mut Transaction,
        (volatile, monotonic): (VolatileState<'_>, DurationMs),
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) {
        let mut left = self.work.take(transaction.at, SERVICES_PER_PASS);
        let mut unscheduled: Vec<Request> = Vec::new();
        let state = self.state.clone();
        let least = OnceCell::new();
        let acks = LiveAcks {
            state: &state,
            least: &least,
            watchers: self.watchers.clone(),
            volatile,
            monotonic,
            clock: self.clock.clone(),
        };
        let mut written = BTreeSet::new();
        let mut later = Vec::new();
        let mut isolated = None;
        while isolated.is_none()
            && let Some(service) = left.pop_front()
        {
            let ops_max = self.quarantine.isolated(service);
            let is_full = transaction.ops.len() + unscheduled.len() >= OPS_PER_PASS;
            if is_full || (ops_max.is_some() && !self.decided.services.is_empty()) {
                left.push_front(service);
                break;
            }
            isolated = ops_max.map(|ops_max| (service, ops_max));
            match self.decide_service(service, transaction, &acks, (ids, &mut written)) {
                Some(requests) => {
                    unscheduled.extend(requests);
                    self.decided.services.push(service);
                }
                None => later.push(service),
            }
        }
        self.work.put_back(later.into_iter().chain(left));
        if let Err(reason) = contain(|| self.place(&unscheduled, transaction)) {
            return self.abandon_pass(transaction, reason.into());
        }
        if let Some((service, ops_max)) = isolated {
            self.limit_isolated(service, ops_max, transaction);
        }
        if let Err(reason) = contain(|| self.place_gangs(&acks, transaction)) {
            self.abandon_pass(transaction, reason.into());
        }
    }

    /// Discards a pass in which the scheduler panicked, together with the scheduler's view, which may be inconsistent now.
    fn abandon_pass(&mut self, transaction: &mut Transaction, reason: QuarantineReason) {
        *transaction = Transaction::new(transaction.at, Vec::new()).requiring(Precondition::Term(self.term));
        self.cache = SchedulerCache::from_state(&self.state);
        let services = std::mem::take(&mut self.decided.services);
        self.quarantine.pass_failed(&services, 0, reason);
        self.work.put_back(services.into_iter());
    }

    /// Cuts the transaction of an isolated service to `ops_max` operations. Writing them triggers the pass that plans the rest.
    fn limit_isolated(&mut self, service: ServiceId, ops_max: usize, transaction: &mut Transaction) {
        if transaction.ops.len() <= ops_max {
            return self.quarantine.clear(service);
        }
        let postponed: Vec<ReplicaId> = transaction
            .ops
            .drain(ops_max..)
            .filter_map(|op| assumed_replica(&op))
            .collect();
        self.cache.restore(&self.state, &postponed);
    }

    /// Places the replicas of all services of the pass as one batch, so that priorities and packing apply across
    /// services. Unschedulable replicas may preempt others.
    fn place(&mut self, unscheduled: &[Request], transaction: &mut Transaction) {
        self.rebalancer.room.apply_holds(&self.state, &mut self.cache);
        // Needed only if a replica is unschedulable.
        let by_replica = || unscheduled.iter().map(|entry| (entry.replica, entry));
        let requests = LazyCell::new(|| by_replica().collect::<BTreeMap<ReplicaId, &Request>>());
        transaction.ops.reserve(unscheduled.len() + self.in_flight.len());
        let mut reasons = ExplanationCache::default();
        let successors = std::mem::take(&mut self.decided.successors);
        let mut spared = Vec::new();
        for decision in self
            .cache
            .place_with_backlog(unscheduled, self.work.backlog(), transaction.at)
        {
            transaction.ops.extend(decision.op_cached(&self.state, &mut reasons));
            if decision.result.is_ok() {
                continue;
            }
            let Some(request) = requests.get(&decision.replica) else {
                continue;
            };
            self.work.mark_unschedulable(request.service);
            self.rebalancer.room.note_unschedulable(&self.state, request);
            if let Some(preemption) = self.cache.preempt(&self.state, request, transaction.at) {
                match preparation::delay_preemption(&self.state, request, &preemption, transaction) {
                    true => spared.extend(preemption.victims),
                    false => transaction.ops.extend(preemption.ops(&self.state)),
                }
            }
        }
        self.cache.restore(&self.state, &spared);
        preparation::predict(&self.state, &mut self.cache, successors, unscheduled, transaction);
    }

    /// Plans one service and returns its scheduling requests. Returns `None` if the plan conflicts with an earlier one
    /// in this pass: both write the same record, so the later would undo the earlier, both claim the same port or
    /// address, or both use the same disruption budget or quota.
    fn decide_service(
        &mut self,
        service: ServiceId,
        transaction: &mut Transaction,
        acks: &LiveAcks<'_>,
        (ids, written): (&mut dyn FnMut(ServiceId) -> ReplicaId, &mut BTreeSet<ServiceId>),
    ) -> Option<Vec<Request>> {
        let view = View {
            state: &self.state,
            now: transaction.at,
            acks,
        };
        let fault = self.cache.omitted().get(&Key::Service(service));
        let mut plan = self.quarantine.plan(&view, service, fault, &mut || ids(service));
        let mut records: BTreeSet<ServiceId> = plan.ops.iter().filter_map(service_record).collect();
        records.extend(disrupted_budget_members(&self.state, service, &plan.ops));
        records.append(&mut plan.namesakes);
        let is_claimed = |condition: &Precondition| is_exclusive(condition) && transaction.require.contains(condition);
        if !records.is_disjoint(written) || plan.require.iter().any(is_claimed) {
            return None;
        }
        // Each plan fits the replica limit on its own. The next pass sees what this one added.
        let added = replicas_added(&self.state, &plan.ops);
        if added > 0 && added + replicas_added(&self.state, &transaction.ops) > self.state.counts().replicas_available()
        {
            return None;
        }
        written.extend(records);
        let left = limit_new(&mut plan, OPS_PER_PASS);
        self.work.planned(&self.state, service, left);
        self.work.wake(service, plan.wake_at);
        if let Some(waiting) = self.state.service(service)
            && (plan.awaits_quota || is_refused(&self.state, service))
        {
            self.work.await_quota(waiting);
        }
        if self.work.may_drain(service) {
            self.work.set_draining(service, draining_since(&self.state, service));
        }
        transaction.require.extend(plan.require);
        for op in &plan.ops {
            // Preemption later in this pass must know which replicas are already terminating.
            if let Op::SetDesiredState { replica, .. } = op {
                self.cache.mark_terminating(*replica);
            }
        }
        transaction.ops.extend(plan.ops);
        self.decided.successors.extend(plan.prepare);
        Some(plan.place)
    }
}

/// Returns the state revision at which the service's oldest ongoing drain began.
fn draining_since(state: &State, service: ServiceId) -> Option<u64> {
    let draining = state
        .replicas_of(service)
        .filter(|replica| replica.desired == Desired::Drain);
    draining.map(|replica| state.modified(&Key::Replica(replica.id))).min()
}

#[cfg(test)]
mod tests;
