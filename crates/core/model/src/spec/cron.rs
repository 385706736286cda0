//! Cron jobs: schedules, concurrency policy and history limits.
//!
//! Out of scope: calendars and time zones. `reconcile` evaluates schedules.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text_serde::serde_as_text;
use crate::{DurationMs, Timestamp};

/// A job that runs on a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CronSpec {
    /// The schedule.
    pub schedule: CronSchedule,
    /// The time zone of the schedule, by its name in the tz database.
    pub time_zone: String,
    /// What to do if a run is due while an earlier one is still active.
    #[serde(default)]
    pub concurrency: Concurrency,
    /// A run that cannot start within this time of being due is skipped. If absent, the latest due run starts whenever
    /// possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starting_deadline: Option<DurationMs>,
    /// Number of successful runs to keep.
    pub history_succeeded: u32,
    /// Number of failed runs to keep.
    pub history_failed: u32,
    /// If set, no runs are started.
    #[serde(default)]
    pub suspend: bool,
    /// Whether the latest run that could not start when it was due starts as soon as it can, as in Kubernetes. Otherwise it is skipped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catches_up: bool,
    /// Whether each run is created stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub suspends_runs: bool,
}

impl CronSpec {
    /// Creates a spec with Kubernetes' defaults: UTC, overlapping runs allowed, and a history of 3 successful runs and
    /// 1 failed run.
    #[must_use]
    pub fn with_defaults(schedule: CronSchedule) -> Self {
        Self {
            schedule,
            time_zone: "UTC".to_string(),
            concurrency: Concurrency::Allow,
            starting_deadline: None,
            history_succeeded: 3,
            history_failed: 1,
            suspend: false,
            catches_up: false,
            suspends_runs: false,
        }
    }
}

/// What to do if a run is due while an earlier one is still active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Concurrency {
    /// Run both.
    #[default]
    Allow,
    /// Skip the new run.
    Forbid,
    /// Stop the earlier run, then start the new one.
    Replace,
}

/// The five fields of crontab(5): minute, hour, day of month, month, day of week.
///
/// As in every cron, a day matches when either day field does, if both are restricted. Two further forms are for schedules of
/// Kubernetes: `@never`, and `@every SECONDS from UNIX_SECONDS`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CronSchedule {
    text: String,
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    any_hour: bool,
    any_day: bool,
    any_weekday: bool,
    interval: Option<(DurationMs, Timestamp)>,
}

/// What is wrong with a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum CronErrorKind {
    #[error("expected five fields: minute, hour, day of month, month, day of week")]
    FieldCount,
    #[error("{field} range '{range}' ends before it begins")]
    ReversedRange { field: &'static str, range: String },
    #[error("{field} has an invalid step '{step}'")]
    Step { field: &'static str, step: String },
    #[error("{field} '{value}' is not in the range {min} to {max}")]
    OutOfRange {
        field: &'static str,
        value: String,
        min: u32,
        max: u32,
    },
    #[error("no month has such a day")]
    ImpossibleDay,
}

/// The error for an invalid schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid schedule '{text}': {reason}")]
pub struct CronError {
    text: String,
    reason: CronErrorKind,
}

/// A schedule field: its name, its range, and the names of its values starting at the minimum.
struct Field {
    name: &'static str,
    min: u32,
    max: u32,
    names: &'static [&'static str],
}

const MINUTE: Field = Field {
    name: "minute",
    min: 0,
    max: 59,
    names: &[],
};
const HOUR: Field = Field {
    name: "hour",
    min: 0,
    max: 23,
    names: &[],
};
const DAY: Field = Field {
    name: "day of month",
    min: 1,
    max: 31,
    names: &[],
};
const MONTH: Field = Field {
    name: "month",
    min: 1,
    max: 12,
    names: &[
        "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
    ],
};
/// 7 is Sunday as well.
const WEEKDAY: Field = Field {
    name: "day of week",
    min: 0,
    max: 7,
    names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
};

