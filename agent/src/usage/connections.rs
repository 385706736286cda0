//! Turns readings of the node's connection counters into evidence for trials.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gantry_datapath::{ConnectionCounts, CountsByReplica};
use gantry_model::trial::{Outcomes, TrafficCount};

/// The last four readings, the latest first. A reading can miss a counter, which must not count in full when it reappears.
#[derive(Debug, Default)]
pub(super) struct Readings(Vec<ConnectionCounts>);

impl Readings {
    pub(super) fn add(&mut self, counts: ConnectionCounts) {
        self.0.insert(0, counts);
        self.0.truncate(4);
    }

    /// Returns the current counts of the replicas.
    pub(super) fn totals(&self, replicas: &BTreeSet<Ipv4Addr>) -> TrafficCount {
        let Some(latest) = self.0.first() else {
            return TrafficCount::default();
        };
        let total_of =
            |counts: &CountsByReplica| narrow(replicas.iter().filter_map(|address| counts.get(address)).sum());
        TrafficCount {
            total: total_of(&latest.opened),
            failed: total_of(&latest.reset),
        }
    }

    /// Returns what has become of the replicas' connections since the previous reading. There is nothing after the first.
    pub(super) fn outcomes(&self, replicas: &BTreeSet<Ipv4Addr>) -> Outcomes {
        let Activity {
            started,
            accepted,
            reset,
        } = self.activity(0, replicas);
        // An answer may be under way at a reading, so an attempt is unanswered only if nothing has come by the next either.
        let before = self.activity(1, replicas);
        let is_silent = accepted + reset + before.accepted + before.reset == 0;
        let unanswered = if is_silent { before.started } else { 0 };
        let refused = reset.min(started.saturating_sub(accepted));
        Outcomes {
            started: narrow(started),
            succeeded: narrow(accepted.saturating_sub(reset - refused)),
            failed: narrow(reset + unanswered),
            refused: narrow(refused + unanswered),
            ..Outcomes::default()
        }
    }

    /// Returns what has happened between a reading and the one before it. The latest has the `age` 0.
    fn activity(&self, age: usize, replicas: &BTreeSet<Ipv4Addr>) -> Activity {
        let readings = self.0.get(age..).unwrap_or_default();
        Activity {
            started: increase(readings, replicas, |counts| &counts.opened),
            accepted: increase(readings, replicas, |counts| &counts.accepted),
            reset: increase(readings, replicas, |counts| &counts.reset),
        }
    }
}

/// The increases of the counters in one interval.
struct Activity {
    started: u64,
    accepted: u64,
    reset: u64,
}

/// Returns by how much one kind of the replicas' counters has grown by the first of `readings`, or 0 if there is no earlier one.
fn increase(
    readings: &[ConnectionCounts],
    replicas: &BTreeSet<Ipv4Addr>,
    select: fn(&ConnectionCounts) -> &CountsByReplica,
) -> u64 {
    let Some((latest, earlier)) = readings.split_first().filter(|(_, earlier)| !earlier.is_empty()) else {
        return 0;
    };
    let of_replica = |address: &Ipv4Addr| {
        let count = *select(latest).get(address)?;
        let before = earlier.iter().find_map(|counts| select(counts).get(address));
        // A counter that is lower has expired and started again.
        Some(count.checked_sub(before.copied().unwrap_or(0)).unwrap_or(count))
    };
    replicas.iter().filter_map(of_replica).sum()
}

fn narrow(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 2);

    /// Returns the started, successful, failed and refused connections after readings of the opened, accepted and reset ones.
    fn outcomes_after(counts: &[[u64; 3]]) -> [u32; 4] {
        let mut readings = Readings::default();
        for reading in counts {
            let [opened, accepted, reset] =
                reading.map(|count| CountsByReplica::from_iter((count > 0).then_some((REPLICA, count))));
            readings.add(ConnectionCounts {
                opened,
                accepted,
                reset,
            });
        }
        let outcomes = readings.outcomes(&BTreeSet::from([REPLICA]));
        [outcomes.started, outcomes.succeeded, outcomes.failed, outcomes.refused]
    }

    #[test]
    fn only_what_has_happened_since_the_previous_reading_counts() {
        assert_eq!(outcomes_after(&[[900, 900, 50]]), [0; 4]);
        assert_eq!(outcomes_after(&[[900, 900, 50], [910, 908, 55]]), [10, 5, 5, 2]);
        assert_eq!(
            outcomes_after(&[[900, 900, 50], [905, 905, 0], [910, 910, 50]]),
            [5, 5, 0, 0]
        );
        assert_eq!(outcomes_after(&[[900, 900, 0], [3, 3, 0]]), [3, 3, 0, 0]);
    }

    #[test]
    fn an_attempt_counts_as_refused_if_the_next_reading_has_no_answer_either() {
        assert_eq!(outcomes_after(&[[0; 3], [4, 0, 0]]), [4, 0, 0, 0]);
        assert_eq!(outcomes_after(&[[0; 3], [4, 0, 0], [5, 0, 0]]), [1, 0, 4, 4]);
        assert_eq!(outcomes_after(&[[0; 3], [4, 0, 0], [5, 5, 0]]), [1, 5, 0, 0]);
    }
}
