//! Applies transactions. This is the only place where the state changes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::explain::Explanation;
use gantry_model::id_map::IdMap;
use gantry_model::object::{NODE_CONDITIONS_MAX, Node, NodeStatus, Relocation, RelocationRequest, Replica, StopReason};
use gantry_model::panic::contain;
use gantry_model::phase::{Desired, Observed, OomCause, Phase, StateReason};
use gantry_model::resource::ResourceKey;
use gantry_model::spec::{DeviceGrant, SubmittedVolume};
use gantry_model::{NodeId, ObjectRef, ReplicaId, Timestamp};

use crate::history::Entry;
use crate::intern::ExplanationInterner;
use crate::pending_inserts::PendingInserts;
use crate::{
    Change, Key, NewEvent, Object, Op, Outcome, Precondition, PreconditionFailure, State, Stored, Transaction,
};

impl State {
    /// Applies the log entry at `index`, committed in `term`, and returns the changes.
    ///
    /// An entry at or below the current revision was already applied and is ignored.
    pub fn apply(&mut self, index: u64, term: u64, transaction: &Transaction) -> (Outcome, Vec<Change>) {
        let (outcome, changes) = self.apply_entry(index, term, transaction);
        self.check_invariants(&changes);
        (outcome, changes)
    }

    /// Like [`State::apply`], but an entry that panics is rolled back, rejected with [`PreconditionFailure::Failed`] and recorded
    /// as an event. Otherwise it would crash every server, again on every restart. Tests and the simulator use `apply`,
    /// which hides no bugs.
    pub fn apply_or_reject(&mut self, index: u64, term: u64, transaction: &Transaction) -> (Outcome, Vec<Change>) {
        let apply = |state: &mut Self| state.apply_entry(index, term, transaction);
        let (outcome, changes) = self.roll_back_on_panic(index, transaction.at, apply);
        self.check_invariants(&changes);
        (outcome, changes)
    }

    fn roll_back_on_panic(
        &mut self,
        index: u64,
        at: Timestamp,
        apply: impl FnOnce(&mut Self) -> (Outcome, Vec<Change>),
    ) -> (Outcome, Vec<Change>) {
        let before = self.clone();
        if let Ok(applied) = contain(|| apply(self)) {
            return applied;
        }
        *self = before;
        self.skip(index);
        // The panic's message may differ between servers, so it is only in their logs.
        let message = format!("internal error: log entry {index} was not applied; see the server log");
        self.record(NewEvent::new(ObjectRef::cluster(), EventKind::Warning, message), at);
        (Outcome::Rejected(PreconditionFailure::Failed), Vec::new())
    }

    fn check_invariants(&self, changes: &[Change]) {
        if !changes.is_empty() {
            debug_assert_eq!(
                self.violations_of(changes),
                Vec::new(),
                "applying entry {} violated an invariant",
                self.revision
            );
        }
    }

    fn apply_entry(&mut self, index: u64, term: u64, transaction: &Transaction) -> (Outcome, Vec<Change>) {
        if index <= self.revision {
            return (
                Outcome::Committed {
                    revision: self.revision,
                },
                Vec::new(),
            );
        }
        self.revision = index;
        if let Some(check_precondition) = transaction
            .require
            .iter()
            .find_map(|precondition| self.check_precondition(precondition, term))
        {
            return (Outcome::Rejected(check_precondition), Vec::new());
        }
        let changes = self.apply_ops(&transaction.ops, transaction.at);
        (Outcome::Committed { revision: index }, changes)
    }

    /// Marks an entry without a transaction (a new leader's blank entry, a membership change) as applied.
    pub fn skip(&mut self, index: u64) {
        self.revision = self.revision.max(index);
    }