const SHORTHANDS: &[(&str, &str)] = &[
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

impl CronSchedule {
    /// Returns the interval between runs and the time from which it counts, if the schedule has one instead of fields.
    #[must_use]
    pub const fn interval(&self) -> Option<(DurationMs, Timestamp)> {
        self.interval
    }

    /// Returns the matching minutes in ascending order.
    pub fn minutes(&self) -> impl Iterator<Item = u32> {
        members(self.minutes)
    }

    /// Returns the matching hours in ascending order.
    pub fn hours(&self) -> impl Iterator<Item = u32> {
        members(self.hours)
    }

    /// Returns whether the hour field is a wildcard. If so, runs repeat when clocks are set back and are skipped when
    /// clocks are set forward.
    #[must_use]
    pub const fn every_hour(&self) -> bool {
        self.any_hour
    }

    /// Whether there are runs in a month (1 to 12).
    #[must_use]
    pub const fn matches_month(&self, month: u32) -> bool {
        has(self.months, month)
    }

    /// Whether there are runs on a day of the month, which is the given day of the week (0 is Sunday).
    #[must_use]
    pub const fn matches_day(&self, day: u32, weekday: u32) -> bool {
        let by_day = has(self.days, day);
        let by_weekday = has(self.weekdays, weekday);
        if self.any_day || self.any_weekday {
            by_day && by_weekday
        } else {
            by_day || by_weekday
        }
    }
}

const fn has(mask: u64, value: u32) -> bool {
    value < 64 && mask & (1 << value) != 0
}

fn members(mask: u64) -> impl Iterator<Item = u32> {
    (0..64).filter(move |value| has(mask, *value))
}

impl Field {
    fn mask(&self, text: &str) -> Result<u64, CronErrorKind> {
        let mut mask = 0;
        for part in text.split(',') {
            mask |= self.part(part)?;
        }
        Ok(mask)
    }

    /// `*`, `a`, `a-b`, each with `/step`.
    fn part(&self, text: &str) -> Result<u64, CronErrorKind> {
        let (range, step) = match text.split_once('/') {
            None => (text, None),
            Some((range, step)) => (range, Some(self.step(step)?)),
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" || range == "?" => (self.min, self.max),
            Some((first, last)) => (self.value(first)?, self.value(last)?),
            // `5/15` means every 15, starting at 5.
            None if step.is_some() => (self.value(range)?, self.max),
            None => (self.value(range)?, self.value(range)?),
        };
        if first > last {
            return Err(CronErrorKind::ReversedRange {
                field: self.name,
                range: range.to_string(),
            });
        }
        let values = (first..=last).step_by(step.unwrap_or(1) as usize);
        Ok(values.fold(0, |mask, value| mask | 1 << value))
    }

    fn step(&self, text: &str) -> Result<u32, CronErrorKind> {
        match text.parse() {
            Ok(step) if step > 0 => Ok(step),
            Ok(_) | Err(_) => Err(CronErrorKind::Step {
                field: self.name,
                step: text.to_string(),
            }),
        }
    }

    fn value(&self, text: &str) -> Result<u32, CronErrorKind> {
        let word = self.names.iter().position(|word| word.eq_ignore_ascii_case(text));
        let word = word.and_then(|at| u32::try_from(at).ok()).map(|at| at + self.min);
        let digits = || {
            let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            plain.then(|| text.parse().ok()).flatten()
        };
        let value = word.or_else(digits);
        let value = value.filter(|value| (self.min..=self.max).contains(value));
        value.ok_or_else(|| CronErrorKind::OutOfRange {
            field: self.name,
            value: text.to_string(),
            min: self.min,
            max: self.max,
        })
    }
}

/// Returns the maximum number of days in a month.
const fn max_days(month: u32) -> u32 {
    match month {
        2 => 29,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

fn parse_interval(text: &str) -> Option<(DurationMs, Timestamp)> {
    let (seconds, origin) = text.strip_prefix("@every ")?.split_once(" from ")?;
    let millis = |seconds: &str| seconds.parse::<u64>().ok()?.checked_mul(1000);
    let interval = millis(seconds).filter(|interval| *interval > 0)?;
    Some((DurationMs(interval), Timestamp(millis(origin)?)))
}

fn parse_schedule(text: &str) -> Result<CronSchedule, CronErrorKind> {
    let interval = parse_interval(text);
    if interval.is_some() || text == "@never" {
        return Ok(CronSchedule {
            text: text.to_string(),
            interval,
            ..CronSchedule::default()
        });
    }
    let shorthand = SHORTHANDS.iter().find(|(word, _)| word.eq_ignore_ascii_case(text));
    let fields: Vec<&str> = shorthand
        .map_or(text, |(_, meaning)| *meaning)
        .split_whitespace()
        .collect();
    let [minute, hour, day, month, weekday] = fields[..] else {
        return Err(CronErrorKind::FieldCount);
    };
    let is_any = |field: &str| field.starts_with('*') || field == "?";
    let weekdays = WEEKDAY.mask(weekday)?;
    let schedule = CronSchedule {
        text: text.to_string(),
        minutes: MINUTE.mask(minute)?,
        hours: HOUR.mask(hour)?,
        days: DAY.mask(day)?,
        months: MONTH.mask(month)?,
        weekdays: (weekdays | weekdays >> 7) & 0x7F,
        any_hour: is_any(hour),
        any_day: is_any(day),
        any_weekday: is_any(weekday),
        interval: None,
    };
    let by_day_only = schedule.any_weekday && !schedule.any_day;
    let possible =
        |month: u32| schedule.matches_month(month) && members(schedule.days).any(|day| day <= max_days(month));
    if by_day_only && !(1..=12).any(possible) {
        return Err(CronErrorKind::ImpossibleDay);
    }
    Ok(schedule)
}

impl FromStr for CronSchedule {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        parse_schedule(text.trim()).map_err(|reason| CronError {
            text: text.to_string(),
            reason,
        })
    }
}

impl fmt::Display for CronSchedule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.text)
    }
}

