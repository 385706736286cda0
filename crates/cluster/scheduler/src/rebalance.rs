//! Finds a better node for a running replica, for example after a node has joined.
//!
//! The replica is scored as if it were being rescheduled, using only criteria that do not depend on other services:
//! node affinity, spread over topology domains and nodes, and load under the spread strategy.
//!
//! **Invariant:** rebalancing terminates: each move evens out the service's replica counts or, with equal counts, the
//! node load, or satisfies more preferences. Services with service affinity rules are skipped, since two of them could
//! chase each other.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Replica;
use gantry_model::spec::{Rebalance, Strategy};
use gantry_model::{NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_state::State;

use crate::context::SchedulingContext;
use crate::context::score::{Candidate, FULL, affinity_part, is_avoided, utilization};
use crate::queue::best_of;
use crate::reservation::Reservation;
use crate::vacancy::Vacancy;
use crate::{NodeIx, SchedulerCache};

/// The target's load after a move must be this many thousandths below the source's load before it.
const LOAD_MARGIN_PERMILLE: u32 = 100;

/// That margin for a replica without reservations, in replicas of the default size. Nearly equal nodes then behave as equal ones.
const LOAD_MARGIN_REPLICAS: f32 = 0.5;

/// A node to move a replica to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebalanceTarget {
    /// The target node.
    pub node: NodeId,
    /// Human-readable reason, such as `gamma runs 0 of its replicas, alpha 2`.
    pub reason: String,
    /// Whether only the load of the nodes speaks for the move, which the moves of other services change.
    pub is_for_load: bool,
}

/// Why the target is better.
enum RebalanceReason {
    Affinity,
    TopologySpread,
    NodeSpread,
    Load,
}

impl SchedulerCache {
    /// Returns a better node with enough free capacity for the replica, if there is one.
    #[must_use]
    pub fn rebalance_target(&mut self, replica: &Replica, how: Rebalance, now: Timestamp) -> Option<RebalanceTarget> {
        let request = self.reschedule_request(replica).filter(|_| how != Rebalance::Off)?;
        let home = self.nodes.number(replica.node?)?;
        let mut ctx = self.prepare(&request, now);
        let on_source = ctx.count(home).all;
        if !ctx.affinity_terms.is_empty() || on_source == 0 {
            return None;
        }
        ctx.remove_replica(home);
        let here = self.candidate_at(&ctx, home)?;
        let mut others = self.candidates(&ctx);
        others.retain(|candidate| candidate.key.node != home && !is_avoided(candidate.tier));
        others.retain(|candidate| !candidate.key.shortage.is_measured() && candidate.key.shortage <= here.key.shortage);
        let groups = self.groups(&ctx);
        let there = best_of(&others, &groups)?;
        let around = |candidate: &Candidate| groups.levels_of(candidate.leaf);
        let affinity = affinity_part(there.tier).cmp(&affinity_part(here.tier));
        let spread = around(&there).cmp(&around(&here));
        let eager = how == Rebalance::Aggressive;
        let gain = match (affinity, spread, there.key.level.cmp(&here.key.level)) {
            (Ordering::Greater, ..) => return None,
            (Ordering::Less, ..) if eager => RebalanceReason::Affinity,
            (_, Ordering::Less, _) => RebalanceReason::TopologySpread,
            (_, Ordering::Equal, Ordering::Less) => RebalanceReason::NodeSpread,
            (Ordering::Equal, Ordering::Equal, Ordering::Equal) if eager => self
                .is_less_loaded(&ctx, there.key.node, home)
                .then_some(RebalanceReason::Load)?,
            (Ordering::Less | Ordering::Equal, ..) => return None,
        };
        let from = self.nodes.get(home)?;
        let to = self.nodes.get(there.key.node)?;
        let old = from.name();
        let new = to.name();
        let others = ctx.count(there.key.node).all;
        Some(RebalanceTarget {
            node: to.id,
            is_for_load: matches!(gain, RebalanceReason::Load),
            reason: match gain {
                RebalanceReason::Affinity => format!("{new} matches more of its node preferences than {old}"),
                RebalanceReason::TopologySpread => {
                    format!("the topology domain of {new} has fewer of its replicas than that of {old}")
                }
                RebalanceReason::NodeSpread => format!("{new} runs {others} of its replicas, {old} {on_source}"),
                RebalanceReason::Load => format!("{new} is less loaded than {old}"),
            },
        })
    }

    /// Returns the best other node for a running replica among those for which `has_room` holds.
    #[must_use]
    pub fn relief_target(
        &mut self,
        replica: &Replica,
        now: Timestamp,
        has_room: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let request = self.reschedule_request(replica)?;
        let home = self.nodes.number(replica.node?)?;
        let ctx = self.prepare(&request, now);
        let mut others = self.candidates(&ctx);
        others.retain(|candidate| {
            let node = candidate.key.node;
            node != home && !is_avoided(candidate.tier) && self.nodes.get(node).is_some_and(|used| has_room(used.id))
        });
        let best = best_of(&others, &self.groups(&ctx))?;
        Some(self.nodes.get(best.key.node)?.id)
    }

    /// Returns the replicas that may not leave a node, because the affinity of another one there requires their service, and they are
    /// its last.
    #[must_use]
    pub fn required_replicas(&self, state: &State, node: NodeId) -> BTreeSet<ReplicaId> {
        let mut staying: BTreeMap<ServiceId, Vec<&Replica>> = BTreeMap::new();
        for replica in state.replicas_on(node) {
            if replica.is_active() && replica.relocation().is_none() {
                staying.entry(replica.service).or_default().push(replica);
            }
        }
        let mut required = BTreeSet::new();
        for request in staying
            .values()
            .filter_map(|replicas| self.reschedule_request(replicas[0]))
        {
            for service in self.exempt_services(&request) {
                if service != request.service
                    && let Some([last]) = staying.get(&service).map(Vec::as_slice)
                {
                    required.insert(last.id);
                }
            }
        }
        required
    }

    /// Whether moving the replica would even out the load. Always false for weighted binpack scoring.
    fn is_less_loaded(&self, ctx: &SchedulingContext<'_>, there: NodeIx, home: NodeIx) -> bool {
        let hot = self.nodes.hot();
        let (Some(there), Some(home)) = (hot.get(there as usize), hot.get(home as usize)) else {
            return false;
        };
        // Evening out the load is the opposite of consolidating.
        if self.vacancy == Vacancy::All || self.vacancy.keeps_empty(there) {
            return false;
        }
        match (ctx.scale.weighted, ctx.scale.strategy) {
            (false, _) => ctx.load_after(there, LOAD_MARGIN_REPLICAS) < home.load.score(ctx.reservation.expected()),
            (true, Strategy::Binpack) => false,
            (true, Strategy::Spread) => {
                let margin = FULL / 1000 * LOAD_MARGIN_PERMILLE;
                utilization(there, &ctx.reservation) + margin < utilization(home, &Reservation::default())
            }
        }
    }
}
