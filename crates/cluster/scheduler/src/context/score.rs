//! Scores feasible nodes.
//!
//! The criteria, in order: the service has not been failing on the node; the node has not just rejected this slot; the
//! node has the slot's volumes; measured usage leaves room for the replica; the highest affinity score; an even topology
//! spread; the lowest [`Shortage`] of memory; the fewest replicas of the
//! service, in steps of a tenth of its size; the least allocated or best-packed node, depending on the strategy, or the
//! lowest [load](crate::load) if nothing is reserved; the fewest replicas overall; the lowest ID.
//!
//! The best-packed node is the one with the lowest [`PackingRank`], then the best [`Economy`], and then the lowest [cost](crate::packing).

use gantry_model::spec::Strategy;
use gantry_model::{ByteSize, DurationMs, NodeId};

use crate::NodeIx;
use crate::context::SchedulingContext;
use crate::counts::NodeCount;
use crate::fragmentation::DeviceImpact;
use crate::load::{Estimate, Shortage};
use crate::node_usage::{HotFields, Occupancy};
use crate::nodes::Nodes;
use crate::packing::{AHEAD_COST, Economy};
use crate::reservation::Reservation;
use crate::topology::DomainIx;
use crate::vacancy::Vacancy;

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

/// Costs are clamped to plus or minus this value, so that they fit in 32 bits.
const COST_MAX: f64 = 4.0;

/// Added fragmentation is clamped to plus or minus this value, about 40 devices, so that it fits in 13 bits.
const FRAGMENTATION_MAX: i32 = 4095;

/// Node sizes are compared by the exponent and this many bits of the mantissa, because equal machines report slightly different sizes.
const SIZE_PRECISION_BITS: u32 = 3;

/// The criteria of bin packing that outweigh any cost. Lower is better. In order:
///
/// 1. The node has no free devices that the replica does not need.
/// 2. The replica adds the least [fragmentation](crate::fragmentation) of devices.
/// 3. The node is not spare, which means idle and not needed.
/// 4. The node has the fewest free devices, which leaves large sets of them for large replicas.
/// 5. If the node is spare, it is not empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PackingRank(u32);

impl PackingRank {
    /// `spare` is the occupancy of a spare node.
    #[inline]
    fn new(impact: DeviceImpact, spare: Option<Occupancy>, devices_free: u16) -> Self {
        let fragmentation = impact.fragmentation.clamp(-FRAGMENTATION_MAX, FRAGMENTATION_MAX) + FRAGMENTATION_MAX;
        Self(
            u32::from(impact.has_unwanted) << 31
                | fragmentation.unsigned_abs() << 18
                | u32::from(spare.is_some()) << 17
                | u32::from(devices_free) << 1
                | u32::from(spare == Some(Occupancy::Empty)),
        )
    }
}

/// The coarse part of a node's score, shared by many nodes. Lower is better. Constant while a service's replicas are
/// placed, except for [`SHORT_OF_MEMORY`].
pub(crate) type Tier = u64;

/// The bit of a tier for a node with a measured [`Shortage`].
const SHORT_OF_MEMORY: Tier = 1 << 60;

/// A node's sort key within its tier and domain. Compared field by field; lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeKey {
    pub(crate) shortage: Shortage,
    /// Replicas of the service, in steps: this revision in the upper 16 bits, all revisions in the lower.
    pub(crate) level: u32,
    /// Keeps replicas that reserve only CPU from being packed beyond their memory limits.
    exceeds_limits: bool,
    rank: PackingRank,
    economy: Economy,
    cost: u32,
    pub(crate) replicas: u32,
    id: NodeId,
    pub(crate) node: NodeIx,
}

impl NodeKey {
    /// Whether the node outranks every spare node of its tier and domain, for a replica without devices.
    pub(crate) fn beats_spare(self, nodes: &Nodes) -> bool {
        let least_impact = DeviceImpact {
            has_unwanted: nodes.idle().next().is_some_and(|first| first.devices_free > 0),
            fragmentation: 0,
        };
        self.shortage == Shortage::NONE
            && !self.exceeds_limits
            && self.level == 0
            && self.rank < PackingRank::new(least_impact, Some(Occupancy::Unreserved), 0)
    }
}

/// The packing cost of a spare node. A cluster has many of the same size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpareCost {
    /// Free millicores and bytes, and whether the node has the image.
    inputs: (u64, u64, bool),
    cost: u32,
}

/// A feasible node with its score.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) tier: Tier,
    pub(crate) leaf: DomainIx,
    pub(crate) key: NodeKey,
}

