//! Counts of HTTP requests, which the ingress takes, the agent keeps and a server adds up, and what they reveal.

use serde::{Deserialize, Serialize};

use crate::{DurationMs, Timestamp};

/// The buckets of latency. Bucket `i` ends at 2^i ms, and the last has everything above 16 s.
const BUCKETS: usize = 16;

/// The length of [`RequestCounts::to_values`].
pub const REQUEST_VALUES: usize = 4 + BUCKETS;

/// The longest path that is kept, in bytes.
const PATH_BYTES_MAX: usize = 100;

/// A segment of this length with a digit is taken for an id or a token. A UUID has 36 characters, and an abbreviated hash often 12.
const ID_BYTES_MIN: usize = 12;

/// A sum of requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestCounts {
    /// All of them, including those whose client left before the response.
    pub requests: u64,
    /// The responses with status 4xx.
    pub client_errors: u64,
    /// The responses with status 5xx.
    pub server_errors: u64,
    /// The sum of the times until the responses began, in microseconds.
    pub total_us: u64,
    by_latency: [u64; BUCKETS],
}

impl RequestCounts {
    /// Counts a request. `status` is `None` if its client has left.
    pub fn record(&mut self, status: Option<u16>, latency_us: u64) {
        self.requests += 1;
        self.client_errors += u64::from(matches!(status, Some(400..=499)));
        self.server_errors += u64::from(matches!(status, Some(500..)));
        self.total_us = self.total_us.saturating_add(latency_us);
        let bucket = (latency_us / 1000)
            .checked_ilog2()
            .map_or(0, |power| power as usize + 1);
        self.by_latency[bucket.min(BUCKETS - 1)] += 1;
    }

    /// Adds other requests.
    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.client_errors = self.client_errors.saturating_add(other.client_errors);
        self.server_errors = self.server_errors.saturating_add(other.server_errors);
        self.total_us = self.total_us.saturating_add(other.total_us);
        for (total, count) in self.by_latency.iter_mut().zip(other.by_latency) {
            *total = total.saturating_add(count);
        }
    }

    /// Returns the form in which histories store and send the counts. It has the total time in milliseconds.
    #[must_use]
    pub fn to_values(&self) -> [u64; REQUEST_VALUES] {
        let total_ms = self.total_us.saturating_add(500) / 1000;
        let mut values = [0; REQUEST_VALUES];
        values[..4].copy_from_slice(&[self.requests, self.client_errors, self.server_errors, total_ms]);
        values[4..].copy_from_slice(&self.by_latency);
        values
    }

    /// The inverse of [`Self::to_values`]. Missing values are 0.
    #[must_use]
    pub fn from_values(values: &[u64]) -> Self {
        let value = |index: usize| values.get(index).copied().unwrap_or(0);
        Self {
            requests: value(0),
            client_errors: value(1),
            server_errors: value(2),
            total_us: value(3).saturating_mul(1000),
            by_latency: std::array::from_fn(|bucket| value(4 + bucket)),
        }
    }

    /// Returns the mean latency in microseconds, or 0 without requests.
    #[must_use]
    pub fn mean_us(&self) -> u64 {
        self.total_us.checked_div(self.requests).unwrap_or(0)
    }

    /// Returns the latency in milliseconds below which a share of the requests lie, or NaN without requests. As in Prometheus, it is
    /// interpolated within its bucket.
    #[must_use]
    pub fn quantile_ms(&self, share: f64) -> f64 {
        let counts = self.by_latency.map(|count| count as f64);
        let mut wanted = counts.iter().sum::<f64>() * share;
        let mut lower = 0.0;
        let mut upper = 1.0;
        for count in counts {
            if count > 0.0 && wanted <= count {
                return lower + (upper - lower) * wanted / count;
            }
            wanted -= count;
            lower = upper;
            upper *= 2.0;
        }
        f64::NAN
    }
}

