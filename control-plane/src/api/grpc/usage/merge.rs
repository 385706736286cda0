//! Adds up the histories of several nodes, and states what the sums lack.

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
    /// The three values of each interval, unless it is unknown.
    sums: Vec<Option<[f64; 3]>>,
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
        let (intervals, _) = reply.values.as_chunks::<3>();
        let first = (reply.first as usize).min(count);
        let end = (first + intervals.len()).min(count);
        for (sums, values) in self.sums.iter_mut().skip(first).zip(intervals) {
            for (sum, value) in sums.get_or_insert_default().iter_mut().zip(values) {
                *sum += *value as f64;
            }
        }
        self.coverage.nodes_covered += 1;
        let step_ms = u64::from(self.axis.step_ms);
        let length = |intervals: usize| DurationMs(intervals as u64 * step_ms);
        if first > 0 && Timestamp(self.axis.first_ms).after(length(first)) > joined_at.after(JOIN_TOLERANCE) {
            let minutes = length(count - first).0.div_ceil(60_000).max(1);
            let reason = "its agent has restarted, or its history is at the size limit";
            self.coverage
                .gaps
                .push(format!("node {name} has only the last {minutes} min: {reason}"));
        } else if end + 1 < count {
            let seconds = length(count - end).0 / 1000;
            self.coverage
                .gaps
                .push(format!("node {name} has not measured the last {seconds} s"));
        }
        end + 1 != count
    }

    /// Returns each of the three values over time, multiplied by its factor. An unknown value is NaN.
    pub(super) fn columns(&self, factors: [f64; 3]) -> [Vec<f64>; 3] {
        std::array::from_fn(|column| {
            let value = |sums: &Option<[f64; 3]>| sums.map_or(f64::NAN, |sums| sums[column] * factors[column]);
            self.sums.iter().map(value).collect()
        })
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
        Ok(UsageSums { first, values })
    }

    /// Merges four intervals from 1000 s on, and returns their doubled values.
    fn merge(replies: Vec<NodeReply<'_>>) -> (String, UsageCoverage) {
        let axis = UsageAxis {
            first_ms: 1_000_000,
            step_ms: 10_000,
        };
        let mut merged = Merged::new(axis, 4);
        merged.add_all(replies);
        let [values, _, _] = merged.columns([2.0; 3]);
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
        replies.extend(vec![(("c", OLD), Err(UsageError::Timeout)); 20]);
        let (values, coverage) = merge(replies);
        assert_eq!(
            (values.as_str(), coverage.gaps.len()),
            ("[2.0, 2.0, 2.0, 2.0]", GAPS_MAX)
        );
        assert_eq!(coverage.gaps[7], "14 more nodes are missing or incomplete");
    }
}
