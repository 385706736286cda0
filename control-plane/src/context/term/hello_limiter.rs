//! Limits how often a node reports its facts, because each change is a Raft write that may reach every other node.
//!
//! The budget belongs to the node and not to its session, so reconnecting does not refill it. A refused agent reconnects, and then sends
//! only its latest facts.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use gantry_model::{ApiError, DurationMs, NodeId};

/// The time in which a node earns one small report.
const REPORT_COST: DurationMs = DurationMs(20);

/// The rate at which it earns the bytes of its reports: about 1 MiB per second.
const BYTES_PER_MS: u64 = 1024;

/// How much time a node can save up.
const BURST: DurationMs = DurationMs::secs(60);

/// For each node, the monotonic time in milliseconds at which its budget is full again.
#[derive(Debug, Default)]
pub struct HelloLimiter(Mutex<BTreeMap<NodeId, u64>>);

impl HelloLimiter {
    /// Counts a hello with `bytes` of encoded facts. `now` is monotonic.
    ///
    /// # Errors
    /// `ErrorCode::Unavailable` if the node's budget is used up; the hello is not counted then.
    pub fn admit(&self, node: NodeId, bytes: usize, now: DurationMs) -> Result<(), ApiError> {
        // Poisoning is harmless: each entry is a single number.
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let full_at_ms = nodes.entry(node).or_default();
        let next_ms = now.0.max(*full_at_ms) + REPORT_COST.0 + bytes as u64 / BYTES_PER_MS;
        if next_ms > now.0 + BURST.0 {
            let error = ApiError::unavailable(format!("node {node}"), "reports its facts too often");
            return Err(error.hint("check what keeps changing its volumes, routes or attached containers"));
        }
        *full_at_ms = next_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_a_budget_of_reports_and_bytes() {
        let limiter = HelloLimiter::default();
        for (node, bytes, now_ms, expected) in [(1, 0, 0, 3000), (1, 0, 1000, 50), (2, 1 << 20, 1000, 57)] {
            let admitted = (0..4000).filter(|_| limiter.admit(NodeId(node), bytes, DurationMs(now_ms)).is_ok());
            assert_eq!(admitted.count(), expected);
        }
    }
}
