//! The deciders, which change what the services should be before the controller reconciles them: where their volumes are, and how
//! many replicas run, of which size and on which nodes, and how many requests a new revision gets.
//!
//! They take turns in the order of [`List::in_order`]. The first that has something to write gets the transaction, so each decides
//! from a state that includes the decisions of the others. The next pass reconciles the consequences.
//!
//! **Invariant:** a decider that panics loses only its turn.
//! Out of scope: stopping replicas. A decider changes a count or requests a move, and the reconciler carries that out.

use gantry_model::demand::{DemandSample, Flow};
use gantry_model::panic::contain;
use gantry_model::spec::Usage;
use gantry_model::{DurationMs, MoveId, NodeId, ReplicaId, ServiceId, Timestamp, Uid};
use gantry_reconcile::View;
use gantry_scheduler::SchedulerCache;
use gantry_state::{Change, Op, Precondition, State, Transaction};

use super::live_acks::LiveAcks;
use super::op_effects::estimated_size;
use crate::Clocks;
use crate::attachments::Attacher;
use crate::dispatch::runs_ingress;
use crate::tasks::autoscale::{Autoscaler, MetricSample};
use crate::tasks::rebalance::{Rebalancer, TargetChecks};
use crate::tasks::resize::Resizer;
use crate::tasks::sleep::Sleeper;
use crate::tasks::trials::Trials;
use crate::tasks::usage::UsageTracker;
use crate::volume_moves::VolumeMover;

/// Approximate maximum size of one decider's steps in a transaction. It finds the remaining ones again in a later turn.
const STEP_BYTES_MAX: usize = 2 << 20;

/// A part of the leader that decides one kind of change from the state and from what it remembers.
trait Decider {
    /// Follows a change that `state` includes.
    fn follow(&mut self, state: &State, change: &Change);

    /// Starts again from `state`, because the changes that led to it are unknown.
    fn restart(&mut self, state: &State);

    /// Returns the steps that are due. It is called for every transaction, so it must return at once if none is.
    fn take_turn(&mut self, turn: &mut Turn<'_>, usage: &mut UsageTracker) -> Vec<Step>;

    /// Whether the services must follow each of its steps before the next is decided, which may depend on their budgets.
    fn alternates_with_services(&self) -> bool {
        false
    }
}

/// The inputs of a turn.
pub(super) struct Turn<'a> {
    pub(super) acks: &'a LiveAcks<'a>,
    pub(super) clocks: Clocks,
    pub(super) cache: &'a mut SchedulerCache,
    /// Generates replica IDs.
    pub(super) ids: &'a mut dyn FnMut(ServiceId) -> ReplicaId,
    /// Some services wait to be reconciled.
    pub(super) has_queued_services: bool,
}

impl<'a> Turn<'a> {
    const fn state(&self) -> &'a State {
        self.acks.state
    }

    fn view(&self) -> View<'a> {
        View {
            state: self.state(),
            now: self.clocks.now,
            acks: self.acks,
        }
    }

    /// Generates the ID of an object on a node. Replica IDs are as random as any.
    fn fresh_id(&mut self, node: NodeId) -> u64 {
        (self.ids)(ServiceId(node.0)).0
    }
}

/// Operations that are written together or not at all.
struct Step {
    require: Vec<Precondition>,
    ops: Vec<Op>,
}

impl Step {
    fn of_transaction(transaction: Option<Transaction>) -> Vec<Self> {
        Vec::from_iter(transaction.map(|Transaction { require, ops, .. }| Self { require, ops }))
    }

    /// Converts writes that each depend on one object.
    fn of_writes(writes: impl IntoIterator<Item = (Precondition, Vec<Op>)>) -> Vec<Self> {
        let steps = writes.into_iter().map(|(unchanged, ops)| Self {
            require: vec![unchanged],
            ops,
        });
        steps.collect()
    }
}

/// All deciders of a term.
pub(super) struct Deciders {
    list: List,
    /// The usage that nodes report, which relief acts on and other moves respect.
    usage: UsageTracker,
    /// The last turn went to a decider that [alternates with the services](Decider::alternates_with_services).
    owes_services_a_pass: bool,
}

/// The deciders themselves.
struct List {
    mover: VolumeMover,
    attacher: Attacher,
    sleeper: Sleeper,
    trials: Trials,
    resizer: Resizer,
    reliever: Reliever,
    autoscaler: Autoscaler,
    rebalancer: Rebalancer,
}

