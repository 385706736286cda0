//! Drives the leader's controller: feeds it events and proposes its transactions one at a time.
//!
//! **Invariant:** `select` only picks the next event; `gantry_leader::Controller` makes all decisions.

use std::cell::LazyCell;
use std::sync::Arc;

use gantry_env::ClockHistory;
use gantry_leader::{Clocks, Controller, OutcomeUnknown, TermStatus, VolatileState};
use gantry_model::object::NodeStatus;
use gantry_model::{ApiError, DurationMs, ReplicaId};
use gantry_raft::{ChangeFeed, ProposeError, Update};
use gantry_rpc::task;
use gantry_state::{Op, Outcome, Transaction};
use gantry_telemetry::SPAN_TARGET;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::announcement::AnnounceLeader;
use super::usage::{USAGE_INTERVAL, record_usage};
use super::warm_cache::{Prepared, WarmCache};
use crate::context::Context;
use crate::context::term::{EventLoopLag, ReplySender, TermHandle, WriteRequest, first_scan_delay};
use crate::context::watch_engine::next_update;
use crate::runner::{Runner, spawn_detached};

/// The name of the controller among the leader's tasks.
pub const CONTROLLER: &str = "controller";

/// Maximum interval between checks of leases and timers.
const TICK_MAX: DurationMs = DurationMs(100);

/// Number of random IDs generated per system call.
const ID_BATCH_SIZE: usize = 64;

/// The interval over which changes are counted, and for which a busy controller collects the starts of replicas.
const LOAD_INTERVAL: DurationMs = DurationMs(500);

/// The controller is busy from this many changes in an interval until the end of the next.
const BUSY_CHANGES_MIN: usize = 2_000;

/// Runs the controller until leadership is lost or the server shuts down.
pub async fn lead(
    context: Arc<Context>,
    term: Arc<TermHandle>,
    reports: mpsc::Receiver<Vec<Op>>,
    warm_cache: WarmCache,
    runner: Runner,
) {
    let Some(Prepared { state, fleet, feed }) = warm_cache.take_over().await else {
        return;
    };
    let now = context.env.monotonic();
    let deadline = now + context.timing().lease;
    // The cache's state may be older than the term.
    let inherited = context
        .raft
        .state()
        .cluster()
        .map(|cluster| now + cluster.config.inherited_lease());
    {
        let mut leases = term.leases();
        leases.inherit(inherited.unwrap_or(deadline));
        for node in state.nodes().filter(|node| node.status == NodeStatus::Ready) {
            leases.extend(node.id, deadline);
        }
    }
    runner.start::<AnnounceLeader>();
    let delay = first_scan_delay(&state);
    let resume_at = (delay > DurationMs::ZERO).then(|| context.env.monotonic() + delay);
    let mut driver = Driver {
        controller: Controller::with_cache(term.term, state, fleet),
        context,
        term,
        feed,
        reports,
        reported_ops: 0,
        proposal: None,
        write_request: None,
        lag: EventLoopLag::default(),
        clock_steps: ClockHistory::default(),
        resume_at,
        recent_changes: [0; 2],
        interval_ends_at: now,
        usage_due_at: now + USAGE_INTERVAL,
        usage_task: None,
    };
    if resume_at.is_some() {
        driver.controller.postpone_settled();
    }
    tracing::info!(term = driver.term.term, "became leader");
    driver.run().await;
    tracing::info!(term = driver.term.term, "lost leadership");
}

struct Driver {
    controller: Controller,
    context: Arc<Context>,
    term: Arc<TermHandle>,
    feed: ChangeFeed,
    reports: mpsc::Receiver<Vec<Op>>,
    /// The number of operations received from `reports`.
    reported_ops: u64,
    /// The transaction in flight.
    proposal: Option<JoinHandle<Result<Outcome, ProposeError>>>,
    /// A write received on the fast path.
    write_request: Option<WriteRequest>,
    lag: EventLoopLag,
    /// Finds a step of the wall clock before the first decision after it.
    clock_steps: ClockHistory,
    /// When the postponed services are queued, on the monotonic clock.
    resume_at: Option<DurationMs>,
    /// The number of changes in the current [`LOAD_INTERVAL`] and in the one before.
    recent_changes: [usize; 2],
    /// When the current one ends, on the monotonic clock.
    interval_ends_at: DurationMs,
    /// When the usage of autoscaled services is stored next, on the monotonic clock.
    usage_due_at: DurationMs,
    /// The task that stores it.
    usage_task: Option<JoinHandle<()>>,
}

