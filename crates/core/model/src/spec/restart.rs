//! Restart policies.

use serde::{Deserialize, Serialize};

use crate::DurationMs;

/// When and how often an exited container is restarted in place, within the same replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestartPolicy {
    /// Which exits trigger a restart.
    pub condition: RestartCondition,
    /// Delay before the first restart; doubles with each further restart, up to `delay_max`.
    pub delay: DurationMs,
    /// Maximum delay; equal to `delay` for a fixed delay.
    pub delay_max: DurationMs,
    /// Maximum number of restarts; `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    /// Only restarts within this window count towards `max_attempts`; zero counts all. The delay is reset once a
    /// container has run this long, or 10 s if zero.
    #[serde(default)]
    pub window: DurationMs,
    /// Whether the backoff is the kubelet's: the first restart is immediate, and a run of twice `delay_max` resets the delay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_first_immediate: bool,
    /// Whether `condition` applies only to a container's own exits. One that was lost in a reboot, stopped because of a probe or hook,
    /// or could not be started again, is then restarted regardless. It has no effect on a job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts_interrupted: bool,
}

/// Which exits trigger a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartCondition {
    /// Never.
    None,
    /// On failure: a non-zero exit code, a kill, or an unhealthy status.
    OnFailure,
    /// Always.
    Any,
}

impl RestartPolicy {
    /// Returns the policy of a Compose service that sets none, and that nothing else marks as a server.
    #[must_use]
    pub fn of_compose() -> Self {
        Self {
            condition: RestartCondition::None,
            restarts_interrupted: true,
            ..Self::default()
        }
    }
}

impl Default for RestartPolicy {
    /// Restarts on any exit without limit, with Docker's backoff of 100 ms doubling to 1 min.
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: DurationMs(100),
            delay_max: DurationMs::secs(60),
            max_attempts: None,
            window: DurationMs::ZERO,
            is_first_immediate: false,
            restarts_interrupted: false,
        }
    }
}
