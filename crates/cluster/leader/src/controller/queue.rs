//! The controller's work: changed services and requeue timers.
//!
//! **Invariant:** this is pure and only a hint. Services are always reconciled from the stored state, so extra passes
//! are harmless, and a new leader starts by reconciling everything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use gantry_model::csi::{CsiAttachment, CsiPhase};
use gantry_model::explain::Explanation;
use gantry_model::object::{Availability, NodeFacts, Replica, Rollout, Service, VolumeRecord};
use gantry_model::phase::Desired;
use gantry_model::resource::Resource;
use gantry_model::spec::Mode;
use gantry_model::volume_move::VolumeMove;
use gantry_model::{NodeId, ServiceId, Timestamp};
use gantry_reconcile::port_conflicts;
use gantry_scheduler::Backlog;
use gantry_state::{Change, Key, Object, State};

use crate::volumes::deletion;

/// The services to reconcile, now or later.
#[derive(Debug, Default)]
pub struct Work {
    /// Services affected by a change.
    dirty: WorkQueue,
    /// Services not yet reconciled in this term. There may be very many, and most need nothing.
    unreconciled: BTreeSet<ServiceId>,
    /// Unreconciled services that wait for [`Work::resume`].
    postponed: BTreeSet<ServiceId>,
    /// See [`super::Controller::set_busy`].
    pub is_busy: bool,
    /// Services whose replicas have only started, and that wait for [`Work::resume_starting`].
    starting: BTreeSet<ServiceId>,
    /// Those that its last call has queued.
    resumed: BTreeSet<ServiceId>,
    timers: RequeueTimers,
    /// Services that may have draining replicas, with the revision that every node must apply before the first of them
    /// may stop.
    draining: BTreeMap<ServiceId, u64>,
    unschedulable: BTreeSet<ServiceId>,
    /// By namespace, the services whose next replica a ResourceQuota or a LimitRange has refused.
    over_quota: BTreeMap<String, BTreeSet<ServiceId>>,
    /// Services whose slots are nodes.
    per_node: BTreeSet<ServiceId>,
    growth: Growth,
}

/// Marks a draining service that was queued after all nodes acknowledged. It awaits no revision until it has been
/// reconciled.
const AWAITS_RECONCILE: u64 = u64::MAX;

impl Work {
    /// Queues all services.
    #[must_use]
    pub fn everything(state: &State) -> Self {
        let mut work = Self {
            unreconciled: state.services().map(|service| service.id).collect(),
            per_node: state
                .services()
                .filter(|service| is_per_node(service))
                .map(|service| service.id)
                .collect(),
            ..Self::default()
        };
        for replica in state.replicas_in_transition() {
            if replica.desired == Desired::Drain {
                work.drains(replica.service, state.modified(&Key::Replica(replica.id)));
            }
        }
        work
    }

    /// Postpones the first pass over the services that appear to need nothing. A change still queues them.
    pub fn postpone_settled(&mut self, state: &State) {
        let unreconciled = std::mem::take(&mut self.unreconciled).into_iter();
        let (settled, rest): (BTreeSet<_>, BTreeSet<_>) = unreconciled.partition(|id| appears_settled(state, *id));
        self.postponed.extend(settled);
        self.unreconciled = rest;
    }

    /// Queues the postponed services.
    pub fn resume(&mut self) {
        self.unreconciled.append(&mut self.postponed);
    }

    /// Queues the services whose replicas have started, behind those with other changes. Any that still wait since the last call
    /// now count as changed, so that a sustained load starves none.
    pub fn resume_starting(&mut self) {
        let mut overdue = std::mem::replace(&mut self.resumed, std::mem::take(&mut self.starting));
        overdue.retain(|id| self.unreconciled.contains(id));
        self.dirty.extend(overdue);
        self.unreconciled.extend(&self.resumed);
    }

