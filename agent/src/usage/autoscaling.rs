//! Measures the CPU and memory of autoscaled replicas, and reports them to the leader.
//!
//! Only autoscaled services are measured. Metrics for all replicas of a large cluster would make up most of the leader's traffic. For the
//! same reason, a replica is reported between the regular samples only if it lacks CPU time or its usage has changed.
//!
//! **Invariant:** a replica was ready at both ends of each sample, so the CPU time that it needs to start never causes scaling.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::demand::UsageSample;
use gantry_model::spec::{ScalingAlgorithm, Usage};
use gantry_model::{ByteSize, DurationMs, MilliCpu, ReplicaId, Timestamp};

use crate::drivers::containers::Containers;
use crate::host::blocking;
use crate::limits::USAGE_INTERVAL;
use crate::node::context::Shared;

/// Interval between the readings of a replica whose service follows its demand.
const CHECK_INTERVAL: DurationMs = DurationMs::secs(1);

/// The usage, in percent of the limit, from which throttling means a lack of CPU time. Single requests are throttled at any usage.
const THROTTLED_USAGE_PERCENT: u64 = 85;

/// The share of the time, in percent, for which a container must wait for a CPU to count as saturated.
const STALLED_PERCENT: u64 = 50;

/// A change of the usage by less than this and a quarter waits for the next regular sample.
const CHANGE_MIN: MilliCpu = MilliCpu(10);

/// A ready replica of an autoscaled service.
struct Measured {
    id: ReplicaId,
    /// Its containers with their CPU limits. The server adds up those that a target refers to.
    containers: Vec<(ReplicaId, MilliCpu)>,
    follows_demand: bool,
}

/// The cumulative counters of a container, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counters {
    used: u64,
    throttled: u64,
    /// The time in which a process waited for a CPU, which includes throttling; 0 without PSI.
    stalled: u64,
}

/// The counters of the containers of a replica at one time.
#[derive(Debug, Clone)]
struct Reading {
    at: Timestamp,
    containers: BTreeMap<ReplicaId, Counters>,
}

/// The readings of a replica that its next sample refers to.
#[derive(Debug)]
struct Gauge {
    latest: Reading,
    reported: Reading,
    reported_cpu: MilliCpu,
    was_saturated: bool,
}

/// Collects metrics until the future is dropped.
pub(super) async fn measure(shared: Arc<Shared>, containers: Containers) {
    let mut gauges = BTreeMap::new();
    loop {
        let replicas = measured_replicas(&shared);
        let interval = if replicas.is_empty() && gauges.is_empty() && !expects_replicas(&shared) {
            USAGE_INTERVAL
        } else {
            let shared = Arc::clone(&shared);
            let containers = containers.clone();
            gauges = blocking(move || report(&shared, &containers, &replicas, gauges)).await;
            CHECK_INTERVAL
        };
        shared.clock.sleep_until(Some(shared.clock.now().after(interval))).await;
    }
}

/// Returns whether a replica will be measured once it is ready.
fn expects_replicas(shared: &Shared) -> bool {
    let view = shared.cluster_view.load();
    view.running().any(|replica| replica.spec.needs_replica_metrics())
}

fn measured_replicas(shared: &Shared) -> Vec<Measured> {
    let view = shared.cluster_view.load();
    let mut measured = Vec::new();
    for replica in view.running().filter(|replica| replica.spec.needs_replica_metrics()) {
        if !shared
            .outbox
            .observed(replica.id)
            .is_some_and(|observed| observed.ready)
        {
            continue;
        }
        let spec = replica.extended_spec();
        let template = &spec.template;
        let containers = template.long_running();
        let limited = containers.map(|member| {
            (
                template.container_id(replica.id, &member.name),
                member.resources.cpu_limit.unwrap_or_default(),
            )
        });
        measured.push(Measured {
            id: replica.id,
            containers: limited.collect(),
            follows_demand: spec
                .autoscale
                .as_ref()
                .is_some_and(|scale| scale.algorithm == ScalingAlgorithm::Demand),
        });
    }
    measured
}

/// Reads the replicas, reports those that are due, and returns their gauges. Blocks.
fn report(
    shared: &Shared,
    containers: &Containers,
    replicas: &[Measured],
    mut earlier: BTreeMap<ReplicaId, Gauge>,
) -> BTreeMap<ReplicaId, Gauge> {
    let mut gauges = BTreeMap::new();
    let mut samples = BTreeMap::new();
    for replica in replicas {
        let now = shared.clock.now();
        let read = || read(containers, replica, now);
        let mut gauge = earlier.remove(&replica.id).unwrap_or_else(|| Gauge::new(read()));
        if now > gauge.latest.at && (replica.follows_demand || gauge.is_due(now)) {
            for (container, mut sample) in gauge.advance(replica, read()) {
                // A container that has just exited has no usage.
                if let Some(usage) = containers.supervised(container).and_then(|handle| handle.usage().ok()) {
                    sample.usage.memory = usage.working_set;
                    samples.insert(container, sample);
                }
            }
        }
        gauges.insert(replica.id, gauge);
    }
    if !samples.is_empty() {
        shared.outbox.set_usage(samples);
    }
    gauges
}