    /// Returns why a precondition does not hold for an entry of `term`; `None` if it holds.
    #[must_use]
    pub fn check_precondition(&self, precondition: &Precondition, term: u64) -> Option<PreconditionFailure> {
        match precondition {
            Precondition::Absent(key) => self.get(key).map(|_| PreconditionFailure::Exists(key.clone())),
            Precondition::Unchanged { key, modified } => match self.get(key) {
                None => Some(PreconditionFailure::Gone(key.clone())),
                Some(stored) if stored.modified != *modified => Some(PreconditionFailure::Changed(key.clone())),
                Some(_) => None,
            },
            Precondition::MetadataUnchanged { replica, version } => match self.replica(*replica) {
                None => Some(PreconditionFailure::Gone(Key::Replica(*replica))),
                Some(found) if found.metadata().version == *version => None,
                Some(_) => Some(PreconditionFailure::Changed(Key::Replica(*replica))),
            },
            Precondition::Term(expected) => (*expected != term).then_some(PreconditionFailure::Term {
                expected: *expected,
                actual: term,
            }),
            Precondition::ServiceNameFree(name) => self
                .indexes
                .service_named(name)
                .map(|_| PreconditionFailure::NameTaken(name.clone())),
            Precondition::Unused(key) => self
                .is_used(key)
                .then(|| PreconditionFailure::Changed(Key::Resource(key.clone()))),
            Precondition::NoneWritten { kind, since } => self
                .resources_from(ResourceKey::new(*kind, "", ""))
                .find(|(_, stored)| stored.modified > *since)
                .map(|(key, _)| PreconditionFailure::Changed(Key::Resource(key.clone()))),
            Precondition::NoneWrittenIn { first, since } => self
                .resources_from(first.clone())
                .take_while(|(key, _)| key.namespace == first.namespace && key.generic_type == first.generic_type)
                .find(|(_, stored)| stored.modified > *since)
                .map(|(key, _)| PreconditionFailure::Changed(Key::Resource(key.clone()))),
            Precondition::Unclaimed { claim, since } => {
                let mut claimants = self.claimants(claim).into_iter();
                let is_taken = claimants.any(|claimant| self.modified(&claimant.key()) > *since);
                is_taken.then(|| PreconditionFailure::Claimed(claim.clone()))
            }
        }
    }

    fn apply_ops(&mut self, ops: &[Op], at: Timestamp) -> Vec<Change> {
        let mut changes = Vec::with_capacity(ops.len());
        let mut explanations = ExplanationInterner::default();
        let mut pending = PendingInserts::default();
        let mut prefetched = IdMap::default();
        let events_before = self.history.recorded();
        let mut actor = None;
        for op in ops {
            if let Op::Audit(record) = op {
                actor = Some(record.user.as_str());
            }
            if let Op::Put(object) = op
                && let Object::Replica(replica) = object.as_ref()
            {
                pending.add(replica);
                continue;
            }
            if let Some(id) = op.replica() {
                prefetched
                    .entry(id.service_bits())
                    .or_insert_with(|| self.objects.prefetch(id));
            }
            match (op.replica().and_then(|id| pending.take(id)), op) {
                (
                    Some(new),
                    Op::Assign {
                        node,
                        address,
                        devices,
                        explanation,
                        ..
                    },
                ) if is_unplaced(new) && self.replica(new.id).is_none() => {
                    let mut placed = new.clone();
                    let volumes = self.volumes_to_assign(new);
                    place(
                        &mut placed,
                        (*node, *address, devices.as_slice()),
                        volumes,
                        explanation.clone(),
                        at,
                    );
                    self.intern_replica(&mut placed, &mut explanations);
                    self.store_transition(placed, at, &mut changes);
                    continue;
                }
                (Some(new), _) => self.create(new, at, &mut explanations, &mut changes),
                (None, _) => {}
            }
            self.apply_op(op, at, &mut explanations, &mut changes);
        }
        for new in pending.into_remaining() {
            self.create(new, at, &mut explanations, &mut changes);
        }
        if let Some(actor) = actor {
            Arc::make_mut(&mut self.history).set_actor(events_before, actor);
        }
        self.record_scaling(&changes, at);
        self.archive_replaced(&changes, at);
        changes
    }

