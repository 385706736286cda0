//! Durations in messages.

use gantry_model::{DurationMs, Timestamp};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Formats a duration in its largest unit that gives a value of at least 2: `42s`, `3m`, `90m`, `5h`, `47h`, `12d`.
pub fn short(duration: DurationMs) -> String {
    let seconds = duration.0 / 1000;
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / MINUTE),
        7200..172_800 => format!("{}h", seconds / HOUR),
        _ => format!("{}d", seconds / DAY),
    }
}

/// Formats the age of a time: `3m`, or `-3m` if it is in the future because one of the two clocks was wrong.
pub fn since(now: Timestamp, then: Timestamp) -> String {
    match then.is_ahead_of(now) {
        true => format!("-{}", short(then.since(now))),
        false => short(now.since(then)),
    }
}

/// `3m ago`, or `3m in the future` if one of the two clocks was wrong.
pub fn ago(now: Timestamp, then: Timestamp) -> String {
    match then.is_ahead_of(now) {
        true => format!("{} in the future", short(then.since(now))),
        false => format!("{} ago", short(now.since(then))),
    }
}
