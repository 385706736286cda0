//! Evaluates cron schedules in a time zone.
//!
//! A local time skipped by a forward clock change is shifted by the length of the gap; a repeated local time runs at
//! its first occurrence. Hourly schedules follow elapsed time instead: they skip the gap and run in both repeated
//! hours.
//!
//! **Invariant:** time zones come from the bundled database, so all leaders agree.

use gantry_model::spec::{CronSchedule, CronSpec};
use gantry_model::{DurationMs, Timestamp};
use jiff::civil::{Date, DateTime, time};
use jiff::tz::{AmbiguousOffset, TimeZone, TimeZoneDatabase};
use jiff::{Span, ToSpan};

/// How far ahead to search for a run: leap days can be 8 years apart (1896 to 1904, 2096 to 2104).
const DAYS_AHEAD: usize = 366 * 8 + 1;
/// Hours by which civil time may jump backwards. The largest change in the tz database is a day.
const BACKWARDS: i64 = 26;

/// No schedule is due more often than one with fields can be. In Kubernetes too, the name of a Job allows one run per minute.
const INTERVAL_MIN: DurationMs = DurationMs::secs(60);

/// Looks up a time zone in the tz database.
#[must_use]
pub fn time_zone(name: &str) -> Option<TimeZone> {
    TimeZoneDatabase::bundled().get(name).ok()
}

/// Returns the first run after `after`, or `None` if there is none for years or the time zone is unknown.
#[must_use]
pub fn next_run(cron: &CronSpec, after: Timestamp) -> Option<Timestamp> {
    next(&cron.schedule, &time_zone(&cron.time_zone)?, after)
}

/// Returns the last run after `after` and not after `until`.
#[must_use]
pub fn latest_run(cron: &CronSpec, after: Timestamp, until: Timestamp) -> Option<Timestamp> {
    const HOUR: u64 = 3600;
    let zone = time_zone(&cron.time_zone)?;
    // Widen the window gradually, to avoid iterating over months of missed minutes.
    for window in [HOUR, 24 * HOUR, 31 * 24 * HOUR, 366 * 24 * HOUR, u64::MAX / 1000] {
        let from = Timestamp(until.0.saturating_sub(DurationMs::secs(window).0)).max(after);
        let mut last = None;
        let mut at = from;
        while let Some(due) = next(&cron.schedule, &zone, at).filter(|due| *due <= until) {
            last = Some(due);
            at = due;
        }
        if last.is_some() || from == after {
            return last;
        }
    }
    None
}

fn next(schedule: &CronSchedule, zone: &TimeZone, after: Timestamp) -> Option<Timestamp> {
    if let Some((interval, origin)) = schedule.interval() {
        let interval = interval.max(INTERVAL_MIN);
        let runs = after.0.saturating_sub(origin.0) / interval.0 + 1;
        return Some(Timestamp(origin.0.checked_add(runs.checked_mul(interval.0)?)?));
    }
    let instant = jiff::Timestamp::from_millisecond(i64::try_from(after.0).ok()?).ok()?;
    let begin = zone
        .to_datetime(instant)
        .checked_sub(Span::new().hours(BACKWARDS))
        .ok()?;
    let mut best: Option<jiff::Timestamp> = None;
    for date in days(begin.date()).filter(|date| matches(schedule, *date)) {
        for local in times(schedule, date).filter(|local| *local >= begin) {
            let moments = moments(schedule, zone, local);
            if let (Some(best), Some(first)) = (best, moments.first())
                && *first >= best
            {
                return timestamp(best);
            }
            let later = moments.into_iter().filter(|moment| *moment > instant);
            best = best.into_iter().chain(later).min();
        }
    }
    best.and_then(timestamp)
}

fn timestamp(moment: jiff::Timestamp) -> Option<Timestamp> {
    u64::try_from(moment.as_millisecond()).ok().map(Timestamp)
}

fn days(first: Date) -> impl Iterator<Item = Date> {
    first.series(1.day()).take(DAYS_AHEAD)
}

fn matches(schedule: &CronSchedule, date: Date) -> bool {
    let weekday = unsigned(date.weekday().to_sunday_zero_offset());
    schedule.matches_month(unsigned(date.month())) && schedule.matches_day(unsigned(date.day()), weekday)
}

/// Converts a field of a date, which is never negative, to the type of a schedule's fields.
fn unsigned(value: i8) -> u32 {
    u32::try_from(value).unwrap_or_default()
}

fn times(schedule: &CronSchedule, date: Date) -> impl Iterator<Item = DateTime> {
    let hours = schedule.hours();
    hours.flat_map(move |hour| {
        schedule
            .minutes()
            .map(move |minute| date.to_datetime(time(signed(hour), signed(minute), 0, 0)))
    })
}

