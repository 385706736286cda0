//! The spans of wall-clock time that a daemon has seen pass, so that a step of the clock does not count as age.
//!
//! Suppose that a volume is deleted at 10:00, and that at 10:05 the clock jumps two years ahead. The history then has one span up to
//! 10:05, and one that starts two years later. A minute after the jump, the volume's [age](ClockHistory::age) is six minutes.
//!
//! **Invariant:** an age is never longer than the time that has really passed. Time in which the daemon did not run is indistinguishable from
//! a step, so it does not count either.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use gantry_model::{DurationMs, Timestamp};

use crate::{WriteOptions, read_checksummed, write_checksummed};

/// A larger difference between the progress of the wall clock and that of the monotonic clock is a step.
const DRIFT_MAX: DurationMs = DurationMs::secs(5);

/// Number of spans that are kept. Forgetting one only delays deletions.
const SPANS_MAX: usize = 256;

/// The wall-clock time that has passed at the pace of the monotonic clock. In the default, nothing has any age.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClockHistory {
    /// Ascending and disjoint.
    spans: Vec<Range<Timestamp>>,
    /// The monotonic time at the end of the last span, if this process has seen that.
    observed_at: Option<DurationMs>,
}

impl ClockHistory {
    /// Adds a reading of both clocks. Returns whether the wall clock was stepped since the previous reading of this process.
    pub fn observe(&mut self, now: Timestamp, monotonic: DurationMs) -> bool {
        let previous = self.observed_at.replace(monotonic);
        if let Some((previous, last)) = previous.zip(self.spans.last_mut()) {
            let expected = last.end.after(monotonic.saturating_sub(previous));
            if expected.since(now).max(now.since(expected)) <= DRIFT_MAX {
                last.end = now.max(last.start);
                return false;
            }
        }
        // After a step back, the same times are stored again, and what has passed before does not count for them.
        self.spans.retain(|span| span.start < now);
        if let Some(last) = self.spans.last_mut() {
            last.end = last.end.min(now);
        }
        if self.spans.len() >= SPANS_MAX {
            self.spans.remove(0);
        }
        self.spans.push(now..now);
        previous.is_some()
    }

    /// Makes all ages start again, because another clock that writes times has disagreed with this one.
    pub fn restart(&mut self) {
        self.spans = Vec::from_iter(self.spans.last().map(|last| last.end..last.end));
    }

    /// Returns how much time has been seen to pass since a stored time.
    #[must_use]
    pub fn age(&self, since: Timestamp) -> DurationMs {
        let parts = self.spans.iter().map(|span| span.end.since(span.start.max(since)).0);
        DurationMs(parts.sum())
    }

    /// Returns the time to compare with in place of the current one: a stored time is `period` before it only if it has that
    /// [age](Self::age).
    #[must_use]
    pub fn now_for(&self, period: DurationMs) -> Timestamp {
        let mut left = period;
        for span in self.spans.iter().rev() {
            let length = span.end.since(span.start);
            if length >= left {
                return span.end.after(period.saturating_sub(left));
            }
            left = left.saturating_sub(length);
        }
        Timestamp::ZERO
    }

    /// Returns the time just before the earliest jump ahead that is younger than `period`, if there was one.
    #[must_use]
    pub fn before_jump(&self, period: DurationMs) -> Option<Timestamp> {
        let is_recent_jump =
            |pair: &&[Range<Timestamp>]| pair[1].start.is_ahead_of(pair[0].end) && self.age(pair[0].end) < period;
        self.spans.windows(2).find(is_recent_jump).map(|pair| pair[0].end)
    }

    /// Parses lines of `START END`, in milliseconds since the epoch.
    fn parse(text: &str) -> Option<Self> {
        let mut history = Self::default();
        for line in text.lines() {
            let (start, end) = line.split_once(' ')?;
            let span = Timestamp(start.parse().ok()?)..Timestamp(end.parse().ok()?);
            if span.end < span.start || history.spans.last().is_some_and(|last| last.end > span.start) {
                return None;
            }
            history.spans.push(span);
        }
        Some(history)
    }
}

