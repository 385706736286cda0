//! Adds up the nodes' totals of requests, and ranks the paths.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gantry_model::requests::RequestCounts;
use gantry_proto::api::{RequestGroup, RequestStatistics, UsageCoverage};
use gantry_proto::internal::RequestSums;

use super::agents::UsageError;
use super::selection::Selection;

/// The paths of each ranking, as `usage.proto` states it.
const PATHS_MAX: usize = 10;

/// The reasons in a reply, likewise.
const GAPS_MAX: usize = 8;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    namespace: String,
    service: String,
    revision: u32,
    path: String,
}

/// Merges the replies of the selected nodes, which are in the same order.
pub(super) fn merge(selection: &Selection, replies: Vec<Result<RequestSums, UsageError>>) -> RequestStatistics {
    let mut coverage = UsageCoverage {
        nodes: u32::try_from(selection.total).unwrap_or(u32::MAX),
        nodes_covered: 0,
        gaps: Vec::from_iter(selection.gap.clone()),
    };
    let mut totals: BTreeMap<Key, RequestCounts> = BTreeMap::new();
    for (node, reply) in selection.nodes.iter().zip(replies) {
        let groups = match reply {
            Ok(sums) => sums.groups,
            Err(reason) => {
                coverage.gaps.push(format!("node {} is missing: {reason}", node.name));
                continue;
            }
        };
        coverage.nodes_covered += 1;
        for group in groups {
            let key = Key {
                namespace: group.namespace,
                service: group.name,
                revision: group.revision,
                path: group.path,
            };
            totals
                .entry(key)
                .or_default()
                .add(&RequestCounts::from_values(&group.values));
        }
    }
    coverage.gaps.truncate(GAPS_MAX);
    let (services, mut paths): (Vec<_>, Vec<_>) = totals.iter().partition(|(key, _)| key.path.is_empty());
    paths.sort_by_key(|(_, counts)| Reverse(counts.mean_us()));
    let slowest_paths = paths.iter().take(PATHS_MAX).map(group).collect();
    paths.retain(|(_, counts)| counts.server_errors > 0);
    paths.sort_by_key(|(_, counts)| Reverse(counts.server_errors));
    RequestStatistics {
        services: services.iter().map(group).collect(),
        slowest_paths,
        failing_paths: paths.iter().take(PATHS_MAX).map(group).collect(),
        coverage: Some(coverage),
        refresh_after_ms: 0,
    }
}

fn group((key, counts): &(&Key, &RequestCounts)) -> RequestGroup {
    RequestGroup {
        namespace: key.namespace.clone(),
        service: key.service.clone(),
        revision: key.revision,
        path: key.path.clone(),
        requests: counts.requests,
        client_errors: counts.client_errors,
        server_errors: counts.server_errors,
        mean_ms: counts.mean_us() as f64 / 1000.0,
        p50_ms: counts.quantile_ms(0.5),
        p95_ms: counts.quantile_ms(0.95),
    }
}