    /// Queues the services affected by `changes`. `state` includes all of them.
    pub fn note(&mut self, state: &State, changes: &[Change]) {
        let mut progressed = BTreeSet::new();
        let mut unsettled = Vec::new();
        let mut started = BTreeSet::new();
        let mut has_placements = false;
        for change in changes {
            let sides = [change.before.as_deref(), change.after.as_deref()];
            for object in sides.into_iter().flatten() {
                match object {
                    Object::Service(service) => {
                        self.note_service(service, change.after.is_some());
                        self.note_adoptable(state, service.id);
                        // A gang that the service has left may be complete now.
                        self.dirty
                            .extend(state.gang_members(service).next().map(|member| member.id));
                        progressed.insert(service.id);
                    }
                    Object::Replica(replica) if self.is_busy && is_start(change) => {
                        started.insert(replica.service);
                    }
                    Object::Replica(replica) => self.note_replica(state, replica, change.revision),
                    Object::Volume(volume) => self.note_volume(state, volume, change),
                    Object::VolumeMove(record) => self.note_volume_move(state, record),
                    Object::CsiAttachment(attachment) => self.note_attachment(state, attachment),
                    Object::Resource(resource) => {
                        self.note_claim(state, change);
                        self.note_deleted_owner(state, resource);
                    }
                    Object::Node(_) | Object::Cluster(_) | Object::Image(_) => {}
                    Object::Revision(_)
                    | Object::Data(_)
                    | Object::Tag(_)
                    | Object::Status(_)
                    | Object::UsageEstimate(_)
                    | Object::Machine(_)
                    | Object::Identity(_)
                    | Object::Channel(_)
                    | Object::SignIn(_)
                    | Object::Token(_)
                    | Object::BackupSeries(_)
                    | Object::Release(_)
                    | Object::RecoverableVolume(_)
                    | Object::Registry(_) => {}
                }
            }
            if let Some(namespace) = change.isolation_of() {
                self.dirty
                    .extend(state.services_in(namespace).map(|service| service.id));
            }
            self.growth.note(change);
            self.note_quota(change);
            progressed.extend(progress(change));
            if let (Some(Object::Service(gone)), None) = (change.before.as_deref(), change.after.as_deref()) {
                self.dirty
                    .extend(gantry_reconcile::dependencies(state, gone).map(|dependency| dependency.id));
            }
            if frees_resources(change) {
                // Global services leave a drained node last, and drivers a tainted or reserved one.
                if is_on_evicting_node(state, change) {
                    self.dirty.extend(self.per_node.iter().copied());
                }
                self.dirty.extend(std::mem::take(&mut self.unschedulable));
            }
            has_placements |= changes_counts(change);
            if changes_labels(change) || (!self.unschedulable.is_empty() && may_relax_budget(state, change)) {
                self.dirty.extend(std::mem::take(&mut self.unschedulable));
            }
            if let Key::Node(node) = change.key {
                self.dirty
                    .extend(state.replicas_prepared_on(node).map(|replica| replica.service));
            }
            if let Some(node) = changed_node(change) {
                unsettled.extend(
                    state
                        .replicas_on(node)
                        .map(|replica| (replica.service, &replica.namespace)),
                );
                self.note_capacity_change();
            }
            if let (None, Some(Object::Image(_))) = (change.before.as_deref(), change.after.as_deref()) {
                self.note_capacity_change();
            }
        }
        for service in started {
            self.note_start(state, service);
        }
        self.note_port_conflicts(state, changes);
        if has_placements {
            let waiting = self.unschedulable.iter().filter_map(|id| state.service(*id));
            let waiting = waiting.filter(|service| {
                let placement = &service.spec.placement;
                !placement.label_affinity.is_empty() || !placement.label_spread.is_empty()
            });
            self.dirty.extend(waiting.map(|service| service.id));
        }
        unsettled.sort_unstable_by_key(|(service, _)| *service);
        unsettled.dedup_by_key(|(service, _)| *service);
        unsettled.sort_by_key(|(_, namespace)| *namespace);
        self.dirty.extend(unsettled.into_iter().map(|(service, _)| service));
        // Once per service, however many of its replicas progressed.
        for service in progressed {
            self.dirty.extend(gantry_reconcile::dependants(state, service));
        }
    }

    /// Whether a port is published anywhere depends on all nodes.
    fn note_port_conflicts(&mut self, state: &State, changes: &[Change]) {
        let mut of_nodes = changes
            .iter()
            .filter(|change| changed_node(change).is_some())
            .peekable();
        if of_nodes.peek().is_none() {
            return;
        }
        let mut publishers = BTreeSet::new();
        for change in of_nodes {
            if let Some(Object::Node(before)) = change.before.as_deref() {
                publishers.extend(port_conflicts(before).map(|conflict| conflict.service));
            }
        }
        publishers.extend(state.nodes().flat_map(port_conflicts).map(|conflict| conflict.service));
        if publishers.contains(&None) {
            let routed = state.services().filter(|service| !service.spec.ingress.is_empty());
            self.dirty.extend(routed.map(|service| service.id));
        }
        self.dirty.extend(publishers.into_iter().flatten());
    }

