//! Counts the requests of a backend by replica and by path, until the agent takes them for its history.
//!
//! **Invariant:** clients choose the paths, so their number is bounded. Ordinary ones leave room for those that are slow or fail.

use std::collections::{BTreeMap, HashMap};

use gantry_model::ReplicaId;
use gantry_model::requests::{RequestCounts, write_path_pattern};
use serde::{Deserialize, Serialize};

/// The paths of a backend that are counted in any case, and the most with those that are slow or fail.
const ORDINARY_PATHS_MAX: usize = 32;
const PATHS_MAX: usize = 64;

/// A response that takes this long is slow.
const SLOW_US: u64 = 250_000;

/// The replicas that are distinguished. Only an agent that is down leaves time for that many.
const REPLICAS_MAX: usize = 4096;

/// The requests since the previous call, for each service that had any. The keys are as in [`crate::RouteReport::service`].
pub type TakenRequests = BTreeMap<String, ServiceRequests>;

/// The requests of one service. A replica or a path may occur several times.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRequests {
    /// All of them, by the replica of their last attempt, if there was one.
    pub by_replica: Vec<(Option<ReplicaId>, RequestCounts)>,
    /// Most of them, by the [pattern](write_path_pattern) of their path.
    pub by_path: Vec<(String, RequestCounts)>,
}

/// What has become of a request.
pub(crate) struct Outcome<'a> {
    /// Empty for a TCP connection or a UDP session, which counts as one request.
    pub(crate) path: &'a str,
    pub(crate) replica: Option<ReplicaId>,
    /// `None` if the client has left.
    pub(crate) status: Option<u16>,
    pub(crate) latency_us: u64,
}

/// The requests of one backend that have not been taken.
#[derive(Debug, Default)]
pub(crate) struct RecentRequests {
    by_replica: BTreeMap<Option<ReplicaId>, RequestCounts>,
    by_path: HashMap<String, RequestCounts>,
    /// A buffer, so that a known path needs no allocation.
    pattern: String,
}

impl RecentRequests {
    pub(crate) fn record(&mut self, outcome: &Outcome<'_>) {
        let Outcome { status, latency_us, .. } = *outcome;
        let replica = outcome.replica.filter(|_| self.by_replica.len() < REPLICAS_MAX);
        self.by_replica.entry(replica).or_default().record(status, latency_us);
        if outcome.path.is_empty() {
            return;
        }
        self.pattern.clear();
        write_path_pattern(&mut self.pattern, outcome.path);
        if let Some(counts) = self.by_path.get_mut(&self.pattern) {
            return counts.record(status, latency_us);
        }
        let is_notable = latency_us >= SLOW_US || status.is_some_and(|status| status >= 500);
        if self.by_path.len() < if is_notable { PATHS_MAX } else { ORDINARY_PATHS_MAX } {
            self.by_path
                .entry(self.pattern.clone())
                .or_default()
                .record(status, latency_us);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_replica.is_empty()
    }

    pub(crate) fn add_to(self, requests: &mut ServiceRequests) {
        requests.by_replica.extend(self.by_replica);
        requests.by_path.extend(self.by_path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_paths_leaves_room_for_one_that_fails() {
        let mut recent = RecentRequests::default();
        let mut record = |path: &str, status| {
            recent.record(&Outcome {
                path,
                replica: Some(ReplicaId(1)),
                status: Some(status),
                latency_us: 100,
            });
        };
        (0..1000).for_each(|index| record(&format!("/scan{index}"), 404));
        record("/orders/1", 500);
        record("/orders/2", 500);
        assert_eq!(recent.by_path.len(), ORDINARY_PATHS_MAX + 1);
        assert_eq!(recent.by_path["/orders/{id}"].server_errors, 2);
        assert_eq!(recent.by_replica[&Some(ReplicaId(1))].requests, 1002);
    }
}
