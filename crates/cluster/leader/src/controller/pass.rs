//! One pass over the queued services: plans each with `reconcile`, then places the new replicas of all with `scheduler`.
//!
//! All plans of a pass are computed from the same state. A plan that would be wrong after an earlier one waits for the next pass.
//!
//! **Invariant:** one [`Disruptions`] grants all voluntary stops of a pass, so plans, preemptions and gangs cannot use the same budget twice.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use gantry_model::panic::{Panic, contain};
use gantry_model::phase::Desired;
use gantry_model::{ReplicaId, ServiceId};
use gantry_reconcile::{ServicePlan, View};
use gantry_scheduler::{Disruptions, ExplanationCache, Request, SchedulerCache};
use gantry_state::{Key, Op, Precondition, State, Transaction};

use super::live_acks::LiveAcks;
use super::op_effects::{assumed_replica, is_exclusive, limit_new, replicas_added, service_record};
use super::statuses::is_refused;
use super::write_state::Planned;
use super::{Controller, OPS_PER_PASS, preparation};

/// Maximum services per pass. A new leader must reconcile all services without delaying new work; 250 services of 20
/// replicas take about 10 ms.
const SERVICES_PER_PASS: usize = 250;

/// A pass in progress.
pub(super) struct Pass<'a> {
    pub(super) view: View<'a>,
    pub(super) transaction: &'a mut Transaction,
    pub(super) disruptions: Disruptions,
    /// The services whose plans are in the transaction.
    pub(super) services: Vec<ServiceId>,
    /// The replicas of those plans that need a node.
    pub(super) unscheduled: Vec<Request>,
    /// Their future successors whose nodes are to be predicted.
    successors: Vec<Request>,
    /// The services whose records or replica names those plans write.
    claimed: BTreeSet<ServiceId>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(acks: &'a LiveAcks<'a>, transaction: &'a mut Transaction) -> Self {
        Self {
            view: View {
                state: acks.state,
                now: transaction.at,
                acks,
            },
            transaction,
            disruptions: Disruptions::default(),
            services: Vec::new(),
            unscheduled: Vec::new(),
            successors: Vec::new(),
            claimed: BTreeSet::new(),
        }
    }

    /// Whether the transaction has no room for another plan. Each unscheduled replica will add an operation.
    fn is_full(&self) -> bool {
        self.transaction.ops.len() + self.unscheduled.len() >= OPS_PER_PASS
    }

    /// Reserves what a plan writes. Returns false if it conflicts with an earlier plan: both write the same record, so the later would
    /// undo the earlier; both take the same name, port, address or quota; or together they exceed the cluster's limit of replicas.
    fn claim(&mut self, plan: &ServicePlan) -> bool {
        let state = self.view.state;
        let mut services: BTreeSet<ServiceId> = plan.ops.iter().filter_map(service_record).collect();
        services.extend(&plan.namesakes);
        if !services.is_disjoint(&self.claimed) || plan.require.iter().any(|condition| self.has_taken(condition)) {
            return false;
        }
        let added = replicas_added(state, &plan.ops);
        if added > 0 && added + replicas_added(state, &self.transaction.ops) > state.counts().replicas_available() {
            return false;
        }
        self.claimed.extend(services);
        true
    }

    fn has_taken(&self, condition: &Precondition) -> bool {
        is_exclusive(condition) && self.transaction.require.contains(condition)
    }
}

/// A service that is planned alone, because a transaction with its plan has failed.
#[derive(Clone, Copy)]
struct Isolated {
    service: ServiceId,
    ops_max: usize,
}

