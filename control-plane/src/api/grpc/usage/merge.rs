//! Adds up the histories of several nodes, and states what the sums lack.

use std::collections::BTreeSet;

use gantry_model::requests::{REQUEST_VALUES, RequestCounts};
use gantry_model::{DurationMs, Timestamp};
use gantry_proto::api::{UsageAxis, UsageCoverage};
use gantry_proto::internal::UsageSums;

use super::agents::UsageError;
use super::selection::Selection;

/// Maximum number of reasons in a reply, as `usage.proto` states it.
const GAPS_MAX: usize = 8;

/// A history that begins this soon after its node joined lacks nothing.
const JOIN_TOLERANCE: DurationMs = DurationMs::secs(60);

/// The sums of one request.
pub(super) struct Merged {
    pub(super) axis: UsageAxis,
    pub(super) coverage: UsageCoverage,
    /// Whether a node has lost the start of its history in memory.
    pub(super) lacks_start: bool,
    /// The values of each interval, unless it is unknown. Requests have the most.
    sums: Vec<Option<[u64; REQUEST_VALUES]>>,
}

impl Merged {
    /// Merges the replies of the selected nodes, which are in the same order.
    pub(super) fn of(
        selection: &Selection,
        axis: UsageAxis,
        count: u32,
        replies: Vec<Result<UsageSums, UsageError>>,
    ) -> Self {
        let mut merged = Self::new(axis, count);
        merged.coverage.nodes = u32::try_from(selection.total).unwrap_or(u32::MAX);
        merged.coverage.gaps.extend(selection.gap.clone());
        let nodes = selection.nodes.iter().map(|node| (node.name.as_str(), node.joined_at));
        merged.add_all(nodes.zip(replies).collect());
        merged
    }

    fn new(axis: UsageAxis, count: u32) -> Self {
        Self {
            axis,
            coverage: UsageCoverage::default(),
            lacks_start: false,
            sums: vec![None; count as usize],
        }
    }

    fn add_all(&mut self, replies: Vec<NodeReply<'_>>) {
        let mut is_last_complete = true;
        for ((name, joined_at), reply) in replies {
            match reply {
                Ok(sums) => is_last_complete &= self.add(name, joined_at, &sums),
                Err(reason) => self.coverage.gaps.push(format!("node {name} is missing: {reason}")),
            }
        }
        // A busy agent records an interval late, which must not appear as a drop.
        if let Some(last) = self.sums.last_mut().filter(|_| !is_last_complete) {
            *last = None;
        }
        let gaps = &mut self.coverage.gaps;
        if gaps.len() > GAPS_MAX {
            let omitted = gaps.split_off(GAPS_MAX - 1).len();
            gaps.push(format!("{omitted} more nodes are missing or incomplete"));
        }
    }

    /// Adds the history of a node. Returns `false` if it lacks only the last interval.
    fn add(&mut self, name: &str, joined_at: Timestamp, reply: &UsageSums) -> bool {
        let count = self.sums.len();
        let intervals = reply.values.chunks_exact(reply.width.max(3) as usize);
        let first = (reply.first as usize).min(count);
        let end = (first + intervals.len()).min(count);
        let unmeasured = BTreeSet::from_iter(reply.unmeasured.iter().copied());
        for (index, (sums, values)) in (0..).zip(self.sums.iter_mut().skip(first).zip(intervals)) {
            if !unmeasured.contains(&index) {
                let sums = sums.get_or_insert_default().iter_mut();
                sums.zip(values)
                    .for_each(|(sum, value)| *sum = sum.saturating_add(*value));
            }
        }
        self.coverage.nodes_covered += 1;
        let step_ms = u64::from(self.axis.step_ms);
        let length = |intervals: usize| DurationMs(intervals as u64 * step_ms);
        let begins_at = Timestamp(self.axis.first_ms).after(length(first));
        if first > 0 && begins_at > joined_at.after(JOIN_TOLERANCE + length(1)) {
            let minutes = length(count - first).0.div_ceil(60_000).max(1);
            self.lacks_start = true;
            self.coverage.gaps.push(match self.axis.step_ms > super::STEP_MS {
                true => format!("the history of node {name} covers only the last {}", DurationMs::secs(60 * minutes)),
                false => format!("node {name} has only the last {minutes} min: its agent has restarted, or its history is at the size limit"),
            });
        } else if end + 1 < count {
            let seconds = length(count - end).0 / 1000;
            self.coverage
                .gaps
                .push(format!("node {name} has not measured the last {seconds} s"));
        }
        end + 1 != count
    }

