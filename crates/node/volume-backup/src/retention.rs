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

/// Returns for each of the ascending times, in milliseconds, whether it is kept.
fn select(times: &[u64], keep: &Keep) -> Vec<bool> {
    let mut kept = vec![*keep == Keep::default(); times.len()];
    kept.iter_mut()
        .rev()
        .take(keep.last as usize)
        .for_each(|kept| *kept = true);
    let rules = [
        (keep.hourly, "%F %H"),
        (keep.daily, "%F"),
        (keep.weekly, "%G %V"),
        (keep.monthly, "%Y %m"),
        (keep.yearly, "%Y"),
    ];
    for (count, format) in rules {
        let period = |index: usize| {
            let time = Timestamp::from_millisecond(times[index].cast_signed()).unwrap_or(Timestamp::MAX);
            Offset::UTC.to_datetime(time).strftime(format).to_string()
        };
        let newest = (0..times.len())
            .rev()
            .filter(|&index| index + 1 == times.len() || period(index) != period(index + 1));
        newest.take(count as usize).for_each(|index| kept[index] = true);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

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