/// Converts an hour or a minute of a schedule, which is below 60, to the type of a time's fields.
fn signed(value: u32) -> i8 {
    i8::try_from(value).unwrap_or_default()
}

/// Returns the instants that a local time maps to, in order.
fn moments(schedule: &CronSchedule, zone: &TimeZone, local: DateTime) -> Vec<jiff::Timestamp> {
    let ambiguous = zone.to_ambiguous_timestamp(local);
    let moments = match ambiguous.offset() {
        AmbiguousOffset::Unambiguous { .. } => vec![ambiguous.compatible()],
        AmbiguousOffset::Gap { .. } if schedule.every_hour() => Vec::new(),
        AmbiguousOffset::Fold { .. } if schedule.every_hour() => vec![ambiguous.earlier(), ambiguous.later()],
        AmbiguousOffset::Gap { .. } | AmbiguousOffset::Fold { .. } => vec![ambiguous.compatible()],
    };
    moments.into_iter().filter_map(Result::ok).collect()
}

/// Formats a UTC time for use in a name: `202611231500`.
pub(crate) fn stamp(at: Timestamp) -> String {
    let moment = i64::try_from(at.0)
        .ok()
        .and_then(|at| jiff::Timestamp::from_millisecond(at).ok());
    moment.map_or_else(
        || at.millis().to_string(),
        |moment| moment.strftime("%Y%m%d%H%M").to_string(),
    )
}

/// Formats a time in the schedule's time zone.
#[must_use]
pub fn local_time(cron: &CronSpec, at: Timestamp) -> Option<String> {
    let moment = jiff::Timestamp::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
    let zoned = moment.to_zoned_datetime(time_zone(&cron.time_zone)?);
    Some(zoned.strftime("%Y-%m-%d %H:%M %Z").to_string())
}

