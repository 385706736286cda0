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

/// A set of exit codes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExitCodes {
    /// The codes in the set.
    pub codes: Vec<i32>,
    /// Whether the set has all other codes instead.
    pub is_inverted: bool,
}

impl ExitCodes {
    /// Returns whether the set has a code.
    #[must_use]
    pub fn contains(&self, code: i32) -> bool {
        self.codes.contains(&code) != self.is_inverted
    }

    /// Returns the codes that are in either set, sorted.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let is_inverted = self.is_inverted || other.is_inverted;
        let mut codes = [&self.codes[..], &other.codes[..]].concat();
        codes.retain(|code| (self.contains(*code) || other.contains(*code)) != is_inverted);
        codes.sort_unstable();
        codes.dedup();
        Self { codes, is_inverted }
    }
}

impl From<RestartCondition> for ExitCodes {
    /// The codes of the exits that trigger a restart.
    fn from(condition: RestartCondition) -> Self {
        Self {
            codes: Vec::from_iter((condition == RestartCondition::OnFailure).then_some(0)),
            is_inverted: condition != RestartCondition::None,
        }
    }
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
