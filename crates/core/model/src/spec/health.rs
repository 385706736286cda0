//! Health checks, with Docker's defaults.

use serde::{Deserialize, Serialize};

use crate::DurationMs;

/// A container health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// The command; [`HealthTest::Disabled`] also switches off the image's own check.
    pub test: HealthTest,
    /// Time between two checks.
    pub interval: DurationMs,
    /// A check that takes longer fails.
    pub timeout: DurationMs,
    /// Number of consecutive failures that make the container unhealthy.
    pub retries: u32,
    /// Failures this soon after the start do not count.
    pub start_period: DurationMs,
    /// Time between two checks during the start period.
    pub start_interval: DurationMs,
}

impl HealthCheck {
    /// Returns a check that inherits from the image; any timing that is then set overrides the image's.
    #[must_use]
    pub const fn inherit_from_image() -> Self {
        Self {
            test: HealthTest::Image,
            interval: DurationMs::ZERO,
            timeout: DurationMs::ZERO,
            retries: 0,
            start_period: DurationMs::ZERO,
            start_interval: DurationMs::ZERO,
        }
    }

    /// A check with Docker's defaults: 30 s interval and timeout, 3 retries, no start period, 5 s start interval.
    #[must_use]
    pub fn with_defaults(test: HealthTest) -> Self {
        Self {
            test,
            interval: DurationMs::secs(30),
            timeout: DurationMs::secs(30),
            retries: 3,
            start_period: DurationMs::ZERO,
            start_interval: DurationMs::secs(5),
        }
    }
}

/// The command of a health check; exit status 0 is healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthTest {
    /// No check at all.
    Disabled,
    /// The image's command. Durations and retries of 0 are also inherited from the image.
    Image,
    /// An argument vector, executed directly (`CMD`).
    Exec(Vec<String>),
    /// A line for the container's shell (`CMD-SHELL`).
    Shell(String),
}
