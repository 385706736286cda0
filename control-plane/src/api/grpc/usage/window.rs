//! The time that a request asks for, and its resolution.

use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_proto::api::UsageAxis;

use super::{RECORDING_DELAY_MS, STEP_MS, next_interval};

const HOUR_SECONDS: u32 = 3600;
const SECONDS_MAX: u32 = 14 * 24 * HOUR_SECONDS;

/// The longest window for each step that agents answer from their disks, as `usage.proto` states them.
const STORED_STEPS: [(u32, u32); 3] = [
    (6 * HOUR_SECONDS, 60_000),
    (24 * HOUR_SECONDS, 300_000),
    (SECONDS_MAX, 1_800_000),
];

/// The step and the longest window of the recent traffic.
const FINE_STEP_MS: u32 = 2000;
const FINE_SECONDS_MAX: u32 = 600;

/// A time that ends now.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    seconds: u32,
    pub(super) step_ms: u32,
}

impl Window {
    /// Returns the window for a request's `window_seconds`, with the finest step of resources.
    pub(super) fn new(requested: u32) -> Result<Self, ApiError> {
        if requested > SECONDS_MAX {
            let reason = format!("is {requested}, but the maximum is {SECONDS_MAX}, which is 14 days");
            return Err(ApiError::invalid("window_seconds", reason).hint("use Prometheus for a longer history"));
        }
        let seconds = if requested == 0 { HOUR_SECONDS } else { requested };
        let recent = Self {
            seconds,
            step_ms: STEP_MS,
        };
        Ok(if seconds > HOUR_SECONDS {
            recent.stored()
        } else {
            recent
        })
    }

    /// Returns it with the finest step of traffic.
    pub(super) const fn for_traffic(mut self) -> Self {
        if self.is_short() {
            self.step_ms = FINE_STEP_MS;
        }
        self
    }

    /// Returns it with the step at which agents have it on their disks.
    pub(super) fn stored(self) -> Self {
        let step = STORED_STEPS
            .iter()
            .find(|(seconds_max, _)| self.seconds <= *seconds_max);
        Self {
            step_ms: step.map_or(self.step_ms, |(_, step_ms)| *step_ms),
            ..self
        }
    }

    pub(super) const fn is_stored(self) -> bool {
        self.step_ms > STEP_MS
    }

    /// Returns whether it has too few minutes for a chart.
    pub(super) const fn is_short(self) -> bool {
        self.seconds <= FINE_SECONDS_MAX
    }

    pub(super) const fn length(self) -> DurationMs {
        DurationMs::secs(self.seconds as u64)
    }

    /// Returns the number of intervals. A stored history ends with the current one, which is incomplete.
    pub(super) const fn count(self) -> u32 {
        (self.seconds * 1000).div_ceil(self.step_ms) + self.is_stored() as u32
    }

    pub(super) fn axis(self, now: Timestamp) -> UsageAxis {
        let step_ms = u64::from(self.step_ms);
        let last_ms = match self.is_stored() {
            true => (now.0 / step_ms + 1) * step_ms,
            false => (next_interval(now, self.step_ms).0 - RECORDING_DELAY_MS).saturating_sub(step_ms),
        };
        UsageAxis {
            first_ms: last_ms.saturating_sub(step_ms * u64::from(self.count() - 1)),
            step_ms: self.step_ms,
        }
    }
}
