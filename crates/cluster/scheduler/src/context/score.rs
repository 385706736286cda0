//! Scores feasible nodes.
//!
//! The criteria, in order: the service has not been failing on the node; the node has not just rejected this slot; the
//! node has the slot's volumes; the highest affinity score; an even topology spread; the fewest replicas of the
//! service, in steps of a tenth of its size; the least allocated or best-packed node, depending on the strategy; the
//! fewest replicas overall; the lowest ID. [`crate::packing`] defines the packing cost.

use gantry_model::spec::Strategy;
use gantry_model::{DurationMs, NodeId};

use crate::NodeIx;
use crate::context::SchedulingContext;
use crate::counts::NodeCount;
use crate::node_usage::HotFields;
use crate::packing::AHEAD_COST;
use crate::reservation::Reservation;
use crate::topology::DomainIx;

/// Failures of a service on a node within [`FAILURE_WINDOW`] that put the node last, as in Swarm.
pub const FAILURES_MAX: u32 = 5;
/// How long a failure counts, as in Swarm.
pub const FAILURE_WINDOW: DurationMs = DurationMs::secs(5 * 60);

/// A packed service keeps at most one in this many of its replicas on one node, as long as there are other nodes.
const SHARES: u32 = 10;

/// Image locality bonus, in replicas, for services without reservations.
const IMAGE_BONUS_REPLICAS: u32 = 2;

/// Image locality bonus, in thousandths of the utilization scale.
const IMAGE_BONUS_PERMILLE: u32 = 20;

/// The fixed-point value of 100% utilization.
pub(crate) const FULL: u32 = 1 << 20;

/// A packing cost of 1 on that scale. The difference between an empty and a full node equals a cost of 0.01.
const COST_SCALE: f64 = 100.0 * FULL as f64;

/// Costs are clamped to plus or minus this value, so that they stay below [`SPARE_NODE_PENALTY`].
const COST_MAX: f64 = 4.0;

/// Penalty for an empty node that is not needed.
const SPARE_NODE_PENALTY: u32 = 1 << 30;

/// The coarse part of a node's score, shared by many nodes. Lower is better. Constant while a service's replicas are
/// placed.
pub(crate) type Tier = u64;

/// A node's sort key within its tier and domain. Compared field by field; lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeKey {
    /// Replicas of the service, in steps: this revision in the upper 32 bits, all revisions in the lower.
    pub(crate) level: u64,
    packing: u32,
    pub(crate) replicas: u32,
    id: NodeId,
    pub(crate) node: NodeIx,
}

impl NodeKey {
    /// Whether the node outranks every unneeded empty node of its tier and domain.
    pub(crate) const fn beats_spare(self) -> bool {
        self.level == 0 && self.packing < SPARE_NODE_PENALTY
    }
}

/// A feasible node with its score.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) tier: Tier,
    pub(crate) leaf: DomainIx,
    pub(crate) key: NodeKey,
}

/// Scoring parameters that depend only on the service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScoringParams {
    pub(crate) strategy: Strategy,
    /// Replicas of the service on one node that count as one step.
    pub(crate) share: u32,
    /// Whether the service reserves CPU or memory.
    pub(crate) weighted: bool,
}

impl ScoringParams {
    /// `replicas` is the service's desired replica count.
    pub(crate) fn new(strategy: Strategy, replicas: u32, reservation: &Reservation) -> Self {
        let weighted = reservation.has_weight();
        let packed = weighted && strategy == Strategy::Binpack;
        Self {
            strategy,
            share: if packed { replicas.div_ceil(SHARES).max(1) } else { 1 },
            weighted,
        }
    }

    /// Whether the service is bin-packed.
    pub(crate) fn packs(self) -> bool {
        self.weighted && self.strategy == Strategy::Binpack
    }

    fn level(self, count: NodeCount) -> u64 {
        if count.all == 0 {
            return 0;
        }
        let steps = |count: u32| u64::from(count / self.share);
        steps(count.same) << 32 | steps(count.all)
    }
}

impl SchedulingContext<'_> {
    /// Ranks a node within its tier and domain.
    #[inline]
    pub(crate) fn key(&self, node: NodeIx, hot: &HotFields) -> NodeKey {
        let has_image = self.has_image(node);
        let (packing, pull_penalty) = match (self.scale.weighted, self.scale.strategy) {
            (false, _) if has_image => (0, 0),
            (false, _) => (0, IMAGE_BONUS_REPLICAS),
            (true, Strategy::Spread) => (utilization(hot, &self.reservation), 0),
            (true, Strategy::Binpack) => (self.packing(node, hot, has_image), 0),
        };
        NodeKey {
            level: self.scale.level(self.count(node)),
            packing,
            replicas: hot.replicas.saturating_add(pull_penalty),
            id: NodeId(hot.id),
            node,
        }
    }

    fn packing(&self, node: NodeIx, hot: &HotFields, has_image: bool) -> u32 {
        let bonus = if has_image {
            FULL * IMAGE_BONUS_PERMILLE / 1000
        } else {
            0
        };
        let full = (utilization(hot, &self.reservation) + bonus).min(FULL);
        let is_among = |nodes: &[NodeIx]| hot.replicas == 0 && nodes.binary_search(&node).is_ok();
        let is_ahead = is_among(&self.fresh.ahead);
        let is_spare = hot.replicas == 0 && !is_ahead && !is_among(&self.fresh.needed);
        let cost = self.demand.cost(hot, &self.reservation) + if is_ahead { AHEAD_COST } else { 0.0 };
        let cost = (cost.clamp(-COST_MAX, COST_MAX) + COST_MAX) * COST_SCALE;
        u32::from(is_spare) * SPARE_NODE_PENALTY + cost as u32 + (FULL - full)
    }

    /// Returns the node's tier, which takes precedence over topology spread.
    #[inline]
    pub(crate) fn tier(&self, node: NodeIx, affinity: i32) -> Tier {
        if self.is_plain && affinity == 0 {
            return PLAIN_TIER;
        }
        let weights = self.affinity_terms.iter().map(|term| term.weight(node));
        let affinity = i64::from(affinity).saturating_add(weights.map(i64::from).sum());
        let from_best = AFFINITY_ZERO.saturating_sub_signed(affinity.clamp(-AFFINITY_LIMIT, AFFINITY_LIMIT));
        let has_volume = self.volumes_on.binary_search(&node).is_ok();
        u64::from(self.failing.binary_search(&node).is_ok()) << 63
            | u64::from(self.avoid.contains(&node)) << 62
            | u64::from(!has_volume) << 61
            | from_best
    }
}

const AFFINITY_LIMIT: i64 = 1 << 40;
const AFFINITY_ZERO: u64 = 1 << 41;

/// Returns the affinity part of a tier. Lower is better.
pub(crate) const fn affinity_part(tier: Tier) -> u64 {
    tier & ((1 << 61) - 1)
}

/// Whether the service keeps failing on the node, or the node rejected the slot.
pub(crate) const fn is_avoided(tier: Tier) -> bool {
    tier >> 62 != 0
}

/// The tier of a node to which no preference or penalty applies.
const PLAIN_TIER: Tier = 1 << 61 | AFFINITY_ZERO;

/// Returns the node's utilization after placement: the mean of CPU and memory.
pub(crate) fn utilization(hot: &HotFields, reservation: &Reservation) -> u32 {
    let cpu = (hot.cpu_allocated + reservation.cpu.0) as f64 * hot.cpu_scale;
    let memory = (hot.memory_allocated + reservation.memory.0) as f64 * hot.memory_scale;
    ((cpu + memory) * 0.5 * f64::from(FULL)) as u32
}