    fn create(
        &mut self,
        replica: &Replica,
        at: Timestamp,
        explanations: &mut ExplanationInterner,
        changes: &mut Vec<Change>,
    ) {
        let mut replica = replica.clone();
        self.intern_replica(&mut replica, explanations);
        self.put(Object::Replica(replica), at, changes);
    }

    fn apply_op(&mut self, op: &Op, at: Timestamp, explanations: &mut ExplanationInterner, changes: &mut Vec<Change>) {
        match op {
            Op::Put(object) => {
                let mut object = object.as_ref().clone();
                self.intern(&mut object, explanations);
                self.put(object, at, changes);
            }
            Op::Delete(Key::Replica(id)) if self.replica(*id).is_some_and(has_finalizers) => {
                self.edit_replica(*id, at, changes, |edited| terminate(edited, at));
            }
            Op::Delete(key) => {
                if let Key::Resource(resource) = key {
                    self.record_namespace_removal(resource, at);
                }
                self.delete(key, changes);
            }
            Op::Assign {
                replica,
                node,
                address,
                devices,
                explanation,
            } => {
                let explanation = explanations.intern(explanation.as_ref());
                let volumes = self.replica(*replica).map(|known| self.volumes_to_assign(known));
                self.edit_replica(*replica, at, changes, |edited| {
                    place(
                        edited,
                        (*node, *address, devices.as_slice()),
                        volumes.unwrap_or_default(),
                        explanation,
                        at,
                    )
                });
            }
            Op::SetDesiredState {
                replica,
                desired,
                reason,
            } => self.set_desired_state(*replica, *desired, reason, at, changes),
            Op::EvictUnreachable {
                replica,
                desired,
                reason,
                down_since,
            } => {
                if self.is_still_down(*replica, *down_since) {
                    self.set_desired_state(*replica, *desired, reason, at, changes);
                }
            }
            Op::EnableTraffic { replica } => {
                self.edit_replica(*replica, at, changes, |edited| std::mem::take(&mut edited.held));
            }
            Op::MarkWatched { replica } => {
                let mark = |edited: &mut Replica| !std::mem::replace(&mut edited.is_watched, true);
                self.edit_replica(*replica, at, changes, mark);
            }
            Op::SetMetadata { replica, metadata } => self.edit_metadata(*replica, at, changes, |edited| {
                edited.extra.metadata.clone_from(metadata);
                // The removal has won a race with the write, and its node reports it only once.
                if edited.desired == Desired::Remove {
                    edited.extra.metadata.finalizers.clear();
                }
            }),
            Op::Transfer {
                replica,
                service,
                slot,
                revision,
            } => {
                if let Some(name) = self.service(*service).map(|target| target.name.clone()) {
                    self.edit_metadata(*replica, at, changes, |edited| {
                        edited.service = *service;
                        edited.service_name = name;
                        edited.slot = *slot;
                        edited.revision = *revision;
                    });
                }
            }
            Op::Relocate { replica, request } => {
                self.edit_replica(*replica, at, changes, |edited| relocate(edited, request.as_deref(), at));
            }
            Op::ClearRelocation { replica } => self.edit_replica(*replica, at, changes, clear_relocation),
            Op::Prepare { replica, preparation } => self.edit_replica(*replica, at, changes, |edited| {
                std::mem::replace(&mut edited.extra.preparation, preparation.clone()) != *preparation
            }),
            Op::SetMemberTasks { replica, tasks } => self.edit_replica(*replica, at, changes, |edited| {
                std::mem::replace(&mut edited.extra.member_tasks, tasks.clone()) != *tasks
            }),
            Op::Observe { replica, observed } => {
                self.edit_replica(*replica, at, changes, |edited| edited.observed.merge(observed));
            }
            Op::Explain { replica, explanation } => {
                self.edit_replica(*replica, at, changes, |edited| {
                    let differs = edited.explanation != *explanation;
                    edited.explanation = explanations.intern(explanation.as_ref());
                    differs
                });
            }
            Op::AddImageLocation { image, node } => self.add_image_location(image, *node, at, changes),
            Op::RemoveImageLocation { digest, node } => self.remove_image_location(digest, *node, changes),
            Op::MarkNodeDown { node, ready_since } => self.mark_node_down(*node, *ready_since, at, changes),
            Op::ResetFutureTimes => self.reset_future_times(at, changes),
            Op::Record(event) => self.record(event.clone(), at),
            Op::Audit(record) => Arc::make_mut(&mut self.audit).append(record),
        }
    }