/// Formats a time for a message, to the second. It is in UTC, because the leader does not know the zone of the reader.
pub(crate) fn utc_time(at: Timestamp) -> String {
    let moment = i64::try_from(at.0)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    moment
        .unwrap_or(jiff::Timestamp::MAX)
        .strftime("%Y-%m-%d %H:%M:%S UTC")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn cron(schedule: &str, zone: &str) -> CronSpec {
        CronSpec {
            time_zone: zone.to_string(),
            ..CronSpec::with_defaults(schedule.parse().expect("a valid schedule"))
        }
    }

    fn at(text: &str) -> Timestamp {
        let moment: jiff::Timestamp = text.parse().expect("a valid time");
        timestamp(moment).expect("after 1970")
    }

    fn runs(schedule: &str, zone: &str, from: &str, count: usize) -> Vec<Timestamp> {
        let cron = cron(schedule, zone);
        let next = |last: &Timestamp| next_run(&cron, *last);
        std::iter::successors(next(&at(from)), next).take(count).collect()
    }

    #[track_caller]
    fn check(schedule: &str, zone: &str, from: &str, expected: &[&str]) {
        let expected: Vec<Timestamp> = expected.iter().map(|text| at(text)).collect();
        assert_eq!(
            runs(schedule, zone, from, expected.len()),
            expected,
            "{schedule} in {zone}"
        );
    }

    #[test]
    fn runs_follow_local_time() {
        check(
            "0 9 * * mon-fri",
            "UTC",
            "2026-11-20T09:00:00Z",
            &["2026-11-23T09:00:00Z"],
        );
        check(
            "0 9 * * *",
            "Asia/Kolkata",
            "2026-11-23T00:00:00Z",
            &["2026-11-23T03:30:00Z"],
        );
        check("0 0 29 2 *", "UTC", "2024-03-01T00:00:00Z", &["2028-02-29T00:00:00Z"]);
        check("0 0 29 2 *", "UTC", "2096-03-01T00:00:00Z", &["2104-02-29T00:00:00Z"]);
        check(
            "0 0 31 * *",
            "UTC",
            "2026-04-01T00:00:00Z",
            &["2026-05-31T00:00:00Z", "2026-07-31T00:00:00Z"],
        );
        check(
            "59 23 31 12 *",
            "UTC",
            "2026-12-31T23:59:00Z",
            &["2027-12-31T23:59:00Z"],
        );
    }

    #[test]
    fn skipped_time_runs_later_and_repeated_time_runs_once() {
        check(
            "30 2 * * *",
            "Europe/Berlin",
            "2026-03-28T12:00:00Z",
            &["2026-03-29T01:30:00Z", "2026-03-30T00:30:00Z"],
        );
        check(
            "30 2 * * *",
            "Europe/Berlin",
            "2026-10-24T12:00:00Z",
            &["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
        );
    }

    #[test]
    fn hourly_schedule_follows_elapsed_time() {
        check(
            "30 * * * *",
            "Europe/Berlin",
            "2026-10-25T00:00:00Z",
            &["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T02:30:00Z"],
        );
        check(
            "30 * * * *",
            "Europe/Berlin",
            "2026-03-29T00:00:00Z",
            &["2026-03-29T00:30:00Z", "2026-03-29T01:30:00Z", "2026-03-29T02:30:00Z"],
        );
        check(
            "*/30 * * * *",
            "Australia/Lord_Howe",
            "2026-04-04T14:00:00Z",
            &["2026-04-04T14:30:00Z", "2026-04-04T15:00:00Z", "2026-04-04T15:30:00Z"],
        );
    }

    #[test]
    fn latest_run_returns_last_missed_run() {
        let missed =
            |schedule: &str, after: &str, until: &str| latest_run(&cron(schedule, "UTC"), at(after), at(until));
        let until = "2026-11-23T15:07:30Z";
        assert_eq!(
            missed("* * * * *", "2024-01-01T00:00:00Z", until),
            Some(at("2026-11-23T15:07:00Z"))
        );
        assert_eq!(
            missed("0 3 * * *", "2026-11-01T00:00:00Z", until),
            Some(at("2026-11-23T03:00:00Z"))
        );
        assert_eq!(
            missed("0 0 1 1 *", "2020-06-01T00:00:00Z", until),
            Some(at("2026-01-01T00:00:00Z"))
        );
        assert_eq!(missed("0 3 * * *", "2026-11-23T03:00:00Z", until), None);
        assert_eq!(
            missed("7 15 * * *", "2026-11-23T03:00:00Z", "2026-11-23T15:07:00Z"),
            Some(at("2026-11-23T15:07:00Z"))
        );
    }

    #[test]
    fn an_unknown_time_zone_has_no_runs() {
        assert_eq!(next_run(&cron("* * * * *", "Europe/Gotham"), Timestamp(0)), None);
        assert_eq!(stamp(at("2026-11-23T15:00:00Z")), "202611231500");
    }

    const ZONES: [&str; 6] = [
        "UTC",
        "Europe/Berlin",
        "America/New_York",
        "Australia/Lord_Howe",
        "Asia/Kathmandu",
        "Pacific/Apia",
    ];

    proptest! {
        /// An instant is a run of an hourly schedule exactly when its local time matches.
        #[test]
        fn hourly_runs_match_local_time(
            zone in 0..ZONES.len(),
            minute in 0..60u32,
            step in prop_oneof![Just(0u32), 7..30u32],
            start in 0..35_000u64,
        ) {
            let text = if step == 0 { format!("{minute} * * * *") } else { format!("*/{step} * * * *") };
            let cron = cron(&text, ZONES[zone]);
            let zone = time_zone(ZONES[zone]).expect("it is known");
            let begin = Timestamp(1_700_000_000_000 + start * 3_600_000);
            let first_minute = begin.0 / 60_000 + 1;
            let matching = |minute: &u64| {
                let moment = jiff::Timestamp::from_millisecond((minute * 60_000) as i64).expect("in range");
                let local = zone.to_datetime(moment);
                cron.schedule.minutes().any(|minute| minute == local.minute() as u32)
            };
            let expected: Vec<Timestamp> = (first_minute..first_minute + 240).filter(matching).map(|minute| Timestamp(minute * 60_000)).collect();
            let next = |last: &Timestamp| next_run(&cron, *last);
            let found: Vec<Timestamp> = std::iter::successors(next(&begin), next).take(expected.len()).collect();
            prop_assert_eq!(found, expected);
        }

        /// A daily time is run once on every day that has one.
        #[test]
        fn daily_schedule_runs_once_a_day(zone in 0..ZONES.len(), hour in 0..24u32, minute in 0..60u32, start in 0..1_500u64) {
            let cron = cron(&format!("{minute} {hour} * * *"), ZONES[zone]);
            let begin = Timestamp(1_650_000_000_000 + start * 86_400_000);
            let next = |last: &Timestamp| next_run(&cron, *last);
            let found: Vec<Timestamp> = std::iter::successors(next(&begin), next).take(4).collect();
            for pair in found.windows(2) {
                let hours = pair[1].since(pair[0]).0 / 3_600_000;
                prop_assert!((22..=25).contains(&hours), "{found:?}");
            }
        }
    }
}