fn read(containers: &Containers, replica: &Measured, at: Timestamp) -> Reading {
    let counters = |(id, _): &(ReplicaId, MilliCpu)| {
        let (cpu, pressure) = containers.supervised(*id)?.cpu_stats().ok()?;
        let counters = Counters {
            used: cpu.total_us,
            throttled: cpu.throttled_us,
            stalled: pressure.map_or(0, |pressure| pressure.some.total_us),
        };
        Some((*id, counters))
    };
    Reading {
        at,
        containers: replica.containers.iter().filter_map(counters).collect(),
    }
}

impl Gauge {
    fn new(first: Reading) -> Self {
        Self {
            latest: first.clone(),
            reported: first,
            reported_cpu: MilliCpu::ZERO,
            was_saturated: false,
        }
    }

    fn is_due(&self, now: Timestamp) -> bool {
        now.since(self.reported.at) >= USAGE_INTERVAL
    }

    /// Returns the samples to report by container, without their memory.
    fn advance(&mut self, replica: &Measured, reading: Reading) -> BTreeMap<ReplicaId, UsageSample> {
        let previous = std::mem::replace(&mut self.latest, reading);
        let mut samples = between(replica, &previous, &self.latest);
        let is_saturated = samples.values().any(|sample| sample.is_saturated);
        let has_changed = total_cpu(&samples).0.abs_diff(self.reported_cpu.0) > self.reported_cpu.0 / 4 + CHANGE_MIN.0;
        let was_saturated = std::mem::replace(&mut self.was_saturated, is_saturated);
        if !(is_saturated || was_saturated || has_changed) {
            if !self.is_due(self.latest.at) {
                return BTreeMap::new();
            }
            samples = between(replica, &self.reported, &self.latest);
        }
        self.reported = self.latest.clone();
        self.reported_cpu = total_cpu(&samples);
        samples
    }
}

fn total_cpu(samples: &BTreeMap<ReplicaId, UsageSample>) -> MilliCpu {
    MilliCpu(samples.values().map(|sample| sample.usage.cpu.0).sum())
}

/// Returns the usage of each container between two readings, unless it was restarted in between.
fn between(replica: &Measured, before: &Reading, after: &Reading) -> BTreeMap<ReplicaId, UsageSample> {
    let period = after.at.since(before.at);
    let sample = |(id, limit): &(ReplicaId, MilliCpu)| {
        let before = before.containers.get(id)?;
        let after = after.containers.get(id)?;
        // Microseconds per millisecond are thousandths of a core.
        let cpu = after.used.checked_sub(before.used)?.checked_div(period.0)?;
        let throttled = after.throttled.saturating_sub(before.throttled);
        let contended = after.stalled.saturating_sub(before.stalled).saturating_sub(throttled);
        let is_at_limit = throttled > 0 && cpu * 100 >= limit.0 * THROTTLED_USAGE_PERCENT;
        let sample = UsageSample {
            period,
            usage: Usage {
                cpu: MilliCpu(cpu),
                memory: ByteSize(0),
            },
            is_saturated: is_at_limit || contended / 10 >= period.0 * STALLED_PERCENT,
        };
        Some((*id, sample))
    };
    replica.containers.iter().filter_map(sample).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ReplicaId = ReplicaId(7);

    /// Returns what is reported after each second, for a container with a limit of 500 millicores. The counters are in milliseconds.
    fn reports(seconds: &[[u64; 3]]) -> Vec<Option<(u64, u64, bool)>> {
        let replica = Measured {
            id: ID,
            containers: vec![(ID, MilliCpu(500))],
            follows_demand: true,
        };
        let mut counters = Counters::default();
        let reading = |second: u64, counters| Reading {
            at: Timestamp(second * 1000),
            containers: BTreeMap::from([(ID, counters)]),
        };
        let mut gauge = Gauge::new(reading(0, counters));
        let mut reports = Vec::new();
        for (second, [used, throttled, stalled]) in (1..).zip(seconds) {
            counters.used += used * 1000;
            counters.throttled += throttled * 1000;
            counters.stalled += stalled * 1000;
            let sample = gauge.advance(&replica, reading(second, counters)).remove(&ID);
            reports.push(sample.map(|sample| (sample.period.0 / 1000, sample.usage.cpu.0, sample.is_saturated)));
        }
        reports
    }

    #[test]
    fn steady_usage_is_reported_at_the_regular_interval_and_a_change_at_once() {
        let usage = [100, 110, 90, 100, 110, 90, 100, 300].map(|used| [used, 0, 0]);
        let first = Some((1, 100, false));
        let regular = Some((5, 100, false));
        assert_eq!(
            reports(&usage),
            [first, None, None, None, None, regular, None, Some((1, 300, false))]
        );
    }

    #[test]
    fn only_throttling_at_the_limit_and_waiting_for_a_cpu_are_saturation() {
        let is_saturated = |second| reports(&[second])[0].is_some_and(|(_, _, is_saturated)| is_saturated);
        assert!(is_saturated([495, 500, 500]));
        assert!(is_saturated([200, 0, 700]));
        assert!(!is_saturated([200, 600, 600]), "bursts are throttled");
        assert!(!is_saturated([480, 0, 100]));
    }
}