impl List {
    /// Returns the deciders by priority.
    fn in_order(&mut self) -> [&mut dyn Decider; 8] {
        [
            // Replicas are out of service until their volumes have moved, or are attached.
            &mut self.mover,
            &mut self.attacher,
            // Clients wait for a service to wake up.
            &mut self.sleeper,
            // A bad revision fails requests until its share is withdrawn.
            &mut self.trials,
            // A user has asked for the size, and later deciders must see its reservation.
            &mut self.resizer,
            // A node that stays short of memory kills replicas.
            &mut self.reliever,
            &mut self.autoscaler,
            // Its moves are optional, and wait for stable services.
            &mut self.rebalancer,
        ]
    }
}

/// Whether all deciders had their chance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// None was skipped.
    Complete,
    /// Some waited for a pass over the services, and need another round even if that pass writes nothing.
    Deferred,
}

impl Deciders {
    pub(super) fn begin(state: &State) -> Self {
        let mut autoscaler = Autoscaler::default();
        autoscaler.resync(state);
        Self {
            list: List {
                mover: VolumeMover::begin(state),
                attacher: Attacher::begin(state),
                sleeper: Sleeper::begin(state),
                trials: Trials::begin(state),
                resizer: Resizer::begin(state),
                reliever: Reliever,
                autoscaler,
                rebalancer: Rebalancer::begin(state),
            },
            usage: UsageTracker::default(),
            owes_services_a_pass: false,
        }
    }

    /// Passes on a change that `state` includes.
    pub(super) fn follow(&mut self, state: &State, change: &Change) {
        for decider in self.list.in_order() {
            decider.follow(state, change);
        }
    }

    /// Starts all deciders again from `state`.
    pub(super) fn restart(&mut self, state: &State) {
        for decider in self.list.in_order() {
            decider.restart(state);
        }
    }

    /// Adds the steps of the first decider that has any to an empty transaction.
    pub(super) fn decide(&mut self, mut turn: Turn<'_>, transaction: &mut Transaction) -> Round {
        let round = match std::mem::take(&mut self.owes_services_a_pass) && turn.has_queued_services {
            true => Round::Deferred,
            false => Round::Complete,
        };
        for decider in self.list.in_order() {
            if round == Round::Deferred && decider.alternates_with_services() {
                continue;
            }
            let steps = contain(|| decider.take_turn(&mut turn, &mut self.usage)).unwrap_or_default();
            add_steps(steps, transaction);
            if !transaction.ops.is_empty() {
                self.owes_services_a_pass = decider.alternates_with_services();
                break;
            }
        }
        round
    }

    /// Returns when a decider has a step due that no change will announce.
    pub(super) const fn next_wake(&self) -> Option<Timestamp> {
        self.list.attacher.next_wake
    }

    /// Returns the rebalancer, which needs to know of the replicas that the scheduler rejects.
    pub(super) const fn rebalancer(&mut self) -> &mut Rebalancer {
        &mut self.list.rebalancer
    }

    /// Takes the operations that store changed estimates of usage.
    pub(super) fn take_estimates(&mut self, monotonic: DurationMs) -> Vec<Op> {
        self.usage.estimator.take_ops(monotonic)
    }

    /// Passes a sample to the deciders that act on it.
    pub(super) fn record_sample(&mut self, state: &State, sample: MetricSample, at: DurationMs) {
        match sample {
            MetricSample::Load(node, report) => self.usage.record(state, node, report, at),
            MetricSample::Use(replica, sample) => self.list.autoscaler.record_usage(state, replica, &sample, at),
            MetricSample::Demand { frontend, node, sample } => self.record_demand(state, (node, frontend), sample, at),
            MetricSample::Metric { service, value } => {
                self.list.sleeper.record_metric(service, value, at);
                if let Some(service) = state.service(service) {
                    self.list.autoscaler.record_metric(service, value, at);
                }
            }
            MetricSample::Trial { service, node, report } => self.list.trials.record(state, service, node, &report, at),
        }
    }

    fn record_demand(&mut self, state: &State, source: (NodeId, ServiceId), mut sample: DemandSample, at: DurationMs) {
        let (node, frontend) = source;
        let Some(frontend) = state.frontend(frontend) else {
            return;
        };
        // Only the ingress counts requests, so those of any other node are forged.
        if !runs_ingress(state, node) {
            sample.requests = Flow::default();
        }
        for service in state.services_behind(frontend) {
            self.list.sleeper.record(service.id, source, &sample, at);
            self.list.autoscaler.record_demand(service, source, &sample, at);
        }
    }