    fn note_service(&mut self, service: &Service, exists: bool) {
        self.dirty.insert(service.id);
        if exists && is_per_node(service) {
            self.per_node.insert(service.id);
        } else {
            self.per_node.remove(&service.id);
        }
    }

    /// Queues the services that are to adopt replicas of this one.
    fn note_adoptable(&mut self, state: &State, service: ServiceId) {
        let source = state.has_adoptable_services().then(|| state.service(service)).flatten();
        let adopters = source
            .into_iter()
            .flat_map(|source| gantry_reconcile::adopters(state, source));
        self.dirty.extend(adopters.map(|adopter| adopter.id));
    }

    fn note_replica(&mut self, state: &State, replica: &Replica, revision: u64) {
        self.dirty.insert(replica.service);
        self.note_adoptable(state, replica.service);
        if replica.desired == Desired::Drain {
            self.drains(replica.service, revision);
        }
    }

    /// Lets a service whose replicas start wait, unless their start lets it create others.
    fn note_start(&mut self, state: &State, id: ServiceId) {
        self.note_adoptable(state, id);
        let is_stepwise = state.service(id).is_some_and(|service| {
            service.spec.stateful.is_some() || service.rollout.as_deref().is_some_and(Rollout::is_open)
        });
        if is_stepwise || self.growth.by_service.contains_key(&id) {
            self.dirty.insert(id);
        } else {
            self.starting.insert(id);
        }
    }

    /// Queues the services that wait for a quota, if the change may have made room in it.
    fn note_quota(&mut self, change: &Change) {
        if self.over_quota.is_empty() {
            return;
        }
        if changed_node(change).is_some() {
            return self
                .dirty
                .extend(std::mem::take(&mut self.over_quota).into_values().flatten());
        }
        let stays = matches!(change.after.as_deref(), Some(Object::Replica(replica)) if replica.is_active());
        let namespace = match (&change.key, change.before.as_deref()) {
            (Key::Resource(key), _) if gantry_reconcile::is_limit(key) => key.namespace.as_str(),
            (_, Some(Object::Service(service))) => service.namespace.as_str(),
            // It may be the last member that its gang waits for.
            (Key::Service(_), None) => match change.after.as_deref() {
                Some(Object::Service(service)) if service.gang().is_some() => service.namespace.as_str(),
                _ => return,
            },
            (Key::Replica(_), Some(Object::Replica(replica))) if !stays => replica.namespace.as_str(),
            _ => return,
        };
        self.dirty.extend(self.over_quota.remove(namespace).unwrap_or_default());
    }

    /// Records that the service waits for room in a quota.
    pub fn await_quota(&mut self, service: &Service) {
        let waiting = self.over_quota.entry(service.namespace.to_string()).or_default();
        waiting.insert(service.id);
    }

    /// The deletion of a service may wait for the finalizers of its owner.
    fn note_deleted_owner(&mut self, state: &State, owner: &Resource) {
        if owner.metadata.deleted_at.is_none() {
            return;
        }
        let owned = state.owned_by(owner.metadata.uid);
        self.dirty.extend(owned.filter_map(|dependent| match dependent {
            Key::Service(id) => Some(*id),
            _ => None,
        }));
    }

    /// Pods wait for their PersistentVolumeClaims.
    fn note_claim(&mut self, state: &State, change: &Change) {
        if let gantry_state::Key::Resource(key) = &change.key
            && let Some(volume) = gantry_model::claim_volumes::volume_of_resource(key)
        {
            self.note_users(state, &volume);
        }
    }

    /// Queues the services that mount a volume, also as that of one slot.
    fn note_users(&mut self, state: &State, volume: &str) {
        self.dirty
            .extend(deletion::users(state, volume).iter().map(|service| service.id));
        let owner = state.claim_owner(volume).and_then(|id| state.replica(id));
        self.dirty.extend(owner.map(|replica| replica.service));
    }

