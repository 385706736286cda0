//! Times as Docker's clients write and read them.

use gantry_model::{DurationMs, Timestamp};

use crate::error::{Error, Result};

/// Formats a time. 0 stands for an unknown time, which Go calls the zero time.
pub(crate) fn rfc3339(at: Timestamp) -> String {
    let known = jiff::Timestamp::from_millisecond(at.0.cast_signed())
        .ok()
        .filter(|_| at.0 > 0);
    known.map_or_else(|| "0001-01-01T00:00:00Z".to_string(), |at| at.to_string())
}

/// Parses RFC 3339, a date with an optional time in UTC, seconds since the epoch with an optional fraction, or a duration before `now`.
pub(crate) fn parse(text: &str, now: Timestamp) -> Result<Timestamp> {
    let absolute = || {
        let civil = || {
            text.parse::<jiff::civil::DateTime>()
                .ok()
                .and_then(|at| jiff::tz::Offset::UTC.to_timestamp(at).ok())
        };
        let at = text.parse::<jiff::Timestamp>().ok().or_else(civil)?;
        u64::try_from(at.as_millisecond()).ok()
    };
    let numeric = || {
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let millis: u64 = format!("{fraction:0<3.3}").parse().ok()?;
        seconds
            .parse::<u64>()
            .ok()?
            .checked_mul(1000)?
            .checked_add(millis)
            .filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let relative = || text.parse::<DurationMs>().ok().map(|ago| now.0.saturating_sub(ago.0));
    let millis = numeric().or_else(relative).or_else(absolute);
    millis.map(Timestamp).ok_or_else(|| {
        Error::invalid(format!(
            "invalid time '{text}': expected 2026-01-31T08:00:00Z, or a duration such as 24h"
        ))
    })
}

/// Returns the earliest of the times, or the end of time.
pub(crate) fn earliest(texts: &[String], now: Timestamp) -> Result<Timestamp> {
    texts.iter().try_fold(
        Timestamp(u64::MAX),
        |earliest, text| Ok(earliest.min(parse(text, now)?)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_time_is_read() {
        let now = Timestamp(10_000_000);
        for (text, millis) in [
            ("1970-01-01T01:00:01+01:00", 1000),
            ("1970-01-02", 86_400_000),
            ("12", 12_000),
            ("12.5", 12_500),
            ("12.003999999", 12_003),
            ("1h", 6_400_000),
        ] {
            assert_eq!(parse(text, now), Ok(Timestamp(millis)), "{text}");
        }
        assert!(parse("yesterday", now).is_err());
    }
}