    pub(super) fn average_usage(&self, state: &State, monotonic: DurationMs) -> Vec<(ServiceId, Option<Usage>)> {
        self.list.autoscaler.average_usage(state, monotonic)
    }
}

/// Adds as many steps as fit, and at least one.
fn add_steps(steps: Vec<Step>, transaction: &mut Transaction) {
    let is_single = steps.len() == 1;
    let mut bytes = 0;
    for step in steps {
        if !is_single {
            bytes += step.ops.iter().map(estimated_size).sum::<usize>();
        }
        if bytes > STEP_BYTES_MAX && !transaction.ops.is_empty() {
            break;
        }
        transaction.require.extend(step.require);
        transaction.ops.extend(step.ops);
    }
}

impl Decider for VolumeMover {
    fn follow(&mut self, _: &State, change: &Change) {
        self.on_change(change);
    }

    fn restart(&mut self, state: &State) {
        *self = Self::begin(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        let view = turn.view();
        let clocks = turn.clocks;
        Step::of_transaction(self.decide(&view, clocks, &mut |node| MoveId(turn.fresh_id(node))))
    }

    fn alternates_with_services(&self) -> bool {
        true
    }
}

impl Decider for Attacher {
    fn follow(&mut self, state: &State, change: &Change) {
        self.on_change(state, change);
    }

    fn restart(&mut self, state: &State) {
        *self = Self::begin(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        let view = turn.view();
        let monotonic = turn.clocks.monotonic;
        Step::of_transaction(self.decide(&view, monotonic, &mut |node| Uid(turn.fresh_id(node))))
    }

    fn alternates_with_services(&self) -> bool {
        true
    }
}

impl Decider for Sleeper {
    fn follow(&mut self, state: &State, change: &Change) {
        self.on_change(state, change);
    }

    fn restart(&mut self, state: &State) {
        *self = Self::begin(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        Step::of_writes(self.decide(turn.state(), turn.clocks, &|| turn.acks.least_applied()))
    }
}

impl Decider for Trials {
    fn follow(&mut self, _: &State, change: &Change) {
        self.on_change(change);
    }

    fn restart(&mut self, state: &State) {
        *self = Self::begin(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        Step::of_writes(self.decide(turn.state(), turn.clocks.monotonic))
    }
}

impl Decider for Resizer {
    fn follow(&mut self, state: &State, change: &Change) {
        self.on_change(state, change);
    }

    fn restart(&mut self, state: &State) {
        *self = Self::begin(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        Step::of_writes(self.decide(turn.state(), turn.cache, turn.clocks.now))
    }
}

/// Relieves nodes that are short of memory or CPU. It follows only their reports, which the [`UsageTracker`] holds.
struct Reliever;

impl Decider for Reliever {
    fn follow(&mut self, _: &State, _: &Change) {}

    fn restart(&mut self, _: &State) {}

    fn take_turn(&mut self, turn: &mut Turn<'_>, usage: &mut UsageTracker) -> Vec<Step> {
        Step::of_writes(usage.relief.decide(turn.state(), turn.cache, turn.clocks))
    }
}

impl Decider for Autoscaler {
    fn follow(&mut self, _: &State, change: &Change) {
        self.on_change(change);
    }

    fn restart(&mut self, state: &State) {
        self.resync(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, _: &mut UsageTracker) -> Vec<Step> {
        if !self.is_due(turn.clocks.monotonic) {
            return Vec::new();
        }
        Step::of_writes(self.decide(turn.state(), turn.clocks))
    }
}

impl Decider for Rebalancer {
    fn follow(&mut self, _: &State, change: &Change) {
        self.on_change(change);
    }

    fn restart(&mut self, state: &State) {
        self.resync(state);
    }

    fn take_turn(&mut self, turn: &mut Turn<'_>, usage: &mut UsageTracker) -> Vec<Step> {
        let state = turn.state();
        let monotonic = turn.clocks.monotonic;
        if !self.is_due(monotonic) {
            return Vec::new();
        }
        let checks = TargetChecks {
            admits: &|service, node| usage.relief.admits(state, service, node, monotonic),
            has_memory: &|service, node| usage.relief.admits_memory(state, service, node, monotonic),
        };
        Step::of_writes(self.decide(state, turn.cache, turn.clocks, checks))
    }
}