serde_as_text!(CronSchedule);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn schedule(text: &str) -> CronSchedule {
        text.parse().expect("a valid schedule")
    }

    #[test]
    fn fields_accept_lists_ranges_steps_and_names() {
        let minutes = |text: &str| schedule(text).minutes().collect::<Vec<_>>();
        assert_eq!(minutes("*/20 * * * *"), [0, 20, 40]);
        assert_eq!(minutes("5,1-3 * * * *"), [1, 2, 3, 5]);
        assert_eq!(minutes("50/4 * * * *"), [50, 54, 58]);
        assert_eq!(schedule("0 9-17/4 * * *").hours().collect::<Vec<_>>(), [9, 13, 17]);
        assert!(schedule("@hourly").every_hour() && !schedule("0 3 * * *").every_hour());
        assert!(schedule("0 0 * jan-MAR *").matches_month(3) && !schedule("0 0 * jan-MAR *").matches_month(4));
        for sunday in ["0 0 * * 7", "0 0 * * 0", "0 0 * * sun"] {
            assert!(
                schedule(sunday).matches_day(5, 0) && !schedule(sunday).matches_day(5, 1),
                "{sunday}"
            );
        }
    }

    #[test]
    fn two_restricted_day_fields_match_either_way() {
        let either = schedule("0 0 13 * fri");
        assert!(either.matches_day(13, 1) && either.matches_day(6, 5) && !either.matches_day(6, 1));
        let both = schedule("0 0 13 * *");
        assert!(both.matches_day(13, 1) && !both.matches_day(6, 5));
    }

    #[test]
    fn impossible_and_malformed_schedules_are_rejected() {
        for (text, reason) in [
            ("", "five fields"),
            ("* * * *", "five fields"),
            ("60 * * * *", "minute '60'"),
            ("* 24 * * *", "hour '24'"),
            ("* * 0 * *", "day of month '0'"),
            ("* * * 13 *", "month '13'"),
            ("* * * * 8", "day of week '8'"),
            ("*/0 * * * *", "step '0'"),
            ("5-1 * * * *", "ends before"),
            ("+5 * * * *", "minute '+5'"),
            (", * * * *", "minute ''"),
            ("0 0 31 2,4 *", "no month"),
            ("@reboot", "five fields"),
        ] {
            let error = text.parse::<CronSchedule>().expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn parsing_never_panics_and_round_trips(text in "[0-9*/,@a-z -]{0,24}") {
            if let Ok(parse_schedule) = text.parse::<CronSchedule>() {
                prop_assert_eq!(parse_schedule.to_string(), text.trim());
                prop_assert!(parse_schedule.minutes().next().is_some() && parse_schedule.hours().next().is_some());
            }
        }
    }
}