    /// A detach makes room under its node's limit, and lets the driver leave a drained node.
    fn note_attachment(&mut self, state: &State, attachment: &CsiAttachment) {
        self.note_users(state, &attachment.volume.claim);
        if attachment.phase >= CsiPhase::Releasing {
            self.note_capacity_change();
        }
    }

    /// Data that moves or is released affects the replicas that wait for it and those that must follow it.
    fn note_volume(&mut self, state: &State, volume: &VolumeRecord, change: &Change) {
        if volume.is_released() || volume.renamed_from.is_some() {
            self.note_users(state, gantry_model::claim_volumes::original_name(&volume.name));
        }
        if change.before.is_some() && state.volume_node(&volume.key) != Some(volume.node) {
            self.dirty.extend(std::mem::take(&mut self.unschedulable));
            self.dirty
                .extend(state.replicas_on(volume.node).map(|replica| replica.service));
        }
    }

    /// A move stops and holds back the users of its volumes, and global services leave a drained node after it.
    fn note_volume_move(&mut self, state: &State, record: &VolumeMove) {
        for volume in record.keys.iter().filter_map(|key| state.volume(key)) {
            let last = state.service_named(&volume.user.namespace, &volume.user.name);
            self.dirty
                .extend(state.volume_users(&volume.name).chain(last).map(|service| service.id));
        }
        self.dirty
            .extend(state.replicas_on(record.transfer.source).map(|replica| replica.service));
    }

    /// Queues the unschedulable and global services after a change to the nodes or images.
    pub fn note_capacity_change(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.unschedulable));
        self.dirty.extend(self.per_node.iter().copied());
    }

    /// Records that the service has unschedulable replicas.
    pub fn mark_unschedulable(&mut self, service: ServiceId) {
        self.unschedulable.insert(service);
    }

    /// Records that a replica of the service has been draining since revision `since`.
    fn drains(&mut self, service: ServiceId, since: u64) {
        let awaited = self.draining.entry(service).or_insert(since);
        *awaited = since.min(*awaited);
    }

    /// Returns the lowest revision that a draining service needs all nodes to apply, if any.
    #[must_use]
    pub fn awaited_revision(&self) -> Option<u64> {
        let awaited = self.draining.values().copied().min();
        awaited.filter(|revision| *revision != AWAITS_RECONCILE)
    }

    /// Queues the draining services that are unblocked now that all nodes have applied `revision`.
    pub fn note_acknowledgement(&mut self, revision: u64) {
        for (service, since) in &mut self.draining {
            if *since <= revision && *since != AWAITS_RECONCILE {
                *since = AWAITS_RECONCILE;
                self.dirty.insert(*service);
            }
        }
    }

    /// Whether the service may have draining replicas.
    #[must_use]
    pub fn may_drain(&self, service: ServiceId) -> bool {
        self.draining.contains_key(&service)
    }

    /// Records, after reconciling a service, the revision at which its oldest ongoing drain began.
    pub fn set_draining(&mut self, service: ServiceId, since: Option<u64>) {
        match since {
            Some(since) => {
                self.draining.insert(service, since);
            }
            None => {
                self.draining.remove(&service);
            }
        }
    }

    /// Sets or clears the service's requeue time.
    pub fn wake(&mut self, service: ServiceId, at: Option<Timestamp>) {
        self.timers.set(service, at);
    }

    /// Requeues the service no later than `at`.
    pub fn wake_by(&mut self, service: ServiceId, at: Timestamp) {
        let earliest = self.timers.times.get(&service).map_or(at, |known| at.min(*known));
        self.timers.set(service, Some(earliest));
    }

    /// Returns the earliest requeue time.
    #[must_use]
    pub fn next_wake(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Whether any service is queued, not counting requeue timers.
    #[must_use]
    pub fn has_unreconciled(&self) -> bool {
        !self.dirty.order.is_empty() || !self.unreconciled.is_empty()
    }

    /// Whether any service is queued or due.
    #[must_use]
    pub fn is_pending(&self, now: Timestamp) -> bool {
        self.has_unreconciled() || self.next_wake().is_some_and(|at| at <= now)
    }

    /// Takes up to `most` services to reconcile, changed services first and in FIFO order.
    pub fn take(&mut self, now: Timestamp, most: usize) -> VecDeque<ServiceId> {
        while let Some(due) = self.timers.take(now) {
            self.dirty.insert(due);
        }
        let next = || match self.dirty.pop() {
            Some(service) => Some(self.unreconciled.take(&service).unwrap_or(service)),
            None => self.unreconciled.pop_first(),
        };
        let taken: VecDeque<ServiceId> = std::iter::from_fn(next).take(most).collect();
        for service in &taken {
            self.starting.remove(service);
        }
        taken
    }

    /// Records that `left` of the service's new replicas were postponed.
    pub fn planned(&mut self, state: &State, service: ServiceId, left: u32) {
        let requested = (left > 0)
            .then(|| state.service(service))
            .flatten()
            .map(|service| Backlog::of(&service.spec, left));
        self.growth.set(service, left, requested.unwrap_or_default());
    }

    /// Returns the reservations of desired replicas that no pass has created yet.
    #[must_use]
    pub const fn backlog(&self) -> Backlog {
        self.growth.total
    }

    /// Returns unprocessed services to the front of the queue.
    pub fn put_back(&mut self, services: impl DoubleEndedIterator<Item = ServiceId>) {
        for service in services.rev().filter(|service| self.dirty.members.insert(*service)) {
            self.dirty.order.push_front(service);
        }
    }
}

