//! Builds the plan for one service.
//!
//! **Invariant:** a replica is retired at most once per plan, and never placed in the plan that retires it.

mod history;
mod stable_addresses;

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::explain::Explanation;
use gantry_model::object::{
    Node, NodeStatus, Replica, ReplicaExtra, ReplicaMetadata, Rollout, Service, Slot, StopCause, StopReason,
};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::ServiceSpec;
use gantry_model::volume_move::VolumeMove;
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_scheduler::{
    BudgetStatus, Disruption, Disruptions, Request, Stop, StopRefusal, Tenant, TurnRefusal, eligible,
};
use gantry_state::{Key, NewEvent, Object, Op, Precondition};

use crate::name_allocator::NameAllocator;
use crate::plan::{ServicePlan, View};
use crate::quotas::resource_quotas::{Allowance, Refusal, check_further_demand, check_required, lock_quota};
use crate::requirements::by_slot::ReplicasBySlot;
use crate::requirements::desired::was_scaled_in;
use crate::requirements::initializer::{Initialization, initialization};
use crate::requirements::revisions::{LABEL_FOREIGN, runnable_revisions};
use crate::requirements::{budget, depends, exclusive, predecessor, strategy};
use crate::scaling::sleep;
use crate::scheduling_gates;
use crate::storage::volumes::{self, ServiceRevision};
use crate::storage::{copies, pod_claims, writable_layers};

/// Interval between checks of a disputed volume. A report of any node may end the dispute.
const DISPUTE_POLL_INTERVAL: DurationMs = DurationMs::secs(1);

/// Interval at which a pod that waits for a claim is checked again. Not every change of a node queues its service.
const CLAIM_RECHECK_INTERVAL: DurationMs = DurationMs::secs(5);

/// Interval at which a shared budget that is exhausted is checked again. The replicas of its other services do not queue this one.
const BUDGET_RECHECK_INTERVAL: DurationMs = DurationMs::secs(1);

/// Whether a retired replica's record is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// Stop it and retain it in its slot's history.
    Stop,
    /// Stop it and delete its record.
    Remove,
}

/// Accumulates the plan of one service.
pub(crate) struct PlanBuilder<'a> {
    pub(crate) view: &'a View<'a>,
    pub(crate) service: &'a Service,
    /// Decides which nodes the service's namespace may use.
    pub(crate) tenant: Tenant<'a>,
    by_slot: &'a ReplicasBySlot<'a>,
    /// What new replicas of the current revision wait for.
    pub(crate) gate: Option<Arc<Explanation>>,
    /// The gate is closed and no revision has started yet, so it blocks all revisions.
    pub(crate) gates_all: bool,
    /// The gate is closed until the revision that went to sleep serves again.
    pub(crate) is_waking: bool,
    /// The modified service record, if any.
    changed: Option<Service>,
    /// The disruption that an update of the service is.
    pub(crate) update: Disruption,
    /// The status of the service's disruption budget for an update before this plan, if it has one.
    pub(crate) budget: Option<BudgetStatus>,
    disruptions: &'a mut Disruptions,
    /// By revision, the nodes that rejected replicas of the service, each with its latest rejected replica.
    rejected: BTreeMap<u32, BTreeMap<NodeId, ReplicaId>>,
    /// The room for new replicas. It may read the whole namespace, so it is computed on first use.
    allowance: Option<Allowance<'a>>,
    retired: BTreeSet<ReplicaId>,
    /// The slots whose replicas keep serving until the nodes of their successors have the images.
    pub(crate) unprepared: BTreeSet<Slot>,
    /// The members that a planned change would stop now if they had handed over.
    pub(crate) leaving: Vec<ReplicaId>,
    /// Those that it would stop if all other members served.
    pub(crate) awaiting_turn: Vec<ReplicaId>,
    /// By revision, what further replicas of this plan do about the init containers that run once.
    initializations: BTreeMap<u32, Initialization>,
    /// See [`runnable_revisions`].
    runnable: BTreeSet<u32>,
    /// The volume moves whose users must not run.
    holding_moves: Vec<&'a VolumeMove>,
    /// The current revision's spec, cached because nearly every replica needs it.
    current_spec: &'a Arc<ServiceSpec>,
    ids: &'a mut dyn FnMut() -> ReplicaId,
    names: NameAllocator,
    plan: ServicePlan,
}

