//! Preemption: selects lower-priority replicas to evict so that a request fits.
//!
//! **Invariant:** only replicas of strictly lower priority are preempted, no more than needed, and never beyond a
//! service's disruption budget. The replacement of a preempted replica never preempts, so there is no cascade.
//! Out of scope: stopping the victims. Serving victims are drained first, and their resources are reassigned once free.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, StopReason};
use gantry_model::phase::Desired;
use gantry_model::spec::ServiceAffinityRule;
use gantry_model::{NodeId, ObjectRef, ReplicaId, ServiceId, Timestamp};
use gantry_state::{Op, State};

use crate::affinity_term::TermKind;
use crate::allocation::Allocation;
use crate::context::SchedulingContext;
use crate::disruptions::{Disruption, Disruptions, Stop, StopRefusal};
use crate::filter::FilterFailure;
use crate::node_usage::NodeUsage;
use crate::request::Request;
use crate::{NodeIx, SchedulerCache};

/// Number of nodes, those with the smallest shortfall, that are searched for the cheapest set of victims.
const NODES_MAX: usize = 64;

/// A set of replicas to preempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preemption {
    /// The node on which capacity is freed.
    pub node: NodeId,
    /// The victims, lowest priority first.
    pub victims: Vec<ReplicaId>,
    /// Why the victims are stopped.
    pub reason: StopReason,
    /// The stops that the budgets of the victims have granted.
    stops: Vec<Stop>,
}

impl Preemption {
    /// Returns the operations that drain serving victims and stop the rest.
    #[must_use]
    pub fn ops(&self, state: &State) -> Vec<Op> {
        let mut ops = Vec::new();
        for stop in &self.stops {
            let has_traffic = state.replica(stop.replica()).is_some_and(Replica::is_endpoint);
            let desired = if has_traffic { Desired::Drain } else { Desired::Stop };
            ops.push(stop.clone().into_op(desired, self.reason.clone()));
        }
        ops
    }
}

/// The victims on one node, ordered by cost.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PreemptionCost {
    highest_priority: i32,
    victims: usize,
    serving: usize,
    node: NodeId,
    replicas: Vec<ReplicaId>,
}

impl SchedulerCache {
    /// Selects victims so that an unschedulable request fits, marks them as terminating and charges them to
    /// `disruptions`. Returns `None` if preemption would not help or if enough replicas are already terminating.
    pub fn preempt(
        &mut self,
        state: &State,
        disruptions: &mut Disruptions,
        request: &Request,
        now: Timestamp,
    ) -> Option<Preemption> {
        let priority = request.spec.placement.priority;
        let lowest = self.lowest_priority();
        self.nominations.remove(&request.replica);
        let may_preempt = request.may_preempt && !request.spec.placement.never_preempts;
        if !may_preempt || lowest.is_none_or(|lowest| lowest >= priority) {
            return None;
        }
        let ctx = self.prepare(request, now);
        let skewed_nodes = self.skewed_nodes(&ctx);
        let mut shortfalls: Vec<(u64, NodeIx)> = Vec::new();
        let mut freed = None;
        for (number, used) in self.nodes.iter() {
            // Skip nodes that would reject the request regardless of capacity.
            let elsewhere = request.node.is_some_and(|node| node != used.id);
            if elsewhere || skewed_nodes.contains(&number) || ctx.is_full(number) {
                continue;
            }
            match feasibility(&ctx, number, used, || self.without_terminating(state, used)) {
                Feasibility::AfterTermination => {
                    freed = Some(number);
                    break;
                }
                Feasibility::None => {}
                Feasibility::AfterPreemption { shortfall } => shortfalls.push((shortfall, number)),
            }
        }
        if let Some(node) = freed {
            self.nominate(request, node, &ctx.reservation);
            return None;
        }
        shortfalls.sort_unstable();
        shortfalls.truncate(NODES_MAX);
        let options = shortfalls
            .iter()
            .filter_map(|(_, node)| self.select_victims(state, *node, &ctx, disruptions));
        let least = options.min()?;
        let node = self.nodes.number(least.node)?;
        self.nominate(request, node, &ctx.reservation);
        let mut stops = Vec::new();
        for victim in least.replicas.iter().filter_map(|id| state.replica(*id)) {
            let stop = disruptions.request_stop(state, victim, Disruption::Eviction);
            stops.push(stop.expect("the search was granted these stops, and has withdrawn them"));
            self.mark_terminating(victim.id);
        }
        Some(Preemption {
            node: least.node,
            victims: least.replicas,
            reason: StopReason::preempted(ObjectRef::service(&request.namespace, &request.service_name), priority),
            stops,
        })
    }