enum Event {
    Feed(Option<Update>),
    Reports(Option<Vec<Op>>),
    Proposed(Result<Outcome, ProposeError>),
    FastPathWrite(WriteRequest),
    Acknowledged,
    Tick,
    TermEnded,
}

impl Driver {
    async fn run(&mut self) {
        loop {
            let event = self.select().await;
            if !self.apply(event) {
                return;
            }
            self.publish_written_reports();
            // Also check between ticks, because a continuously busy leader never ticks.
            self.expire_leases();
            self.track_load();
            self.pump();
            self.publish_usage();
        }
    }

    async fn select(&mut self) -> Event {
        let until_tick = self.until_tick();
        let is_idle = self.controller.is_idle(self.context.env.now());
        tokio::select! {
            biased;
            () = self.term.ended.cancelled() => Event::TermEnded,
            event = next_update(&self.context, &mut self.feed) => Event::Feed(event),
            result = async { self.proposal.as_mut().expect("guarded by is_some").await }, if self.proposal.is_some() => {
                Event::Proposed(match result {
                    Ok(outcome) => outcome,
                    Err(error) => Err(ProposeError::Unknown { reason: error.to_string() }),
                })
            }
            Some(write_request) = self.term.fast_path.recv(), if is_idle => Event::FastPathWrite(write_request),
            ops = self.reports.recv(), if self.controller.accepts_reports() => Event::Reports(ops),
            () = self.term.acknowledged.notified() => Event::Acknowledged,
            () = self.term.demand_waits.notified() => Event::Tick,
            () = tokio::time::sleep(until_tick.to_std()) => Event::Tick,
        }
    }

    fn until_tick(&self) -> DurationMs {
        if self.controller.has_more() {
            return DurationMs::ZERO;
        }
        let wake = self
            .controller
            .next_wake()
            .map_or(TICK_MAX, |at| at.since(self.context.env.now()));
        // Wait at least 1 ms to avoid spinning on an overdue timer whose transaction is still in flight.
        DurationMs(wake.0.clamp(1, TICK_MAX.0))
    }

    /// Handles an event. Returns false if the term must end.
    fn apply(&mut self, event: Event) -> bool {
        match event {
            Event::Feed(Some(Update::Changes { state, changes })) => {
                self.recent_changes[0] += changes.len();
                self.track_load();
                self.controller.changed(state, &changes);
            }
            Event::Feed(Some(Update::Reset { state })) => self.controller.resync(state),
            Event::Feed(None) | Event::TermEnded => return false,
            Event::Reports(Some(ops)) => {
                self.reported_ops += ops.len() as u64;
                self.controller.report(ops);
            }
            Event::Reports(None) => return false,
            Event::Proposed(result) => {
                self.proposal = None;
                return self.proposed(result);
            }
            Event::FastPathWrite(write_request) => self.write_request = Some(write_request),
            Event::Acknowledged => self.controller.acknowledged(),
            Event::Tick => {}
        }
        true
    }

    fn proposed(&mut self, result: Result<Outcome, ProposeError>) -> bool {
        let result = match result {
            Ok(outcome) => {
                if let Outcome::Rejected(rejection) = &outcome {
                    tracing::debug!(%rejection, "controller transaction failed its preconditions");
                }
                Ok(outcome)
            }
            Err(ProposeError::TooLarge { bytes }) => {
                tracing::warn!(
                    bytes,
                    "controller transaction exceeds the Raft entry size limit; splitting it"
                );
                self.controller.too_large();
                return true;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to commit controller transaction");
                Err(OutcomeUnknown)
            }
        };
        self.controller.proposed(result, self.context.env.monotonic()) == TermStatus::Continue
    }

    /// Lets the registrations proceed that wait for earlier reports. The controller's own queued operations only delay them.
    fn publish_written_reports(&self) {
        if self.proposal.is_none() {
            let written = self.reported_ops.saturating_sub(self.controller.queued_ops() as u64);
            self.term.reports.mark_written(written);
        }
    }

    fn expire_leases(&mut self) {
        let now = self.context.env.monotonic();
        let deadline = now + self.context.timing().lease;
        let allowed = self.lag.tick(now, TICK_MAX).max(self.term.session_lag.allowance(now));
        let mut leases = self.term.leases();
        for node in self.controller.take_arrived() {
            leases.grant(node, deadline);
        }
        let expired = leases.take_expired(now.saturating_sub(allowed));
        drop(leases);
        for node in expired {
            if self.controller.mark_node_down(node) {
                tracing::warn!(%node, "node lease expired");
            }
        }
    }

