//! Continuous consolidation on the virtual clock, in the steps of the leader's `tasks/rebalance/consolidation.rs` and at its default pace.

use std::collections::{BTreeSet, VecDeque};

use gantry_model::spec::Rebalance;
use gantry_model::{DurationMs, NodeId};
use gantry_scheduler::pace::{
    CONCURRENT_RELOCATIONS_MAX, RATE_WINDOW, RateLimit, WORK_PER_PLAN, plan_delay, rate_limit,
};
use gantry_scheduler::{ConsolidationOptions, PlannedRelocation, StayReason};

use super::ledger::Ledger;
use super::replicas::{Replicas, index_of};
use crate::NOW;

const PACE: RateLimit = rate_limit(Rebalance::Conservative);

/// The assumed time for a successor to become ready and for its predecessor to exit.
const MOVE_SECONDS: u64 = 30;

/// All times are seconds of the ledger's clock.
#[derive(Default)]
pub struct Consolidator {
    /// Nothing has changed since a complete plan without moves.
    pub is_settled: bool,
    waiting_since: Option<u64>,
    queue: VecDeque<PlannedRelocation>,
    /// The end and the pod of each move in progress.
    moving: VecDeque<(u64, usize)>,
    /// The starts of the moves that count against the rate limit.
    recent: Vec<u64>,
    emptying: Vec<NodeId>,
    /// The nodes that incomplete plans have examined.
    examined: BTreeSet<NodeId>,
    failures: u32,
}

impl Consolidator {
    /// Does what the leader does once per second.
    pub fn run_round(&mut self, replicas: &mut Replicas, ledger: &mut Ledger) {
        while let Some(&(end, pod)) = self.moving.front()
            && end <= ledger.now
        {
            self.moving.pop_front();
            replicas.finish_move(ledger, pod);
        }
        if self.moving.is_empty() && self.queue.is_empty() {
            self.finish_plan(ledger);
            let waited = DurationMs::secs(ledger.now - *self.waiting_since.get_or_insert(ledger.now));
            if !self.examined.is_empty() || waited >= plan_delay(PACE.settled, self.failures) {
                self.plan(replicas);
            }
        }
        self.start_relocations(replicas, ledger);
    }

    fn finish_plan(&mut self, ledger: &Ledger) {
        if self.emptying.iter().any(|node| ledger.pods_on[index_of(*node)] == 0) {
            self.failures = 0;
        } else if !self.emptying.is_empty() {
            self.failures += 1;
        }
        self.emptying.clear();
    }

    fn plan(&mut self, replicas: &mut Replicas) {
        let mut options = ConsolidationOptions::new(0);
        options.work_max = WORK_PER_PLAN;
        options.examined = std::mem::take(&mut self.examined);
        let mut plan = replicas
            .cache
            .plan_consolidation(&options, &mut replicas.residents, NOW);
        let is_complete = plan.staying.values().all(|reason| *reason != StayReason::NotExamined);
        if !is_complete {
            plan.staying.retain(|_, reason| *reason != StayReason::NotExamined);
            self.examined = options.examined;
            self.examined.extend(plan.staying.keys().chain(&plan.emptied));
        }
        self.is_settled = is_complete && plan.moves.is_empty();
        self.waiting_since = None;
        self.emptying = plan.emptied;
        self.queue = plan.moves.into();
    }

    /// Starts the next moves. If one is no longer possible, the other pods of its node stay too.
    fn start_relocations(&mut self, replicas: &mut Replicas, ledger: &mut Ledger) {
        self.recent
            .retain(|start| DurationMs::secs(ledger.now - start) < RATE_WINDOW);
        while self.recent.len() < PACE.moves
            && self.moving.len() < CONCURRENT_RELOCATIONS_MAX
            && let Some(planned) = self.queue.pop_front()
        {
            if replicas
                .cache
                .confirm_consolidation(&planned, &mut replicas.residents, NOW)
            {
                let pod = replicas.start_move(ledger, &planned);
                self.moving.push_back((ledger.now + MOVE_SECONDS, pod));
                self.recent.push(ledger.now);
            } else {
                self.queue.retain(|other| other.from != planned.from);
            }
        }
    }
}