impl<'a> PlanBuilder<'a> {
    pub(crate) fn new(
        view: &'a View<'a>,
        service: &'a Service,
        by_slot: &'a ReplicasBySlot<'a>,
        disruptions: &'a mut Disruptions,
        ids: &'a mut dyn FnMut() -> ReplicaId,
    ) -> Self {
        let rejected = history::rejected(by_slot);
        // A rollout would stop replicas whose successors cannot start.
        let is_rolling = view.state.recovery().is_some() && service.rollout.as_deref().is_some_and(Rollout::is_running);
        let mut running = by_slot
            .all()
            .iter()
            .filter(|replica| is_rolling && replica.is_active() && replica.node.is_some());
        let dispute = running.find_map(|replica| copies::hold(view.state, replica));
        let disputed = dispute.map(|why| (why, view.now.after(DISPUTE_POLL_INTERVAL)));
        let waking = sleep::wake_up_gate(service, by_slot.all(), view.now);
        let is_waking = waking.is_some();
        let (delay, wake_at) = disputed.or(waking).unzip();
        let gate = depends::gate(view.state, service).or(delay).map(Arc::new);
        let update = budget::update_of(view.state, service);
        Self {
            tenant: Tenant::of(view.state, &service.namespace),
            view,
            service,
            by_slot,
            gates_all: gate.is_some() && !depends::has_run(view.state, service.id),
            gate,
            is_waking,
            changed: None,
            update,
            budget: disruptions.own_status(view.state, service, update),
            disruptions,
            rejected,
            allowance: None,
            retired: BTreeSet::new(),
            unprepared: BTreeSet::new(),
            leaving: Vec::new(),
            awaiting_turn: Vec::new(),
            initializations: BTreeMap::new(),
            runnable: runnable_revisions(service, by_slot.all().iter().copied()),
            holding_moves: view
                .state
                .volume_moves()
                .filter(|volume_move| view.state.holds_users(volume_move))
                .collect(),
            current_spec: stored_spec(view, service, service.revision),
            ids,
            names: NameAllocator::default(),
            plan: ServicePlan {
                wake_at,
                ..ServicePlan::default()
            },
        }
    }

    /// Whether a slot must never have two replicas that may run.
    pub(crate) fn is_exclusive(&self) -> bool {
        exclusive::is_exclusive(&self.service.spec)
    }

    /// Whether a replica whose node fails or evicts it is replaced.
    pub(crate) fn recovers_replicas(&self) -> bool {
        let service = self.service;
        let has_workload = service.metadata.single_replica.is_none() && !service.is_orphan();
        has_workload || !service.spec.behavior.needs_workload_to_recover()
    }

