//! Reads the CPU and memory usage of all replicas from the cgroups of their containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_lifecycle::{ContainerEvent, Event};
use gantry_model::phase::Phase;
use gantry_model::spec::{ReplicaTemplate, Usage};
use gantry_model::{ByteSize, DurationMs, MilliCpu, ReplicaId, Timestamp};
use gantry_runtime::Handle;

use super::history::Values;
use super::{ReplicaKey, STEP};
use crate::drivers::containers::Containers;
use crate::node::context::Shared;

/// Turns cumulative CPU times into the usage between two samples.
pub(super) struct Sampler {
    shared: Arc<Shared>,
    containers: Containers,
    created_at: Timestamp,
    /// The last reading of each container of the running replicas.
    readings: BTreeMap<ReplicaId, CpuTime>,
    /// The processes that the OOM killer had killed by then, in the containers where it had.
    oom_kills: BTreeMap<ReplicaId, u64>,
    /// The last sample as placement needs it: without the page cache, and without the CPU time that a replica takes to start.
    pub(super) demand: BTreeMap<ReplicaId, Usage>,
}

#[derive(Debug, Clone, Copy)]
struct CpuTime {
    at: Timestamp,
    total_us: u64,
}

impl Sampler {
    pub(super) fn new(shared: Arc<Shared>, containers: Containers) -> Self {
        Self {
            created_at: shared.clock.now(),
            shared,
            containers,
            readings: BTreeMap::new(),
            oom_kills: BTreeMap::new(),
            demand: BTreeMap::new(),
        }
    }

    /// Returns whether there is nothing to read.
    pub(super) fn is_idle(&self) -> bool {
        self.shared.cluster_view.load().replicas.is_empty()
    }

    /// Returns the usage of each replica that has a container. Blocks.
    pub(super) fn sample(mut self) -> (Self, Vec<(ReplicaKey, Values)>) {
        super::supply::protect_reservations(&self.containers);
        let view = self.shared.cluster_view.load_full();
        let before = std::mem::take(&mut self.readings);
        let mut rows = Vec::new();
        for replica in view.replicas.values() {
            let key = ReplicaKey::of(replica);
            let spec = replica.extended_spec();
            let observed = self.shared.outbox.observed(key.id);
            let Some(observed) = observed.filter(|own| own.phase <= Phase::Running) else {
                continue;
            };
            let is_new = observed.started_at.get().is_some_and(|at| at >= self.created_at);
            let mut total: Option<(u64, u64)> = None;
            for container in spec.template.container_ids(key.id) {
                let previous = before.get(&container).copied();
                let handle = self.containers.supervised(container);
                let Some(usage) = handle.and_then(|handle| handle.usage().ok()) else {
                    self.readings.extend(previous.map(|reading| (container, reading)));
                    continue;
                };
                let reading = CpuTime {
                    at: self.shared.clock.now(),
                    total_us: usage.cpu_us,
                };
                self.readings.insert(container, reading);
                let kills = usage.oom_kills;
                if kills == 0 {
                    // With cgroup v2, each run counts from zero.
                    self.oom_kills.remove(&container);
                }
                // An exit reports its own kill, and the worker those in a container with a limit.
                if kills > 0
                    && self.oom_kills.insert(container, kills) != Some(kills)
                    && (previous.is_some() || is_new)
                    && observed.oom_killed_at() <= previous.map(|reading| reading.at)
                {
                    self.report_oom_kill(key.id, &spec.template, container);
                }
                let (cpu_millis, memory_bytes) = total.get_or_insert_default();
                // The CPU time of a container that an earlier agent started accrued over an unknown period.
                if previous.is_some() || is_new {
                    *cpu_millis += reading.millis_since(previous);
                }
                *memory_bytes += usage.working_set.0;
                let demand = self.demand.entry(key.id).or_default();
                demand.memory += usage.unreclaimable;
                if previous.is_some() && observed.ready {
                    demand.cpu += MilliCpu(reading.millis_since(previous));
                }
            }
            self.renew_limit_marks(key.id, &spec.template);
            let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
            rows.extend(total.map(|(cpu, memory)| (key, [narrow(cpu), narrow(memory >> 10), 1])));
        }
        let readings = &self.readings;
        self.oom_kills.retain(|container, _| readings.contains_key(container));
        (self, rows)
    }

    /// Keeps a memory limit that was reached before this sample from being blamed for a later OOM kill.
    fn renew_limit_marks(&self, replica: ReplicaId, template: &ReplicaTemplate) {
        let own = template.all().map(|container| &container.resources);
        let mut resources = own.chain(template.resources.as_deref());
        if resources.any(|resources| resources.memory_limit.is_some()) {
            let handles = template
                .container_ids(replica)
                .filter_map(|id| self.containers.supervised(id));
            Handle::renew_limit_marks(&Vec::from_iter(handles));
        }
    }

    fn report_oom_kill(&self, replica: ReplicaId, template: &ReplicaTemplate, container: ReplicaId) {
        let mut members = template.init_containers.iter().chain(&template.containers);
        if let Some(index) = members.position(|member| template.container_id(replica, &member.name) == container) {
            let cause = self
                .containers
                .supervised(container)
                .and_then(|handle| handle.oom_cause());
            let event = Event::Container(index, ContainerEvent::OomKilled(cause));
            drop(self.shared.requests.send((replica, event)));
        }
    }
}

/// Returns the memory of each replica that has a container, without the page cache. Blocks.
pub(super) fn current_memory(shared: &Shared, containers: &Containers) -> BTreeMap<ReplicaId, Usage> {
    let view = shared.cluster_view.load_full();
    let mut current = BTreeMap::new();
    for replica in view.replicas.values() {
        let spec = replica.extended_spec();
        let members = spec.template.container_ids(replica.id);
        let amounts = members.filter_map(|id| Some(containers.supervised(id)?.usage().ok()?.unreclaimable.0));
        if let Some(bytes) = amounts.reduce(u64::saturating_add) {
            current.insert(
                replica.id,
                Usage {
                    cpu: MilliCpu::ZERO,
                    memory: ByteSize(bytes),
                },
            );
        }
    }
    current
}

impl CpuTime {
    /// Returns the mean usage in thousandths of a core. The time of a container that is new or was restarted counts from zero.
    fn millis_since(self, previous: Option<Self>) -> u64 {
        let used_us = previous.and_then(|previous| self.total_us.checked_sub(previous.total_us));
        let DurationMs(elapsed) = previous.map_or(STEP, |previous| self.at.since(previous.at));
        // Microseconds per millisecond are thousandths of a core.
        used_us.unwrap_or(self.total_us).checked_div(elapsed).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_of_a_new_or_restarted_container_counts_from_zero() {
        let reading = |at, total_us| CpuTime {
            at: Timestamp(at),
            total_us,
        };
        let now = reading(20_000, 3_000_000);
        assert_eq!(now.millis_since(Some(reading(15_000, 500_000))), 500);
        assert_eq!(now.millis_since(Some(reading(10_000, 9_000_000))), 300);
        assert_eq!(now.millis_since(None), 300);
    }
}
