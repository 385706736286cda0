//! A Kubernetes object can be created again while the service of the deleted one is still stopping, so its service has another name.
//!
//! **Invariant:** the new service starts only when the replicas that have its volumes or its stable pod names have exited.

use gantry_model::NodeId;
use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::{RelocationCause, Replica, Service};
use gantry_model::spec::ServiceSpec;
use gantry_scheduler::Request;
use gantry_state::State;

/// Explains which deleted service the first replicas of `service` wait for, if any.
pub(crate) fn gate(state: &State, service: &Service) -> Option<Explanation> {
    let mut others = state.services_in(&service.namespace);
    let old = others.find(|old| precedes(old, service) && state.replicas_of(old.id).any(Replica::holds_resources))?;
    let summary = format!("waiting for the replicas of the deleted service {} to exit", old.name);
    Some(Explanation::new(WaitReason::Service(Blocker::Pending), summary, ""))
}

/// Explains which finalizers a new replica waits for: those of an earlier replica of its slot that still has its name.
pub(crate) fn finalizer_gate(spec: &ServiceSpec, slot: &[&Replica]) -> Option<Explanation> {
    let earlier = slot.iter().find(|replica| keeps_name(replica));
    let earlier = earlier.filter(|_| spec.template.identity.has_stable_names())?;
    let finalizers = earlier.metadata().finalizers.join(", ");
    let summary = format!("waiting for the finalizers of its predecessor: {finalizers}");
    let hint = "wait for the controller that set them, or remove them from the predecessor's metadata";
    Some(Explanation::new(WaitReason::Service(Blocker::Pending), summary, hint))
}

/// Whether finalizers keep the record, and thus the name, of a replica that is no longer active.
fn keeps_name(replica: &Replica) -> bool {
    !replica.is_active() && !replica.metadata().finalizers.is_empty()
}

/// Returns the services that may wait for `old`.
pub(crate) fn successors<'a>(state: &'a State, old: &'a Service) -> impl Iterator<Item = &'a Service> {
    let others = (old.deleting && has_identity(old)).then(|| state.services_in(&old.namespace));
    others.into_iter().flatten().filter(move |new| precedes(old, new))
}

/// Whether the service has claimed volumes or stable names, which a service that is created again takes over.
pub(crate) fn has_identity(service: &Service) -> bool {
    let spec = &service.spec;
    let has_stable_names = spec.stateful.is_some() && spec.template.identity.naming.is_some();
    has_stable_names
        || !spec.placement.attached_volumes.is_empty()
        || (spec.behavior.claimed_volumes() && spec.has_local_data())
}

fn precedes(old: &Service, new: &Service) -> bool {
    if !old.deleting || new.deleting || !has_identity(old) || !has_identity(new) {
        return false;
    }
    let [old_names, new_names] = [old, new].map(|revision| &revision.spec.template.identity.naming);
    let mut volumes = old.spec.local_volumes(&old.namespace);
    let mut attached = old.spec.placement.attached_volumes.iter();
    (old.spec.stateful.is_some() && old_names.is_some() && old_names == new_names)
        || attached.any(|volume| new.spec.is_attached_volume(volume))
        || volumes.any(|volume| new.spec.local_volumes(&new.namespace).any(|other| other == volume))
}

/// Returns the node that prepares the images of `revision` for a slot with these replicas, unless it fails to.
pub(crate) fn prepared_node(state: &State, replicas: &[&Replica], revision: u32) -> Option<NodeId> {
    replicas.iter().rev().find_map(|replica| {
        let preparation = replica.preparation()?;
        let is_chosen = preparation.revision == revision && !preparation.is_fallback;
        (is_chosen && state.preparation_failure(replica).is_none()).then_some(preparation.node)
    })
}

/// Returns the node of the old replica that a replica on trial is compared with. On another node, a slower machine would count against
/// the new revision. `replicas` are those of the slot.
pub(crate) fn node_for_trial(service: &Service, replica: &Replica, replicas: &[&Replica]) -> Option<NodeId> {
    service
        .rollout
        .as_deref()?
        .running_trial()
        .filter(|trial| replica.held && !trial.is_in_place)?;
    replicas.iter().find(|old| old.is_endpoint())?.node
}

/// Directs the successor of a relocating replica to the target. An optional move preempts nothing. `replicas` are those of the slot.
pub(crate) fn direct_successor(mut request: Request, replicas: &[&Replica]) -> Request {
    let mut active = replicas
        .iter()
        .filter(|old| old.is_active() && old.revision == request.revision);
    let Some(relocation) = active.find_map(|old| old.relocation()) else {
        return request;
    };
    request.may_preempt &= relocation.request.cause == RelocationCause::Eviction;
    if relocation.request.target.is_some() && request.volumes.nodes.is_none() {
        request.volumes_on.clear();
        request.prepared_on = relocation.request.target;
    }
    request
}
