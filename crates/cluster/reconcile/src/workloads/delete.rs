//! Deletes a service: first its replicas, then its revisions and its record.

use gantry_model::event::EventKind;
use gantry_model::object::{NodeStatus, Replica, Service, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::resource::Kind;
use gantry_model::{DurationMs, Hint, ObjectRef, Remedy, hint};
use gantry_state::{Key, NewEvent, Op, State};

use crate::builder::{Disposition, PlanBuilder};
use crate::requirements::{depends, exclusive};
use crate::slots::{drain, fence, reap};
use crate::workloads::{cron, replica_adoption};

/// Interval between checks of a rollout that a deletion waits for.
const ROLLOUT_POLL: DurationMs = DurationMs::secs(1);

/// Removes all replicas, then the service. Waits for dependants that are being deleted or updated with it.
pub(crate) fn delete(builder: &mut PlanBuilder<'_>) {
    cron::delete_all(builder);
    delete_managing_owner(builder);
    if replica_adoption::release_survivors(builder) {
        return;
    }
    let state = builder.view.state;
    let service = builder.service;
    if depends::exits_first(state, service).is_some() {
        return;
    }
    if builder.replicas().any(Replica::is_endpoint) && depends::updated_first(state, service).is_some() {
        builder.requeue_at(builder.view.now.after(ROLLOUT_POLL));
        return;
    }
    if builder.replicas().next().is_none() {
        if service.metadata.finalizers.is_empty() && depends::deleted_first(state, service).is_none() {
            delete_records(builder);
        }
        return;
    }
    // A stored frontend outlives the service. It may select these replicas, or have done so in a state that a node still has.
    let must_drain = !state.stored_claimants(Kind::Frontend, &service.namespace).is_empty();
    let disposition = match holding_finalizers(state, service) {
        Some(_) => Disposition::Stop,
        None => Disposition::Remove,
    };
    for replica in builder.replicas() {
        if on_absent_node(builder, replica) && replica.desired == Desired::Remove && !is_unfenced(state, replica) {
            // A node that reconnects stops every replica the leader does not list, so there is no need to wait for it. But a service that
            // is created again must not start while a leased replica is still stopping.
            match fence::time_left_to_stop(builder.view, replica) {
                Some(left) => builder.requeue_at(builder.view.now.after(left)),
                None => builder.delete_replica(replica),
            }
        } else {
            let reason = match replica.desired_reason.is_disruption() && service.metadata.single_replica.is_some() {
                true => replica.desired_reason.clone(),
                false => StopReason::new(StopCause::ServiceDeleted, "service deleted"),
            };
            if !must_drain {
                builder.terminate(replica, reason, disposition);
            } else if replica.desired != Desired::Drain || drain::complete(builder, replica) {
                builder.force_stop(replica, reason, disposition);
            }
        }
    }
    reap::reap_orphans(builder);
}

/// Returns the finalizers of the object that a single replica appears as, if they keep its record, which has that object's last status.
fn holding_finalizers<'a>(state: &'a State, service: &Service) -> Option<&'a [String]> {
    service.metadata.single_replica.as_ref()?;
    let object = state.resource(&service.managing_owner_key()?)?;
    let finalizers = object.metadata.finalizers.as_slice();
    // A finalizer without a domain is the cluster's own, and may wait for this service.
    let is_held = !finalizers.is_empty() && finalizers.iter().all(|finalizer| finalizer.contains('/'));
    (is_held && object.metadata.uid == service.managing_owner()?.uid).then_some(finalizers)
}

/// Deletes the owner that defines the service, as after the TTL of a Job or `gantry service rm`.
pub(crate) fn delete_managing_owner(builder: &mut PlanBuilder<'_>) {
    let state = builder.view.state;
    let service = builder.service;
    let Some((owner, key)) = service.managing_owner().zip(service.managing_owner_key()) else {
        return;
    };
    let found = state.resource(&key);
    let found = found.filter(|object| object.metadata.uid == owner.uid && object.metadata.deleted_at.is_none());
    let Some(mut object) = found.cloned() else { return };
    let key = Key::Resource(key);
    builder.require_unchanged(key.clone());
    if object.metadata.finalizers.is_empty() {
        return builder.push(Op::Delete(key));
    }
    object.metadata.deleted_at = Some(builder.view.now);
    builder.push(Op::put(object));
}

