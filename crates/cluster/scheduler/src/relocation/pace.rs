//! The limits on when moves start. The leader enforces them, and the packing benchmark applies them to its virtual clock.

use gantry_model::DurationMs;
use gantry_model::spec::Rebalance;

/// The window of the rate limit.
pub const RATE_WINDOW: DurationMs = DurationMs::secs(60);
/// The work of one consolidation plan, in scored nodes. A larger cluster takes several plans, so that none holds up the controller.
pub const WORK_PER_PLAN: usize = 1_000_000;
/// The most consolidation moves in progress, so that their successors do not all pull images and start at once.
pub const CONCURRENT_RELOCATIONS_MAX: usize = 8;
/// A run ends after this many consecutive plans whose moves emptied no node.
pub const FAILURES_MAX: u32 = 3;

/// The rate limit of moves.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    /// How long a node must be present before replicas move to it, so that a flapping node gets none. Consolidation waits as long
    /// after a change.
    pub settled: DurationMs,
    /// Maximum moves in the cluster within [`RATE_WINDOW`].
    pub moves: usize,
}

/// Returns the rate limit of a policy.
#[must_use]
pub const fn rate_limit(mode: Rebalance) -> RateLimit {
    match mode {
        Rebalance::Off => RateLimit {
            settled: DurationMs::ZERO,
            moves: 0,
        },
        Rebalance::Conservative => RateLimit {
            settled: DurationMs::secs(60),
            moves: 6,
        },
        Rebalance::Aggressive => RateLimit {
            settled: DurationMs::secs(5),
            moves: 60,
        },
    }
}

/// Returns how long continuous consolidation waits to plan after `failures` consecutive plans whose moves emptied no node.
#[must_use]
pub fn plan_delay(settled: DurationMs, failures: u32) -> DurationMs {
    // Each failure quadruples the delay.
    settled.doubled(2 * failures.min(FAILURES_MAX))
}
