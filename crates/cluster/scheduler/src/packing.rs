//! The cost function for bin packing.
//!
//! A node with full memory and idle CPU strands that CPU. The cost of a placement is the increase in stranded
//! resources, relative to the CPU-to-memory ratio of the cluster's demand (fragmentation gradient descent; Weng et al.,
//! USENIX ATC 2023). If nothing is stranded, the fullest node wins, which keeps an application on few nodes.
//! So it does while more nodes are in use than the demand needs: lightly used nodes strand little, so they would never drain.
//!
//! Global replicas only make their nodes smaller: a node is idle until another replica reserves something on it.
//! Idle nodes are used when nothing else fits, or when the batch as a whole requires them. A large cluster also opens
//! some early instead of filling others with replicas of one shape, so that complementary shapes can be packed with
//! them later. If there is a backlog, a fraction of the nodes that it will need is available at no cost.
//!
//! The weights were tuned on the mixes of `examples/scale`, with different seeds from those it measures.

use gantry_model::spec::ServiceSpec;

use crate::node_usage::HotFields;
use crate::nodes::Capacity;
use crate::reservation::{Reservation, is_global};

/// Weight of a surplus of the non-scarce resource, whose counterpart is missing on another node.
const SURPLUS_WEIGHT: f64 = 0.2;

/// Stranded resources weigh more the less capacity is free. A full node counts as having this share free.
const ROOM_MIN: f64 = 0.05;

/// The cost of free resources orthogonal to the request, when the batch is the cluster's entire demand.
const MISMATCH_COST: f64 = 0.5;

/// The cost of opening an idle node early.
pub(crate) const AHEAD_COST: f64 = 0.17;

/// Smaller clusters expect too few further services for opening nodes early to pay off.
const AHEAD_FROM_NODES: u64 = 100;

/// Above that size, one node in this many may be opened early.
const AHEAD_ONE_IN: u64 = 5;

/// One in this many of the nodes that a backlog needs may be used early. Using all would leave no idle node for its
/// large replicas.
const BACKLOG_ONE_IN: u128 = 4;

/// One extra node for this many needed ones is no surplus: a cluster that only grows strands about as much.
const SURPLUS_ONE_IN: u64 = 25;

/// Nodes are compared by the exponent and this many bits of the mantissa of what they hold, which makes two steps per doubling.
const SMALLNESS_PRECISION_BITS: u32 = 1;

/// Makes memory comparable with CPU, at 4 GiB per core.
const MILLICORES_PER_BYTE: f64 = 1000.0 / (4_u64 << 30) as f64;

/// How cheaply a node holds the demand of the cluster. Lower is better; see [`crate::cost`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Economy {
    price: i8,
    smallness: u16,
}

impl Economy {
    /// That of a node which is used only if no other fits.
    pub(crate) const LAST: Self = Self {
        price: i8::MAX,
        smallness: u16::MAX,
    };
}

/// The total reservation of replicas in later batches. Only a hint: it affects scoring, never filtering.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Millicores.
    cpu: u128,
    /// Bytes.
    memory: u128,
}

impl Backlog {
    /// Returns the backlog of `replicas` replicas of a spec. Global replicas need no further nodes, so they have none.
    #[must_use]
    pub fn of(spec: &ServiceSpec, replicas: u32) -> Self {
        if is_global(spec) {
            return Self::default();
        }
        let (cpu, memory) = spec.reserved();
        Self {
            cpu: u128::from(cpu.0) * u128::from(replicas),
            memory: u128::from(memory.0) * u128::from(replicas),
        }
    }

    /// Adds two backlogs.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_add(other.cpu),
            memory: self.memory.saturating_add(other.memory),
        }
    }

    /// Subtracts `part`.
    #[must_use]
    pub const fn without(self, part: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(part.cpu),
            memory: self.memory.saturating_sub(part.memory),
        }
    }
}

/// The combined demand of the cluster and a batch, shared by all groups of the batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    /// Millicores.
    cpu: f64,
    /// Bytes.
    memory: f64,
    /// The batch's share of the demand, from 0 to 1.
    batch: f64,
    /// The millicores and bytes that the nodes in use must have for the batch and a fraction of the backlog.
    required: (u64, u64),
    /// Whether more nodes are in use than that needs.
    has_surplus: bool,
    /// Nodes may be opened early until this many are in use.
    pub(crate) ahead_until: u64,
}