    fn set_desired_state(
        &mut self,
        id: ReplicaId,
        desired: Desired,
        reason: &StopReason,
        at: Timestamp,
        changes: &mut Vec<Change>,
    ) {
        self.edit_replica(id, at, changes, |edited| {
            let desired = edited.allowed(desired);
            if desired <= edited.desired {
                return false;
            }
            edited.desired = desired;
            edited.desired_reason = reason.clone();
            edited.desired_since = at.into();
            true
        });
    }

    /// Returns whether the replica's node was removed or has been down continuously since `down_since`.
    fn is_still_down(&self, id: ReplicaId, down_since: Timestamp) -> bool {
        let node = self.replica(id).and_then(|replica| self.node(replica.node?));
        node.is_none_or(|node| node.status == NodeStatus::Down && node.status_since == down_since)
    }

    fn mark_node_down(&mut self, id: NodeId, ready_since: Timestamp, at: Timestamp, changes: &mut Vec<Change>) {
        let seen = |node: &&Node| node.status == NodeStatus::Ready && node.status_since == ready_since;
        let Some(node) = self.node(id).filter(seen) else { return };
        let down = Node {
            status: NodeStatus::Down,
            status_since: at,
            ..node.clone()
        };
        self.put(Object::from(down), at, changes);
    }

    fn put(&mut self, mut object: Object, at: Timestamp, changes: &mut Vec<Change>) {
        let key = object.key();
        if matches!(object, Object::Replica(_)) && self.get(&key).is_some() {
            return;
        }
        if matches!(&key, Key::Status(id) | Key::UsageEstimate(id) if self.service(*id).is_none()) {
            return;
        }
        if let Object::Node(node) = &mut object {
            let previous = self.node(node.id);
            node.track_taints(previous, at);
            self.track_ingress_label(node, at);
            self.record_node_transition(node, at);
            self.record_node_conditions(node, at);
            self.expire_reports(node, at, changes);
            self.track_faults(node, at, changes);
            self.track_copies(node, at, changes);
            self.track_recoverable(node, at, changes);
            self.forget_deleted_volumes(node, at, changes);
            self.track_modified_files(node, at, changes);
        }
        if let Object::Cluster(cluster) = &object {
            self.track_ingress_selection(cluster.config.ingress_nodes, at, changes);
        }
        if let Object::Resource(resource) = &object {
            self.store_version(resource, at, changes);
        }
        if let Object::Release(release) = &mut object {
            self.fill_in_release(release);
        }
        self.store(key, Arc::new(object), changes);
    }

    pub(crate) fn delete(&mut self, key: &Key, changes: &mut Vec<Change>) {
        let Some(stored) = self.objects.remove(key) else { return };
        self.indexes_mut().remove(&stored.object);
        self.forget_volumes_of(&stored.object, changes);
        self.delete_versions_of(&stored.object, changes);
        changes.push(Change {
            revision: self.revision,
            key: key.clone(),
            before: Some(stored.object),
            modified_before: stored.modified,
            after: None,
        });
        if let Key::Service(id) = key {
            self.delete(&Key::Status(*id), changes);
            self.delete(&Key::UsageEstimate(*id), changes);
        }
    }