impl Candidate {
    /// `tier` is the result of [`SchedulingContext::tier`].
    #[inline]
    pub(crate) const fn new(tier: Tier, leaf: DomainIx, key: NodeKey) -> Self {
        let tier = if key.shortage.is_measured() {
            tier | SHORT_OF_MEMORY
        } else {
            tier
        };
        Self { tier, leaf, key }
    }
}

/// Scoring parameters that depend only on the service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScoringParams {
    pub(crate) strategy: Strategy,
    /// Replicas of the service on one node that count as one step.
    pub(crate) share: u32,
    /// Whether the service reserves anything that its strategy scores.
    pub(crate) weighted: bool,
}

impl ScoringParams {
    /// `replicas` is the service's desired replica count.
    pub(crate) fn new(strategy: Strategy, replicas: u32, reservation: &Reservation) -> Self {
        let weighted = match strategy {
            Strategy::Binpack => reservation.is_packable(),
            Strategy::Spread => reservation.has_weight(),
        };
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

    fn level(self, count: NodeCount) -> u32 {
        if count.all == 0 {
            return 0;
        }
        let steps = |count: u32| (count / self.share).min(u16::MAX.into());
        steps(count.same) << 16 | steps(count.all)
    }
}

impl SchedulingContext<'_> {
    /// Ranks a node within its tier and domain.
    pub(crate) fn key(&self, node: NodeIx, nodes: &Nodes) -> NodeKey {
        self.key_in_scan(node, nodes, &mut None)
    }

    /// Like [`Self::key`], but reuses the cost of the scan's previous spare node.
    #[inline(always)]
    pub(crate) fn key_in_scan(&self, node: NodeIx, nodes: &Nodes, last_spare: &mut Option<SpareCost>) -> NodeKey {
        let hot = &nodes.hot()[node as usize];
        let has_image = self.has_image(node);
        let pull_penalty = if has_image || self.scale.weighted {
            0
        } else {
            IMAGE_BONUS_REPLICAS
        };
        let (rank, cost) = match (self.scale.weighted, self.scale.strategy) {
            (false, _) if self.vacancy.keeps_empty(hot) => (
                PackingRank::default(),
                self.load_after(hot, 0.0).max(Vacancy::LOAD.to_bits()),
            ),
            (true, Strategy::Spread) if self.vacancy.keeps_empty(hot) => (PackingRank::default(), FULL),
            (false, _) => (PackingRank::default(), self.load_after(hot, pull_penalty as f32)),
            (true, Strategy::Spread) => (PackingRank::default(), utilization(hot, &self.reservation)),
            (true, Strategy::Binpack) => self.packing(node, nodes, has_image, last_spare),
        };
        let count = self.count(node);
        let estimate = self.reservation.expected();
        NodeKey {
            shortage: self.shortage(hot, estimate, count.same),
            level: self.scale.level(count),
            exceeds_limits: self.scale.weighted && hot.load.exceeds_limits(estimate, ByteSize(hot.memory_free)),
            rank,
            economy: self.economy(node, hot),
            cost,
            replicas: hot.replicas.saturating_add(pull_penalty),
            id: NodeId(hot.id),
            node,
        }
    }

    /// Free devices have their own order, which leaves the largest nodes to the largest replicas.
    #[inline]
    fn economy(&self, node: NodeIx, hot: &HotFields) -> Economy {
        if !self.scale.packs() || hot.devices_free > 0 {
            Economy::default()
        } else if hot.occupancy != Occupancy::InUse && self.fresh.kept.contains(&node) {
            Economy::LAST
        } else {
            self.demand.economy(hot)
        }
    }

    /// Returns the shortage of a node that gets this replica and has `siblings` of its revision.
    #[inline]
    fn shortage(&self, hot: &HotFields, estimate: Estimate, siblings: u32) -> Shortage {
        let unreserved = ByteSize(hot.memory_free.saturating_sub(self.reservation.memory.0));
        if let Some(measured) = hot.load.measured_shortage(estimate, unreserved) {
            return measured;
        }
        // A default is no reason to pack less tightly.
        let guess_mib = match self.scale.weighted {
            true => estimate.limit_mib(),
            false => estimate.guess_mib(),
        };
        if siblings == 0 || guess_mib == 0 {
            return Shortage::NONE;
        }
        let size = ByteSize(hot.memory_allocated.saturating_add(hot.memory_free));
        hot.load.possible_shortage(guess_mib.saturating_mul(siblings + 1), size)
    }

