//! Selects the snapshots to delete. That needs no lock, because it deletes no data: `prune` frees the space later.
//!
//! A snapshot is kept if any rule of [`Keep`] selects it. The rules count the periods that have a snapshot, and not the periods
//! before today, so the snapshots of a volume whose backups have stopped do not expire.
//!
//! **Invariant:** the snapshot that was made last is always kept.
//!
//! # Example
//!
//! With `last: 1` and `daily: 2`:
//!
//! | Snapshot | Result |
//! |---|---|
//! | Monday 18:00 | deleted: two later days have a snapshot |
//! | Tuesday 06:00 | deleted: it is not the newest of its day |
//! | Tuesday 18:00 | kept by `daily` |
//! | Friday 06:00 | kept by `last` and by `daily` |
//!
//! If a wrong clock had dated Monday's snapshot to next year, it would be kept as well, and would not count as one of the two days.

use std::cmp::Reverse;

use jiff::Timestamp;
use jiff::tz::Offset;

use crate::backend::Section;
use crate::id::Id;
use crate::store::Store;
use crate::{Keep, Result, Snapshot, snapshot};

/// Deletes the snapshots with this tag that `keep` does not select, and returns them.
pub fn forget(store: &Store, series: &str, tag: &str, keep: &Keep) -> Result<Vec<Snapshot>> {
    // The series also has the snapshots of earlier volumes with the same name, under other tags.
    let snapshots: Vec<Snapshot> = snapshot::list(store, Some(series))?
        .into_iter()
        .map(|(snapshot, _file)| snapshot)
        .filter(|snapshot| snapshot.tags.iter().any(|own| own == tag))
        .collect();
    let times: Vec<u64> = snapshots.iter().map(|snapshot| snapshot.time).collect();
    let mut removed = Vec::new();
    for (snapshot, is_kept) in snapshots.into_iter().zip(select(&times, keep)) {
        if is_kept {
            continue;
        }
        if let Some(id) = Id::parse(&snapshot.id) {
            store.delete(Section::Snapshots, id)?;
        }
        removed.push(snapshot);
    }
    Ok(removed)
}

/// Keeps the newest snapshot of each of the latest `count` periods that have one.
struct PeriodRule {
    count: u32,
    /// A `strftime` format that gives the same text for all times of one period.
    format: &'static str,
}

impl PeriodRule {
    const fn new(count: u32, format: &'static str) -> Self {
        Self { count, format }
    }

    /// Returns the indexes of the snapshots that the rule keeps. `newest_first` has indexes into `times`.
    fn select(&self, times: &[u64], newest_first: &[usize]) -> Vec<usize> {
        let mut newest_of_each = newest_first.to_vec();
        newest_of_each.dedup_by_key(|index| period(times[*index], self.format));
        newest_of_each.truncate(self.count as usize);
        newest_of_each
    }
}

/// Returns for each snapshot whether it is kept. `times` are in milliseconds, in the order in which the snapshots were made.
fn select(times: &[u64], keep: &Keep) -> Vec<bool> {
    let rules = [
        PeriodRule::new(keep.hourly, "%F %H"),
        PeriodRule::new(keep.daily, "%F"),
        // The ISO week with its own year, so that New Year does not split a week.
        PeriodRule::new(keep.weekly, "%G %V"),
        PeriodRule::new(keep.monthly, "%Y %m"),
        PeriodRule::new(keep.yearly, "%Y"),
    ];
    let has_periods = rules.iter().any(|rule| rule.count > 0);
    if !has_periods && keep.last == 0 {
        return vec![true; times.len()];
    }

    let mut kept = vec![false; times.len()];
    // `last` goes by the order of creation, which no clock affects.
    let first_of_last = times.len().saturating_sub(keep.last as usize);
    kept[first_of_last..].fill(true);
    if !has_periods {
        return kept;
    }

    let latest = times.last().copied().unwrap_or_default();
    for (index, time) in times.iter().enumerate() {
        // Either this time or the latest snapshot's is wrong, so this snapshot has no known period.
        if *time > latest {
            kept[index] = true;
        }
    }
    // After a jump of the clock, the periods are also counted from the time before it.
    for until in [latest].into_iter().chain(keep.also_as_of) {
        let candidates = newest_first(times, until);
        for rule in &rules {
            for index in rule.select(times, &candidates) {
                kept[index] = true;
            }
        }
    }
    kept
}

/// Returns the indexes of the times up to `until`, latest first. Of two equal times, the snapshot that was made later comes first.
fn newest_first(times: &[u64], until: u64) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..times.len()).filter(|index| times[*index] <= until).collect();
    indexes.sort_by_key(|index| Reverse((times[*index], *index)));
    indexes
}

/// Names the period of a time, in UTC.
fn period(time_ms: u64, format: &str) -> String {
    let time = Timestamp::from_millisecond(time_ms.cast_signed()).unwrap_or(Timestamp::MAX);
    Offset::UTC.to_datetime(time).strftime(format).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_by_a_wrong_clock_pushes_out_no_period() {
        const DAY_MS: u64 = 86_400_000;
        let kept = |days: &[u64], keep| select(&Vec::from_iter(days.iter().map(|day| day * DAY_MS)), &keep);
        let none = Keep::default();
        let daily = Keep { daily: 2, ..none };
        let also_as_of = Some(12 * DAY_MS);
        assert_eq!(
            kept(&[10, 11, 12, 700], Keep { also_as_of, ..daily }),
            [false, true, true, true]
        );
        assert_eq!(kept(&[11, 12, 700, 13], daily), [false, true, true, true]);
        assert_eq!(kept(&[11, 12, 1], daily), [true, true, true]);
        assert_eq!(kept(&[700, 12, 13], Keep { last: 2, ..none }), [false, true, true]);
    }

    #[test]
    fn the_newest_snapshot_of_each_period_is_kept() {
        let times = [
            "2023-06-01T00:00Z",
            "2024-12-29T23:59Z",
            "2024-12-30T00:00Z",
            "2025-01-01T08:00Z",
            "2025-01-01T09:00Z",
            "2025-01-01T09:30Z",
        ]
        .map(|time| time.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned());
        let none = Keep::default();
        for (keep, expected) in [
            (none, "111111"),
            (Keep { last: 2, ..none }, "000011"),
            (Keep { hourly: 2, ..none }, "000101"),
            (Keep { daily: 9, ..none }, "111001"),
            (Keep { weekly: 2, ..none }, "010001"),
            (Keep { monthly: 2, ..none }, "001001"),
            (
                Keep {
                    last: 2,
                    yearly: 3,
                    ..none
                },
                "101011",
            ),
        ] {
            let kept: String = select(&times, &keep)
                .iter()
                .map(|kept| if *kept { '1' } else { '0' })
                .collect();
            assert_eq!(kept, expected, "{keep:?}");
        }
    }
}
