//! Human-readable timestamps and durations.

pub use gantry_docker::render::{duration as docker, time as precise};
pub use gantry_doctor::age::{ago, short, since};
use gantry_model::{DurationMs, Timestamp, UnitError};

use crate::value_error::ValueError;

/// Formats a time as `in 23h`, or as `3m ago` if it has passed.
pub fn until(now: Timestamp, then: Timestamp) -> String {
    if then > now {
        // Add a second, so that a one-day lifetime that has just started is shown as a full day.
        format!("in {}", short(then.since(now) + DurationMs::secs(1)))
    } else {
        ago(now, then)
    }
}

/// Parses one of Compose's durations, or whole days as [`short`] prints them: `14d`.
///
/// # Errors
/// Fails if the text is neither.
pub fn parse_duration(text: &str) -> Result<DurationMs, UnitError> {
    match text.strip_suffix('d').map(str::parse::<u32>) {
        Some(Ok(days)) => Ok(DurationMs(u64::from(days) * 86_400_000)),
        _ => text.parse(),
    }
}

/// Parses an RFC 3339 time, or a duration before `now` such as `10m` or `7d`.
///
/// # Errors
/// Fails if the text is neither.
pub fn parse_time(text: &str, now: Timestamp) -> Result<Timestamp, ValueError> {
    if let Ok(duration) = parse_duration(text) {
        return Ok(Timestamp(now.0.saturating_sub(duration.0)));
    }
    // Unix seconds, as printed by `date +%s` and `docker events`.
    if let Ok(seconds) = text.parse::<f64>() {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "times before 1970 saturate to the epoch"
        )]
        return Ok(Timestamp((seconds * 1000.0) as u64));
    }
    // A time without a zone is local time.
    let local = || {
        text.parse::<jiff::civil::DateTime>()?
            .to_zoned_datetime(jiff::tz::TimeZone::system())
    };
    let time = text
        .parse::<jiff::Timestamp>()
        .or_else(|_| local().map(|time| time.timestamp()));
    let time = time.map_err(|_| ValueError::Time { text: text.to_string() })?;
    Ok(Timestamp(u64::try_from(time.as_millisecond()).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_short() {
        let ages = [
            (0, "0s"),
            (119_999, "119s"),
            (120_000, "2m"),
            (7_199_000, "119m"),
            (7_200_000, "2h"),
            (172_799_000, "47h"),
            (172_800_000, "2d"),
        ];
        for (ms, text) in ages {
            assert_eq!(short(DurationMs(ms)), text);
            assert_eq!(parse_duration(text).map(short).as_deref(), Ok(text));
        }
        assert_eq!(ago(Timestamp(100_000), Timestamp(97_000)), "3s ago");
        assert_eq!(until(Timestamp(0), Timestamp(86_400_000)), "in 24h");
        assert_eq!(until(Timestamp(5_000), Timestamp(1_000)), "4s ago");
    }

    #[test]
    fn docker_ages_match_docker() {
        let ages = [
            (999, "Less than a second"),
            (1_000, "1 second"),
            (59_999, "59 seconds"),
            (60_000, "About a minute"),
            (3_599_000, "59 minutes"),
            (3_600_000, "About an hour"),
            (5_400_000, "2 hours"),
            (172_800_000, "2 days"),
            (14 * 86_400_000, "2 weeks"),
            (60 * 86_400_000, "2 months"),
            (730 * 86_400_000, "2 years"),
        ];
        for (ms, text) in ages {
            assert_eq!(docker(DurationMs(ms)), text);
        }
    }

    #[test]
    fn parses_durations_and_timestamps() {
        let now = Timestamp(1_000_000);
        assert_eq!(parse_time("10m", now), Ok(Timestamp(400_000)));
        assert_eq!(parse_time("1970-01-01T00:00:01Z", now), Ok(Timestamp(1000)));
        assert_eq!(parse_time("1700000000.5", now), Ok(Timestamp(1_700_000_000_500)));
        let day = parse_time("2026-12-20", now).expect("a day");
        assert_eq!(
            parse_time("2026-12-20T01:00:00", now),
            Ok(day.after(DurationMs::secs(3600)))
        );
        assert!(parse_time("yesterday", now).is_err());
        assert_eq!(precise(Timestamp(1)), "1970-01-01T00:00:00.001Z");
    }
}
