//! Moves replicas off a node that stays short of memory or CPU, before anything is evicted or killed.
//!
//! A node of 1,000 MiB has 150 available, which is 50 too few. Of its replicas that use 30, 100 and 600 MiB, the second moves: it is
//! the smallest that ends the shortage. Its memory counts as available from then on, so no other replica follows.
//!
//! **Invariant:** the target is not short of that resource, nor of memory, after the move, so the replica does not move back.
//! **Invariant:** a replica within its reservation stays, as does one that the affinity of another on its node requires.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Node, RelocationCause, RelocationRequest, Replica, Rollout};
use gantry_model::spec::{ServiceSpec, Usage};
use gantry_model::usage_report::{Compute, REPORT_INTERVAL_MAX, UsageReport};
use gantry_model::{DurationMs, NodeId, ServiceId, Timestamp};
use gantry_scheduler::{NotRelocatable, SchedulerCache, check_relocatable};
use gantry_state::{Op, Precondition, State};

use crate::Clocks;
use crate::tasks::rebalance;

/// Interval between rounds. A round starts at most one move, which is the rate limit, also across a failover.
const INTERVAL: DurationMs = DurationMs::secs(1);
/// Maximum shortages per round, and services per shortage. Each service scans all nodes.
const SHORTAGES_PER_ROUND: usize = 4;
const SERVICES_PER_SHORTAGE: usize = 8;
/// The age at which a report is ignored: two have been missed.
const REPORT_AGE_MAX: DurationMs = DurationMs(REPORT_INTERVAL_MAX.0 * 5 / 2);
/// How long a successor may take to reach its usage. Until then, the reports of its node overstate the room.
const RAMP_UP_PERIOD: DurationMs = DurationMs::secs(120);

/// The least time between the starts of a move that failed to relieve a node and of the same replica's next one.
const RETRY_DELAY: DurationMs = DurationMs::secs(120);

/// Returns how long a shortage must last. A lack of CPU kills nothing, and bursts are common.
const fn delay(resource: Compute) -> DurationMs {
    match resource {
        Compute::Memory => DurationMs::secs(3),
        Compute::Cpu => DurationMs::secs(120),
    }
}

/// The latest reports of the nodes, and their shortages.
#[derive(Debug, Default)]
pub(crate) struct Relief {
    nodes: BTreeMap<NodeId, Reading>,
    /// When each shortage is next examined.
    shortages: BTreeMap<(NodeId, Compute), DurationMs>,
    next_round_at: DurationMs,
}

#[derive(Debug, Default)]
struct Reading {
    at: DurationMs,
    /// It lists replicas only while the node is short.
    report: UsageReport,
    size: Usage,
    /// The slack that recent moves to the node will leave, and until when that applies.
    promised: BTreeMap<Compute, (i128, DurationMs)>,
}

impl Reading {
    fn is_fresh(&self, now: DurationMs) -> bool {
        now.saturating_sub(self.at) <= REPORT_AGE_MAX
    }

    fn slack(&self, resource: Compute, now: DurationMs) -> i128 {
        let reported = resource
            .slack(self.report.supply(resource))
            .min(i128::from(resource.of(self.size)));
        let promised = self.promised.get(&resource).filter(|(_, until)| now < *until);
        promised.map_or(reported, |(slack, _)| reported.min(*slack))
    }

    /// Whether the node would be short of neither the resource nor memory with this replica.
    fn has_room(&self, resource: Compute, need: Usage, now: DurationMs) -> bool {
        self.is_fresh(now)
            && self.slack(resource, now) >= with_margin(resource, need)
            && self.slack(Compute::Memory, now) >= with_margin(Compute::Memory, need)
    }

    fn promise(&mut self, need: Usage, now: DurationMs) {
        for resource in Compute::ALL {
            let left = self.slack(resource, now) - i128::from(resource.of(need));
            self.promised.insert(resource, (left, now + RAMP_UP_PERIOD));
        }
    }
}