    /// Scores the node's load with this replica and a penalty, in replicas of the default size.
    #[inline]
    pub(crate) fn load_after(&self, hot: &HotFields, penalty: f32) -> u32 {
        let estimate = self.reservation.expected();
        hot.load
            .with(1.0, estimate)
            .with(penalty, Estimate::default())
            .score(estimate)
    }

    /// Returns the node's rank and cost for bin packing.
    #[inline]
    fn packing(
        &self,
        node: NodeIx,
        nodes: &Nodes,
        has_image: bool,
        last_spare: &mut Option<SpareCost>,
    ) -> (PackingRank, u32) {
        let hot = &nodes.hot()[node as usize];
        let is_idle = hot.occupancy != Occupancy::InUse;
        let is_ahead = is_idle && self.fresh.ahead.binary_search(&node).is_ok();
        let is_spare = is_idle && !is_ahead && self.fresh.needed.binary_search(&node).is_err();
        let rank = PackingRank::new(
            self.device_impact(node, nodes),
            is_spare.then_some(hot.occupancy),
            hot.devices_free,
        );
        if !is_spare {
            return (
                rank,
                self.packing_cost(hot, has_image, if is_ahead { AHEAD_COST } else { 0.0 }),
            );
        }
        if hot.devices_free > 0 {
            // The largest node often has the lowest cost, but may be the only one that fits a large replica with devices.
            return (rank, coarse_size(hot) << 1 | u32::from(!has_image));
        }
        let inputs = (hot.cpu_free, hot.memory_free, has_image);
        let cost = match *last_spare {
            Some(last) if last.inputs == inputs => last.cost,
            Some(_) | None => self.packing_cost(hot, has_image, 0.0),
        };
        *last_spare = Some(SpareCost { inputs, cost });
        (rank, cost)
    }

    #[inline]
    fn packing_cost(&self, hot: &HotFields, has_image: bool, opening_cost: f64) -> u32 {
        let bonus = if has_image {
            FULL * IMAGE_BONUS_PERMILLE / 1000
        } else {
            0
        };
        let full = (fullness(hot, &self.reservation) + bonus).min(FULL);
        let cost = self.demand.cost(hot, &self.reservation) + opening_cost;
        let cost = (cost.clamp(-COST_MAX, COST_MAX) + COST_MAX) * COST_SCALE;
        cost as u32 + (FULL - full)
    }

    #[inline]
    fn device_impact(&self, node: NodeIx, nodes: &Nodes) -> DeviceImpact {
        let hot = &nodes.hot()[node as usize];
        if hot.devices_free > 0
            && let Some(used) = nodes.get(node)
        {
            return self
                .devices
                .impact(&used.devices.pools, (hot.cpu_free as f64, hot.memory_free as f64));
        }
        DeviceImpact::default()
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
    tier & (SHORT_OF_MEMORY - 1)
}

/// Whether the service keeps failing on the node, or the node rejected the slot.
pub(crate) const fn is_avoided(tier: Tier) -> bool {
    tier >> 62 != 0
}

/// The tier of a node to which no preference or penalty applies.
const PLAIN_TIER: Tier = 1 << 61 | AFFINITY_ZERO;

/// Returns the node's utilization after placement: the mean of CPU and memory.
pub(crate) fn utilization(hot: &HotFields, reservation: &Reservation) -> u32 {
    let cpu = (hot.cpu_allocated + reservation.cpu.0) as f64 / (hot.cpu_allocated + hot.cpu_free).max(1) as f64;
    let memory =
        (hot.memory_allocated + reservation.memory.0) as f64 / (hot.memory_allocated + hot.memory_free).max(1) as f64;
    ((cpu + memory) * 0.5 * f64::from(FULL)) as u32
}

/// Like [`utilization`], for the part of the node that global replicas leave.
#[inline]
fn fullness(hot: &HotFields, reservation: &Reservation) -> u32 {
    let cpu_left = (hot.cpu_free as f64 - reservation.cpu.0 as f64) * hot.cpu_scale;
    let memory_left = (hot.memory_free as f64 - reservation.memory.0 as f64) * hot.memory_scale;
    (((1.0 - (cpu_left + memory_left) * 0.5) * f64::from(FULL)) as u32).min(FULL)
}

/// Returns a number that grows with the product of the node's free CPU and memory.
fn coarse_size(hot: &HotFields) -> u32 {
    (hot.cpu_free as f32 * hot.memory_free as f32).to_bits() >> (f32::MANTISSA_DIGITS - 1 - SIZE_PRECISION_BITS)
}