    /// Returns a replica that an unschedulable request would preempt if it could stop, and why it cannot. Returns `None` if
    /// preemption is possible, or would not help.
    #[must_use]
    pub fn blocked_victim<'a>(
        &self,
        state: &'a State,
        request: &Request,
        now: Timestamp,
    ) -> Option<(&'a Replica, StopRefusal)> {
        let wanted = self
            .clone()
            .preempt(state, &mut Disruptions::unlimited(), request, now)?;
        let allowed = self.clone().preempt(state, &mut Disruptions::default(), request, now);
        if allowed.is_some() {
            return None;
        }
        let mut disruptions = Disruptions::default();
        wanted.victims.iter().find_map(|id| {
            let victim = state.replica(*id)?;
            let refusal = disruptions.request_stop(state, victim, Disruption::Eviction).err()?;
            Some((victim, refusal))
        })
    }

    /// Finds a minimal set of victims on one node, lowest priority first. It leaves `disruptions` as it was.
    fn select_victims(
        &self,
        state: &State,
        node: NodeIx,
        ctx: &SchedulingContext<'_>,
        disruptions: &mut Disruptions,
    ) -> Option<PreemptionCost> {
        let used = self.nodes.get(node)?;
        let priority = ctx.request.spec.placement.priority;
        let here = state
            .replicas_on(used.id)
            .filter_map(|replica| Some((replica.id, self.allocations.get(replica.id)?)));
        let here: Vec<(ReplicaId, Allocation)> = here.collect();
        let spared = self.exempt_services(ctx.request);
        let gang = self.gang_of(ctx.request.service);
        let mut below: Vec<(ReplicaId, &Allocation)> = here
            .iter()
            .map(|(id, held)| (*id, held))
            .filter(|(_, held)| held.holds && held.wanted && held.reservation.priority < priority)
            .filter(|(_, held)| !spared.contains(&held.service))
            .filter(|(_, held)| gang.is_none() || self.gang_of(held.service) != gang)
            .collect();
        let serves = |id: ReplicaId| state.replica(id).is_some_and(Replica::is_endpoint);
        // Lowest priority first, then non-serving before serving, then largest first to minimize the number of victims.
        below.sort_by_cached_key(|(id, held)| {
            let size = held.reservation.cpu.0.max(held.reservation.memory.0 >> 22);
            (held.reservation.priority, serves(*id), std::cmp::Reverse(size), *id)
        });
        let mut what_if = self.without_terminating(state, used);
        let mut victims: Vec<(ReplicaId, &Allocation)> = Vec::new();
        for (id, held) in below {
            if suffices(ctx, node, &what_if, &victims) {
                break;
            }
            if disruptions
                .request_stop(state, state.replica(id)?, Disruption::Eviction)
                .is_ok()
            {
                what_if.release(held);
                victims.push((id, held));
            }
        }
        for (id, _) in &victims {
            disruptions.withdraw(state.replica(*id)?);
        }
        if !suffices(ctx, node, &what_if, &victims) {
            return None;
        }
        reprieve_victims(ctx, node, &mut what_if, &mut victims);
        Some(PreemptionCost {
            highest_priority: victims.iter().map(|(_, held)| held.reservation.priority).max()?,
            victims: victims.len(),
            serving: victims.iter().filter(|(id, _)| serves(*id)).count(),
            node: used.id,
            replicas: victims.into_iter().map(|(id, _)| id).collect(),
        })
    }

    /// Returns the services that the request never preempts: those it has a required affinity to (preempting them would
    /// make the request unschedulable, so they would return, in a loop), and its own, whose replicas only its rollout
    /// stops.
    pub(crate) fn exempt_services(&self, request: &Request) -> Vec<ServiceId> {
        let rules = request.spec.placement.service_affinity.iter();
        let needed = rules.filter(|affinity| affinity.rule == ServiceAffinityRule::Affinity);
        let needed = needed.filter_map(|affinity| self.service_named(&request.namespace, &affinity.service));
        let by_label = self.required_by_label(&request.namespace, &request.spec);
        needed.chain(by_label).chain([request.service]).collect()
    }

    /// Returns the node's usage without its terminating replicas.
    fn without_terminating(&self, state: &State, used: &NodeUsage) -> NodeUsage {
        let mut what_if = used.clone();
        let here = state
            .replicas_on(used.id)
            .filter_map(|replica| self.allocations.get(replica.id));
        for held in here.filter(|held| held.holds && !held.wanted) {
            what_if.release(&held);
        }
        what_if
    }

    /// Returns the nodes on which one more replica would exceed the maximum skew.
    pub(crate) fn skewed_nodes(&mut self, ctx: &SchedulingContext<'_>) -> BTreeSet<NodeIx> {
        let groups = self.groups(ctx);
        if !groups.is_strict() {
            return BTreeSet::new();
        }
        let preferences = &ctx.request.spec.placement.preferences;
        let keys: Vec<_> = preferences.iter().map(|preference| preference.key().clone()).collect();
        let topology = self.topologies.of(&keys, &self.nodes);
        let ahead = |node: &NodeIx| groups.skew_violation(topology.leaf(*node)).is_some();
        self.nodes.iter().map(|(node, _)| node).filter(ahead).collect()
    }

    /// Marks a replica as terminating. Its resources are freed when it exits.
    pub fn mark_terminating(&mut self, replica: ReplicaId) {
        if let Some(held) = self.allocations.get(replica) {
            let leaving = Allocation { wanted: false, ..held };
            self.hold(replica, leaving);
        }
    }
}

