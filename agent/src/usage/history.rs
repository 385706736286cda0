//! Time series of a fixed resolution and length, in bounded memory. Only intervals with a value are stored.
//!
//! **Invariant:** all series are complete from `oldest` to `newest`. At the memory limit the whole history becomes shorter, so a sum
//! never lacks a series.

use std::collections::{BTreeMap, VecDeque};

use gantry_model::{DurationMs, Timestamp};
use gantry_proto::internal::{UsageQuery, UsageSums};

/// The memory limit of a history: an hour of the resources of about 650 replicas, or of the requests of 220 busy services.
const BYTES_MAX: usize = 7 << 20;

/// A series grows by this many points, because doubling would waste a third of its memory.
const GROWTH_POINTS: usize = 16;

/// What a series costs in addition to its points: its key and its spare capacity.
const OVERHEAD_POINTS: usize = 2 * GROWTH_POINTS;

/// Intervals that are kept beyond the span, because a query ends before the present.
const SLACK_TICKS: u32 = 4;

/// A smaller difference between the clocks of a server and the agent is attributed to the network.
const SKEW_IGNORED_MS: u64 = 500;

/// A set of series with `N` values per interval. An interval is identified by its tick: its end divided by the step.
pub(super) struct History<K, const N: usize> {
    step: DurationMs,
    ticks_max: u32,
    points_max: usize,
    oldest: u32,
    /// The last complete interval.
    newest: u32,
    /// In order of tick.
    series: BTreeMap<K, VecDeque<(u32, [u32; N])>>,
}

impl<K: Ord + Clone, const N: usize> History<K, N> {
    /// Creates a history that begins with the first interval that ends after `start`.
    pub(super) fn new(step: DurationMs, span: DurationMs, start: Timestamp) -> Self {
        let newest = narrow(start.millis() / step.0);
        Self {
            step,
            ticks_max: narrow(span.0 / step.0) + SLACK_TICKS,
            points_max: BYTES_MAX / size_of::<(u32, [u32; N])>(),
            oldest: newest.saturating_add(1),
            newest,
            series: BTreeMap::new(),
        }
    }

    /// Adds the values that were measured until `end` to the interval that contains it. `end` must not decrease.
    pub(super) fn record(&mut self, end: Timestamp, rows: impl Iterator<Item = (K, [u32; N])>) {
        let tick = narrow(end.millis().div_ceil(self.step.0));
        for (key, values) in rows {
            let points = self.series.entry(key).or_default();
            if let Some((_, totals)) = points.back_mut().filter(|(last, _)| *last == tick) {
                for (total, value) in totals.iter_mut().zip(values) {
                    *total = total.saturating_add(value);
                }
                continue;
            }
            if points.len() == points.capacity() {
                points.reserve_exact(GROWTH_POINTS);
            }
            points.push_back((tick, values));
        }
        self.newest = narrow(end.millis() / self.step.0);
        self.oldest = self.oldest.max(tick.saturating_sub(self.ticks_max));
        while self.discard_old() > self.points_max {
            self.oldest += 1;
        }
    }

    /// Removes what is older than `oldest`, and returns the size of the rest in points.
    fn discard_old(&mut self) -> usize {
        let oldest = self.oldest;
        let mut size = 0;
        self.series.retain(|_, points| {
            while points.front().is_some_and(|(tick, _)| *tick < oldest) {
                points.pop_front();
            }
            if points.is_empty() {
                return false;
            }
            points.shrink_to(points.len() + GROWTH_POINTS);
            size += points.len() + OVERHEAD_POINTS;
            true
        });
        size
    }

    /// Sums the selected series over the axis of a query, whose step must be that of the history.
    pub(super) fn sum(&self, query: &UsageQuery, now: Timestamp, is_selected: impl Fn(&K) -> bool) -> UsageSums {
        let first_ms = query.axis.unwrap_or_default().first_ms;
        let own_first_ms = match query.now_ms.abs_diff(now.millis()) <= SKEW_IGNORED_MS {
            true => first_ms,
            false => first_ms.saturating_add(now.millis()).saturating_sub(query.now_ms),
        };
        let first = narrow(own_first_ms / self.step.0);
        let ticks = first.max(self.oldest)..first.saturating_add(query.count).min(self.newest.saturating_add(1));
        let width = width_of(query).min(N);
        let mut sums = vec![vec![0_u64; width]; ticks.len()];
        let selected = self.series.iter().filter(|(key, _)| is_selected(key));
        // Earlier intervals may have a part of a deleted namespace with the same name.
        let since_ms = query
            .namespace_since_ms
            .saturating_add(own_first_ms)
            .saturating_sub(first_ms);
        let points = selected.flat_map(|(_, points)| points);
        for (tick, values) in
            points.filter(|(tick, _)| u64::from(*tick) * self.step.0 >= since_ms.saturating_add(self.step.0))
        {
            let index = tick.checked_sub(ticks.start);
            let totals = index.and_then(|index| sums.get_mut(index as usize));
            for (total, value) in totals.into_iter().flatten().zip(values) {
                *total += u64::from(*value);
            }
        }
        UsageSums {
            first: (ticks.start - first).min(query.count),
            values: sums.concat(),
            width: narrow(width as u64),
            unmeasured: Vec::new(),
        }
    }