impl Demand {
    /// Computes the demand for a batch of the given millicores and bytes.
    pub(crate) fn of(capacity: Capacity, (cpu, memory): (u64, u64), backlog: Backlog) -> Self {
        let both = |now: u64, later: u128| now.saturating_add(u64::try_from(later).unwrap_or(u64::MAX));
        let all_cpu = capacity.cpu_allocated.saturating_add(both(cpu, backlog.cpu)) as f64;
        let all_memory = capacity.memory_allocated.saturating_add(both(memory, backlog.memory)) as f64;
        let due_cpu = both(cpu, backlog.cpu / BACKLOG_ONE_IN);
        let due_memory = both(memory, backlog.memory / BACKLOG_ONE_IN);
        let ahead = capacity.nodes_needed(0, 0).saturating_sub(AHEAD_FROM_NODES) / AHEAD_ONE_IN;
        let enough = capacity.nodes_needed(due_cpu, due_memory).saturating_add(ahead);
        Self {
            cpu: all_cpu,
            memory: all_memory,
            batch: f64::midpoint(cpu as f64 / all_cpu.max(1.0), memory as f64 / all_memory.max(1.0)),
            required: (
                capacity.cpu_allocated.saturating_add(due_cpu),
                capacity.memory_allocated.saturating_add(due_memory),
            ),
            has_surplus: capacity.nodes_in_use > enough.saturating_add(enough / SURPLUS_ONE_IN),
            ahead_until: if ahead > 0 { enough } else { 0 },
        }
    }

    /// Returns the millicores and bytes that the nodes in use lack.
    pub(crate) const fn shortfall(&self, capacity: Capacity) -> (u64, u64) {
        (
            self.required.0.saturating_sub(capacity.cpu_in_use),
            self.required.1.saturating_sub(capacity.memory_in_use),
        )
    }

    /// Returns how well a node suits the demand by its price and its size.
    #[inline]
    pub(crate) fn economy(&self, hot: &HotFields) -> Economy {
        // The resource that runs out first decides how much of the demand a node holds. The divisor only removes the size of the demand.
        let nodes_needed = (self.cpu * hot.cpu_scale).max(self.memory * hot.memory_scale);
        let smallness = (nodes_needed / (self.cpu + self.memory * MILLICORES_PER_BYTE)) as f32;
        Economy {
            price: hot.price,
            smallness: (smallness.to_bits() >> (f32::MANTISSA_DIGITS - 1 - SMALLNESS_PRECISION_BITS)) as u16,
        }
    }

    /// Returns the share of the node stranded per share reserved. Negative if the replica uses stranded resources.
    #[inline]
    pub(crate) fn cost(&self, hot: &HotFields, reservation: &Reservation) -> f64 {
        if self.has_surplus {
            return 0.0;
        }
        let cpu_is_scarce = self.cpu * hot.cpu_scale >= self.memory * hot.memory_scale;
        let shares = |cpu: f64, memory: f64| {
            let cpu = cpu * hot.cpu_scale;
            let memory = memory * hot.memory_scale;
            if cpu_is_scarce { (cpu, memory) } else { (memory, cpu) }
        };
        let all = shares(self.cpu, self.memory);
        let requested = shares(reservation.cpu.0 as f64, reservation.memory.0 as f64);
        let free = shares(hot.cpu_free as f64, hot.memory_free as f64);
        if all.0 <= 0.0 || requested.0 + requested.1 <= 0.0 {
            return 0.0;
        }
        let left = ((free.0 - requested.0).max(0.0), (free.1 - requested.1).max(0.0));
        let ratio = all.1 / all.0;
        let more = (stranded(left, ratio) - stranded(free, ratio)) / (requested.0 + requested.1);
        // A batch that is much of the total demand contains complementary shapes and can mix them from the start.
        more + MISMATCH_COST * self.batch * mismatch(requested, free)
    }
}

/// Measures stranding, given the free shares of the scarce and the other resource and the demand `ratio` of the latter
/// to the former.
fn stranded((scarce, other): (f64, f64), ratio: f64) -> f64 {
    let deficit = (ratio * scarce - other).max(0.0);
    let surplus = (other - ratio * scarce - (1.0 - ratio)).max(0.0);
    (deficit * deficit + SURPLUS_WEIGHT * surplus * surplus) / ((scarce + other) * 0.5 + ROOM_MIN)
}

/// Returns the cosine distance between the two vectors.
fn mismatch(requested: (f64, f64), free: (f64, f64)) -> f64 {
    let dot = |first: (f64, f64), two: (f64, f64)| first.0 * two.0 + first.1 * two.1;
    1.0 - dot(requested, free)
        / (dot(requested, requested) * dot(free, free))
            .sqrt()
            .max(f64::MIN_POSITIVE)
}