    /// Returns one of the values over time, multiplied by a factor. An unknown value is NaN.
    pub(super) fn column(&self, column: usize, factor: f64) -> Vec<f64> {
        let value = |sums: &Option<[u64; REQUEST_VALUES]>| sums.map_or(f64::NAN, |sums| sums[column] as f64 * factor);
        self.sums.iter().map(value).collect()
    }

    /// Returns one of the counts per second. The last interval may not have ended by `now`.
    pub(super) fn rates(&self, column: usize, now: Timestamp) -> Vec<f64> {
        let step_ms = u64::from(self.axis.step_ms);
        let mut rates = self.column(column, 1000.0 / step_ms as f64);
        let end_ms = self.axis.first_ms + step_ms * (rates.len() as u64).saturating_sub(1);
        let elapsed_ms = step_ms.saturating_sub(end_ms.saturating_sub(now.0));
        if let Some(last) = rates.last_mut() {
            *last *= step_ms as f64 / elapsed_ms.max(1000) as f64;
        }
        rates
    }

    /// Returns a quantile of the latency over time, in milliseconds.
    pub(super) fn latencies(&self, share: f64) -> Vec<f64> {
        let quantile = |sums: &[u64; REQUEST_VALUES]| RequestCounts::from_values(sums).quantile_ms(share);
        self.sums
            .iter()
            .map(|sums| sums.as_ref().map_or(f64::NAN, quantile))
            .collect()
    }
}

/// The name of a node and when it joined, and its history or why that is missing.
type NodeReply<'a> = ((&'a str, Timestamp), Result<UsageSums, UsageError>);

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Timestamp = Timestamp(0);

    fn sums(first: u32, values: &[u64]) -> Result<UsageSums, UsageError> {
        let values = values.iter().flat_map(|value| [*value, 0, 0]).collect();
        Ok(UsageSums {
            first,
            values,
            ..UsageSums::default()
        })
    }

    /// Merges four intervals from 1000 s on, and returns their doubled values.
    fn merge(replies: Vec<NodeReply<'_>>) -> (String, UsageCoverage) {
        let axis = UsageAxis {
            first_ms: 1_000_000,
            step_ms: 10_000,
        };
        let mut merged = Merged::new(axis, 4);
        merged.add_all(replies);
        let values = merged.column(0, 2.0);
        (format!("{values:?}"), merged.coverage)
    }

    #[test]
    fn a_node_that_has_just_joined_leaves_no_gap() {
        let joined_at = Timestamp(1_000_000);
        let (values, coverage) = merge(vec![
            (("a", joined_at), sums(1, &[0, 2, 3])),
            (("b", joined_at), sums(3, &[10])),
        ]);
        assert_eq!(values, "[NaN, 0.0, 4.0, 26.0]");
        assert_eq!((coverage.nodes_covered, coverage.gaps.len()), (2, 0));
    }

    #[test]
    fn every_partial_sum_has_a_reason() {
        let (values, coverage) = merge(vec![
            (("restarted", OLD), sums(2, &[1, 1])),
            (("stuck", OLD), sums(0, &[5])),
            (("down", OLD), Err(UsageError::NodeDown)),
        ]);
        assert_eq!((values.as_str(), coverage.nodes_covered), ("[10.0, NaN, 2.0, 2.0]", 2));
        assert!(coverage.gaps[0].starts_with("node restarted has only the last 1 min"));
        assert_eq!(coverage.gaps[1], "node stuck has not measured the last 30 s");
        assert_eq!(coverage.gaps[2], "node down is missing: the node is down");
    }

    #[test]
    fn a_late_interval_is_unknown_instead_of_low() {
        let (values, coverage) = merge(vec![(("a", OLD), sums(0, &[1; 4])), (("b", OLD), sums(0, &[1; 3]))]);
        assert_eq!((values.as_str(), coverage.gaps.len()), ("[4.0, 4.0, 4.0, NaN]", 0));
    }

    #[test]
    fn replies_and_reasons_are_bounded() {
        let mut replies = vec![(("a", OLD), sums(0, &[1; 100])), (("b", OLD), sums(u32::MAX, &[1]))];
        replies.extend(vec![(("c", OLD), Err(UsageError::NodeRemoved)); 20]);
        let (values, coverage) = merge(replies);
        assert_eq!(
            (values.as_str(), coverage.gaps.len()),
            ("[2.0, 2.0, 2.0, 2.0]", GAPS_MAX)
        );
        assert_eq!(coverage.gaps[7], "14 more nodes are missing or incomplete");
    }
}