    pub(crate) fn store(&mut self, key: Key, object: Arc<Object>, changes: &mut Vec<Change>) {
        let stored = Stored {
            modified: self.revision,
            object: object.clone(),
        };
        let replaced = self.objects.insert(&key, stored);
        let modified_before = replaced.as_ref().map_or(0, |stored| stored.modified);
        let before = replaced.map(|stored| stored.object);
        match &before {
            Some(before) => self.indexes_mut().replace(before, &object),
            None => self.indexes_mut().insert(&object),
        }
        changes.push(Change {
            revision: self.revision,
            key,
            before,
            modified_before,
            after: Some(object),
        });
    }

    /// Edits a replica if it exists, and starts a new version of its metadata.
    fn edit_metadata(
        &mut self,
        id: ReplicaId,
        at: Timestamp,
        changes: &mut Vec<Change>,
        edit: impl FnOnce(&mut Replica),
    ) {
        let version = self.revision;
        self.edit_replica(id, at, changes, |edited| {
            edit(edited);
            edited.extra.metadata.version = version;
            true
        });
    }

    /// Edits a replica if it exists, and stores it if `edit` returns true.
    pub(crate) fn edit_replica(
        &mut self,
        id: ReplicaId,
        at: Timestamp,
        changes: &mut Vec<Change>,
        edit: impl FnOnce(&mut Replica) -> bool,
    ) {
        let Some(replica) = self.replica(id) else { return };
        let mut edited = replica.clone();
        if !edit(&mut edited) {
            return;
        }
        let before = &replica.observed;
        let after = &edited.observed;
        if after.phase != before.phase {
            return self.store_transition(edited, at, changes);
        }
        if after.restarts > before.restarts {
            let reason = restart_reason(before, after);
            self.record(NewEvent::new(edited.reference(), EventKind::Restarted, reason), at);
        }
        self.store(Key::Replica(id), Arc::new(Object::Replica(edited)), changes);
    }

    /// Stores a replica that has entered a new phase.
    fn store_transition(&mut self, replica: Replica, at: Timestamp, changes: &mut Vec<Change>) {
        let node = replica.node.filter(|_| replica.observed.phase == Phase::Assigned);
        let node = node.and_then(|id| Some(self.get(&Key::Node(id))?.object.clone()));
        let key = Key::Replica(replica.id);
        let replica = Arc::new(Object::Replica(replica));
        self.store(key, replica.clone(), changes);
        let stored = replica.clone();
        Arc::make_mut(&mut self.history).record(at, Entry::Transition { replica, node });
        if let Object::Replica(replica) = stored.as_ref() {
            self.track_volumes(replica, at, changes);
        }
    }

    fn record_node_transition(&mut self, node: &gantry_model::object::Node, at: Timestamp) {
        let object = ObjectRef::node(&node.name);
        let event = match self.node(node.id) {
            None => NewEvent::new(object, EventKind::Joined, format!("joined at {}", node.address)),
            // The event of the condition reports it, and not as a failure.
            Some(_) if node.was_shut_down() && node.status == NodeStatus::Down && self.is_ready(node.id) => return,
            Some(before) if before.status != node.status => NewEvent::new(
                object,
                node.status.into(),
                format!("changed from {} to {}", before.status, node.status),
            ),
            Some(before) if before.availability != node.availability => NewEvent::new(
                object,
                node.availability.into(),
                format!("changed from {} to {}", before.availability, node.availability),
            ),
            Some(_) => return,
        };
        self.record(event, at);
    }

    /// Records an event for each condition of the node that starts or ends.
    fn record_node_conditions(&mut self, node: &Node, at: Timestamp) {
        let before = self.node(node.id).map(|known| known.facts.conditions.clone());
        let before = before.unwrap_or_default();
        let after = &node.facts.conditions;
        for condition in before.symmetric_difference(after).take(NODE_CONDITIONS_MAX) {
            let object = ObjectRef::node(&node.name);
            let event = if after.contains(condition) {
                NewEvent::new(object, condition.kind().into(), condition.to_string())
            } else if node.was_shut_down() {
                continue;
            } else {
                NewEvent::new(object, EventKind::ConditionCleared, format!("cleared: {condition}"))
            };
            self.record(event, at);
        }
    }

