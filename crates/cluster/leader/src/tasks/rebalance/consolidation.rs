//! Carries out consolidation plans, for the policy and for a one-time run.
//!
//! Each move is confirmed just before it starts. The next plan is made when all moves have ended, also by a new leader.
//!
//! **Invariant:** after a plan without moves, nothing is planned until the cluster changes.

use std::collections::BTreeSet;

use gantry_model::object::{ClusterRecord, ConsolidationRun, RelocationCause, RelocationRequest};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_scheduler::pace::{CONCURRENT_RELOCATIONS_MAX, FAILURES_MAX, WORK_PER_PLAN, plan_delay};
use gantry_scheduler::{ConsolidationOptions, PlannedRelocation, StayReason, is_stable};
use gantry_state::{Change, Key, Object, Op, State};

use super::round::{Round, affects_plans};
use crate::writes;

/// How many of the next moves a round looks at. The first ones may have to wait for their services.
const LOOKAHEAD: usize = 32;

/// Empties nodes. It exists only while a policy or a run asks for that.
#[derive(Debug, Default)]
pub(super) struct Consolidator {
    goal: Goal,
    /// Nothing has changed since the last complete plan.
    is_settled: bool,
    /// The monotonic time since which the policy waits to plan.
    waiting_since: Option<DurationMs>,
    /// The moves of the current plan that have not started.
    queue: Vec<PlannedRelocation>,
    /// The nodes that the current plan is to empty.
    emptying: BTreeSet<NodeId>,
    /// The nodes that any plan was to empty, from which a run's progress follows.
    sources: BTreeSet<NodeId>,
    /// The nodes that incomplete plans have examined.
    examined: BTreeSet<NodeId>,
    failures: u32,
}

/// What the settings ask for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Goal {
    /// When the active run was requested.
    run: Option<Timestamp>,
    headroom: u32,
}

impl Consolidator {
    /// Returns a consolidator if the settings ask for one.
    pub(super) fn new(cluster: &ClusterRecord) -> Option<Self> {
        let settings = &cluster.config.consolidation;
        let goal = Goal {
            run: settings.active_run().map(|run| run.requested_at),
            headroom: settings.active_run().map_or(settings.headroom, |run| run.headroom),
        };
        settings.is_active().then(|| Self {
            goal,
            ..Self::default()
        })
    }

    /// Processes a change. One of the settings may create, replace or remove the consolidator.
    pub(super) fn on_change(current: &mut Option<Self>, change: &Change) {
        if let Some(Object::Cluster(cluster)) = change.after.as_deref() {
            let wanted = Self::new(cluster);
            if wanted.as_ref().map(|new| new.goal) != current.as_ref().map(|old| old.goal) {
                *current = wanted;
            }
        }
        if let Some(consolidator) = current {
            consolidator.is_settled &= !affects_plans(&change.key);
        }
    }

    pub(super) const fn is_run(&self) -> bool {
        self.goal.run.is_some()
    }

    pub(super) const fn has_work(&self) -> bool {
        !self.is_settled || self.is_run()
    }

    /// Starts up to `relocations_max` moves. The policy plans once `delay` has passed since a change.
    pub(super) fn decide(&mut self, round: &mut Round<'_>, relocations_max: usize, delay: DurationMs) {
        let moving = round
            .state
            .replicas_in_transition()
            .filter(|replica| round.is_relocating(replica, RelocationCause::Consolidation));
        let moving: Vec<NodeId> = moving.filter_map(|replica| replica.node).collect();
        self.sources.extend(&moving);
        if moving.is_empty() && self.queue.is_empty() {
            self.finish_plan(round.state);
            if self.is_run() && self.failures == FAILURES_MAX {
                self.is_settled = true;
            } else if self.check_delay(round.clocks.monotonic, delay) {
                self.plan(round);
            }
        }
        self.start_relocations(
            round,
            relocations_max.min(CONCURRENT_RELOCATIONS_MAX.saturating_sub(moving.len())),
        );
        if relocations_max > 0 && moving.is_empty() && round.moved.is_empty() {
            // Their services have become unstable for another reason, which may last.
            self.queue.clear();
        }
        self.record_progress(round);
    }