    /// The replicas of a slot, oldest first.
    pub(crate) fn slot(&self, slot: Slot) -> &'a [&'a Replica] {
        self.by_slot.slot(slot)
    }

    /// All replicas, slot by slot.
    pub(crate) fn replicas(&self) -> impl DoubleEndedIterator<Item = &'a Replica> + use<'a> {
        self.by_slot.all().iter().copied()
    }

    /// Returns a revision's spec, or the current spec if that revision is not retained.
    pub(crate) fn spec_of(&self, revision: u32) -> &'a Arc<ServiceSpec> {
        if revision == self.service.revision {
            return self.current_spec;
        }
        stored_spec(self.view, self.service, revision)
    }

    /// Returns [the spec that a replica runs](Replica::effective_spec).
    pub(crate) fn effective_spec(&self, replica: &Replica) -> Cow<'a, ServiceSpec> {
        replica.effective_spec(self.spec_without_changes(replica))
    }

    /// Returns the spec that a replica was created from, and that its successor gets.
    pub(crate) fn spec_without_changes(&self, Replica { revision, .. }: &Replica) -> &'a Arc<ServiceSpec> {
        self.spec_of(*revision)
    }

    /// Whether new replicas may have the revision.
    pub(crate) fn is_runnable(&self, revision: u32) -> bool {
        self.runnable.contains(&revision) && self.is_own_revision(revision)
    }

    /// Whether the service may create replicas of a revision. An adopted one counts only while it is the current revision.
    fn is_own_revision(&self, revision: u32) -> bool {
        let record = self.view.state.revision_of(self.service.id, revision);
        record
            .is_some_and(|record| revision == self.service.revision || !record.spec.labels.contains_key(LABEL_FOREIGN))
    }

    /// Returns what blocks a new replica of `revision`, if anything.
    pub(crate) fn gate_of(&self, revision: u32) -> Option<Arc<Explanation>> {
        self.gate
            .clone()
            .filter(|_| self.gates_all || revision == self.service.revision)
    }

    /// Like [`Self::gate_of`], including what blocks only this replica of a slot.
    pub(crate) fn gate_of_slot(&mut self, replica: ReplicaId, slot: Slot, revision: u32) -> Option<Arc<Explanation>> {
        if let Some(gate) = self.gate_of(revision) {
            return Some(gate);
        }
        if let Some(gate) = predecessor::finalizer_gate(self.spec_of(revision), self.slot(slot)) {
            return Some(Arc::new(gate));
        }
        let spec = self.spec_of(revision);
        let gate = pod_claims::slot_gate(self.view.state, ServiceRevision::new(self.service, spec), slot)
            .or_else(|| pod_claims::ephemeral_gate(self.view.state, spec, replica, slot))?;
        self.requeue_at(self.view.now.after(CLAIM_RECHECK_INTERVAL));
        Some(Arc::new(gate))
    }

    /// Creates a replica of `revision` in `slot`, to be placed immediately unless dependencies block it. Does nothing if the limits of
    /// the namespace refuse it, or while another replica initializes the service.
    pub(crate) fn create(&mut self, slot: Slot, revision: u32) {
        self.try_create(slot, revision);
    }

    /// Like [`Self::create`], but returns whether it has created the replica, which a quota, for example, can prevent.
    pub(crate) fn try_create(&mut self, slot: Slot, revision: u32) -> bool {
        if !self.recovers_replicas() && self.slot(slot).last().is_some_and(|last| last.is_stopped_by_node()) {
            return false;
        }
        if self.refusal(slot, revision).is_some() {
            self.plan.awaits_quota = true;
            return false;
        }
        let initialization = self.claim_initialization(slot, revision);
        if initialization == Initialization::Pending {
            return false;
        }
        let spec = self.spec_of(revision);
        if let Some(allowance) = &mut self.allowance {
            allowance.charge(spec);
        }
        // Two replicas must not overlap if the service concurrently becomes exclusive, and a concurrent update may retire a revision.
        let may_overlap = self
            .slot(slot)
            .iter()
            .any(|replica| !replica.observed.phase.is_terminal());
        if may_overlap || revision != self.service.revision {
            self.require_unchanged_service();
        }
        let created_at = self.next_created_at(slot);
        let random = (self.ids)();
        let id = self
            .names
            .allocate(self.view.state, (self.service, &spec.template.identity), slot, random);
        let replica = Replica {
            id,
            service: self.service.id,
            namespace: self.service.namespace.clone(),
            service_name: self.service.name.clone(),
            slot,
            revision,
            node: None,
            address: None,
            desired: Desired::Run,
            desired_reason: Default::default(),
            observed: Observed {
                at: self.view.now,
                ..Observed::default()
            },
            explanation: scheduling_gates::explain(spec, &ReplicaMetadata::default())
                .or_else(|| self.gate_of_slot(id, slot, revision)),
            created_at,
            assigned_at: Default::default(),
            desired_since: Default::default(),
            held: strategy::holds(self.changed.as_ref().unwrap_or(self.service), slot, revision),
            is_watched: false,
            extra: ReplicaExtra {
                is_initializer: initialization == Initialization::Due,
                predecessors: writable_layers::predecessors(self.view.state, self.service, self.slot(slot), revision),
                stable_addresses: stable_addresses::for_replica(self, slot, revision),
                ..self.initial_extra(id, slot, revision)
            }
            .into(),
        };
        if replica.explanation.is_none() && !self.awaits_predecessor(&replica) {
            self.place(&replica);
        }
        self.push(Op::Put(Box::new(Object::Replica(replica))));
        true
    }

    /// Decides whether a replica that is about to be created runs the init containers that run once.
    fn claim_initialization(&mut self, slot: Slot, revision: u32) -> Initialization {
        let init_containers = &self.spec_of(revision).template.init_containers;
        if !init_containers.iter().any(|container| container.runs_once) {
            return Initialization::Done;
        }
        if let Some(known) = self.initializations.get(&revision) {
            return *known;
        }
        let found = initialization(self.view.state, self.service, self.by_slot.all(), slot, revision);
        match found {
            Initialization::Done => self.initializations.insert(revision, found),
            Initialization::Due => self.initializations.insert(revision, Initialization::Pending),
            Initialization::Pending => None,
        };
        found
    }

    /// Returns why the limits of the namespace do not allow a new replica in the slot. One that only takes over from a replica that has
    /// to move is allowed, because `slot` has decided that it must.
    pub(crate) fn refusal(&mut self, slot: Slot, revision: u32) -> Option<Refusal> {
        if !self.service.spec.behavior.limits_bind_replicas || self.has_active_replica(slot, revision) {
            return None;
        }
        let state = self.view.state;
        let namespace = &self.service.namespace;
        let spec = self.spec_of(revision);
        if let Err(missing) = check_required(state, namespace, spec) {
            return Some(missing);
        }
        let allowance = self.allowance.get_or_insert_with(|| Allowance::of(state, self.service));
        // Limits that are newer than a revision must not keep its replicas from being replaced.
        let mut earlier = self.by_slot.slot(slot).iter();
        match earlier.any(|replica| replica.revision == revision && !was_scaled_in(replica)) {
            true => allowance.check_room(spec).err(),
            false => allowance.check(spec).err(),
        }
    }

    /// Whether the slot has an active replica of the revision, so that a new one would only take over from it.
    fn has_active_replica(&self, slot: Slot, revision: u32) -> bool {
        self.slot(slot)
            .iter()
            .any(|replica| replica.is_active() && replica.revision == revision)
    }

    /// Whether the quotas have no room for a second replica beside this one. The service is then queued when that may have changed.
    pub(crate) fn lacks_room_beside(&mut self, replica: &Replica) -> bool {
        if !self.service.spec.behavior.limits_bind_replicas {
            return false;
        }
        let state = self.view.state;
        let spec = self.spec_without_changes(replica);
        let allowance = self.allowance.get_or_insert_with(|| Allowance::of(state, self.service));
        let lacks_room = allowance.check_room(spec).is_err();
        self.plan.awaits_quota |= lacks_room;
        lacks_room
    }

    /// Charges the quotas for a service with one replica that this plan creates, which no admission sees.
    pub(crate) fn charge_run(&mut self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let state = self.view.state;
        check_further_demand(state, &self.service.namespace, 1)?;
        let allowance = self.allowance.get_or_insert_with(|| Allowance::of(state, self.service));
        allowance.check(spec)?;
        allowance.charge(spec);
        Ok(())
    }

    /// Returns what distinguishes a new replica from its template.
    fn initial_extra(&self, id: ReplicaId, slot: Slot, revision: u32) -> ReplicaExtra {
        let spec = self.spec_of(revision);
        let mut extra = ReplicaExtra::default();
        if let Some(single) = &self.service.metadata.single_replica {
            extra.metadata.labels.clone_from(&single.labels);
            extra.metadata.annotations.clone_from(&single.annotations);
        } else if let Some(naming) = spec.template.identity.naming.as_ref().filter(|_| !spec.is_one_off()) {
            extra.metadata.labels.set = naming.ordinal_labels(id, slot);
        }
        extra
    }

    /// Returns the number of further slots that an update may stop, or `None` if there is no budget.
    pub(crate) fn budget_left(&mut self) -> Option<u32> {
        let status = self
            .disruptions
            .own_status(self.view.state, self.service, self.update)?;
        Some(status.remaining())
    }

    /// Returns the creation time for a new replica of the slot: now, but after its predecessors and not before its
    /// rollout started. The order of replicas must survive clock jumps and a new leader whose clock is behind.
    fn next_created_at(&self, slot: Slot) -> Timestamp {
        let before = self.slot(slot).last();
        let after = before.map_or(Timestamp::default(), |previous| Timestamp(previous.created_at.0 + 1));
        let service = self.changed.as_ref().unwrap_or(self.service);
        let begun = service.rollout.as_deref().map(|rollout| rollout.started_at);
        self.view.now.max(after).max(begun.unwrap_or_default())
    }

    /// Takes a replica out of service before its successor serves, if its disruption budgets allow that. Returns whether they do.
    pub(crate) fn stop_within_budget(
        &mut self,
        replica: &Replica,
        disruption: Disruption,
        reason: &StopReason,
    ) -> bool {
        match self.disruptions.request_stop(self.view.state, replica, disruption) {
            Ok(stop) => {
                self.retire(replica, stop, reason.clone(), Disposition::Stop);
                true
            }
            Err(StopRefusal::Turn(refusal)) => {
                self.await_turn(replica, &refusal);
                false
            }
            Err(StopRefusal::Budget(_)) => {
                if !self.service.spec.placement.shared_budgets.is_empty() {
                    self.requeue_at(self.view.now.after(BUDGET_RECHECK_INTERVAL));
                }
                false
            }
        }
    }

    /// Announces that a planned change wants to stop a replica. Fails while that has to wait for its turn or its handover.
    pub(crate) fn request_turn(&mut self, replica: &Replica) -> Result<(), TurnRefusal> {
        let result = self.disruptions.check_turn(self.view.state, self.service, replica);
        match &result {
            Err(refusal) => self.await_turn(replica, refusal),
            // Its handover must stay in force until the stop.
            Ok(()) => self.leaving.extend(replica.handover().map(|_| replica.id)),
        }
        result
    }

    fn await_turn(&mut self, replica: &Replica, refusal: &TurnRefusal) {
        match refusal {
            TurnRefusal::Handover(_) => self.leaving.push(replica.id),
            TurnRefusal::OtherMember(_) => {
                self.awaiting_turn.push(replica.id);
                // The replicas of the group's other services do not queue this one.
                self.requeue_at(self.view.now.after(BUDGET_RECHECK_INTERVAL));
            }
        }
    }

    /// Takes a replica out of service regardless of its budgets, because a user has asked for that or its work has ended.
    pub(crate) fn force_stop(&mut self, replica: &Replica, reason: impl Into<StopReason>, disposition: Disposition) {
        self.retire(replica, Stop::forced(replica.id), reason.into(), disposition);
    }

    /// Stops a replica that its slot does not need: it does not serve, or another one does.
    pub(crate) fn stop_redundant(&mut self, replica: &Replica, reason: impl Into<StopReason>) {
        self.force_stop(replica, reason, Disposition::Stop);
    }

    /// Carries out a stop. The replica is drained first if it may have traffic.
    fn retire(&mut self, replica: &Replica, stop: Stop, reason: StopReason, disposition: Disposition) {
        // Other nodes may not have learned yet that a shutdown has made the replica unready.
        let is_leaving = replica.is_active() && replica.observed.is_interrupted_by_shutdown();
        // A replica that is unhealthy is in the routes while no other is ready.
        // A held one may get a share of the traffic.
        if replica.is_ready()
            || is_leaving
            || crate::requirements::unhealthy::is_kept_unhealthy(self.view.state, replica)
        {
            self.set_desired(replica, stop, Desired::Drain, reason);
        } else {
            self.terminate(replica, reason, disposition);
        }
    }

    /// Stops a replica that has no traffic or can no longer receive any.
    pub(crate) fn terminate(&mut self, replica: &Replica, reason: impl Into<StopReason>, disposition: Disposition) {
        if replica.node.is_none() {
            return self.delete_replica(replica);
        }
        let desired = match disposition {
            Disposition::Stop => Desired::Stop,
            Disposition::Remove => Desired::Remove,
        };
        self.set_desired(replica, Stop::forced(replica.id), desired, reason.into());
    }

    fn set_desired(&mut self, replica: &Replica, stop: Stop, desired: Desired, reason: StopReason) {
        let desired = replica.allowed(desired);
        if replica.desired >= desired || !self.retired.insert(replica.id) {
            return;
        }
        self.disruptions.note_stopped(self.view.state, replica);
        // The replica may be released concurrently, and must then keep running.
        if replica.is_active() && self.service.metadata.selector.is_some() {
            self.require_unchanged_metadata(replica);
        }
        let op = match self.down_since(replica.id).filter(|_| desired > Desired::Drain) {
            Some(down_since) => Op::EvictUnreachable {
                replica: replica.id,
                desired,
                reason,
                down_since,
            },
            None => stop.into_op(desired, reason),
        };
        self.push(op);
    }

    /// Returns when the replica's node went down, or `None` if it is up or was removed.
    fn down_since(&self, replica: ReplicaId) -> Option<Timestamp> {
        let node = self.view.state.replica(replica)?.node?;
        let node = self.view.state.node(node)?;
        (node.status == NodeStatus::Down).then_some(node.status_since)
    }

    /// Marks a replica as lost with its node, and as stopped: the machine may rejoin and would otherwise start it.
    pub(crate) fn mark_lost(&mut self, replica: &Replica, message: String) {
        self.set_desired(
            replica,
            Stop::forced(replica.id),
            Desired::Stop,
            message.as_str().into(),
        );
        let observed = Observed {
            phase: Phase::Lost,
            sequence: replica.observed.sequence.saturating_add(1),
            ready: false,
            message: message.into(),
            pid: None,
            at: self.view.now,
            ..replica.observed.clone()
        };
        self.push(Op::Observe {
            replica: replica.id,
            observed,
        });
    }

    /// Deletes a replica's record, unless finalizers keep it.
    pub(crate) fn delete_replica(&mut self, replica: &Replica) {
        if !replica.awaits_finalizers() && self.retired.insert(replica.id) {
            self.push(Op::Delete(Key::Replica(replica.id)));
        }
    }

    pub(crate) fn is_retired(&self, replica: &Replica) -> bool {
        self.retired.contains(&replica.id)
    }

    pub(crate) fn push(&mut self, op: Op) {
        self.plan.ops.push(op);
    }

    /// Records an event for the service.
    pub(crate) fn record(&mut self, kind: EventKind, message: impl Into<String>) {
        self.push(Op::Record(NewEvent::new(self.service.reference(), kind, message)));
    }

    /// Requeues the service no later than `at`.
    pub(crate) fn requeue_at(&mut self, at: Timestamp) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |sooner| sooner.min(at)));
    }

    /// Returns the service for editing. It is written only if it changes.
    pub(crate) fn edit_service(&mut self) -> &mut Service {
        self.changed.get_or_insert_with(|| self.service.clone())
    }

    /// Generates a service ID. Service and replica IDs are equally random.
    pub(crate) fn fresh_service_id(&mut self) -> ServiceId {
        ServiceId((self.ids)().0)
    }

    /// Makes the plan fail if the service is modified concurrently.
    pub(crate) fn require_unchanged_service(&mut self) {
        self.require_unchanged(Key::Service(self.service.id));
    }

    /// Makes the plan fail if an existing object is modified concurrently.
    pub(crate) fn require_unchanged(&mut self, key: Key) {
        let modified = self.view.state.modified(&key);
        self.require(Precondition::Unchanged { key, modified });
    }

    /// Makes the plan fail if the replica's metadata is written concurrently.
    pub(crate) fn require_unchanged_metadata(&mut self, replica: &Replica) {
        self.plan.require.push(Precondition::MetadataUnchanged {
            replica: replica.id,
            version: replica.metadata().version,
        });
    }

    /// Makes the plan fail unless `condition` still holds.
    pub(crate) fn require(&mut self, condition: Precondition) {
        if !self.plan.require.contains(&condition) {
            self.plan.require.push(condition);
        }
    }

    /// Requests placement of an unscheduled replica.
    pub(crate) fn place(&mut self, replica: &Replica) {
        if self.holding_move(replica).is_some() {
            return;
        }
        let state = self.view.state;
        let hold = copies::hold(state, replica)
            .or_else(|| volumes::await_confirmation(state, self.service, &self.effective_spec(replica), replica.slot));
        if let Some(explanation) = hold.map(Arc::new) {
            self.requeue_at(self.view.now.after(DISPUTE_POLL_INTERVAL));
            // A replica that this plan creates is explained by the next.
            if replica.explanation.as_ref() != Some(&explanation) && self.view.state.replica(replica.id).is_some() {
                self.push(Op::Explain {
                    replica: replica.id,
                    explanation: Some(explanation),
                });
            }
            return;
        }
        let spec = &self.effective_spec(replica);
        let of_claims = pod_claims::preconditions(self.view.state, spec, replica);
        for condition in of_claims
            .into_iter()
            .chain(copies::preconditions(self.view.state, replica))
        {
            self.require(condition);
        }
        let request = self.request(replica);
        self.plan.place.push(request);
    }

    /// Requests a prediction of the node on which a replica of `revision` will replace this one.
    pub(crate) fn predict_successor(&mut self, old: &Replica, revision: u32) {
        let mut request = self.request(&Replica {
            revision,
            node: None,
            extra: Default::default(),
            ..old.clone()
        });
        request.prepared_on = None;
        self.plan.prepare.push(request);
    }

    pub(crate) fn finish_plan(mut self) -> ServicePlan {
        for quota in self.allowance.iter().flat_map(Allowance::charged) {
            let (unchanged, rewrite) = lock_quota(self.view.state, quota);
            self.plan.require.push(unchanged);
            // The controller may commit only the start of a plan.
            self.plan.ops.insert(0, rewrite);
        }
        if self.plan.place.iter().any(may_leave_data) {
            // The service may be pinned by the time this is committed.
            self.require_unchanged_service();
        }
        if let Some(changed) = self.changed.take()
            && changed != *self.service
        {
            self.require_unchanged_service();
            self.push(Op::put(changed));
        }
        if self.service.gang().is_some() {
            self.plan.place_with_gang = std::mem::take(&mut self.plan.place);
        }
        self.plan.namesakes = self.names.namesakes;
        self.plan
    }

    fn request(&self, replica: &Replica) -> Request {
        let spec = &match self.effective_spec(replica) {
            Cow::Owned(changed) => Arc::new(changed),
            Cow::Borrowed(_) => Arc::clone(self.spec_without_changes(replica)),
        };
        let slot = replica.slot;
        let predecessor = self.has_data(replica).then(|| self.last_user(slot)).flatten();
        let revision = ServiceRevision::new(self.service, spec);
        let (mut volumes_on, mut volumes) = volumes::demand(self.view.state, revision, slot, predecessor);
        pod_claims::restrict(self.view.state, spec, replica, &mut volumes);
        // No record locates a submitted volume.
        if let Some(previous) = predecessor.filter(|previous| !previous.extra.submitted_volumes.is_empty()) {
            volumes.is_successor = volumes.nodes.as_deref() == Some(previous.node.as_slice());
            volumes_on.retain(|_| volumes.is_successor || !volumes.keys.is_empty());
        }
        volumes.is_successor &= !self.slot(slot).iter().any(|replica| replica.holds_resources());
        if let Some(home) = self
            .stopped_for_move_on(slot)
            .filter(|home| volumes.nodes == Some(vec![*home]))
        {
            volumes_on = vec![home];
            volumes.is_successor = true;
            volumes.is_resuming = true;
        }
        let avoid = self.avoided_nodes(slot, replica.revision);
        if volumes_on.is_empty() && spec.has_writable_copies() {
            let home = volumes::home_of_copies(self.view.state, replica, predecessor);
            volumes_on.extend(home.filter(|node| !avoid.contains(node)));
        }
        if volumes_on.is_empty() {
            let previous = replica.extra.predecessors.first();
            let home = previous.and_then(|id| self.view.state.replica(*id)?.node);
            let home = crate::storage::csi_placement::preferred_node(self.view.state, spec, replica).or(home);
            volumes_on.extend(home.filter(|node| !avoid.contains(node)));
        }
        let request = Request {
            replica: replica.id,
            service: replica.service,
            namespace: replica.namespace.clone(),
            service_name: replica.service_name.clone(),
            slot: replica.slot,
            revision: replica.revision,
            spec: Arc::clone(spec),
            node: match replica.slot {
                Slot::Node(node) => Some(node),
                Slot::Index(_) => replica.metadata().changes.node,
            },
            avoid,
            volumes_on,
            volumes,
            prepared_on: predecessor::node_for_trial(self.service, replica, self.slot(slot))
                .or_else(|| predecessor::prepared_node(self.view.state, self.slot(slot), replica.revision)),
            may_preempt: !self.was_preempted(replica) && replica.metadata().changes.node.is_none(),
        };
        predecessor::direct_successor(request, self.slot(slot))
    }

    /// Returns the node on which a volume move has stopped the slot's last replica.
    fn stopped_for_move_on(&self, slot: Slot) -> Option<NodeId> {
        let last = self.slot(slot).iter().rev().find(|replica| replica.node.is_some())?;
        let is_stopped = last.desired_reason.is(StopCause::VolumeMoved) && !last.holds_resources();
        last.node.filter(|_| is_stopped)
    }

    /// Returns the move that keeps the replica from running.
    pub(crate) fn holding_move(&self, replica: &Replica) -> Option<&'a VolumeMove> {
        let keys = LazyCell::new(|| volumes::keys_of(self.view.state, replica));
        let mut holding = self.holding_moves.iter().copied();
        holding.find(|volume_move| keys.iter().any(|key| volume_move.keys.contains(key)))
    }

    /// Whether the slot's replica of the revision waits for the node that has its data.
    pub(crate) fn is_pinned(&self, slot: Slot, revision: u32) -> bool {
        volumes::is_pinned(self.view.state, self.service, self.spec_of(revision), slot)
    }

    /// Whether the slot's replica of the revision may start only after its predecessor has exited.
    pub(crate) fn is_single_writer(&self, slot: Slot, revision: u32) -> bool {
        volumes::is_single_writer(self.view.state, self.service, self.spec_of(revision), slot)
    }

    /// Whether the successor could use the outgoing replica's node. If not, stopping that replica would only leave the slot
    /// unavailable.
    pub(crate) fn would_free_node(&self, old_replica: &Replica, revision: u32) -> bool {
        let node = old_replica.node.and_then(|id| self.view.state.node(id));
        let spec = self.spec_of(revision);
        node.is_some_and(|node| self.can_place_on(node, spec))
    }

    /// Whether the node accepts new replicas of the spec and satisfies its constraints, regardless of free capacity.
    pub(crate) fn can_place_on(&self, node: &Node, spec: &ServiceSpec) -> bool {
        node.is_schedulable_for(&spec.placement) && eligible(node, spec, self.tenant, None).is_ok()
    }

    /// Whether a replica must not be placed yet, because it could start on data that its predecessor still writes to.
    pub(crate) fn awaits_predecessor(&self, pending: &Replica) -> bool {
        pending.node.is_none()
            && self.is_single_writer(pending.slot, pending.revision)
            && self
                .slot(pending.slot)
                .iter()
                .any(|replica| replica.holds_resources() && self.would_free_node(replica, pending.revision))
    }
}

/// Whether the request prefers the nodes of its data, but may be placed elsewhere.
fn may_leave_data(request: &Request) -> bool {
    !request.volumes_on.is_empty() && !request.spec.is_pinned()
}

fn stored_spec<'a>(view: &View<'a>, service: &'a Service, revision: u32) -> &'a Arc<ServiceSpec> {
    let kept = view.state.revision_of(service.id, revision);
    kept.map_or(&service.spec, |record| &record.spec)
}
