//! Keeps the stored estimate of each service near the peak of its busiest replica.
//!
//! A service at 200 MiB is stored once. A peak of 210 MiB writes nothing, and one of 400 MiB is stored within seconds. After a whole
//! [window](WINDOW) at 200 MiB the estimate falls to 300 MiB, and after another to 250 MiB.
//!
//! **Invariant:** steady usage writes nothing. A failover only restarts the window.
//! **Invariant:** no node can raise an estimate above the limits, or [far above](UNCONFIRMED_FACTOR) what the other nodes report.

use std::collections::BTreeMap;

use gantry_model::object::{Replica, Service, UsageEstimate};
use gantry_model::spec::{Resources, ServiceSpec, Usage};
use gantry_model::usage_report::{Compute, REPORT_INTERVAL_MAX};
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, ServiceId};
use gantry_state::{Object, Op, State};

/// How long usage must stay low for an estimate to fall. A day includes the daily peak.
const WINDOW: DurationMs = DurationMs::secs(24 * 3600);
/// The least time between two batches of estimates.
const WRITE_INTERVAL: DurationMs = DurationMs::secs(5);
/// Maximum estimates per batch. The scheduler counts all replicas of their services again.
const BATCH_SIZE_MAX: usize = 500;

/// The peak of one node counts up to this multiple of the peak of the service's other nodes, its reservation, or
/// [`UNCONFIRMED_BASE`]. A smaller factor would hide more of a replica that is really busier than the others.
const UNCONFIRMED_FACTOR: u64 = 4;
const UNCONFIRMED_BASE: Usage = Usage {
    cpu: MilliCpu(250),
    memory: ByteSize(256 << 20),
};

/// The peaks of the current windows, and the estimates that wait to be written.
#[derive(Debug, Default)]
pub(crate) struct Estimator {
    windows: BTreeMap<ServiceId, Window>,
    unwritten: BTreeMap<ServiceId, Usage>,
    next_write_at: DurationMs,
}

#[derive(Debug)]
struct Window {
    since: DurationMs,
    cpu: Peak,
    memory: Peak,
    /// The stored estimate, or the one that is about to be.
    estimate: Option<Usage>,
}

/// The highest amount of a resource that any node has reported for a service, and the highest of the other nodes.
#[derive(Debug, Clone, Copy, Default)]
struct Peak {
    node: Option<NodeId>,
    highest: u64,
    second: u64,
}

impl Peak {
    fn record(&mut self, node: Option<NodeId>, amount: u64) {
        if node != self.node {
            self.second = self.second.max(amount.min(self.highest));
        }
        if amount > self.highest {
            self.node = node;
            self.highest = amount;
        }
    }

    /// Returns the peak, as far as the service's other nodes confirm it. If it has none, its only node has to be trusted.
    fn confirmed(self, state: &State, service: &Service, resource: Compute) -> u64 {
        let (cpu, memory) = service.spec.reserved();
        let base = resource.of(UNCONFIRMED_BASE.peak(Usage { cpu, memory }));
        let bound = self.second.max(base).saturating_mul(UNCONFIRMED_FACTOR);
        let is_elsewhere =
            |replica: &Replica| replica.is_active() && replica.node.is_some() && replica.node != self.node;
        match self.highest > bound && state.replicas_of(service.id).any(is_elsewhere) {
            true => bound,
            false => self.highest,
        }
    }
}

impl Window {
    fn record(&mut self, replica: &Replica, usage: Usage) {
        self.cpu.record(replica.node, usage.cpu.0);
        self.memory.record(replica.node, usage.memory.0);
    }

    fn peak(&self, state: &State, service: &Service) -> Usage {
        Usage {
            cpu: MilliCpu(self.cpu.confirmed(state, service, Compute::Cpu)),
            memory: ByteSize(self.memory.confirmed(state, service, Compute::Memory)),
        }
    }
}