impl Relief {
    pub(super) fn record(&mut self, node: &Node, mut report: UsageReport, now: DurationMs) {
        for resource in Compute::ALL {
            if report.is_short(resource) {
                self.shortages
                    .entry((node.id, resource))
                    .or_insert(now + delay(resource));
            } else {
                self.shortages.remove(&(node.id, resource));
            }
        }
        if !report.is_short(Compute::Memory) && !report.is_short(Compute::Cpu) {
            report.replicas.clear();
        }
        let reading = self.nodes.entry(node.id).or_default();
        reading.at = now;
        reading.report = report;
        reading.size = Usage {
            cpu: node.facts.cpu,
            memory: node.facts.memory,
        };
    }

    pub(super) fn prune(&mut self, state: &State) {
        self.nodes.retain(|id, _| state.node(*id).is_some());
        self.shortages.retain(|(id, _), _| state.node(*id).is_some());
    }

    /// Whether a replica of the service could stay on the node, as far as is known. Other optional moves ask this of their targets.
    pub(crate) fn admits(&self, state: &State, service: ServiceId, node: NodeId, now: DurationMs) -> bool {
        self.admits_by(&Compute::ALL, state, (service, node), now)
    }

    /// Like [`Self::admits`], for memory alone. A plan is not repeated when a burst of CPU usage ends.
    pub(crate) fn admits_memory(&self, state: &State, service: ServiceId, node: NodeId, now: DurationMs) -> bool {
        self.admits_by(&[Compute::Memory], state, (service, node), now)
    }

    fn admits_by(
        &self,
        resources: &[Compute],
        state: &State,
        (service, node): (ServiceId, NodeId),
        now: DurationMs,
    ) -> bool {
        let Some(reading) = self.nodes.get(&node).filter(|reading| reading.is_fresh(now)) else {
            return true;
        };
        let Some(service) = state.service(service) else {
            return true;
        };
        let need = estimate(state, service.id);
        resources.iter().all(|&resource| {
            reading.report.supply(resource).total == 0
                || !resource.exceeds(need, reservation(&service.spec))
                || reading.slack(resource, now) >= i128::from(resource.of(need))
        })
    }

    /// Examines the shortages that have waited longest. Returns the operations that start a move, with their precondition.
    pub(crate) fn decide(
        &mut self,
        state: &State,
        cache: &mut SchedulerCache,
        clocks: Clocks,
    ) -> Option<(Precondition, Vec<Op>)> {
        let now = clocks.monotonic;
        if self.shortages.is_empty() || now < self.next_round_at {
            return None;
        }
        self.next_round_at = now + INTERVAL;
        let due = self.shortages.iter().filter(|(_, at)| **at <= now);
        let mut due: Vec<_> = due.map(|(shortage, at)| (*at, *shortage)).collect();
        due.sort_unstable();
        // Each resource has its own turns, so that many busy nodes do not delay one that is short of memory.
        for resource in Compute::ALL {
            for (_, shortage) in due
                .iter()
                .filter(|(_, (_, own))| *own == resource)
                .take(SHORTAGES_PER_ROUND)
            {
                self.shortages
                    .insert(*shortage, now + DurationMs(delay(resource).0 / 4));
                if let Some(decided) = self.relieve(state, cache, *shortage, clocks) {
                    return Some(decided);
                }
            }
        }
        None
    }

    fn relieve(
        &mut self,
        state: &State,
        cache: &mut SchedulerCache,
        (node, resource): (NodeId, Compute),
        clocks: Clocks,
    ) -> Option<(Precondition, Vec<Op>)> {
        let now = clocks.monotonic;
        let report = &self.nodes.get(&node).filter(|reading| reading.is_fresh(now))?.report;
        let slack_max = self.nodes.values().map(|reading| reading.slack(resource, now)).max()?;
        let required = cache.required_replicas(state, node);
        let mut tried = BTreeSet::new();
        let (replica, need, target) = candidates(state, report, resource, clocks.now)
            .into_iter()
            .filter(|(replica, _)| !required.contains(&replica.id))
            .map(|(replica, usage)| (replica, expected(state, replica, usage, resource)))
            .filter(|(replica, need)| with_margin(resource, *need) <= slack_max && tried.insert(replica.service))
            .take(SERVICES_PER_SHORTAGE)
            .find_map(|(replica, need)| {
                let has_room = |id: NodeId| {
                    self.nodes
                        .get(&id)
                        .is_some_and(|reading| reading.has_room(resource, need, now))
                };
                Some((replica, need, cache.relief_target(replica, clocks.now, &has_room)?))
            })?;
        let supply = report.supply(resource);
        let reason = format!(
            "{} is short of {}, with {} of {} available; {} has room for its {}",
            state.node(node)?.name,
            match resource {
                Compute::Memory => "memory",
                Compute::Cpu => "CPU",
            },
            resource.format(supply.available),
            resource.format(supply.total),
            state.node(target)?.name,
            resource.format(resource.of(need)),
        );
        self.nodes.get_mut(&target)?.promise(need, now);
        let request = RelocationRequest::new(RelocationCause::Relief, reason).with_target(target);
        Some(rebalance::ops(state, replica, request))
    }
}