    fn finish_plan(&mut self, state: &State) {
        let emptying = std::mem::take(&mut self.emptying);
        if emptying.iter().any(|node| is_empty(state, *node)) {
            self.failures = 0;
        } else if !emptying.is_empty() {
            self.failures = FAILURES_MAX.min(self.failures + 1);
        }
    }

    /// Starts the wait for the next plan if necessary, and returns whether it is over.
    fn check_delay(&mut self, monotonic: DurationMs, delay: DurationMs) -> bool {
        let waited = monotonic.saturating_sub(*self.waiting_since.get_or_insert(monotonic));
        self.is_run() || !self.examined.is_empty() || waited >= plan_delay(delay, self.failures)
    }

    fn plan(&mut self, round: &mut Round<'_>) {
        let options = ConsolidationOptions {
            headroom: self.goal.headroom,
            work_max: WORK_PER_PLAN,
            examined: std::mem::take(&mut self.examined),
        };
        let plan = round
            .cache
            .plan_consolidation(&options, &mut round.residents, round.clocks.now);
        let is_complete = plan.staying.values().all(|reason| *reason != StayReason::NotExamined);
        if !is_complete {
            let staying = plan
                .staying
                .iter()
                .filter(|(_, reason)| **reason != StayReason::NotExamined);
            self.examined = options.examined;
            self.examined.extend(staying.map(|(node, _)| node).chain(&plan.emptied));
        }
        self.is_settled = is_complete && plan.moves.is_empty();
        self.waiting_since = None;
        self.sources.extend(&plan.emptied);
        self.emptying = plan.emptied.into_iter().collect();
        self.queue = plan.moves;
    }

    /// Starts the next moves whose services are stable. If one is no longer possible, the other replicas of its node stay too.
    fn start_relocations(&mut self, round: &mut Round<'_>, relocations_max: usize) {
        let state = round.state;
        let mut abandoned = BTreeSet::new();
        let mut started = BTreeSet::new();
        for planned in self.queue.iter().take(LOOKAHEAD) {
            let service = planned.request.service;
            let must_wait = round.moved.len() >= relocations_max
                || round.moved.contains(&service)
                || state.service(service).is_some_and(|service| !is_stable(state, service));
            if must_wait || abandoned.contains(&planned.from) {
                continue;
            }
            if let Some(replica) = state.replica(planned.request.replica)
                && round
                    .cache
                    .confirm_consolidation(planned, &mut round.residents, round.clocks.now)
            {
                let reason = format!(
                    "moving to {} helps to empty {}",
                    state.node_name(planned.to),
                    state.node_name(planned.from)
                );
                round.start(
                    replica,
                    RelocationRequest::new(RelocationCause::Consolidation, reason).with_target(planned.to),
                );
                started.insert(replica.id);
            } else {
                abandoned.insert(planned.from);
            }
        }
        self.queue
            .retain(|planned| !started.contains(&planned.request.replica) && !abandoned.contains(&planned.from));
    }

    /// Stores the progress of the active run, if it has changed.
    fn record_progress(&self, round: &mut Round<'_>) {
        let state = round.state;
        let Some(cluster) = state.cluster() else { return };
        let Some(before) = cluster.config.consolidation.active_run() else {
            return;
        };
        let sources = self.sources.union(&before.emptied).copied();
        let after = ConsolidationRun {
            moves: before
                .moves
                .saturating_add(u32::try_from(round.moved.len()).unwrap_or(u32::MAX)),
            emptied: sources.filter(|node| is_empty(state, *node)).collect(),
            is_finished: self.is_settled,
            ..*before
        };
        if after != *before {
            let mut cluster = cluster.clone();
            cluster.config.consolidation.run = Some(after);
            round
                .writes
                .push((writes::unchanged(state, Key::Cluster), vec![Op::put(cluster)]));
        }
    }
}

/// Whether the node runs only global replicas.
fn is_empty(state: &State, node: NodeId) -> bool {
    !state
        .replicas_on(node)
        .any(|replica| replica.holds_resources() && replica.slot.index().is_some())
}
