//! The time, as the leader's tasks receive it.

use gantry_model::{DurationMs, Timestamp};

/// The leader's two clocks.
#[derive(Debug, Clone, Copy)]
pub struct Clocks {
    /// Wall-clock time, for records and display. It may jump.
    pub now: Timestamp,
    /// Monotonic time.
    pub monotonic: DurationMs,
}