/// Describes what the deletion of a service waits for, other than its replicas stopping.
pub(crate) fn waiting_for(state: &State, service: &Service) -> Option<String> {
    match depends::deleted_first(state, service).or_else(|| depends::updated_first(state, service)) {
        Some(first) => Some(format!("waiting for its dependant {}", first.name)),
        None => deletion_blocker(state, service).map(|(reason, _)| reason).or_else(|| {
            let finalizers = holding_finalizers(state, service)?.join(", ");
            Some(format!("waiting for the finalizers of its Pod: {finalizers}"))
        }),
    }
}

/// Describes the finalizers or the unreachable node that the deletion of a service waits for, and a hint.
#[must_use]
pub fn deletion_blocker(state: &State, service: &Service) -> Option<(String, Hint)> {
    let finalizers = &service.metadata.finalizers;
    if service.deleting && !finalizers.is_empty() {
        let hint = "wait for the controller that set them, or remove them from the service's metadata";
        return Some((
            format!("waiting for finalizers: {}", finalizers.join(", ")),
            hint.into(),
        ));
    }
    let mut replicas = state.replicas_of(service.id);
    if let Some(held) = replicas.find(|replica| service.deleting && replica.awaits_finalizers()) {
        let finalizers = held.metadata().finalizers.join(", ");
        let hint = "wait for the controller that set them, or remove them from the replica's metadata";
        return Some((
            format!("waiting for the finalizers of {}: {finalizers}", held.name()),
            hint.into(),
        ));
    }
    let unfenced = state
        .replicas_of(service.id)
        .filter(|replica| service.deleting && is_unfenced(state, replica));
    let mut nodes = unfenced.filter_map(|replica| state.node(replica.node?));
    let node = nodes.find(|node| node.status == NodeStatus::Down)?;
    let name = &node.name;
    let has_volumes = service.spec.is_pinned() || state.volumes_pinned_to(node.id).next().is_some();
    let remove = Remedy::RemoveNode {
        node: name.clone(),
        abandon_volumes: has_volumes,
    };
    Some((
        format!("waiting for node {name}, which is down and may still run an exclusive replica"),
        hint!(
            "reconnect node {name}; if the machine is permanently off, run {}",
            remove
        ),
    ))
}

fn on_absent_node(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let node = replica.node.map(|id| builder.view.state.node(id));
    node.is_some_and(|node| node.is_none_or(|node| node.status == NodeStatus::Down))
}

/// Whether an exclusive replica without a lease may still run on its unreachable node. While its record exists, the service cannot be
/// created again, which would run the slot twice.
fn is_unfenced(state: &State, replica: &Replica) -> bool {
    let spec = state.effective_spec(replica);
    spec.is_some_and(|spec| exclusive::is_exclusive(&spec) && !spec.is_leased())
        && !replica.observed.phase.is_terminal()
        && replica
            .node
            .and_then(|node| state.node(node))
            .is_some_and(|node| !node.is_out_of_service())
}

fn delete_records(builder: &mut PlanBuilder<'_>) {
    let revisions: Vec<u32> = builder
        .view
        .state
        .revisions_of(builder.service.id)
        .map(|revision| revision.number)
        .collect();
    builder.require_unchanged_service();
    for number in revisions {
        builder.push(Op::Delete(Key::Revision(builder.service.id, number)));
    }
    builder.push(Op::Delete(Key::Service(builder.service.id)));
    let source = appears_as(builder.service);
    let message = source.as_ref().map(|source| format!("{}/{}", source.kind, source.name));
    let mut event = NewEvent::new(
        builder.service.reference(),
        EventKind::Deleted,
        message.unwrap_or_default(),
    );
    event.related = source.map(Box::new);
    builder.push(Op::Record(event));
}

/// Returns the object of a service, such as `pods/web`. The Kubernetes API lists the events of the deleted service for it.
fn appears_as(service: &Service) -> Option<ObjectRef> {
    if service.owner.is_some() && service.spec.behavior.outside_project() {
        return Some(ObjectRef::new("jobs".into(), &service.name));
    }
    service.managing_object()
}
