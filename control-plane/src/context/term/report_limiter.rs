//! Limits the rate of a node's reports, which cost CPU time, memory in queues, and Raft writes that may reach every other node.
//!
//! The budget belongs to the node and not to its session, so reconnecting does not refill it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::token_bucket::{Charge, TokenBucket};
use gantry_model::{ApiError, DurationMs, NodeId};

/// The kinds of reports, each of which has its own budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportKind {
    /// A hello, or a request for all assignments. An excess ends the session.
    Facts,
    /// An excess ends the session, and the next one gets only the latest statuses.
    Statuses,
    /// An excess inventory waits, and a later one replaces it.
    Images,
    /// An excess is dropped.
    Metrics,
}

impl ReportKind {
    /// Returns the time in which a node earns one small report.
    const fn cost(self) -> DurationMs {
        match self {
            Self::Facts | Self::Images | Self::Metrics => DurationMs(20),
            Self::Statuses => DurationMs(1),
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Facts => "facts",
            Self::Statuses => "statuses",
            Self::Images => "images",
            Self::Metrics => "metrics",
        }
    }
}

/// The rate at which it earns the bytes of its reports: about 1 MiB per second.
const BYTES_PER_MS: u64 = 1024;

/// How much time a node can save up.
const BURST: DurationMs = DurationMs::secs(60);

/// The budgets of each node, in milliseconds.
#[derive(Debug, Default)]
pub struct ReportLimiter(Mutex<BTreeMap<(NodeId, ReportKind), TokenBucket>>);

impl ReportLimiter {
    /// Counts a report of this size. `now` is monotonic.
    ///
    /// # Errors
    /// `ErrorCode::Unavailable` if the node's budget is used up; the report is not counted then.
    pub fn admit(&self, node: NodeId, kind: ReportKind, bytes: usize, now: DurationMs) -> Result<(), ApiError> {
        // Poisoning is harmless: each entry is a single number.
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let bucket = nodes.entry((node, kind)).or_default();
        let charge = Charge {
            cost: kind.cost().0 + bytes as u64 / BYTES_PER_MS,
            capacity: BURST.0,
        };
        if bucket.take(charge, now.0).is_err() {
            let error = ApiError::unavailable(
                format!("node {node}"),
                format!("reports its {} too often", kind.as_str()),
            );
            return Err(error.hint("check what keeps changing on the node"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_a_budget_of_reports_and_bytes() {
        let limiter = ReportLimiter::default();
        for (node, bytes, now_ms, expected) in [(1, 0, 0, 3000), (1, 0, 1000, 50), (2, 1 << 20, 1000, 57)] {
            let admitted = (0..4000).filter(|_| {
                limiter
                    .admit(NodeId(node), ReportKind::Facts, bytes, DurationMs(now_ms))
                    .is_ok()
            });
            assert_eq!(admitted.count(), expected);
            assert!(
                limiter
                    .admit(NodeId(node), ReportKind::Images, bytes, DurationMs(now_ms))
                    .is_ok()
            );
        }
    }
}
