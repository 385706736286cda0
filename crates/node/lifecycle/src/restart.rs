//! Restart decisions and backoff.

use std::collections::VecDeque;

use gantry_model::spec::{RestartCondition, RestartPolicy};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

/// Run time after which the backoff resets if the policy has no window. Same as Docker's (`restartmanager.go`, 10 s).
pub const BACKOFF_RESET_AFTER: DurationMs = DurationMs::secs(10);

/// The restart history of a replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestartTracker {
    /// Number of consecutive short runs; the exponent of the next delay.
    short_runs: u32,
    /// Total number of restarts.
    count: u32,
    /// Times of restarts that may still be within the window. Only tracked if the policy has a window and a maximum,
    /// and never longer than that maximum.
    recent: VecDeque<Timestamp>,
}

impl RestartTracker {
    /// Returns the delay before the next start, or `None` if the policy allows no restart. `ran` is the container's run
    /// time.
    pub fn decide(
        &mut self,
        policy: &RestartPolicy,
        failed: bool,
        ran: DurationMs,
        now: Timestamp,
    ) -> Option<DurationMs> {
        let wanted = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => failed,
            RestartCondition::Any => true,
        };
        if !wanted || policy.max_attempts.is_some_and(|max| self.used(policy, now) >= max) {
            return None;
        }
        if ran >= backoff_reset_after(policy) {
            self.short_runs = 0;
        }
        let delay = delay_after(policy, self.short_runs);
        self.short_runs = self.short_runs.saturating_add(1);
        self.count = self.count.saturating_add(1);
        if policy.max_attempts.is_some() && policy.window > DurationMs::ZERO {
            self.recent.push_back(now);
        }
        Some(delay)
    }

    /// Counts a restart that no exit has caused.
    pub(crate) fn count_requested(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Makes the next delay the shortest.
    pub(crate) fn reset_delay(&mut self) {
        self.short_runs = 0;
    }

    /// Returns the total number of restarts.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of restarts that currently count towards the maximum.
    fn used(&mut self, policy: &RestartPolicy, now: Timestamp) -> u32 {
        if policy.window == DurationMs::ZERO {
            return self.count;
        }
        while self.recent.front().is_some_and(|at| now.since(*at) > policy.window) {
            self.recent.pop_front();
        }
        u32::try_from(self.recent.len()).unwrap_or(u32::MAX)
    }
}

fn backoff_reset_after(policy: &RestartPolicy) -> DurationMs {
    if policy.is_first_immediate {
        DurationMs(policy.delay_max.0.saturating_mul(2))
    } else if policy.window == DurationMs::ZERO {
        BACKOFF_RESET_AFTER
    } else {
        policy.window
    }
}

fn delay_after(policy: &RestartPolicy, short_runs: u32) -> DurationMs {
    let Some(doublings) = short_runs.checked_sub(policy.is_first_immediate.into()) else {
        return DurationMs::ZERO;
    };
    policy.delay.doubled(doublings).min(policy.delay_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(max_attempts: Option<u32>, window: DurationMs) -> RestartPolicy {
        RestartPolicy {
            max_attempts,
            window,
            ..RestartPolicy::default()
        }
    }

    #[test]
    fn delay_doubles_up_to_the_maximum_and_resets_after_a_long_run() {
        let policy = policy(None, DurationMs::ZERO);
        let mut tracker = RestartTracker::default();
        let mut next = |ran| tracker.decide(&policy, true, ran, Timestamp(0)).map(|delay| delay.0);
        let delays: Vec<_> = (0..11).map(|_| next(DurationMs(5))).collect();
        let expected = [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000];
        assert_eq!(delays, expected.map(Some).to_vec());
        assert_eq!(next(BACKOFF_RESET_AFTER), Some(100));
        assert_eq!(next(DurationMs(9_999)), Some(200));
    }

    #[test]
    fn the_backoff_of_the_kubelet_begins_without_a_delay_and_resets_after_twice_the_maximum() {
        let policy = RestartPolicy {
            delay: DurationMs::secs(10),
            delay_max: DurationMs::secs(300),
            is_first_immediate: true,
            ..RestartPolicy::default()
        };
        let mut tracker = RestartTracker::default();
        let delays = [1, 1, 1, 1, 1, 1, 599, 600, 1]
            .map(|ran| tracker.decide(&policy, true, DurationMs::secs(ran), Timestamp(0)));
        assert_eq!(
            delays,
            [0, 10, 20, 40, 80, 160, 300, 0, 10].map(|delay| Some(DurationMs::secs(delay)))
        );
    }

    #[test]
    fn a_very_long_crash_loop_does_not_overflow() {
        let policy = policy(None, DurationMs::ZERO);
        let mut tracker = RestartTracker {
            short_runs: u32::MAX,
            count: u32::MAX,
            recent: VecDeque::new(),
        };
        assert_eq!(
            tracker.decide(&policy, true, DurationMs::ZERO, Timestamp(0)),
            Some(policy.delay_max)
        );
    }

    #[test]
    fn restart_condition_is_respected() {
        for (condition, failed, restarts) in [
            (RestartCondition::None, true, false),
            (RestartCondition::None, false, false),
            (RestartCondition::OnFailure, true, true),
            (RestartCondition::OnFailure, false, false),
            (RestartCondition::Any, true, true),
            (RestartCondition::Any, false, true),
        ] {
            let policy = RestartPolicy {
                condition,
                ..RestartPolicy::default()
            };
            let decision = RestartTracker::default().decide(&policy, failed, DurationMs::ZERO, Timestamp(0));
            assert_eq!(decision.is_some(), restarts, "{condition:?}, failed: {failed}");
        }
    }

    #[test]
    fn without_a_window_all_restarts_count() {
        let policy = policy(Some(2), DurationMs::ZERO);
        let mut tracker = RestartTracker::default();
        for (at, restarts) in [(0, true), (1_000_000, true), (2_000_000, false)] {
            let decision = tracker.decide(&policy, true, DurationMs::secs(1000), Timestamp(at));
            assert_eq!(decision.is_some(), restarts, "{at}");
        }
    }

    #[test]
    fn within_a_window_only_recent_restarts_count() {
        let policy = policy(Some(2), DurationMs::secs(10));
        let mut tracker = RestartTracker::default();
        for (at, restarts) in [
            (0, true),
            (5_000, true),
            (9_000, false),
            (10_001, true),
            (10_002, false),
        ] {
            let decision = tracker.decide(&policy, true, DurationMs::ZERO, Timestamp(at));
            assert_eq!(decision.is_some(), restarts, "{at}");
        }
    }
}
