//! Periodically samples the autoscaling metrics and reports them to the leader: CPU and memory of replicas, and ingress
//! request rates.
//!
//! Only autoscaled services are measured. Metrics for all replicas of a large cluster would make up most of the
//! leader's traffic.
//!
//! **Invariant:** a replica was ready at both ends of each sample, so the CPU time that it needs to start never causes scaling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::spec::Usage;
use gantry_model::{ByteSize, DurationMs, MilliCpu, ReplicaId, ServiceId, Timestamp};

use crate::drivers::containers::Containers;
use crate::host::blocking;
use crate::limits::USAGE_INTERVAL;
use crate::node::context::Shared;

/// A container's cumulative CPU time and memory usage at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    at: Timestamp,
    cpu_us: u64,
    memory: ByteSize,
}

/// Collects metrics until the future is dropped.
pub(super) async fn measure(shared: Arc<Shared>, containers: Containers) {
    let mut before: BTreeMap<ReplicaId, Sample> = BTreeMap::new();
    let mut counts = RequestCounts::default();
    loop {
        let due = shared.clock.now().after(USAGE_INTERVAL);
        shared.clock.sleep_until(Some(due)).await;
        let measured = measured_containers(&shared);
        let readings = match measured.is_empty() {
            true => BTreeMap::new(),
            false => read(&shared, containers.clone(), measured).await,
        };
        let usage: BTreeMap<ReplicaId, Usage> = readings
            .iter()
            .filter_map(|(id, now)| Some((*id, usage(before.get(id)?, now)?)))
            .collect();
        let now = shared.clock.now();
        let counted = shared
            .ingress
            .requests(&shared.cluster_view.load_full().request_scaled())
            .await;
        let requests = counts.next(counted, now);
        if !usage.is_empty() || !requests.is_empty() {
            shared.outbox.set_metrics(usage, requests);
        }
        before = readings;
    }
}

/// Returns the containers of the ready replicas that are autoscaled. The server adds up those that a target refers to.
fn measured_containers(shared: &Shared) -> Vec<ReplicaId> {
    let view = shared.cluster_view.load();
    let mut containers = Vec::new();
    for replica in view.running() {
        let spec = replica.extended_spec();
        if spec.needs_replica_metrics()
            && shared
                .outbox
                .observed(replica.id)
                .is_some_and(|observed| observed.ready)
        {
            let names = spec.template.long_running().map(|container| &container.name);
            containers.extend(names.map(|name| spec.template.container_id(replica.id, name)));
        }
    }
    containers
}

/// The cumulative request counts at the last sample.
#[derive(Debug, Default)]
struct RequestCounts {
    at: Timestamp,
    requests: BTreeMap<ServiceId, u64>,
    /// Services whose last reported rate was above zero.
    busy: BTreeSet<ServiceId>,
}

impl RequestCounts {
    /// Returns the request rates since the last sample, in thousandths per second. A zero rate is reported once;
    /// afterwards, omission means zero.
    fn next(&mut self, requests: BTreeMap<ServiceId, u64>, now: Timestamp) -> BTreeMap<ServiceId, u64> {
        let DurationMs(elapsed) = now.since(std::mem::replace(&mut self.at, now));
        let before = std::mem::replace(&mut self.requests, requests);
        let rate = |(service, count): (&ServiceId, &u64)| {
            let delta = count.checked_sub(*before.get(service)?)?;
            Some((*service, delta.saturating_mul(1_000_000).checked_div(elapsed)?))
        };
        let mut rates: BTreeMap<ServiceId, u64> = self.requests.iter().filter_map(rate).collect();
        rates.retain(|service, rate| *rate > 0 || self.busy.contains(service));
        self.busy = rates
            .iter()
            .filter(|(_, rate)| **rate > 0)
            .map(|(service, _)| *service)
            .collect();
        rates
    }
}

async fn read(shared: &Arc<Shared>, containers: Containers, ids: Vec<ReplicaId>) -> BTreeMap<ReplicaId, Sample> {
    let shared = Arc::clone(shared);
    let sample_all = move || {
        let reading = |id: ReplicaId| {
            let stats = containers.supervised(id)?.stats().ok()?;
            let reading = Sample {
                at: shared.clock.now(),
                cpu_us: stats.cpu.total_us,
                memory: stats.memory.working_set,
            };
            Some((id, reading))
        };
        // A container that has just exited has no stats.
        ids.into_iter().filter_map(reading).collect()
    };
    blocking(sample_all).await
}

/// Returns the usage between two samples, or `None` if the container was restarted in between or no time has passed.
fn usage(before: &Sample, now: &Sample) -> Option<Usage> {
    let used_us = now.cpu_us.checked_sub(before.cpu_us)?;
    let DurationMs(elapsed) = now.at.since(before.at);
    // Microseconds per millisecond are thousandths of a core.
    (elapsed > 0).then(|| Usage {
        cpu: MilliCpu(used_us / elapsed),
        memory: now.memory,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_the_difference_between_two_samples() {
        let reading = |at, cpu_us| Sample {
            at: Timestamp(at),
            cpu_us,
            memory: ByteSize::mib(12),
        };
        let used = usage(&reading(1_000, 500_000), &reading(6_000, 3_000_000));
        let half_a_core = Usage {
            cpu: MilliCpu(500),
            memory: ByteSize::mib(12),
        };
        assert_eq!(used, Some(half_a_core));
        assert_eq!(usage(&reading(1_000, 500_000), &reading(6_000, 400)), None, "restarted");
        assert_eq!(usage(&reading(1_000, 5), &reading(1_000, 7)), None);
    }

    #[test]
    fn zero_rate_is_reported_only_once() {
        let mut counts = RequestCounts::default();
        let mut next = |at, count| {
            let rates = counts.next(BTreeMap::from([(ServiceId(1), count)]), Timestamp(at));
            rates.get(&ServiceId(1)).copied()
        };
        assert_eq!(next(1_000, 500), None, "no previous sample");
        assert_eq!(next(6_000, 550), Some(10_000), "ten per second");
        assert_eq!(next(11_000, 550), Some(0));
        assert_eq!(next(16_000, 550), None);
        assert_eq!(next(21_000, 3), None, "the ingress was restarted");
    }
}