/// Returns the replicas whose move would help: those that end the shortage, smallest first, and then the others, largest first.
/// Those that have failed to move come last. There are none if the replicas that are already leaving end it.
fn candidates<'a>(
    state: &'a State,
    report: &UsageReport,
    resource: Compute,
    now: Timestamp,
) -> Vec<(&'a Replica, Usage)> {
    let supply = report.supply(resource);
    let mut missing = -resource.slack(supply);
    let mut found = Vec::new();
    for (id, usage) in &report.replicas {
        let Some(replica) = state
            .replica(*id)
            .filter(|replica| replica.is_active() && replica.relocation().is_none())
        else {
            missing -= i128::from(resource.of(*usage));
            continue;
        };
        // It takes whatever it gets, and would saturate the next node too.
        let is_unbounded = resource == Compute::Cpu && usage.cpu.0 > supply.total / 4 * 3;
        if !is_unbounded && !awaits_retry(replica, now) && may_relocate(state, replica, *usage, resource) {
            found.push((replica, *usage));
        }
    }
    if missing <= 0 {
        return Vec::new();
    }
    found.sort_by_key(|(replica, usage)| {
        let surplus = i128::from(resource.of(*usage)) - missing;
        (replica.extra.relocation.is_some(), surplus < 0, surplus.abs())
    });
    found
}

/// Unlike other moves, relief does not wait for a stable service: the shortage may be why another replica is not ready.
fn may_relocate(state: &State, replica: &Replica, usage: Usage, resource: Compute) -> bool {
    state.service(replica.service).is_some_and(|service| {
        resource.exceeds(usage, reservation(&service.spec))
            && !service.rollout.as_deref().is_some_and(Rollout::is_running)
            && matches!(
                check_relocatable(state, replica),
                Ok(()) | Err(NotRelocatable::RelocationFailed)
            )
    })
}

/// Whether relief has just failed to move the replica. A shortage does not wait for the backoff of other moves.
fn awaits_retry(replica: &Replica, now: Timestamp) -> bool {
    let earlier = replica.extra.relocation.as_ref();
    earlier.is_some_and(|earlier| {
        earlier.request.cause == RelocationCause::Relief && now.since(earlier.since) < RETRY_DELAY
    })
}

/// Returns what a successor needs. The CPU usage on a saturated node understates that, so the service's peak counts. A shortage
/// of memory is too urgent to wait for a node with room for the peak, which the scheduler prefers anyway.
fn expected(state: &State, replica: &Replica, usage: Usage, resource: Compute) -> Usage {
    match resource {
        Compute::Memory => usage,
        Compute::Cpu => usage.peak(estimate(state, replica.service)),
    }
}

fn estimate(state: &State, service: ServiceId) -> Usage {
    state.usage_estimate(service).map(Usage::from).unwrap_or_default()
}

fn reservation(spec: &ServiceSpec) -> Usage {
    let (cpu, memory) = spec.reserved();
    Usage { cpu, memory }
}

/// Returns the slack that a target needs, so that a fluctuation does not make it short.
fn with_margin(resource: Compute, need: Usage) -> i128 {
    let amount = i128::from(resource.of(need));
    match resource {
        Compute::Memory => amount + amount / 8,
        Compute::Cpu => amount + amount / 2,
    }
}