/// Whether the service has no open rollout, and an earlier leader stored its status after its last change.
fn appears_settled(state: &State, id: ServiceId) -> bool {
    let rollout = state.service(id).and_then(|service| service.rollout.as_deref());
    !rollout.is_some_and(Rollout::is_open) && state.modified(&Key::Status(id)) >= state.modified(&Key::Service(id))
}

/// A deduplicating FIFO of services. It keeps an application's services together, so they are placed on few nodes and
/// each node joins few networks.
#[derive(Debug, Default)]
struct WorkQueue {
    order: VecDeque<ServiceId>,
    members: BTreeSet<ServiceId>,
}

impl WorkQueue {
    fn insert(&mut self, service: ServiceId) {
        if self.order.back() != Some(&service) && self.members.insert(service) {
            self.order.push_back(service);
        }
    }

    fn extend(&mut self, services: impl IntoIterator<Item = ServiceId>) {
        services.into_iter().for_each(|service| self.insert(service));
    }

    fn pop(&mut self) -> Option<ServiceId> {
        self.members.take(&self.order.pop_front()?)
    }
}

/// The replicas added to each service since it was last reconciled.
#[derive(Debug, Default)]
struct Growth {
    by_service: BTreeMap<ServiceId, (u32, Backlog)>,
    /// The total.
    total: Backlog,
}

impl Growth {
    fn note(&mut self, change: &Change) {
        let Key::Service(id) = change.key else { return };
        let Some(Object::Service(service)) = change.after.as_deref() else {
            return self.set(id, 0, Backlog::default());
        };
        let before = match change.before.as_deref() {
            Some(Object::Service(before)) => wanted(before),
            _ => 0,
        };
        let known = self.by_service.get(&id).map_or(0, |(more, _)| *more);
        let more = known.saturating_add(wanted(service)).saturating_sub(before);
        self.set(id, more, Backlog::of(&service.spec, more));
    }

    fn set(&mut self, service: ServiceId, more: u32, requested: Backlog) {
        let before = match more {
            0 => self.by_service.remove(&service),
            _ => self.by_service.insert(service, (more, requested)),
        };
        self.total = self.total.without(before.unwrap_or_default().1).with(requested);
    }
}

/// Returns the replica count that matters for packing. Job replicas are short-lived, and global replicas have fixed
/// nodes.
fn wanted(service: &Service) -> u32 {
    match service.spec.mode {
        Mode::Replicated { replicas } if !service.deleting => replicas,
        Mode::Replicated { .. } | Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => 0,
    }
}

/// Requeue timers, indexed by service and by time.
#[derive(Debug, Default)]
pub struct RequeueTimers {
    times: BTreeMap<ServiceId, Timestamp>,
    order: BTreeSet<(Timestamp, ServiceId)>,
}

impl RequeueTimers {
    /// Sets or clears the timer of a service.
    pub fn set(&mut self, service: ServiceId, at: Option<Timestamp>) {
        let before = match at {
            Some(at) => self.times.insert(service, at),
            None => self.times.remove(&service),
        };
        if let Some(before) = before {
            self.order.remove(&(before, service));
        }
        self.order.extend(at.map(|at| (at, service)));
    }

