//! The usage that a simulated agent reports, for autoscaling and for relief.
//!
//! **Invariant:** after the repairs, the load of a service and the usage of a replica are constant, so the leader must come to rest.

use gantry_leader::MetricSample;
use gantry_model::demand::UsageSample;
use gantry_model::spec::Usage;
use gantry_model::usage_report::{Supply, UsageReport};
use gantry_model::{ByteSize, DurationMs, MilliCpu, ServiceId};

use super::HEARTBEAT_MS;
use crate::rng::Rng;
use crate::script::{Fault, Feature};
use crate::world::World;

/// Interval at which the load of an autoscaled service changes.
const LOAD_PERIOD_MS: u64 = 12_000;
/// Upper bound of that load in millicores. The target per replica is 100.
const LOAD_MAX: u64 = 700;
/// Upper bounds of what a replica uses. About a dozen replicas make a node short of memory, or of CPU.
const REPLICA_MEMORY_MIB_MAX: u64 = 512;
const REPLICA_CPU_MAX: u64 = 600;

impl World {
    /// Returns the usage of autoscaled replicas, which share a fluctuating load, and that of the node.
    pub(super) fn measure(&self, node: usize) -> Vec<MetricSample> {
        let machine = &self.nodes[node];
        let mut samples = Vec::new();
        for (id, worker) in machine.agent.iter().flat_map(|agent| &agent.workers) {
            if worker.item.spec.autoscale.is_none() || !machine.runs(*id) {
                continue;
            }
            let service = worker.item.service;
            let sharing = machine.routes.get(&service).map_or(1, |all| all.len().max(1));
            let sample = UsageSample {
                period: DurationMs(HEARTBEAT_MS),
                usage: Usage {
                    cpu: MilliCpu(self.load(service) / sharing as u64),
                    ..Usage::default()
                },
                is_saturated: false,
            };
            samples.push(MetricSample::Use(*id, sample));
            if worker.item.spec.metric_target().is_some() {
                // The source fails at some loads.
                let load = self.load(service);
                let value = (!load.is_multiple_of(5)).then_some(load * 1000);
                samples.push(MetricSample::Metric { service, value });
            }
        }
        if self.script.has(Feature::Relief) {
            samples.push(MetricSample::Load(machine.id, self.usage_report(node)));
        }
        samples
    }

    /// Returns the load of a service in millicores.
    fn load(&self, service: ServiceId) -> u64 {
        let period = self.check.repaired_at.unwrap_or(self.now) / LOAD_PERIOD_MS;
        Rng::new(period ^ service.0).below(LOAD_MAX)
    }

    fn usage_report(&self, node: usize) -> UsageReport {
        let machine = &self.nodes[node];
        let mut report = UsageReport::default();
        for (id, worker) in machine.agent.iter().flat_map(|agent| &agent.workers) {
            if machine.runs(*id) {
                report.replicas.insert(*id, usage_of(worker.item.service));
            }
        }
        let cpu: u64 = report.replicas.values().map(|usage| usage.cpu.0).sum();
        let memory: u64 = report.replicas.values().map(|usage| usage.memory.0).sum();
        let size = machine.size();
        report.cpu = supply(size.cpu.0, cpu);
        report.memory = supply(size.memory.0, memory + self.hogged_memory(node).0);
        report
    }

    /// Returns the memory that processes outside the cluster use.
    fn hogged_memory(&self, node: usize) -> ByteSize {
        let hogs = self.faults.values().filter_map(|fault| match fault {
            Fault::MemoryHog(host, mib) if *host == node => Some(*mib),
            _ => None,
        });
        ByteSize::mib(hogs.sum())
    }
}

/// Returns what each replica of a service uses, whatever it has reserved.
fn usage_of(service: ServiceId) -> Usage {
    let mut rng = Rng::new(service.0);
    Usage {
        memory: ByteSize::mib(rng.below(REPLICA_MEMORY_MIB_MAX)),
        cpu: MilliCpu(rng.below(REPLICA_CPU_MAX)),
    }
}

const fn supply(total: u64, used: u64) -> Supply {
    let available = total.saturating_sub(used);
    Supply { available, total }
}