impl Controller {
    /// Runs a pass, and adds its operations to a transaction that has none.
    pub(super) fn run_pass(
        &mut self,
        acks: &LiveAcks<'_>,
        transaction: &mut Transaction,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Planned {
        let mut pass = Pass::new(acks, transaction);
        let isolated = self.plan_services(&mut pass, ids);
        let placed = contain(|| {
            self.place(&mut pass);
            if let Some(isolated) = isolated {
                self.limit_isolated(isolated, &mut pass);
            }
            self.place_gangs(&mut pass);
        });
        let services = pass.services;
        if let Err(panic) = placed {
            self.abandon_pass(services, panic, transaction);
            return Planned::default();
        }
        Planned {
            services,
            op_count: transaction.ops.len(),
            assumed_replicas: transaction.ops.iter().filter_map(assumed_replica).collect(),
            assumed_objects: Vec::new(),
        }
    }

    /// Plans queued services until the transaction is full, and queues the others again. Returns the isolated service if the pass has one.
    fn plan_services(&mut self, pass: &mut Pass<'_>, ids: &mut dyn FnMut(ServiceId) -> ReplicaId) -> Option<Isolated> {
        let mut queued = self.work.take(pass.view.now, SERVICES_PER_PASS);
        let mut conflicting = Vec::new();
        let mut isolated = None;
        while isolated.is_none()
            && let Some(service) = queued.pop_front()
        {
            let ops_max = self.quarantine.isolated(service);
            if pass.is_full() || (ops_max.is_some() && !pass.services.is_empty()) {
                queued.push_front(service);
                break;
            }
            isolated = ops_max.map(|ops_max| Isolated { service, ops_max });
            let fault = self.cache.omitted().get(&Key::Service(service));
            let plan = self
                .quarantine
                .plan(&pass.view, &mut pass.disruptions, service, fault, &mut || ids(service));
            if pass.claim(&plan) {
                self.add_plan(service, plan, pass);
            } else {
                let stopped: Vec<ReplicaId> = plan.ops.iter().filter_map(assumed_replica).collect();
                pass.disruptions.withdraw_all(pass.view.state, &stopped);
                conflicting.push(service);
            }
        }
        self.work.put_back(conflicting.into_iter().chain(queued));
        isolated
    }

    /// Adds a plan to the pass, and notes what its service waits for.
    fn add_plan(&mut self, service: ServiceId, mut plan: ServicePlan, pass: &mut Pass<'_>) {
        let state = pass.view.state;
        let postponed = limit_new(&mut plan, OPS_PER_PASS);
        self.work.planned(state, service, postponed);
        self.work.wake(service, plan.wake_at);
        if let Some(waiting) = state.service(service)
            && (plan.awaits_quota || is_refused(state, service))
        {
            self.work.await_quota(waiting);
        }
        if self.work.may_drain(service) {
            self.work.set_draining(service, draining_since(state, service));
        }
        for op in &plan.ops {
            // Preemption later in this pass must know which capacity is about to be free.
            if let Op::SetDesiredState { replica, .. } = op {
                self.cache.mark_terminating(*replica);
            }
        }
        pass.transaction.require.extend(plan.require);
        pass.transaction.ops.extend(plan.ops);
        pass.services.push(service);
        pass.unscheduled.extend(plan.place);
        pass.successors.extend(plan.prepare);
    }

    /// Places the replicas of all services of the pass as one batch, so that priorities and packing apply across
    /// services. Unschedulable replicas may preempt others.
    pub(super) fn place(&mut self, pass: &mut Pass<'_>) {
        let state = pass.view.state;
        let now = pass.view.now;
        let unscheduled = std::mem::take(&mut pass.unscheduled);
        self.deciders.rebalancer().room.apply_holds(state, &mut self.cache);
        // Needed only if a replica is unschedulable.
        let requests = LazyCell::new(|| by_replica(&unscheduled));
        pass.transaction.ops.reserve(unscheduled.len());
        let mut reasons = ExplanationCache::default();
        let mut spared = Vec::new();
        for decision in self.cache.place_with_backlog(&unscheduled, self.work.backlog(), now) {
            pass.transaction.ops.extend(decision.op_cached(state, &mut reasons));
            if decision.result.is_err()
                && let Some(request) = requests.get(&decision.replica)
            {
                self.work.mark_unschedulable(request.service);
                self.deciders.rebalancer().room.note_unschedulable(state, request);
                spared.extend(self.preempt(request, pass));
            }
        }
        self.cache.restore(state, &spared);
        pass.disruptions.withdraw_all(state, &spared);
        let successors = std::mem::take(&mut pass.successors);
        preparation::predict(state, &mut self.cache, successors, &unscheduled, pass.transaction);
    }

    /// Preempts replicas for an unschedulable one, if that helps. Returns the victims that are spared until their node has the images.
    /// They count as stopped for the rest of the batch, so that no other request chooses them.
    fn preempt(&mut self, request: &Request, pass: &mut Pass<'_>) -> Vec<ReplicaId> {
        let state = pass.view.state;
        let Some(preemption) = self.cache.preempt(state, &mut pass.disruptions, request, pass.view.now) else {
            return Vec::new();
        };
        if preparation::delay_preemption(state, request, &preemption, pass.transaction) {
            return preemption.victims;
        }
        pass.transaction.ops.extend(preemption.ops(state));
        Vec::new()
    }

    /// Cuts the transaction of an isolated service to its limit. Writing it triggers the pass that plans the rest.
    fn limit_isolated(&mut self, isolated: Isolated, pass: &mut Pass<'_>) {
        if pass.transaction.ops.len() <= isolated.ops_max {
            return self.quarantine.clear(isolated.service);
        }
        let cut = pass.transaction.ops.drain(isolated.ops_max..);
        let postponed: Vec<ReplicaId> = cut.filter_map(|op| assumed_replica(&op)).collect();
        self.cache.restore(pass.view.state, &postponed);
        pass.disruptions.withdraw_all(pass.view.state, &postponed);
    }

    /// Discards a pass in which the scheduler panicked, together with the scheduler's view, which may be inconsistent now.
    fn abandon_pass(&mut self, services: Vec<ServiceId>, panic: Panic, transaction: &mut Transaction) {
        *transaction = self.new_transaction(transaction.at);
        self.cache = SchedulerCache::from_state(&self.state);
        match services.as_slice() {
            [only] => self.quarantine.blame(*only, panic.into()),
            several => self.quarantine.isolate_each(several),
        }
        self.work.put_back(services.into_iter());
    }
}

fn by_replica(requests: &[Request]) -> BTreeMap<ReplicaId, &Request> {
    requests.iter().map(|request| (request.replica, request)).collect()
}

/// Returns the state revision at which the service's oldest ongoing drain began.
fn draining_since(state: &State, service: ServiceId) -> Option<u64> {
    let draining = state
        .replicas_of(service)
        .filter(|replica| replica.desired == Desired::Drain);
    draining.map(|replica| state.modified(&Key::Replica(replica.id))).min()
}