    /// Returns the sums of the values of a series in the last `period`.
    pub(super) fn recent_totals(&self, key: &K, period: DurationMs) -> [u32; N] {
        let before = self.newest.saturating_sub(narrow(period.0 / self.step.0));
        let points = self.series.get(key).into_iter().flatten().rev();
        let mut totals = [0_u32; N];
        for (_, values) in points.take_while(|(tick, _)| *tick > before) {
            for (total, value) in totals.iter_mut().zip(values) {
                *total = total.saturating_add(*value);
            }
        }
        totals
    }

    /// Iterates over the series, each with the ticks and values of its intervals.
    pub(super) fn series(&self) -> impl Iterator<Item = (&K, &VecDeque<(u32, [u32; N])>)> {
        self.series.iter()
    }

    /// Returns the values of the last complete interval, or `None` if there is none yet.
    pub(super) fn latest(&self) -> Option<Vec<(K, [u32; N])>> {
        let rows = self.series.iter().filter_map(|(key, points)| {
            let (tick, values) = points.back()?;
            (*tick == self.newest).then(|| (key.clone(), *values))
        });
        (self.oldest <= self.newest).then(|| rows.collect())
    }
}

/// Returns the number of values per interval that a server knows. One of 0.1.0 does not state it.
pub(super) fn width_of(query: &UsageQuery) -> usize {
    query.width.max(3) as usize
}

fn narrow(ticks: u64) -> u32 {
    u32::try_from(ticks).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use gantry_proto::api::UsageAxis;

    use super::*;

    /// Returns a history of a minute in steps of 10 s, whose first interval ends at 1010 s.
    fn history() -> History<&'static str, 3> {
        History::new(DurationMs::secs(10), DurationMs::secs(60), Timestamp(1_003_000))
    }

    fn record(history: &mut History<&'static str, 3>, end_s: u64, rows: &[(&'static str, u32)]) {
        let rows = rows.iter().map(|(key, value)| (*key, [*value, 0, 1]));
        history.record(Timestamp(end_s * 1000), rows);
    }

    /// Returns the index of the first measured interval and the first value of each, for a server whose clock is `ahead_ms` ahead.
    fn sum(history: &History<&'static str, 3>, (first_s, count): (u64, u32), ahead_ms: u64) -> (u32, Vec<u64>) {
        let query = UsageQuery {
            axis: Some(UsageAxis {
                first_ms: first_s * 1000,
                step_ms: 10_000,
            }),
            count,
            now_ms: 2_000_000 + ahead_ms,
            ..UsageQuery::default()
        };
        let sums = history.sum(&query, Timestamp(2_000_000), |key| key.starts_with("web"));
        (sums.first, sums.values.into_iter().step_by(3).collect())
    }

    #[test]
    fn sum_includes_ended_series_and_only_measured_intervals() {
        let mut history = history();
        assert_eq!(history.latest(), None);
        record(&mut history, 1010, &[("web.1", 1), ("db.1", 100)]);
        record(&mut history, 1020, &[("web.1", 2), ("web.2", 10)]);
        record(&mut history, 1030, &[]);
        record(&mut history, 1040, &[("web.2", 20)]);
        assert_eq!(sum(&history, (990, 8), 0), (2, vec![1, 12, 0, 20]));
        assert_eq!(sum(&history, (1020, 2), 0), (0, vec![12, 0]));
        assert_eq!(sum(&history, (900, 3), 0), (3, vec![]));
        assert_eq!(sum(&history, (u64::MAX / 1000, u32::MAX), 0), (0, vec![]));
        assert_eq!(history.latest(), Some(vec![("web.2", [20, 0, 1])]));
    }

    #[test]
    fn finer_samples_add_up_and_appear_once_their_interval_is_complete() {
        let mut history = history();
        for end_s in (1004..=1014).step_by(2) {
            record(&mut history, end_s, &[("web", 5)]);
        }
        assert_eq!(sum(&history, (1010, 2), 0), (0, vec![20]));
    }

    #[test]
    fn query_is_translated_from_the_clock_of_the_server() {
        let mut history = history();
        record(&mut history, 1010, &[("web", 1)]);
        record(&mut history, 1020, &[("web", 2)]);
        assert_eq!(sum(&history, (1020, 1), 400), (0, vec![2]));
        assert_eq!(sum(&history, (1020, 1), 3000), (0, vec![1]), "1020 s is still to come");
        assert_eq!(sum(&history, (4610, 2), 3_600_000), (0, vec![1, 2]));
    }

    #[test]
    fn series_are_dropped_after_the_span() {
        let mut history = history();
        record(&mut history, 1010, &[("web.1", 1)]);
        for end_s in (1020..=2000).step_by(10) {
            record(&mut history, end_s, &[("web.2", 1)]);
        }
        let sizes: Vec<usize> = history.series.values().map(VecDeque::len).collect();
        assert_eq!(sizes, [11]);
        assert_eq!(sum(&history, (1950, 6), 0), (0, vec![1; 6]));
    }

    #[test]
    fn memory_limit_shortens_all_series_alike() {
        let mut history = history();
        history.points_max = 2 * (OVERHEAD_POINTS + 3);
        for end_s in (1010..=1050).step_by(10) {
            record(&mut history, end_s, &[("web.1", 1), ("web.2", 1)]);
        }
        assert_eq!(sum(&history, (1010, 5), 0), (2, vec![2, 2, 2]));
    }
}
