//! Selects the snapshots to delete. That needs no lock, because it deletes no data.

use jiff::Timestamp;
use jiff::tz::Offset;

use crate::backend::Section;
use crate::id::Id;
use crate::store::Store;
use crate::{Keep, Result, Snapshot, snapshot};

/// Deletes the snapshots with this tag that `keep` does not select, and returns them.
pub fn forget(store: &Store, series: &str, tag: &str, keep: &Keep) -> Result<Vec<Snapshot>> {
    let mut listed = snapshot::list(store, Some(series))?;
    listed.retain(|(snapshot, _)| snapshot.tags.iter().any(|own| own == tag));
    let times: Vec<_> = listed.iter().map(|(snapshot, _)| snapshot.time).collect();
    let expired = listed.into_iter().zip(select(&times, keep)).filter(|(_, kept)| !kept);
    let removed: Vec<_> = expired.map(|((snapshot, _), _)| snapshot).collect();
    for id in removed.iter().filter_map(|snapshot| Id::parse(&snapshot.id)) {
        store.delete(Section::Snapshots, id)?;
    }
    Ok(removed)
}

/// Returns for each snapshot whether it is kept. `times` are in milliseconds, in the order in which the snapshots were made.
fn select(times: &[u64], keep: &Keep) -> Vec<bool> {
    let rules = [
        (keep.hourly, "%F %H"),
        (keep.daily, "%F"),
        (keep.weekly, "%G %V"),
        (keep.monthly, "%Y %m"),
        (keep.yearly, "%Y"),
    ];
    let has_periods = rules.iter().any(|(count, _)| *count > 0);
    let latest = times.last().copied().unwrap_or_default();
    // Either a later time or the latest snapshot's is wrong, so that snapshot has no known period.
    let is_kept = |time: &u64| if has_periods { *time > latest } else { keep.last == 0 };
    let mut kept: Vec<bool> = times.iter().map(is_kept).collect();
    kept.iter_mut()
        .rev()
        .take(keep.last as usize)
        .for_each(|kept| *kept = true);
    for until in [latest].into_iter().chain(keep.also_as_of) {
        let mut newest_first: Vec<usize> = (0..times.len()).filter(|index| times[*index] <= until).collect();
        newest_first.sort_by_key(|index| std::cmp::Reverse((times[*index], *index)));
        for (count, format) in rules {
            let mut newest = newest_first.clone();
            newest.dedup_by_key(|index| period(times[*index], format));
            newest.iter().take(count as usize).for_each(|index| kept[*index] = true);
        }
    }
    kept
}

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
