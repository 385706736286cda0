//! The controller: turns the stored state into the leader's next transaction, which only this term may commit.
//!
//! One transaction is in flight at a time, and the next waits until that write has returned through the change feed. Every decision
//! therefore reads the controller's own writes (`write_state`). [`Controller::propose`] fills a transaction in this order:
//!
//! 1. The steps of the first of the `deciders` that has any: volume moves, attachments, sleep, sizes, relief, autoscaling, rebalancing.
//! 2. If there are none, a `pass` over the services in the `queue`: their plans, then placements and preemptions, then `gangs`.
//! 3. The `statuses` of services that have changed.
//! 4. The `reports` of nodes.
//!
//! [`Controller::proposed`] handles the `outcome`. What keeps failing is isolated by `quarantine`.
//!
//! # Example
//!
//! The autoscaler raises `web` from 2 to 3 replicas, which is one transaction. When that has returned, the change queues `web`, and the
//! next transaction creates `web.3` with its node. A later one stores the node's report that `web.3` is ready, which queues `web` again.
//! Its plan is empty now, so the last transaction only stores its status.
//!
//! **Invariant:** nothing here outlives the term, and all essential state is stored.

mod deciders;
mod fast_path;
mod gangs;
mod live_acks;
mod op_effects;
mod outcome;
mod pass;
mod preparation;
mod quarantine;
mod queue;
mod reports;
mod statuses;
mod write_state;

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_env::ClockHistory;
use gantry_model::event::EventKind;
use gantry_model::object::{ConditionKind, NodeStatus, ServiceStatus};
use gantry_model::spec::Usage;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{InvariantViolation, check_invariants};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Change, Key, NewEvent, Object, Op, Precondition, State, Transaction};

use self::deciders::{Deciders, Round, Turn};
pub use self::live_acks::VolatileState;
use self::live_acks::{AckTracker, ready};
use self::quarantine::Quarantine;
use self::queue::Work;
use self::reports::ReportQueue;
use self::statuses::{StatusWriter, is_refused};
use self::write_state::{Planned, Proposal, WriteState};
use crate::tasks::autoscale::MetricSample;
use crate::watchers::Watchers;
use crate::{Clocks, attachments};