/// Appends the path under which a request is counted to `pattern`. It has no query, and `{id}` for each segment that looks like an id or
/// a token, so that the requests of one page count together.
///
/// ```
/// let mut pattern = String::new();
/// gantry_model::requests::write_path_pattern(&mut pattern, "/v2/orders/1234/items/9b1deb4d-3b7d?token=secret");
/// assert_eq!(pattern, "/v2/orders/{id}/items/{id}");
/// ```
pub fn write_path_pattern(pattern: &mut String, path: &str) {
    let path = path.split_once('?').map_or(path, |(path, _query)| path);
    for segment in path.split('/').skip(1) {
        let digits = segment.bytes().filter(u8::is_ascii_digit).count();
        let is_id = digits > 0 && (digits == segment.len() || segment.len() >= ID_BYTES_MIN);
        let is_printable = segment.bytes().all(|byte| byte.is_ascii_graphic());
        let segment = if is_id || !is_printable { "{id}" } else { segment };
        if pattern.len() + segment.len() >= PATH_BYTES_MAX {
            return pattern.push_str("/...");
        }
        pattern.push('/');
        pattern.push_str(segment);
    }
    if pattern.is_empty() {
        pattern.push('*');
    }
}

/// The requests of one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorSample {
    /// When the interval began.
    pub start: Timestamp,
    /// All requests.
    pub requests: u64,
    /// The responses with status 5xx.
    pub errors: u64,
}

/// Errors that have lasted, and go on.
///
/// # Example
///
/// A site has answered 1 of 1,000 requests with 500 for days. From 10:00 it does so for 20 %. The newest requests give the current share.
/// Going back from them, every stretch with at least half of that share belongs to the rise, until one has so many requests that ten
/// errors were to be expected. So it began at 10:00, and is reported from 10:01. It ends once 25 requests in a row have succeeded.
///
/// A site with few visitors may not get that many between two unrelated bursts. So a rise also begins after a pause of the errors that is
/// long for their pace, if requests succeeded in it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ErrorRise {
    /// The start of its first interval.
    pub since: Timestamp,
    /// The share of the newest requests that have failed, from 0 to 1.
    pub share: f64,
    /// A longer time without an error is no part of it.
    pause_max: DurationMs,
}

impl ErrorRise {
    /// How far back the current share looks if there are few requests.
    pub const RECENT_MAX: DurationMs = DurationMs::secs(600);
    /// Shorter bursts, as from a restart, are not reported.
    const DURATION_MIN: DurationMs = DurationMs::secs(60);
    /// The requests from which the current share is taken, if there are that many.
    const RECENT_REQUESTS: u64 = 100;
    /// A lower share is not reported.
    const SHARE_MIN: f64 = 0.02;
    /// Fewer errors are not reported. Successes in place of that many expected errors end a rise, which has a chance below 1 %.
    const ERRORS_MIN: u64 = 5;
    /// The longest pause, as a multiple of the time that the newest [`Self::ERRORS_MIN`] errors took: about 20 of their mean intervals.
    const PAUSE_FACTOR: u64 = 5;

    /// Finds the rise at the end of a series, which is in order of time.
    #[must_use]
    pub fn find(series: &[ErrorSample]) -> Option<Self> {
        let share = Self::current_share(series).filter(|share| *share >= Self::SHARE_MIN)?;
        let last = series.iter().rposition(|sample| sample.errors > 0)?;
        let successes = sum(&series[last + 1..]).requests;
        if successes as f64 * share >= Self::ERRORS_MIN as f64 {
            return None;
        }
        let mut rise = Self {
            since: series[last].start,
            share,
            pause_max: Self::longest_pause(&series[..=last]),
        };
        let first = rise.first_index(&series[..=last])?;
        rise.since = series[first].start;
        let has_lasted = series[last].start.since(rise.since) >= Self::DURATION_MIN;
        (has_lasted && sum(&series[first..]).errors >= Self::ERRORS_MIN).then_some(rise)
    }

    /// Moves the start back if a coarser series, which reaches further, shows the same errors before it.
    pub fn extend(&mut self, series: &[ErrorSample]) {
        let earlier = &series[..series.partition_point(|sample| sample.start < self.since)];
        if let Some(first) = self.first_index(earlier) {
            self.since = earlier[first].start;
        }
    }

