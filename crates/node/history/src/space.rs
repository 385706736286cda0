//! Decides whether a disk or a volume will soon be full.

use std::collections::VecDeque;

use gantry_model::{ByteSize, DurationMs, Timestamp};

/// How far back the growth is measured, and the least for a forecast.
const WINDOW_MAX: DurationMs = DurationMs::secs(6 * 3600);
const WINDOW_MIN: DurationMs = DurationMs::secs(900);

/// A day leaves time to act after a night.
const HORIZON: DurationMs = DurationMs::secs(24 * 3600);

/// A space is almost full with less than a tenth left, unless that is still this much.
const AMPLE: ByteSize = ByteSize::mib(10 << 10);

/// The recent measurements of one space.
#[derive(Debug, Default)]
pub struct SpaceTrend {
    /// The available bytes, oldest first.
    samples: VecDeque<(Timestamp, u64)>,
    warning: Option<SpaceWarning>,
}

/// A space that is almost full, or fills up within a day.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpaceWarning {
    /// What is left.
    pub available: ByteSize,
    /// The size of the space.
    pub total: ByteSize,
    /// The time until it is full, if it grows steadily.
    pub full_in: Option<DurationMs>,
    /// When the warning began.
    pub since: Timestamp,
}

impl SpaceTrend {
    /// Adds a measurement. The times must not decrease.
    pub fn record(&mut self, now: Timestamp, available: ByteSize, total: ByteSize) {
        self.samples.retain(|(at, _)| now.since(*at) <= WINDOW_MAX);
        self.samples.push_back((now, available.0));
        let full_in = self
            .bytes_per_ms()
            .map(|rate| DurationMs((available.0 as f64 / rate) as u64));
        let full_in = full_in.filter(|time| *time <= HORIZON);
        let is_low = available.0 < (total.0 / 10).min(AMPLE.0);
        self.warning = (is_low || full_in.is_some()).then(|| SpaceWarning {
            available,
            total,
            full_in,
            since: self.warning.map_or(now, |warning| warning.since),
        });
    }

    /// Returns the warning that the last measurement gives.
    #[must_use]
    pub const fn warning(&self) -> Option<SpaceWarning> {
        self.warning
    }

    /// Returns the growth over the whole window or over its last hour, whichever is faster.
    fn bytes_per_ms(&self) -> Option<f64> {
        let (now, _) = self.samples.back()?;
        let last_hour = self
            .samples
            .partition_point(|(at, _)| now.since(*at) > DurationMs::secs(3600));
        [0, last_hour]
            .into_iter()
            .filter_map(|first| self.steady_growth(first))
            .reduce(f64::max)
    }

    /// Returns the slowest growth in the three thirds of the samples from an index on. One large image or import thus gives no forecast.
    fn steady_growth(&self, first: usize) -> Option<f64> {
        let last = self.samples.len() - 1;
        let bounds = [0, 1, 2, 3].map(|third| self.samples[first + (last - first) * third / 3]);
        if bounds[3].0.since(bounds[0].0) < WINDOW_MIN {
            return None;
        }
        let growth = |[(start, before), (end, after)]: &[(Timestamp, u64); 2]| {
            before.saturating_sub(*after) as f64 / end.since(*start).0.max(1) as f64
        };
        bounds
            .array_windows()
            .map(growth)
            .reduce(f64::min)
            .filter(|rate| *rate > 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the warning for 100 GiB, whose available MiB are measured once a minute.
    fn warning(minutes: u64, available_mib: impl Fn(u64) -> u64) -> Option<SpaceWarning> {
        let mut trend = SpaceTrend::default();
        for minute in 0..=minutes {
            trend.record(
                Timestamp(minute * 60_000),
                ByteSize::mib(available_mib(minute)),
                ByteSize::mib(100 << 10),
            );
        }
        trend.warning()
    }

    #[test]
    fn steady_growth_gives_a_forecast_and_a_single_jump_does_not() {
        let growing = warning(30, |minute| 63_000 - 100 * minute).unwrap();
        assert_eq!(growing.full_in.map(|time| (time.0 + 30_000) / 60_000), Some(600));
        assert_eq!(growing.since, Timestamp(15 * 60_000));
        assert_eq!(warning(30, |minute| if minute < 20 { 60_000 } else { 30_000 }), None);
        assert_eq!(warning(600, |minute| 60_000 - minute), None);
        assert!(warning(600, |minute| 60_000 - 100 * minute.saturating_sub(545)).is_some());
    }

    #[test]
    fn a_space_that_is_almost_full_needs_no_forecast() {
        assert_eq!(warning(0, |_| 9000).map(|warning| warning.full_in), Some(None));
    }
}
