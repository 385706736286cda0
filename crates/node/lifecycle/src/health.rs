//! Health check state of a container, following Docker's rules.
//!
//! A check runs one interval after the start and one interval after each result. During the start period,
//! `start_interval` is used instead and failures do not count; the first success ends the start period. After `retries`
//! consecutive counted failures the container is unhealthy.
//!
//! Unlike Docker, early checks run at increasing intervals before the first regular check. Their failures never count.
//! A success marks the replica ready seconds before Docker's first check would run, which speeds up rollouts.
//! For the same reason, a few extra checks follow when a starting container opens a port. They neither count nor move the others.

use gantry_model::phase::Health;
use gantry_model::spec::HealthCheck;
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

/// Delay before the first early check. Doubles for each subsequent one.
const EARLY_PROBE_DELAY: DurationMs = DurationMs(100);

/// The longest delay between two extra checks. A program that needs longer after opening its port is left to the other checks.
const EXTRA_PROBE_DELAY_MAX: DurationMs = DurationMs(1_600);

/// The health state of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthState {
    status: Health,
    failures_in_row: u32,
    has_succeeded: bool,
    /// Start time of the check in progress.
    #[serde(skip)]
    probe_begun_at: Option<Timestamp>,
    next_at: Timestamp,
    early_delay: DurationMs,
    #[serde(skip)]
    extra: Option<ExtraCheck>,
}

/// The next check that follows the opening of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ExtraCheck {
    at: Timestamp,
    /// The delay before the one after it.
    delay: DurationMs,
}

impl ExtraCheck {
    /// Returns the check that follows a failure at `now`.
    fn next(self, now: Timestamp) -> Option<Self> {
        (self.delay <= EXTRA_PROBE_DELAY_MAX).then(|| Self {
            at: now.after(self.delay),
            delay: self.delay.doubled(1),
        })
    }
}

impl HealthState {
    /// Creates the state for a container that has just started.
    #[must_use]
    pub fn new(check: Option<&HealthCheck>, started_at: Timestamp) -> Self {
        match check {
            None => Self::default(),
            Some(check) => Self {
                status: Health::Starting,
                next_at: started_at.after(EARLY_PROBE_DELAY.min(first_interval(check))),
                early_delay: EARLY_PROBE_DELAY,
                ..Self::default()
            },
        }
    }

    /// Postpones the first check of a container that has just started until the first regular one.
    pub fn skip_early_checks(&mut self, check: &HealthCheck, started_at: Timestamp) {
        self.next_at = started_at.after(first_interval(check));
    }

    /// Returns the user-visible health status.
    #[must_use]
    pub fn status(&self) -> Health {
        self.status
    }

    /// Returns whether the container may receive traffic.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self.status, Health::None | Health::Healthy)
    }

    /// Returns the number of counted failures since the last success.
    #[must_use]
    pub fn failures_in_row(&self) -> u32 {
        self.failures_in_row
    }

    /// Returns when the next check is due, or `None` if one is in progress or no check is configured.
    #[must_use]
    pub fn next_at(&self) -> Option<Timestamp> {
        let is_idle = self.probe_begun_at.is_none();
        let at = self.extra.map_or(self.next_at, |extra| extra.at.min(self.next_at));
        (is_idle && self.status != Health::None).then_some(at)
    }

    /// Makes a check due now if the container is still starting, because it has opened a port.
    pub fn on_port_opened(&mut self, now: Timestamp) {
        if self.status == Health::Starting {
            self.extra = Some(ExtraCheck {
                at: now,
                delay: EARLY_PROBE_DELAY,
            });
        }
    }

    /// Returns whether the check in progress is an extra one.
    #[must_use]
    pub fn is_extra(&self) -> bool {
        self.extra.is_some() && self.probe_begun_at.is_some_and(|at| at < self.next_at)
    }

    /// Returns whether `at` is before the first regular check.
    #[must_use]
    pub fn is_early(check: &HealthCheck, started_at: Timestamp, at: Timestamp) -> bool {
        at < started_at.after(first_interval(check))
    }

    /// Records the start of a check.
    pub fn begin(&mut self, now: Timestamp) {
        self.probe_begun_at = Some(now);
    }

    /// Discards a check lost in an agent restart and schedules the next one soon, even if the clock has changed.
    pub fn resume(&mut self, check: &HealthCheck, now: Timestamp) {
        self.probe_begun_at = None;
        self.extra = None;
        self.next_at = self.next_at.min(now.after(check.interval));
    }

    /// Records a check result and returns the new status. Ignores the result if no check is in progress.
    pub fn record_result(
        &mut self,
        check: &HealthCheck,
        healthy: bool,
        started_at: Timestamp,
        now: Timestamp,
    ) -> Health {
        let is_extra = self.is_extra();
        let Some(begun_at) = self.probe_begun_at.take() else {
            return self.status;
        };
        self.extra = self.extra.filter(|_| !healthy).and_then(|extra| extra.next(now));
        if is_extra && !healthy {
            return self.status;
        }
        let first_regular_at = started_at.after(first_interval(check));
        if healthy {
            self.status = Health::Healthy;
            self.has_succeeded = true;
            self.failures_in_row = 0;
        } else if self.has_succeeded || (begun_at >= first_regular_at && !in_start_period(check, started_at, begun_at))
        {
            self.failures_in_row = self.failures_in_row.saturating_add(1);
            if self.failures_in_row >= check.retries {
                self.status = Health::Unhealthy;
            }
        }
        self.schedule(check, started_at, now);
        self.status
    }

    fn schedule(&mut self, check: &HealthCheck, started_at: Timestamp, now: Timestamp) {
        let first_regular_at = started_at.after(first_interval(check));
        self.next_at = if self.has_succeeded {
            now.after(check.interval)
        } else if now < first_regular_at {
            self.early_delay = self.early_delay.doubled(1);
            now.after(self.early_delay).min(first_regular_at)
        } else if in_start_period(check, started_at, now) {
            now.after(check.start_interval)
        } else {
            now.after(check.interval)
        };
    }
}