    /// Returns the earliest time.
    pub fn next(&self) -> Option<Timestamp> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Takes one service that is due.
    pub fn take(&mut self, now: Timestamp) -> Option<ServiceId> {
        let (_, service) = self.order.first().copied().filter(|(at, _)| *at <= now)?;
        self.set(service, None);
        Some(service)
    }
}

fn is_per_node(service: &Service) -> bool {
    match service.spec.mode {
        Mode::Global | Mode::GlobalJob => true,
        Mode::Replicated { .. } | Mode::ReplicatedJob { .. } => false,
    }
}

/// Whether the change is a step of a replica from its placement to its readiness.
fn is_start(change: &Change) -> bool {
    let [before, after] = [&change.before, &change.after].map(|side| side.as_deref().and_then(Object::as_replica));
    let Some(after) = after.filter(|after| after.node.is_some() && after.is_active()) else {
        return false;
    };
    before.is_none_or(|before| {
        !before.observed.ready
            && (before.service, before.slot) == (after.service, after.slot)
            && before.extra == after.extra
    })
}

/// Returns the service of a replica whose phase, readiness or health changed, which dependants wait for.
fn progress(change: &Change) -> Option<ServiceId> {
    let of = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Replica(replica)) => {
            let observed = &replica.observed;
            let blocker = replica.explanation.as_deref().and_then(Explanation::blocker);
            let health = (observed.health, observed.total_restarts(), replica.is_endpoint());
            Some((replica.service, observed.phase, observed.ready, health, blocker))
        }
        _ => None,
    };
    let before = of(&change.before);
    let after = of(&change.after);
    after
        .or(before)
        .filter(|_| before != after)
        .map(|(service, ..)| service)
}

fn is_on_evicting_node(state: &State, change: &Change) -> bool {
    let Some(Object::Replica(replica)) = change.before.as_deref() else {
        return false;
    };
    let node = replica.node.and_then(|id| state.node(id));
    node.is_some_and(|node| {
        node.availability == Availability::Drain || !node.metadata.tainted_at.is_empty() || node.is_reserved()
    })
}

/// Whether a replica released its resources.
fn frees_resources(change: &Change) -> bool {
    let holds = |object: &Option<Arc<Object>>| matches!(object.as_deref(), Some(Object::Replica(replica)) if replica.holds_resources());
    let is_resized = match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Object::Replica(old)), Some(Object::Replica(new))) => {
            old.metadata().changes.granted != new.metadata().changes.granted
        }
        _ => false,
    };
    is_resized || (holds(&change.before) && !holds(&change.after))
}

/// Whether a replica starts or stops to count for affinities and spread rules.
fn changes_counts(change: &Change) -> bool {
    let counts = |object: &Option<Arc<Object>>| matches!(object.as_deref(), Some(Object::Replica(replica)) if replica.node.is_some() && replica.is_active());
    counts(&change.before) != counts(&change.after)
}

/// Whether the labels of a replica or namespace have changed, which may satisfy an affinity or lift an anti-affinity.
fn changes_labels(change: &Change) -> bool {
    match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Object::Replica(before)), Some(Object::Replica(after))) => {
            before.metadata().labels != after.metadata().labels
        }
        // Policy checks rewrite a namespace without changing it.
        (before, Some(Object::Resource(after))) if after.kind() == gantry_model::resource::Kind::Namespace => {
            let before = before.and_then(Object::as_resource);
            before.is_none_or(|before| before.metadata.labels != after.metadata.labels)
        }
        _ => false,
    }
}

/// Whether a disruption budget may now allow a preemption: it has changed, or one more of its replicas serves.
fn may_relax_budget(state: &State, change: &Change) -> bool {
    let has_budget = |service: &Service| {
        let placement = &service.spec.placement;
        placement.max_unavailable.is_some() || !placement.shared_budgets.is_empty()
    };
    match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Object::Service(before)), Some(Object::Service(after))) => {
            has_budget(before) && (before.spec.mode != after.spec.mode || before.spec.placement != after.spec.placement)
        }
        (Some(Object::Replica(before)), Some(Object::Replica(after))) => {
            !before.is_endpoint() && after.is_endpoint() && state.service(after.service).is_some_and(has_budget)
        }
        _ => false,
    }
}