/// The file in which a daemon keeps its [`ClockHistory`]. It is disposable: without it, all ages start again.
#[derive(Debug, Clone)]
pub struct ClockHistoryFile {
    path: PathBuf,
}

impl ClockHistoryFile {
    /// Interval between writes. A restart delays deletions by at most this time, besides its own duration.
    pub const SAVE_INTERVAL: DurationMs = DurationMs::secs(600);

    /// Returns the file in a daemon's data directory.
    #[must_use]
    pub fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join("clock-history"),
        }
    }

    /// Reads the history, which is empty if the file does not exist. Blocks.
    ///
    /// # Errors
    /// Fails with a message that names the file if it cannot be read or is damaged.
    pub fn load(&self) -> io::Result<ClockHistory> {
        let history = match read_checksummed(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ClockHistory::default()),
            Err(error) => Err(error),
            Ok(text) => ClockHistory::parse(&String::from_utf8_lossy(&text))
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is damaged")),
        };
        history.map_err(|reason| io::Error::other(format!("failed to read {}: {reason}", self.path.display())))
    }

    /// Replaces the file, without a flush. Blocks.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, history: &ClockHistory) -> io::Result<()> {
        let line = |span: &Range<Timestamp>| format!("{} {}\n", span.start.millis(), span.end.millis());
        let text: String = history.spans.iter().map(line).collect();
        write_checksummed(&self.path, text.as_bytes(), WriteOptions::PRIVATE.unsynced())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_S: u64 = 365 * 86_400;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(seconds * 1000)
    }

    /// Adds readings of the wall clock and the monotonic clock, in seconds, and returns the number of steps.
    fn observe(history: &mut ClockHistory, readings: &[(u64, u64)]) -> usize {
        let is_step = |(wall, monotonic): &&(u64, u64)| history.observe(at(*wall), DurationMs::secs(*monotonic));
        readings.iter().filter(is_step).count()
    }

    #[test]
    fn a_step_ahead_and_its_correction_add_no_age() {
        let mut history = ClockHistory::default();
        let readings = [(1000, 0), (1300, 300), (YEAR_S, 301), (YEAR_S + 60, 361)];
        assert_eq!(observe(&mut history, &readings), 1);
        assert_eq!(history.age(at(1000)), DurationMs::secs(360));
        assert_eq!(history.before_jump(DurationMs::secs(61)), Some(at(1300)));
        assert_eq!(history.before_jump(DurationMs::secs(60)), None);
        for stored in [1, 1000, 1200, 1300, 5000, YEAR_S + 30].map(at) {
            for period in [10, 60, 200, 360, 361].map(DurationMs::secs) {
                let is_due = history.now_for(period).since(stored) >= period;
                let is_old = history.age(stored) >= period;
                assert_eq!(is_due, is_old, "{stored:?} {period}");
            }
        }
        assert_eq!(observe(&mut history, &[(1362, 362), (1400, 400)]), 1);
        assert_eq!(history.age(at(1000)), DurationMs::secs(338));
    }

    #[test]
    fn a_time_from_a_clock_that_was_behind_does_not_look_old() {
        let mut history = ClockHistory::default();
        let readings = [(1000, 0), (9000, 8000), (10, 8001), (20, 8011), (9012, 8012)];
        assert_eq!(observe(&mut history, &readings), 2);
        assert_eq!(history.age(at(15)), DurationMs::secs(5));
    }

    #[test]
    fn ages_continue_after_a_restart_without_the_time_in_between() {
        let dir = tempfile::tempdir().unwrap();
        let file = ClockHistoryFile::new(dir.path());
        let mut history = file.load().unwrap();
        observe(&mut history, &[(1000, 0), (1300, 300)]);
        file.save(&history).unwrap();
        let mut history = file.load().unwrap();
        assert_eq!(observe(&mut history, &[(YEAR_S, 0), (YEAR_S + 10, 10)]), 0);
        assert_eq!(history.age(at(0)), DurationMs::secs(310));
        history.restart();
        assert_eq!(history.age(at(0)), DurationMs::ZERO);

        std::fs::write(dir.path().join("clock-history"), "1000000 13").unwrap();
        assert!(file.load().unwrap_err().to_string().contains("clock-history"));
    }
}