/// Whether a node can free enough capacity for a request.
enum Feasibility {
    /// It cannot.
    None,
    /// It will have enough once its terminating replicas exit.
    AfterTermination,
    /// It needs preemption. `shortfall` is the shortfall in thousandths of the node.
    AfterPreemption { shortfall: u64 },
}

fn feasibility(
    ctx: &SchedulingContext<'_>,
    number: NodeIx,
    used: &NodeUsage,
    without_terminating: impl FnOnce() -> NodeUsage,
) -> Feasibility {
    let priority = ctx.request.spec.placement.priority;
    if used.terminating.replicas == 0 && used.allocated_below(priority).2 == 0 {
        return Feasibility::None;
    }
    match ctx.filter(number, used) {
        Some(
            FilterFailure::Cpu { .. }
            | FilterFailure::Memory { .. }
            | FilterFailure::Generic { .. }
            | FilterFailure::Port(_)
            | FilterFailure::LabelSpread(_),
        ) => {}
        // The node either fits already or fails a filter unrelated to capacity.
        Some(_) | None => return Feasibility::None,
    }
    let needed = &ctx.reservation;
    let cpu = used.cpu_free() + used.terminating.cpu;
    let memory = used.memory_free() + used.terminating.memory;
    let is_enough = used.terminating.replicas > 0 && needed.cpu <= cpu && needed.memory <= memory;
    if is_enough
        && ctx.passes_affinity(number)
        && (!needed.has_extended_resources() || without_terminating().fits(needed))
    {
        return Feasibility::AfterTermination;
    }
    let (cpu_below, memory_below, count) = used.allocated_below(priority);
    if count == 0 || needed.cpu > cpu + cpu_below || needed.memory > memory + memory_below {
        return Feasibility::None;
    }
    let part = |lack: u64, whole: u64| lack.saturating_mul(1000) / whole.max(1);
    Feasibility::AfterPreemption {
        shortfall: part((needed.cpu - cpu).0, used.cpu_allocatable.0)
            + part((needed.memory - memory).0, used.memory_allocatable.0),
    }
}

/// Whether the request fits on a node without the victims, and stays within its maximum skews there.
fn suffices(
    ctx: &SchedulingContext<'_>,
    node: NodeIx,
    what_if: &NodeUsage,
    victims: &[(ReplicaId, &Allocation)],
) -> bool {
    let terms = ctx.affinity_terms.iter();
    let mut required = terms.filter(|term| term.rule == ServiceAffinityRule::AntiAffinity);
    what_if.fits(&ctx.reservation)
        && required.all(|term| match &term.kind {
            TermKind::Spread { services } => {
                let counted = victims.iter().filter(|(_, held)| services.contains(&held.service));
                counted.count() >= term.nearness(node) as usize
            }
            TermKind::Affinity | TermKind::Nomination => true,
        })
}

/// Reprieves the victims that are not needed after all, highest priority first.
fn reprieve_victims(
    ctx: &SchedulingContext<'_>,
    node: NodeIx,
    what_if: &mut NodeUsage,
    victims: &mut Vec<(ReplicaId, &Allocation)>,
) {
    for index in (0..victims.len()).rev() {
        let (id, held) = victims.remove(index);
        what_if.allocate(held);
        if !suffices(ctx, node, what_if, victims) {
            what_if.release(held);
            victims.insert(index, (id, held));
        }
    }
}
