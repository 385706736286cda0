//! Writes the log file in the Kubernetes CRI format, with one record per line of output:
//! `<time> <stream> <F|P> <text>`. `P` means that the line continues in the stream's next record.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::forward::{Forwarder, Line, SEVERITY_ERROR, SEVERITY_INFO};
use crate::plan::LogPlan;
use crate::pod_log::PodLog;
use crate::record::wall_clock;

/// Maximum text length of a record. Longer lines are split, as in Docker and containerd.
pub(crate) const TEXT_LENGTH_MAX: usize = 16 * 1024;

/// The stream that a line was written to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    /// Standard output, or the terminal.
    Stdout,
    /// Standard error.
    Stderr,
}

impl Stream {
    /// Returns the stream's name in a record.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// Names of a log file and of its rotated predecessors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rotation {
    path: PathBuf,
}

impl Rotation {
    /// Creates the names from the path of the current file.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
        }
    }

    /// Returns the path of the file that has been rotated `age` times. 0 is the current file.
    #[must_use]
    pub fn file(&self, age: u32) -> PathBuf {
        if age == 0 {
            return self.path.clone();
        }
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{age}"));
        PathBuf::from(name)
    }
}

/// Appends records to a log and rotates it.
#[derive(Debug)]
pub(crate) struct LogWriter {
    plan: LogPlan,
    file: File,
    size: u64,
    pod_log: Option<PodLog>,
    pub(crate) forwarder: Option<Forwarder>,
}

impl LogWriter {
    pub(crate) fn open(plan: &LogPlan) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(&plan.path)?;
        let size = file.metadata()?.len();
        Ok(Self {
            plan: plan.clone(),
            file,
            size,
            // The agent has just opened this file, and has reported any failure.
            pod_log: plan.pod_log.as_deref().and_then(|path| PodLog::open(path).ok()),
            forwarder: plan.forward.clone().map(Forwarder::new),
        })
    }

    /// Appends one record. Write errors are ignored, because a full disk must not stop the container.
    pub(crate) fn append(&mut self, stream: Stream, is_full_line: bool, text: &[u8]) {
        let mut record = Vec::with_capacity(text.len() + 48);
        let (seconds, nanoseconds) = wall_clock();
        let time = format_timestamp(seconds, nanoseconds);
        if let Some(forwarder) = &mut self.forwarder {
            let severity = match stream {
                Stream::Stdout => SEVERITY_INFO,
                Stream::Stderr => SEVERITY_ERROR,
            };
            forwarder.push(Line {
                time: &time,
                severity,
                is_partial: !is_full_line,
                text,
            });
        }
        record.extend_from_slice(time.as_bytes());
        let tag = if is_full_line { 'F' } else { 'P' };
        // Writing to a vector cannot fail.
        let _ = write!(record, " {} {tag} ", stream.as_str());
        record.extend_from_slice(text);
        record.push(b'\n');
        if let Some(pod_log) = &mut self.pod_log {
            pod_log.append(&time, &record);
        }
        if self.size > 0 && self.size + record.len() as u64 > self.plan.size_max {
            self.rotate();
        }
        if self.file.write_all(&record).is_ok() {
            self.size += record.len() as u64;
        }
    }

    fn rotate(&mut self) {
        let names = Rotation::of(&self.plan.path);
        if self.plan.files_max <= 1 {
            if self.file.set_len(0).is_ok() {
                self.size = 0;
            }
            return;
        }
        for age in (0..self.plan.files_max - 1).rev() {
            // The oldest file is overwritten, and files that do not exist yet are skipped.
            let _ = fs::rename(names.file(age), names.file(age + 1));
        }
        if let Ok(fresh) = OpenOptions::new().create(true).append(true).open(&self.plan.path) {
            self.file = fresh;
            self.size = 0;
        }
    }
}

/// Formats seconds and nanoseconds since the Unix epoch as a 30-character RFC 3339 timestamp, such as
/// `2026-11-23T10:00:00.000000001Z`.
#[must_use]
pub fn format_timestamp(seconds: i64, nanoseconds: u32) -> String {
    let days = seconds.div_euclid(86_400);
    let in_day = seconds.rem_euclid(86_400);
    let (year, month, day) = civil_from_days(days);
    let hour = in_day / 3600;
    let minute = in_day / 60 % 60;
    let second = in_day % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{nanoseconds:09}Z")
}

/// Converts days since 1970-01-01 to year, month and day, using Howard Hinnant's `civil_from_days`.
fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let day_of_era = shifted.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc_3339() {
        for (seconds, nanoseconds, text) in [
            (0, 0, "1970-01-01T00:00:00.000000000Z"),
            (951_782_400, 5, "2000-02-29T00:00:00.000000005Z"),
            (1_795_430_276, 999_999_999, "2026-11-23T10:37:56.999999999Z"),
            (-1, 0, "1969-12-31T23:59:59.000000000Z"),
        ] {
            assert_eq!(format_timestamp(seconds, nanoseconds), text);
        }
    }

    #[test]
    fn rotation_drops_the_oldest_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("log");
        let plan = LogPlan {
            path: path.clone(),
            size_max: 100,
            files_max: 3,
            forward: None,
            pod_log: None,
        };
        let mut writer = LogWriter::open(&plan).expect("opens");
        for number in 0..10 {
            writer.append(Stream::Stdout, true, format!("line {number}").as_bytes());
        }
        let names = Rotation::of(&path);
        let text = |age| fs::read_to_string(names.file(age)).unwrap_or_default();
        assert!(text(0).ends_with("stdout F line 9\n") && text(0).len() <= 100);
        assert!(text(1).contains("line 7") && text(2).contains("line 4"));
        assert!(!names.file(3).exists());
    }
}
