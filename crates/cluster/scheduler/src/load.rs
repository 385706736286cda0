//! The estimated load of a node, which ranks nodes for replicas that reserve nothing.
//!
//! The load is the sum of the replicas' [`Estimate`]s, as a share of the node's CPU plus a share of its memory. Thirty services
//! without limits on nodes of 1, 8 and 128 GiB are placed about 0, 2 and 28.
//!
//! **Invariant:** an estimate affects scoring, never filtering.
//! **Invariant:** without limits, equal nodes rank by their number of replicas, unless [most of their memory](ROOM_PER_FREE) is reserved.

use gantry_model::spec::{Resources, ServiceSpec};
use gantry_model::{ByteSize, MilliCpu};

/// A node's memory counts as at most this multiple of its unreserved memory, so it shrinks once three quarters are reserved.
/// Reserved CPU has no such effect, because a shortage of CPU kills no replica.
const ROOM_PER_FREE: u64 = 4;

/// The expected usage of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Estimate {
    pub(crate) cpu_millis: u32,
    pub(crate) memory_mib: u32,
}

impl Default for Estimate {
    /// The amounts that kube-scheduler assumes for a container without requests.
    fn default() -> Self {
        Self {
            cpu_millis: 100,
            memory_mib: 200,
        }
    }
}

impl Estimate {
    /// Returns the replica's limits, but at least the default: some of its containers may have no limit.
    pub(crate) fn of(spec: &ServiceSpec) -> Self {
        let least = Self::default();
        let cpu_millis = total_limit(spec, |resources| resources.cpu_limit.map_or(0, |limit| limit.0));
        let memory_mib = total_limit(spec, |resources| {
            resources.memory_limit.map_or(0, |limit| limit.0 >> 20)
        });
        Self {
            cpu_millis: cpu_millis.max(least.cpu_millis),
            memory_mib: memory_mib.max(least.memory_mib),
        }
    }
}

/// Returns the limit that the containers share, or else the sum of their own.
fn total_limit(spec: &ServiceSpec, limit: fn(&Resources) -> u64) -> u32 {
    let shared = spec
        .template
        .resources
        .as_deref()
        .map(limit)
        .filter(|shared| *shared > 0);
    u32::try_from(shared.unwrap_or_else(|| spec.template.peak(limit))).unwrap_or(u32::MAX)
}

/// The sum of the estimates of a node's replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EstimateTotals {
    cpu_millis: u64,
    memory_mib: u64,
}

impl EstimateTotals {
    pub(crate) fn add(&mut self, estimate: Estimate) {
        self.cpu_millis += u64::from(estimate.cpu_millis);
        self.memory_mib += u64::from(estimate.memory_mib);
    }

    pub(crate) fn subtract(&mut self, estimate: Estimate) {
        self.cpu_millis = self.cpu_millis.saturating_sub(estimate.cpu_millis.into());
        self.memory_mib = self.memory_mib.saturating_sub(estimate.memory_mib.into());
    }
}

/// A node's estimates and the reciprocals of its size. The amounts are whole numbers, so that equal sums tie exactly.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    cpu_millis: f32,
    memory_mib: f32,
    cpu_scale: f32,
    memory_scale: f32,
}

impl Load {
    pub(crate) fn new(totals: EstimateTotals, (cpu, memory): (MilliCpu, ByteSize), memory_free: ByteSize) -> Self {
        let room_mib = memory.0.min(memory_free.0.saturating_mul(ROOM_PER_FREE)) >> 20;
        Self {
            cpu_millis: totals.cpu_millis as f32,
            memory_mib: totals.memory_mib as f32,
            cpu_scale: 1.0 / cpu.0.max(1) as f32,
            memory_scale: 1.0 / room_mib.max(1) as f32,
        }
    }

    /// Returns the load with `count` more replicas of this estimate.
    #[inline]
    pub(crate) fn with(mut self, count: f32, estimate: Estimate) -> Self {
        self.cpu_millis += count * estimate.cpu_millis as f32;
        self.memory_mib += count * estimate.memory_mib as f32;
        self
    }

    /// Scores the node for a replica that the load includes. Lower is better. A node that is too small for the replica alone
    /// ranks after all others.
    #[inline]
    pub(crate) fn score(self, estimate: Estimate) -> u32 {
        let is_too_small = estimate.memory_mib as f32 * self.memory_scale > 1.0;
        let load = self.cpu_millis * self.cpu_scale + self.memory_mib * self.memory_scale;
        // Positive floats sort like their bits, and leave the highest bit clear.
        u32::from(is_too_small) << 31 | load.to_bits()
    }
}