    pub(crate) fn record(&mut self, event: NewEvent, at: Timestamp) {
        Arc::make_mut(&mut self.history).record(at, Entry::Event(Arc::new(event)));
    }
}

/// Returns whether the replica can still be placed. Placing one that is past pending (such as stopped before placement)
/// would lower its phase.
fn is_unplaced(replica: &Replica) -> bool {
    replica.node.is_none() && replica.observed.phase == Phase::Pending
}

fn has_finalizers(replica: &Replica) -> bool {
    !replica.metadata().finalizers.is_empty()
}

/// Ends a replica whose record cannot be deleted yet. Returns whether the replica changed.
fn terminate(replica: &mut Replica, at: Timestamp) -> bool {
    if replica.awaits_finalizers() {
        return false;
    }
    replica.desired = replica.desired.max(Desired::Stop);
    replica.desired_since = replica.desired_since.get().unwrap_or(at).into();
    if !replica.observed.phase.is_terminal() {
        replica.observed.phase = if replica.node.is_some() {
            Phase::Lost
        } else {
            Phase::Stopped
        };
        replica.observed.ready = false;
    }
    true
}

/// Places a pending replica. Returns whether the replica changed.
fn place(
    replica: &mut Replica,
    (node, address, devices): (NodeId, Ipv4Addr, &[DeviceGrant]),
    volumes: Vec<SubmittedVolume>,
    explanation: Option<Arc<Explanation>>,
    at: Timestamp,
) -> bool {
    if !is_unplaced(replica) || replica.metadata().changes.node.is_some_and(|bound| bound != node) {
        return false;
    }
    replica.node = Some(node);
    replica.address = Some(address);
    // Any write allocates `extra`.
    if !volumes.is_empty() {
        replica.extra.submitted_volumes = volumes;
    }
    if !devices.is_empty() {
        replica.extra.devices = devices.to_vec();
    }
    replica.assigned_at = at.into();
    replica.explanation = explanation;
    replica.observed.phase = Phase::Assigned;
    true
}

/// Starts or cancels a relocation. Returns whether the replica changed.
fn relocate(replica: &mut Replica, request: Option<&RelocationRequest>, at: Timestamp) -> bool {
    let may_start = replica.desired == Desired::Run && replica.relocation().is_none();
    match (&mut replica.extra.relocation, request) {
        (stored, Some(request)) if may_start => {
            *stored = Some(Box::new(Relocation {
                since: at,
                request: request.clone(),
                cancelled: false,
            }));
            true
        }
        (Some(relocation), None) => !std::mem::replace(&mut relocation.cancelled, true),
        (None | Some(_), _) => false,
    }
}

/// Removes a cancelled relocation. Returns whether there was one.
fn clear_relocation(replica: &mut Replica) -> bool {
    let cleared = replica.extra.relocation.take_if(|relocation| relocation.cancelled);
    cleared.is_some()
}

/// Returns the reason for a restart: the message reported during the backoff, or else the exit status. An agent that
/// coalesces both reports only sends the latter. Not being ready restarts nothing, so that message is never the reason.
fn restart_reason(before: &Observed, after: &Observed) -> String {
    let explains = |observed: &&Observed| {
        let of_containers = observed.containers.iter().filter_map(|container| container.reason);
        let mut reasons = of_containers.chain(observed.reason);
        let is_unready = reasons.any(|reason| matches!(reason, StateReason::CheckFailing | StateReason::GateClosed));
        !observed.message.is_empty() && !is_unready
    };
    match ([after, before].into_iter().find(explains), *after.last_exit) {
        (Some(observed), _) => observed.message.to_string(),
        (None, Some(exit)) if exit.oom_killed => {
            format!("killed by the OOM killer{}", OomCause::remark(exit.oom_cause))
        }
        (None, Some(exit)) => format!("exited with code {}", exit.code),
        (None, None) => String::new(),
    }
}

#[cfg(test)]
mod tests;