    /// Returns whether the series has too few requests before the rise to show that it began there.
    #[must_use]
    pub fn may_precede(&self, series: &[ErrorSample]) -> bool {
        let earlier = &series[..series.partition_point(|sample| sample.start < self.since)];
        !Self::is_conclusive(sum(earlier).requests, self.share) && !self.ends_with_pause(earlier, self.since)
    }

    fn current_share(series: &[ErrorSample]) -> Option<f64> {
        let newest = series.last()?.start;
        let mut recent = TrafficSum::default();
        for sample in series.iter().rev() {
            let age = newest.since(sample.start);
            if age >= Self::RECENT_MAX || (age >= Self::DURATION_MIN && recent.requests >= Self::RECENT_REQUESTS) {
                break;
            }
            recent.add(sample);
        }
        (recent.errors > 0).then(|| recent.errors as f64 / recent.requests.max(recent.errors) as f64)
    }

    /// Returns the longest pause between errors that fits the pace of those at the end of the series.
    fn longest_pause(series: &[ErrorSample]) -> DurationMs {
        let newest = series.last().map_or(Timestamp::ZERO, |sample| sample.start);
        let mut recent = TrafficSum::default();
        for sample in series.iter().rev() {
            recent.add(sample);
            if recent.errors >= Self::ERRORS_MIN {
                return DurationMs(newest.since(sample.start).0 * Self::PAUSE_FACTOR).max(Self::DURATION_MIN);
            }
        }
        Self::DURATION_MIN
    }

    /// Returns whether the series ends with only successes, from long before `next_error`.
    fn ends_with_pause(&self, series: &[ErrorSample], next_error: Timestamp) -> bool {
        let last_error = series.iter().rposition(|sample| sample.errors > 0);
        let pause = &series[last_error.map_or(0, |index| index + 1)..];
        let is_long = pause
            .first()
            .is_some_and(|first| next_error.since(first.start) > self.pause_max);
        is_long && sum(pause).requests > 0
    }

    /// Returns the index from which the series has failed at about the current share until its end, which is where the rise is known to be.
    fn first_index(&self, series: &[ErrorSample]) -> Option<usize> {
        if self.ends_with_pause(series, self.since) {
            return None;
        }
        let mut first = None;
        let mut stretch = TrafficSum::default();
        for (index, sample) in series.iter().enumerate().rev() {
            stretch.add(sample);
            if sample.errors > 0 && stretch.errors as f64 >= stretch.requests as f64 * self.share / 2.0 {
                first = Some(index);
                stretch = TrafficSum::default();
            } else if Self::is_conclusive(stretch.requests, self.share) {
                break;
            }
            if sample.errors > 0 && self.ends_with_pause(&series[..index], sample.start) {
                break;
            }
        }
        first
    }

    fn is_conclusive(requests: u64, share: f64) -> bool {
        requests as f64 * share >= 2.0 * Self::ERRORS_MIN as f64
    }
}

#[derive(Default)]
struct TrafficSum {
    requests: u64,
    errors: u64,
}

impl TrafficSum {
    const fn add(&mut self, sample: &ErrorSample) {
        self.requests = self.requests.saturating_add(sample.requests);
        self.errors = self.errors.saturating_add(sample.errors);
    }
}

