//! The recent values of one source of load, such as the requests on one node or the CPU usage of one replica.
//!
//! A source reports periods of different lengths: every few seconds while little changes, and at once after a change. Its latest
//! values therefore still hold while it is silent, unless they were zero or it has been silent for too long.

use std::collections::VecDeque;

use gantry_model::DurationMs;

/// The silence after which a source counts as gone: it has missed two regular reports.
pub(crate) const SILENCE_MAX: DurationMs = DurationMs::secs(12);

/// The longest window of a mean.
pub(crate) const WINDOW_MAX: DurationMs = DurationMs::secs(30);

/// Maximum number of periods. An agent reports two per second; the limit is for a hostile one.
const PERIODS_MAX: usize = 128;

/// Consecutive periods, each with the means of `N` quantities.
#[derive(Debug, Clone, Default)]
pub(crate) struct Series<const N: usize> {
    /// When the last period ended.
    at: DurationMs,
    periods: VecDeque<Period<N>>,
}

/// The means of `N` quantities over one period.
#[derive(Debug, Clone)]
struct Period<const N: usize> {
    length: DurationMs,
    values: [u64; N],
}

impl<const N: usize> Series<N> {
    /// Appends a period that ends `now`.
    pub(crate) fn push(&mut self, now: DurationMs, period: DurationMs, values: [u64; N]) {
        let period = period.min(WINDOW_MAX);
        let gap = now.saturating_sub(self.at).saturating_sub(period);
        match self.periods.back_mut() {
            Some(last) if gap <= SILENCE_MAX => last.length += gap,
            Some(_) => self.periods.push_back(Period {
                length: gap,
                values: [0; N],
            }),
            None => {}
        }
        self.periods.push_back(Period { length: period, values });
        self.at = now;
        let needed = self.periods_needed();
        self.periods.drain(..self.periods.len() - needed.min(PERIODS_MAX));
    }

    /// Returns how many of the latest periods the longest window covers.
    fn periods_needed(&self) -> usize {
        let mut covered = DurationMs::ZERO;
        let mut needed = 0;
        for period in self.periods.iter().rev() {
            if covered >= WINDOW_MAX {
                break;
            }
            covered += period.length;
            needed += 1;
        }
        needed
    }

    /// Returns the time since the last period.
    pub(crate) fn age(&self, now: DurationMs) -> DurationMs {
        now.saturating_sub(self.at)
    }

    /// Returns the values of the last period; `None` if the source is gone.
    pub(crate) fn latest(&self, now: DurationMs) -> Option<[u64; N]> {
        let Period { values, .. } = self.periods.back()?;
        (self.age(now) <= SILENCE_MAX).then_some(*values)
    }

    /// Returns the means over the last `window`, for a source that is still there.
    pub(crate) fn mean(&self, now: DurationMs, window: DurationMs) -> [u64; N] {
        match self.latest(now) {
            Some(values) if values != [0; N] => self.mean_after_end(self.at, window),
            Some(_) | None => self.mean_after_end(now, window),
        }
    }

    /// Returns the means over the last `window`, with zeros after the last period.
    pub(crate) fn mean_after_end(&self, now: DurationMs, window: DurationMs) -> [u64; N] {
        let mut left = window.saturating_sub(self.age(now));
        let mut sums = [0_u64; N];
        for Period { length, values } in self.periods.iter().rev() {
            let part = left.min(*length);
            left = left.saturating_sub(part);
            for (sum, value) in sums.iter_mut().zip(values) {
                *sum = sum.saturating_add(value.saturating_mul(part.0));
            }
        }
        sums.map(|sum| sum / window.0.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: DurationMs = DurationMs::secs(1);

    #[test]
    fn the_latest_value_holds_until_the_source_is_gone() {
        let mut series = Series::default();
        series.push(DurationMs::secs(5), DurationMs::secs(5), [10]);
        series.push(DurationMs::secs(9), SECOND, [50]);
        assert_eq!(series.mean(DurationMs::secs(9), SECOND), [50]);
        assert_eq!(series.mean(DurationMs::secs(12), DurationMs::secs(4)), [20]);
        assert_eq!(series.mean(DurationMs::secs(22), DurationMs::secs(4)), [0]);
    }

    #[test]
    fn silence_after_zero_is_zero() {
        let mut series = Series::default();
        series.push(SECOND, SECOND, [40]);
        series.push(DurationMs::secs(2), SECOND, [0]);
        assert_eq!(series.mean(DurationMs::secs(4), DurationMs::secs(4)), [10]);
        assert_eq!(series.mean(DurationMs::secs(6), DurationMs::secs(4)), [0]);
    }

    #[test]
    fn a_flood_of_reports_takes_bounded_memory() {
        let mut series = Series::default();
        for _ in 0..10_000 {
            series.push(SECOND, DurationMs(1), [u64::MAX]);
        }
        assert_eq!(series.periods.len(), PERIODS_MAX);
    }
}
