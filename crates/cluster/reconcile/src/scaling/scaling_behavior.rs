//! Limits how fast an autoscaler changes a count, by the rules of a HorizontalPodAutoscaler's `behavior`.

use gantry_model::DurationMs;
use gantry_model::spec::{Amount, ScalingBehavior, ScalingPolicy, ScalingRules};

/// The recent counts of one service, and those that its usage called for.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pace {
    recommendations: Vec<(DurationMs, u32)>,
    /// When the autoscaler changed the count, and by how much.
    changes: Vec<(DurationMs, i64)>,
}

impl Pace {
    /// Records a recommendation, and returns how far towards it the count may go now.
    pub(crate) fn limit(&mut self, behavior: &ScalingBehavior, current: u32, recommended: u32, now: DurationMs) -> u32 {
        let ScalingBehavior { up, down } = behavior;
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
        let least = self.recommended_within(up.window, now).fold(recommended, u32::min);
        let most = self.recommended_within(down.window, now).fold(recommended, u32::max);
        let allowed = if least > current {
            least.min(current.saturating_add(self.step(up, current, 1, now)))
        } else {
            most.min(current)
                .max(current.saturating_sub(self.step(down, current, -1, now)))
        };
        let window = up.window.max(down.window);
        self.recommendations.retain(|(at, _)| now.saturating_sub(*at) < window);
        self.recommendations.push((now, recommended));
        let periods = up.policies.iter().chain(&down.policies).map(|policy| policy.period);
        let period = periods.max().unwrap_or_default();
        self.changes.retain(|(at, _)| now.saturating_sub(*at) < period);
        allowed
    }

    /// Iterates over the counts that were recommended within the last `window`.
    fn recommended_within(&self, window: DurationMs, now: DurationMs) -> impl Iterator<Item = u32> {
        let all = self.recommendations.iter();
        all.filter(move |(at, _)| now.saturating_sub(*at) < window)
            .map(|(_, count)| *count)
    }

    /// Records that the count has changed.
    pub(crate) fn record(&mut self, from: u32, to: u32, now: DurationMs) {
        self.changes.push((now, i64::from(to) - i64::from(from)));
    }

    /// Returns how many replicas the rules allow to be added now, or with the `direction` -1 to be removed.
    fn step(&self, rules: &ScalingRules, current: u32, direction: i64, now: DurationMs) -> u32 {
        let steps = rules
            .policies
            .iter()
            .map(|policy| self.policy_step(policy, current, direction, now));
        let step = if rules.selects_least { steps.min() } else { steps.max() };
        step.unwrap_or(0)
    }

    /// Returns the step that one policy allows: its limit, less the changes already made within its period.
    fn policy_step(&self, policy: &ScalingPolicy, current: u32, direction: i64, now: DurationMs) -> u32 {
        let recent = self
            .changes
            .iter()
            .filter(|(at, _)| now.saturating_sub(*at) < policy.period);
        let changed: i64 = recent.map(|(_, change)| *change).sum();
        let start = (i64::from(current) - changed).max(0);
        let limit = match policy.change {
            Amount::Count(count) => i64::from(count),
            Amount::Percent(percent) => start.saturating_mul(percent.into()).saturating_add(99) / 100,
        };
        u32::try_from((limit - changed * direction).max(0)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(window_seconds: u64, policies: &[(Amount, u64)]) -> ScalingRules {
        let policy = |(change, seconds): &(Amount, u64)| ScalingPolicy {
            change: *change,
            period: DurationMs::secs(*seconds),
        };
        ScalingRules {
            window: DurationMs::secs(window_seconds),
            policies: policies.iter().map(policy).collect(),
            selects_least: false,
            tolerance_permille: None,
        }
    }

    /// Returns the count after each of five evaluations, 30 s apart, that all recommend the same.
    fn counts(rules: &ScalingRules, mut count: u32, recommended: u32) -> [u32; 5] {
        let behavior = ScalingBehavior {
            up: rules.clone(),
            down: rules.clone(),
        };
        let mut pace = Pace::default();
        [0, 30, 60, 90, 120].map(|seconds| {
            let now = DurationMs::secs(seconds);
            let next = pace.limit(&behavior, count, recommended, now);
            pace.record(count, next, now);
            count = next;
            count
        })
    }

    #[test]
    fn policies_limit_the_change_per_period() {
        let mut rules = rules(0, &[(Amount::Count(4), 60), (Amount::Percent(10), 60)]);
        assert_eq!(counts(&rules, 80, 10), [72, 72, 64, 64, 57]);
        assert_eq!(counts(&rules, 1, 12), [5, 5, 9, 9, 12]);
        rules.selects_least = true;
        assert_eq!(counts(&rules, 80, 10), [76, 76, 72, 72, 68]);
        rules.policies.clear();
        assert_eq!(counts(&rules, 80, 10), [80; 5]);
    }

    #[test]
    fn the_count_waits_for_its_window() {
        let rules = rules(60, &[(Amount::Count(100), 15)]);
        assert_eq!(counts(&rules, 2, 9), [2, 2, 9, 9, 9]);
        assert_eq!(counts(&rules, 9, 2), [9, 9, 2, 2, 2]);
    }
}