/// Maximum operations per transaction, besides reports. Larger plans are written in several passes, so that no entry blocks the log.
const OPS_PER_PASS: usize = 2000;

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
    /// The stored state, as far as the change feed has delivered it.
    state: State,
    /// The scheduler's view of `state`, and of the transaction in flight.
    cache: SchedulerCache,
    write: WriteState,
    deciders: Deciders,
    work: Work,
    quarantine: Quarantine,
    statuses: StatusWriter,
    reports: ReportQueue,
    acks: AckTracker,
    /// Nodes stored as ready since the last call to `take_arrived`.
    arrived: BTreeSet<NodeId>,
    /// See [`Controller::has_more`].
    has_more: bool,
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
        Self {
            term,
            cache,
            write: WriteState::INITIAL,
            deciders: Deciders::begin(&state),
            work: Work::everything(&state),
            quarantine: Quarantine::default(),
            statuses: StatusWriter::default(),
            reports: ReportQueue::default(),
            acks: AckTracker::default(),
            arrived: ready(&state).collect(),
            has_more: false,
            state,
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
            self.deciders.follow(&state, change);
            self.reports.extend(attachments::event(change));
            self.reports.extend(preparation::events(&state, change));
            if let Key::Node(id) = change.key {
                // A removed or down node no longer needs to acknowledge.
                self.acks.note_progress();
                if matches!(change.after.as_deref(), Some(Object::Node(node)) if node.status == NodeStatus::Ready) {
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
        self.deciders.restart(&state);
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
        self.reports.extend(ops);
    }

    /// Returns the number of queued operations that no proposal has taken. Reports leave the queue in the order of their arrival.
    #[must_use]
    pub fn queued_ops(&self) -> usize {
        self.reports.len()
    }

    /// Returns whether the queue accepts further reports.
    #[must_use]
    pub fn accepts_reports(&self) -> bool {
        !self.reports.is_full()
    }

    /// Records a metric sample from an agent. Samples are not stored.
    pub fn record_sample(&mut self, sample: MetricSample, at: DurationMs) {
        self.deciders.record_sample(&self.state, sample, at);
    }

    /// Returns each autoscaled service with the average usage of its serving replicas; `None` without fresh metrics.
    #[must_use]
    pub fn average_usage(&self, monotonic: DurationMs) -> Vec<(ServiceId, Option<Usage>)> {
        self.deciders.average_usage(&self.state, monotonic)
    }

    /// Notes that an acknowledgement has arrived.
    pub const fn acknowledged(&mut self) {
        self.acks.note_progress();
    }

    /// Replaces what is known of the clients that watch endpoints.
    pub fn set_watchers(&mut self, watchers: Arc<Watchers>) {
        self.acks.watchers = watchers;
    }

    /// Replaces the connections of the replicas of services that scale in. From the first call on, a scale-in waits for its counts.
    pub fn set_client_counts(&mut self, counts: Arc<crate::ClientCounts>) {
        self.acks.clients = Some(counts);
    }

    /// Replaces the history by which the ages of jobs are measured.
    pub fn set_clock_history(&mut self, history: Arc<ClockHistory>) {
        self.acks.clock.history = Some(history);
    }

    /// Notes that the wall clock has been stepped to `now`. All services are planned again, because their timers are by the former time.
    pub fn clock_stepped(&mut self, now: Timestamp) {
        self.acks.clock.stepped_at = Some(now);
        self.work = Work::everything(&self.state);
    }

    /// Queues marking a node down after its lease expired. Returns whether it was ready.
    pub fn mark_node_down(&mut self, id: NodeId) -> bool {
        let Some(node) = self.state.node(id).filter(|node| node.status == NodeStatus::Ready) else {
            return false;
        };
        let ready_since = node.status_since;
        self.reports.extend([Op::MarkNodeDown { node: id, ready_since }]);
        true
    }

    /// Returns the earliest requeue time of any service or volume.
    #[must_use]
    pub fn next_wake(&self) -> Option<Timestamp> {
        let times = [
            self.work.next_wake(),
            self.statuses.next_wake(),
            self.deciders.next_wake(),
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
        let revision = self.state.revision();
        if !self.write.may_propose(revision, clocks.monotonic) {
            return None;
        }
        self.reports.record_omissions(&self.state, &self.cache);
        self.reports.extend(self.deciders.take_estimates(clocks.monotonic));
        let mut transaction = self.new_transaction(clocks.now);
        let mut proposal = Proposal {
            decided_at: self.write.may_decide(revision).then_some(revision),
            reports: self.reports.take_batch(),
            ..Proposal::default()
        };
        let is_barrier = proposal.decided_at.is_none();
        if !is_barrier && !proposal.reports.is_suspect {
            let round = self.run_deciders(&mut transaction, clocks, volatile, ids);
            proposal.planned = self.reconcile(&mut transaction, clocks, volatile, ids);
            let is_empty = transaction.ops.is_empty() && proposal.reports.ops.is_empty();
            let is_idle = is_empty && !self.work.has_unreconciled() && !self.work.is_busy;
            proposal.statuses = self.write_statuses(&mut transaction, clocks, is_idle);
            if is_empty && proposal.statuses.is_empty() {
                self.has_more =
                    round == Round::Deferred || self.work.has_unreconciled() || (is_idle && self.statuses.has_queued());
                return None;
            }
        }
        // Append reports after the decisions made without them: a replica just reported ready must not be stopped as
        // non-serving.
        transaction.ops.reserve_exact(proposal.reports.ops.len());
        transaction.ops.extend_from_slice(&proposal.reports.ops);
        self.write = WriteState::InFlight(proposal);
        Some(transaction)
    }

    fn new_transaction(&self, now: Timestamp) -> Transaction {
        Transaction::new(now, Vec::new()).requiring(Precondition::Term(self.term))
    }

    /// Adds the steps of the first decider that has any.
    fn run_deciders(
        &mut self,
        transaction: &mut Transaction,
        clocks: Clocks,
        volatile: VolatileState<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Round {
        let acks = self.acks.live(&self.state, volatile, clocks.monotonic);
        let turn = Turn {
            acks: &acks,
            clocks,
            cache: &mut self.cache,
            ids,
            has_queued_services: self.work.is_pending(clocks.now),
        };
        let round = self.deciders.decide(turn, transaction);
        if self.deciders.rebalancer().room.take_released() {
            self.work.note_capacity_change();
        }
        round
    }

    /// Runs a pass over the services that are due, unless a decider has taken the transaction.
    fn reconcile(
        &mut self,
        transaction: &mut Transaction,
        clocks: Clocks,
        volatile: VolatileState<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Planned {
        if self.acks.take_progress() {
            self.check_acknowledgements(volatile.applied);
        }
        if !transaction.ops.is_empty() || !self.work.is_pending(clocks.now) {
            return Planned::default();
        }
        // The pass borrows the state while it changes the rest of the controller. The copy shares all its data.
        let state = self.state.clone();
        let acks = self.acks.live(&state, volatile, clocks.monotonic);
        let planned = self.run_pass(&acks, transaction, ids);
        self.statuses.mark(&planned.services, clocks.monotonic);
        planned
    }

    /// Queues the services whose draining replicas all nodes have stopped routing to.
    fn check_acknowledgements(&mut self, applied: &dyn Fn(NodeId) -> u64) {
        if let Some(awaited) = self.work.awaited_revision()
            && let Some(revision) = self.acks.least_applied(&self.state, applied, awaited)
        {
            self.work.note_acknowledgement(revision);
        }
    }

    /// Adds the statuses that have changed and are due, and returns their services. An idle controller postpones none.
    fn write_statuses(&mut self, transaction: &mut Transaction, clocks: Clocks, is_idle: bool) -> Vec<ServiceId> {
        let changed = self.statuses.take_changed(&self.state, clocks, is_idle);
        let services = changed.iter().map(|status| status.service).collect();
        for status in &changed {
            transaction.ops.extend(self.note_refusal(status));
        }
        let puts = changed.into_iter().map(|status| Op::put(Object::Status(status)));
        transaction.ops.extend(puts);
        services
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
        let reports = match &self.write {
            WriteState::InFlight(proposal) => proposal.reports.ops.len(),
            WriteState::NeedsBarrier { .. } | WriteState::Settled { .. } => 0,
        };
        let decided = proposed.ops.len().saturating_sub(reports);
        check_invariants(&self.state, &proposed.ops[..decided], proposed.at)
    }
}

#[cfg(test)]
mod tests;