    fn track_load(&mut self) {
        let now = self.context.env.monotonic();
        if now >= self.interval_ends_at {
            self.interval_ends_at = now + LOAD_INTERVAL;
            self.recent_changes = [0, self.recent_changes[0]];
            self.controller.resume_starting();
        }
        let is_busy = self.recent_changes.iter().any(|changes| *changes >= BUSY_CHANGES_MIN);
        self.controller.set_busy(is_busy);
    }

    fn publish_usage(&mut self) {
        let now = self.context.env.monotonic();
        if now < self.usage_due_at || self.usage_task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        self.usage_due_at = now + USAGE_INTERVAL;
        let measured = self.controller.average_usage(now);
        if !measured.is_empty() {
            let recording = record_usage(self.context.clone(), measured);
            self.usage_task = Some(spawn_detached(&self.context, CONTROLLER, recording));
        }
    }

    /// Starts the next transaction, if there is something to write and nothing in flight.
    fn pump(&mut self) {
        let context = self.context.clone();
        let env = &context.env;
        let started_us = env.monotonic_us();
        let clocks = Clocks {
            now: env.now(),
            monotonic: env.monotonic(),
        };
        if self.clock_steps.observe(clocks.now, clocks.monotonic) {
            self.controller.clock_stepped(clocks.now);
        }
        self.controller.set_clock_history(context.clock_history.load_full());
        if self.resume_at.take_if(|at| *at <= clocks.monotonic).is_some() {
            self.controller.resume_settled();
        }
        for sample in self.term.take_metrics() {
            self.controller.record_sample(sample, clocks.monotonic);
        }
        self.controller.set_watchers(context.watches.cluster.load_full());
        self.controller.set_client_counts(self.term.client_counts.load_full());
        let volatile = VolatileState {
            applied: &|node| self.term.acks().revision(node),
            lease_deadline: &|node| self.term.leases().granted_until(node),
        };
        let state = LazyCell::new(|| context.raft.shared_state());
        let mut id_pool = Vec::new();
        let mut unused_id = |service| loop {
            let Some(bytes) = id_pool.pop() else {
                id_pool = vec![[0; 8]; ID_BATCH_SIZE];
                env.fill_random(id_pool.as_flattened_mut());
                continue;
            };
            let id = ReplicaId(u64::from_le_bytes(bytes)).with_service_bits(service);
            if state.replica(id).is_none() {
                break id;
            }
        };
        if let Some(WriteRequest {
            write,
            decided_at,
            reply,
        }) = self.write_request.take()
            && let Some(combined) =
                self.controller
                    .schedule_inline((&write, decided_at), clocks, volatile, &mut unused_id)
        {
            self.send(combined, Some(reply), started_us);
        } else if let Some(transaction) = self.controller.propose(clocks, volatile, &mut unused_id) {
            self.send(transaction, None, started_us);
        }
    }

    fn send(&mut self, transaction: Transaction, writer: Option<ReplySender>, started_us: u64) {
        let elapsed_us = self.context.env.monotonic_us().saturating_sub(started_us);
        self.context.instruments.record_pass(&transaction, elapsed_us);
        debug_assert_eq!(
            self.controller.invariant_violations(&transaction),
            [],
            "transaction violates an invariant"
        );
        self.proposal = Some(task::spawn(propose(self.context.clone(), transaction, writer)));
    }
}

/// Proposes a transaction and replies to the fast-path writer directly, since the term may end first.
async fn propose(
    context: Arc<Context>,
    transaction: Transaction,
    writer: Option<ReplySender>,
) -> Result<Outcome, ProposeError> {
    let span =
        tracing::debug_span!(target: SPAN_TARGET, "controller commit", gantry.operations = transaction.ops.len());
    let started_us = context.env.monotonic_us();
    let result = context.raft.propose(transaction).instrument(span).await;
    let elapsed_us = context.env.monotonic_us().saturating_sub(started_us);
    context.instruments.record_commit(elapsed_us);
    // Without a reply, the writer proposes its write again without the replicas, which may fit.
    let writer = writer.filter(|_| !matches!(result, Err(ProposeError::TooLarge { .. })));
    if let Some(writer) = writer {
        // Ignore the error if the writer has stopped waiting.
        drop(writer.send(result.clone().map_err(ApiError::from)));
    }
    result
}