fn first_interval(check: &HealthCheck) -> DurationMs {
    if check.start_period > DurationMs::ZERO {
        check.start_interval
    } else {
        check.interval
    }
}

fn in_start_period(check: &HealthCheck, started_at: Timestamp, at: Timestamp) -> bool {
    at < started_at.after(check.start_period)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::spec::HealthTest;

    fn check() -> HealthCheck {
        HealthCheck {
            interval: DurationMs(1000),
            retries: 2,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        }
    }

    /// Runs each check when it is due, using `results`. Returns the check times and the final status.
    fn run(check: &HealthCheck, results: &[bool]) -> (Vec<u64>, Health) {
        let mut state = HealthState::new(Some(check), Timestamp(0));
        let mut times = Vec::new();
        for healthy in results {
            let at = state.next_at().expect("a check is due");
            state.begin(at);
            assert_eq!(state.next_at(), None, "one check at a time");
            state.record_result(check, *healthy, Timestamp(0), at);
            times.push(at.0);
        }
        (times, state.status())
    }

    #[test]
    fn only_regular_failures_count() {
        let (times, status) = run(&check(), &[false; 5]);
        assert_eq!(times, [100, 300, 700, 1000, 2000]);
        assert_eq!(status, Health::Unhealthy);
        assert_eq!(run(&check(), &[false; 4]).1, Health::Starting);
    }

    #[test]
    fn early_success_marks_ready_and_later_failures_count() {
        assert_eq!(run(&check(), &[true]), (vec![100], Health::Healthy));
        assert_eq!(run(&check(), &[true, false]), (vec![100, 1100], Health::Healthy));
        assert_eq!(run(&check(), &[true, false, false]).1, Health::Unhealthy);
        assert_eq!(run(&check(), &[true, false, true, false]).1, Health::Healthy);
    }

    #[test]
    fn failures_in_the_start_period_do_not_count_until_the_first_success() {
        let check = HealthCheck {
            start_period: DurationMs(1000),
            start_interval: DurationMs(400),
            ..check()
        };
        let (times, status) = run(&check, &[false; 6]);
        assert_eq!(times, [100, 300, 400, 800, 1200, 2200]);
        assert_eq!(status, Health::Unhealthy, "the failures at 1200 and 2200 count");
        assert_eq!(run(&check, &[false, false, true, false]).1, Health::Healthy);
        assert_eq!(run(&check, &[false, false, true, false, false]).1, Health::Unhealthy);
    }

    #[test]
    fn without_early_checks_the_first_one_waits_for_an_interval() {
        for (start_period, first) in [(0, 1005), (60_000, 305)] {
            let check = HealthCheck {
                start_period: DurationMs(start_period),
                start_interval: DurationMs(300),
                ..check()
            };
            let mut state = HealthState::new(Some(&check), Timestamp(5));
            state.skip_early_checks(&check, Timestamp(5));
            assert_eq!(state.next_at(), Some(Timestamp(first)));
        }
    }

    #[test]
    fn ready_immediately_without_a_check() {
        let state = HealthState::new(None, Timestamp(0));
        assert!(state.is_ready());
        assert_eq!((state.status(), state.next_at()), (Health::None, None));
    }

    #[test]
    fn clock_rollback_does_not_postpone_the_next_check() {
        let mut state = HealthState::new(Some(&check()), Timestamp(1_000_000));
        state.begin(Timestamp(1_000_100));
        state.resume(&check(), Timestamp(0));
        assert_eq!(state.next_at(), Some(Timestamp(1000)));
    }
}
