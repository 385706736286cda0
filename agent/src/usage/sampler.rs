//! Reads the CPU and memory usage of all replicas from the cgroups of their containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_lifecycle::{ContainerEvent, Event};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{ReplicaTemplate, Usage};
use gantry_model::{ByteSize, DurationMs, MilliCpu, ReplicaId, Timestamp};
use gantry_runtime::Handle;

use super::STEP;
use super::resources::Sample;
use super::spaces::volumes_of;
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
    /// The restarts of each replica by then.
    restarts: BTreeMap<ReplicaId, u32>,
    /// The last sample as placement needs it: without the page cache, and without the CPU time that a replica takes to start.
    pub(super) demand: BTreeMap<ReplicaId, Usage>,
}

#[derive(Debug, Clone, Copy)]
struct CpuTime {
    at: Timestamp,
    total_us: u64,
    throttled_us: u64,
}

impl Sampler {
    pub(super) fn new(shared: Arc<Shared>, containers: Containers) -> Self {
        Self {
            created_at: shared.clock.now(),
            shared,
            containers,
            readings: BTreeMap::new(),
            oom_kills: BTreeMap::new(),
            restarts: BTreeMap::new(),
            demand: BTreeMap::new(),
        }
    }

    /// Returns whether there is nothing to read.
    pub(super) fn is_idle(&self) -> bool {
        self.shared.cluster_view.load().replicas.is_empty()
    }

    /// Returns the usage of each replica that has a container, or has restarted one. Blocks.
    pub(super) fn sample(mut self) -> (Self, Vec<(Arc<ReplicaAssignment>, Sample)>) {
        super::supply::protect_reservations(&self.containers);
        let view = self.shared.cluster_view.load_full();
        let before = std::mem::take(&mut self.readings);
        let mut volume_sizes = self.shared.dynamic_info.borrow().measured_sizes.clone();
        let mut rows = Vec::new();
        for replica in view.replicas.values() {
            let Some(observed) = self.shared.outbox.observed(replica.id) else {
                continue;
            };
            let mut sample = Sample {
                restarts: self.count_restarts(replica.id, &observed),
                ..Sample::default()
            };
            if observed.phase <= Phase::Running {
                self.read_containers(replica, &observed, &before, &mut sample);
                // A volume that several replicas mount counts once.
                let sizes = volumes_of(&self.shared, replica)
                    .into_iter()
                    .filter_map(|name| volume_sizes.remove(&name));
                sample.volume_bytes = sizes.map(|size| size.0).sum();
            }
            if sample != Sample::default() {
                rows.push((Arc::clone(replica), sample));
            }
        }
        let readings = &self.readings;
        self.oom_kills.retain(|container, _| readings.contains_key(container));
        self.restarts.retain(|replica, _| view.replicas.contains_key(replica));
        (self, rows)
    }

    /// Returns the restarts since the previous sample. The previous agent has counted those that precede this one.
    fn count_restarts(&mut self, replica: ReplicaId, observed: &Observed) -> u32 {
        let total = observed.total_restarts();
        let is_adopted = self.shared.clock.now().since(self.created_at) < STEP + STEP
            && observed.last_exit.is_some_and(|exit| exit.at < self.created_at);
        let counted = self.restarts.insert(replica, total);
        total.saturating_sub(counted.unwrap_or(if is_adopted { total } else { 0 }))
    }

    fn read_containers(
        &mut self,
        replica: &ReplicaAssignment,
        observed: &Observed,
        before: &BTreeMap<ReplicaId, CpuTime>,
        sample: &mut Sample,
    ) {
        let spec = replica.extended_spec();
        let is_new = observed.started_at.get().is_some_and(|at| at >= self.created_at);
        for container in spec.template.container_ids(replica.id) {
            let previous = before.get(&container).copied();
            let handle = self.containers.supervised(container);
            let Some(usage) = handle.and_then(|handle| handle.usage().ok()) else {
                self.readings.extend(previous.map(|reading| (container, reading)));
                continue;
            };
            let reading = CpuTime {
                at: self.shared.clock.now(),
                total_us: usage.cpu_us,
                throttled_us: usage.throttled_us,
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
                self.report_oom_kill(replica.id, &spec.template, container);
            }
            sample.is_running = true;
            // The CPU time of a container that an earlier agent started accrued over an unknown period.
            if previous.is_some() || is_new {
                sample.cpu_millis += reading.millis_since(previous);
                sample.throttled_millis += reading.throttled().millis_since(previous.map(CpuTime::throttled));
            }
            sample.memory_bytes += usage.working_set.0;
            let demand = self.demand.entry(replica.id).or_default();
            demand.memory += usage.unreclaimable;
            if previous.is_some() && observed.ready {
                demand.cpu += MilliCpu(reading.millis_since(previous));
            }
        }
        self.renew_limit_marks(replica.id, &spec.template);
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
    /// Returns the reading with the throttled time in place of the used one.
    const fn throttled(self) -> Self {
        Self {
            total_us: self.throttled_us,
            ..self
        }
    }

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
            throttled_us: 0,
        };
        let now = reading(20_000, 3_000_000);
        assert_eq!(now.millis_since(Some(reading(15_000, 500_000))), 500);
        assert_eq!(now.millis_since(Some(reading(10_000, 9_000_000))), 300);
        assert_eq!(now.millis_since(None), 300);
    }
}