/// Returns the node that was added, removed or changed in a way that affects placement.
fn changed_node(change: &Change) -> Option<NodeId> {
    match (change.before.as_deref(), change.after.as_deref()) {
        (Some(Object::Node(before)), Some(Object::Node(after))) => {
            let differs = before.status != after.status
                || before.availability != after.availability
                || before.metadata.deleted_at != after.metadata.deleted_at
                || before.labels != after.labels
                || facts_differ(&before.facts, &after.facts);
            differs.then_some(after.id)
        }
        (None, Some(Object::Node(node))) | (Some(Object::Node(node)), None) => Some(node.id),
        _ => None,
    }
}

/// Whether the facts differ in more than prepared images, which concern only the services that wait for them.
fn facts_differ(before: &NodeFacts, after: &NodeFacts) -> bool {
    if before.prepared_images == after.prepared_images {
        return before != after;
    }
    let mut updated = before.clone();
    updated.prepared_images.clone_from(&after.prepared_images);
    updated != *after
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ServiceId = ServiceId(1);
    const TWO: ServiceId = ServiceId(2);

    #[test]
    fn latest_requeue_time_fires_once() {
        let mut work = Work::default();
        work.wake(ONE, Some(Timestamp(5)));
        work.wake(TWO, Some(Timestamp(7)));
        work.wake(ONE, Some(Timestamp(9)));
        assert_eq!(work.next_wake(), Some(Timestamp(7)));
        assert!(!work.is_pending(Timestamp(6)));
        assert_eq!(work.take(Timestamp(8), 9), [TWO]);
        work.wake(TWO, None);
        assert_eq!(work.take(Timestamp(9), 9), [ONE]);
        assert_eq!(work.next_wake(), None);
    }

    #[test]
    fn draining_service_is_queued_only_after_all_nodes_acknowledge() {
        let mut work = Work::default();
        work.drains(ONE, 10);
        work.drains(TWO, 20);
        work.drains(TWO, 15);
        work.note_acknowledgement(9);
        assert!(!work.is_pending(Timestamp(0)));
        assert_eq!(work.awaited_revision(), Some(10));
        work.note_acknowledgement(15);
        assert_eq!(work.take(Timestamp(0), 9), [ONE, TWO]);
        work.note_acknowledgement(16);
        assert!(!work.is_pending(Timestamp(0)), "it must be reconciled first");
        assert_eq!(work.awaited_revision(), None);
        work.set_draining(ONE, None);
        work.set_draining(TWO, Some(20));
        work.note_acknowledgement(20);
        assert_eq!(work.take(Timestamp(0), 9), [TWO]);
    }

    #[test]
    fn changed_services_come_first_without_starvation() {
        let service = |id| ServiceId(id);
        let mut work = Work {
            unreconciled: (1..=9).map(service).collect(),
            ..Work::default()
        };
        work.dirty.extend([7, 5, 6, 5, 8].map(service));
        let mut take = |again: &[u64]| {
            let taken = work.take(Timestamp(0), 3);
            work.dirty.extend(again.iter().copied().map(service));
            taken.into_iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(take(&[5, 6, 7]), [7, 5, 6]);
        assert_eq!(take(&[]), [8, 5, 6], "8 waited longest");
        assert_eq!(take(&[]), [7, 1, 2]);
        assert_eq!((take(&[]), take(&[])), (vec![3, 4, 9], vec![]));
        assert!(!work.is_pending(Timestamp(0)));
    }

    #[test]
    fn a_starting_service_yields_to_changed_ones_for_one_interval() {
        let mut work = Work::default();
        work.starting.insert(TWO);
        work.resume_starting();
        work.dirty.insert(ONE);
        assert_eq!(work.take(Timestamp(0), 1), [ONE]);
        work.resume_starting();
        work.dirty.insert(ONE);
        assert_eq!(work.take(Timestamp(0), 9), [TWO, ONE]);
    }

    #[test]
    fn unprocessed_services_are_requeued() {
        let mut work = Work::default();
        work.mark_unschedulable(TWO);
        work.note_capacity_change();
        work.put_back([ONE].into_iter());
        assert_eq!(work.take(Timestamp(0), 9), [ONE, TWO]);
    }
}