impl Estimator {
    /// Records the usage of one replica.
    pub(super) fn record(&mut self, state: &State, replica: &Replica, usage: Usage, now: DurationMs) {
        let Some(service) = state
            .service(replica.service)
            .filter(|service| !service.spec.mode.is_job())
        else {
            return;
        };
        let usage = within_limits(state, replica, usage);
        let window = self.windows.entry(service.id).or_insert_with(|| Window {
            since: now,
            cpu: Peak::default(),
            memory: Peak::default(),
            estimate: state.usage_estimate(service.id).map(Usage::from),
        });
        window.record(replica, usage);
        let peak = window.peak(state, service);
        let age = now.saturating_sub(window.since);
        let known = window.estimate.unwrap_or_default();
        let refutes_limit =
            window.estimate.is_none() && age >= REPORT_INTERVAL_MAX && is_placed_by_limit(&service.spec);
        let next = if peak.exceeds(known) || refutes_limit {
            Some(known.peak(peak))
        } else {
            Some(halfway(known, peak)).filter(|lower| age >= WINDOW && known.exceeds(*lower))
        };
        if let Some(next) = next {
            window.estimate = Some(next);
            self.unwritten.insert(service.id, next);
        }
        if age >= WINDOW {
            window.since = now;
            window.cpu = Peak::default();
            window.memory = Peak::default();
            window.record(replica, usage);
        }
    }

    /// Takes the operations that are due. They need no precondition, and the caller retries them until they are committed.
    pub(crate) fn take_ops(&mut self, now: DurationMs) -> Vec<Op> {
        if self.unwritten.is_empty() || now < self.next_write_at {
            return Vec::new();
        }
        self.next_write_at = now + WRITE_INTERVAL;
        std::iter::from_fn(|| self.unwritten.pop_first())
            .take(BATCH_SIZE_MAX)
            .map(|(service, Usage { cpu, memory })| {
                Op::put(Object::UsageEstimate(UsageEstimate { service, cpu, memory }))
            })
            .collect()
    }

    pub(super) fn prune(&mut self, state: &State) {
        self.windows.retain(|id, _| state.service(*id).is_some());
    }
}

/// Lowers a reported usage to what the replica's limits allow. Those of a resized replica are not in its revision.
fn within_limits(state: &State, replica: &Replica, usage: Usage) -> Usage {
    let revision = state.revision_without_changes(replica);
    let Some(revision) = revision.filter(|_| replica.metadata().changes.desired().is_empty()) else {
        return usage;
    };
    let cpu_max = total_limit(&revision.spec, |resources| resources.cpu_limit.map(|limit| limit.0));
    let memory_max = total_limit(&revision.spec, |resources| resources.memory_limit.map(|limit| limit.0));
    Usage {
        cpu: usage.cpu.min(MilliCpu(cpu_max)),
        memory: usage.memory.min(ByteSize(memory_max)),
    }
}

/// Returns the most that all containers can use together, which is `u64::MAX` without a limit.
fn total_limit(spec: &ServiceSpec, limit: fn(&Resources) -> Option<u64>) -> u64 {
    let amount = |resources: &Resources| limit(resources).filter(|amount| *amount > 0).unwrap_or(u64::MAX);
    let own = spec.template.all().map(|container| amount(&container.resources));
    let shared = spec.template.resources.as_deref().map_or(u64::MAX, amount);
    own.fold(0, u64::saturating_add).min(shared)
}

/// Whether the scheduler takes the memory limit for the usage, which even a negligible measurement has to correct.
fn is_placed_by_limit(spec: &ServiceSpec) -> bool {
    let has_shared_limit = spec
        .template
        .resources
        .as_deref()
        .is_some_and(|shared| shared.memory_limit.is_some());
    let has_limit = spec
        .template
        .all()
        .any(|container| container.resources.memory_limit.is_some());
    (has_shared_limit || has_limit) && spec.reserved().1 == ByteSize::ZERO
}

fn halfway(from: Usage, to: Usage) -> Usage {
    Usage {
        cpu: MilliCpu(from.cpu.0.midpoint(to.cpu.0)),
        memory: ByteSize(from.memory.0.midpoint(to.memory.0)),
    }
}
