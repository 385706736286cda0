//! Summarizes the history of each service's replicas, for recommendations of reservations.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::Name;
use gantry_proto::internal::{PeakUsage, ServicePeak};

use super::STEP;
use super::history::History;
use super::resources::RESOURCE_VALUES;
use crate::node::cluster_view::ReplicaKey;

/// Maximum number of services in a reply. With the longest names, it stays below the 128 KiB that a server accepts.
const SERVICES_MAX: usize = 360;

/// A shortage of CPU only delays a replica, so short bursts need no reservation.
const CPU_PERCENTILE: usize = 90;

/// A tick and its measurements.
type Point = (u32, [u32; RESOURCE_VALUES]);

/// Returns the statistics of the services in a namespace, or in all if it is empty.
pub(super) fn summarize(history: &History<ReplicaKey, RESOURCE_VALUES>, namespace: &str) -> PeakUsage {
    let mut by_service: BTreeMap<(&Name, &Name), Vec<Point>> = BTreeMap::new();
    for (key, points) in history.series() {
        if namespace.is_empty() || key.namespace.as_str() == namespace {
            by_service
                .entry((&key.namespace, &key.service))
                .or_default()
                .extend(points);
        }
    }
    let mut services = Vec::new();
    for ((namespace, name), mut points) in by_service {
        points.sort_unstable_by_key(|(_, [cpu_millis, ..])| *cpu_millis);
        let percentile = points.get(points.len() * CPU_PERCENTILE / 100);
        let ticks: BTreeSet<u32> = points.iter().map(|(tick, _)| *tick).collect();
        services.push(ServicePeak {
            namespace: namespace.to_string(),
            service: name.to_string(),
            cpu_millis: percentile.map_or(0, |(_, [cpu_millis, ..])| *cpu_millis),
            memory_kib: points
                .iter()
                .map(|(_, [_, memory_kib, ..])| *memory_kib)
                .max()
                .unwrap_or(0),
            measured_ms: u32::try_from(ticks.len() as u64 * STEP.0).unwrap_or(u32::MAX),
        });
    }
    services.sort_by_key(|service| std::cmp::Reverse(service.memory_kib));
    services.truncate(SERVICES_MAX);
    PeakUsage { services }
}

#[cfg(test)]
mod tests {
    use gantry_model::{DurationMs, ReplicaId, Timestamp};

    use super::*;

    fn key(namespace: &str, id: u64) -> ReplicaKey {
        ReplicaKey {
            namespace: Name::new(namespace).unwrap(),
            service: Name::new("web").unwrap(),
            id: ReplicaId(id),
        }
    }

    #[test]
    fn a_burst_counts_for_memory_but_not_for_cpu() {
        let mut history = History::new(STEP, DurationMs::secs(3600), Timestamp(0));
        for tick in 1..=20 {
            let busy = if tick == 3 {
                [900, 700, 1, 0, 0, 0]
            } else {
                [50, 100, 1, 0, 0, 0]
            };
            let rows = [
                (key("shop", 1), busy),
                (key("shop", 2), [20, 80, 1, 0, 0, 0]),
                (key("blog", 3), [999, 999, 1, 0, 0, 0]),
            ];
            history.record(Timestamp(tick * STEP.0), rows.into_iter());
        }
        let services = summarize(&history, "shop").services;
        let [web] = &services[..] else { panic!("{services:?}") };
        assert_eq!((web.cpu_millis, web.memory_kib, web.measured_ms), (50, 700, 200_000));
        assert_eq!(summarize(&history, "").services.len(), 2);
    }
}