fn sum(series: &[ErrorSample]) -> TrafficSum {
    let mut total = TrafficSum::default();
    series.iter().for_each(|sample| total.add(sample));
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a series in steps of `step_s` from phases of `[intervals, requests, errors]`.
    fn series(step_s: u64, phases: &[[u64; 3]]) -> Vec<ErrorSample> {
        let counts = phases
            .iter()
            .flat_map(|[length, requests, errors]| (0..*length).map(|_| [*requests, *errors]));
        let sample = |(index, [requests, errors]): (u64, [u64; 2])| ErrorSample {
            start: Timestamp(index * step_s * 1000),
            requests,
            errors,
        };
        (0..).zip(counts).map(sample).collect()
    }

    #[test]
    fn only_errors_that_last_and_go_on_are_a_rise() {
        type Phases = &'static [[u64; 3]];
        let cases: [(&str, Phases, Option<u64>); 13] = [
            ("healthy", &[[100, 1000, 1]], None),
            ("a rise", &[[100, 1000, 1], [8, 1000, 200]], Some(1000)),
            ("a small one", &[[100, 1000, 1], [8, 1000, 30]], Some(1000)),
            ("a burst", &[[100, 1000, 1], [3, 1000, 1000]], None),
            ("repaired", &[[100, 10, 0], [30, 10, 10], [2, 10, 0]], None),
            ("few requests", &[[100, 1, 0], [8, 1, 1]], Some(1000)),
            ("too few errors", &[[100, 0, 0], [2, 1, 1], [9, 0, 0], [2, 1, 1]], None),
            (
                "two bursts",
                &[[1, 12, 9], [1, 5, 0], [50, 0, 0], [1, 10, 0], [2, 20, 20]],
                None,
            ),
            (
                "a burst, and later a rise",
                &[[1, 12, 9], [1, 5, 0], [50, 0, 0], [1, 10, 0], [8, 20, 20]],
                Some(530),
            ),
            ("no visitors in between", &[[1, 9, 9], [50, 0, 0], [1, 9, 9]], Some(0)),
            (
                "rare errors",
                &[
                    [20, 0, 0],
                    [1, 1, 1],
                    [9, 0, 0],
                    [1, 1, 0],
                    [1, 1, 1],
                    [9, 0, 0],
                    [3, 1, 1],
                ],
                Some(200),
            ),
            ("no more requests", &[[30, 10, 10], [61, 0, 0]], None),
            (
                "after an earlier outage",
                &[[60, 100, 100], [40, 100, 0], [8, 100, 10]],
                Some(1000),
            ),
        ];
        for (name, phases, since_s) in cases {
            let found = ErrorRise::find(&series(10, phases));
            assert_eq!(found.map(|rise| rise.since.0 / 1000), since_s, "{name}");
        }
    }

    #[test]
    fn a_coarser_series_dates_a_rise_that_fills_the_fine_one() {
        let coarse = series(60, &[[10, 60, 0], [100, 60, 30]]);
        let mut rise = ErrorRise {
            since: Timestamp(3_000_000),
            share: 0.5,
            pause_max: ErrorRise::DURATION_MIN,
        };
        assert!(rise.may_precede(&[]));
        rise.extend(&coarse);
        assert_eq!(rise.since, Timestamp(600_000));
        assert!(!rise.may_precede(&coarse));
    }

    #[test]
    fn quantiles_are_within_their_buckets_and_survive_the_stored_form() {
        let mut counts = RequestCounts::default();
        assert!(counts.quantile_ms(0.5).is_nan());
        for index in 0..100 {
            counts.record(
                Some(if index < 90 { 200 } else { 503 }),
                if index < 90 { 3000 } else { 1_500_000 },
            );
        }
        counts.record(None, u64::MAX / 2);
        let counts = RequestCounts::from_values(&counts.to_values());
        assert_eq!(
            (counts.requests, counts.client_errors, counts.server_errors),
            (101, 0, 10)
        );
        assert!((2.0..4.0).contains(&counts.quantile_ms(0.5)));
        assert!((1024.0..2048.0).contains(&counts.quantile_ms(0.95)));
    }

    #[test]
    fn patterns_are_short_and_printable() {
        let long = "/page".repeat(100);
        for (path, expected) in [
            ("/", "/"),
            ("*", "*"),
            ("/a/\u{1b}[2J/", "/a/{id}/"),
            ("/s3/v1", "/s3/v1"),
        ] {
            let mut pattern = String::new();
            write_path_pattern(&mut pattern, path);
            assert_eq!(pattern, expected);
        }
        let mut pattern = String::new();
        write_path_pattern(&mut pattern, &long);
        assert!(pattern.len() <= PATH_BYTES_MAX + 4 && pattern.ends_with("/..."));
    }
}
