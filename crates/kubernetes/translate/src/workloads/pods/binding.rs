//! Binds pods to the nodes that other schedulers select.
//!
//! **Invariant:** a binding only restricts the nodes of a replica. The leader still places it, so it gets neither more room than its node
//! has nor other data than its predecessor had.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::validate::validate;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::in_place;
use gantry_model::claim_volumes::volume_of;
use gantry_model::object::{Node, Replica, Slot};
use gantry_model::spec::ServiceSpec;
use gantry_state::State;
use serde_json::{Value, json};

use super::{Pods, replica_named};
use crate::storage::SELECTED_NODE;
use crate::workloads::services;
use crate::{Handler, ObjectKey, Put, Write, document};

/// Carries out a `Binding` for the pod `key`.
///
/// # Errors
/// Fails with 404 if the pod or the node is missing, with 409 if the pod cannot be bound, and with 503 if it has no replica yet.
pub fn bind(write: &mut Write<'_>, key: &ObjectKey, binding: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let pods = ResourceType::named(KubeKind::Pod);
    let target = target_of(key, binding)?;
    let pod = pod_of(&state, key).ok_or_else(|| Status::not_found(pods, &key.name))?;
    let Some(node) = state.node_named(target) else {
        return Err(match document::read(&state, KubeKind::Node, "", target) {
            Some(_) => Status::conflict(pods, &key.name, format!("no agent has joined as node {target}")),
            None => Status::not_found(ResourceType::named(KubeKind::Node), target),
        });
    };
    let replica = replica_named(&state, &key.namespace, &key.name);
    let is_selected = |replica: &Replica| {
        let has_claims = state
            .effective_spec(replica)
            .is_some_and(|spec| spec.replica_volumes(replica.id, replica.slot).next().is_some());
        has_claims && replica.metadata().changes.node == Some(node.id)
    };
    // The scheduler has selected this node for a claim of the pod, which has bound the pod too.
    if !replica.is_some_and(is_selected) {
        if let Some(why) = obstacle(&pod, replica, binding, node) {
            return Err(Status::conflict(pods, &key.name, why));
        }
        let replica = replica.ok_or_else(|| Status::new(503, "ServiceUnavailable", "the pod has no status yet"))?;
        write.add(in_place::bind(&state, write.env.now(), replica, node.id))?;
    }
    copy_annotations(write, key, binding)
}

/// Binds the oldest pod that waits for another scheduler and for the new volume of a claim, if that scheduler has selected its node.
/// It binds a pod only after its claims, and a claim is bound only when its first pod is placed.
pub(crate) fn bind_first_consumer(write: &mut Write<'_>, claim: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let key = ObjectKey::of(claim);
    let volume = volume_of(&key.namespace, &key.name);
    let is_new = !claim.has("spec.volumeName") && state.static_claim(&volume).is_none();
    let selected = claim.at("metadata.annotations")[SELECTED_NODE].as_str();
    let Some(node) = selected.filter(|_| is_new).and_then(|name| state.node_named(name)) else {
        return Ok(());
    };
    let is_waiting = |replica: &&Replica| {
        state.effective_spec(replica).is_some_and(|spec| {
            replica.awaits_scheduler(&spec)
                && spec.replica_volumes(replica.id, replica.slot).any(|own| own == volume)
                && may_select(&state, node, replica, &spec)
        })
    };
    let replicas = services(&state, Some(&key.namespace)).flat_map(|service| state.replicas_of(service.id));
    match replicas.filter(is_waiting).min_by_key(|replica| replica.created_at) {
        Some(replica) => write.add(in_place::bind(&state, write.env.now(), replica, node.id)),
        None => Ok(()),
    }
}

/// Whether a pod's own rules admit the node. The right to annotate a claim must not override taints and cordons, as that to bind does.
fn may_select(state: &State, node: &Node, replica: &Replica, spec: &ServiceSpec) -> bool {
    (replica.slot.index().is_some() || replica.slot == Slot::Node(node.id))
        && node.is_schedulable_for(&spec.placement)
        && gantry_scheduler::eligible(
            node,
            spec,
            gantry_scheduler::Tenant::of(state, &replica.namespace),
            None,
        )
        .is_ok()
}

/// Shows the node that a pod is bound to before it is placed, and for another scheduler the node that a DaemonSet's pod is for.
pub(super) fn show(pod: &mut Value, state: &State, spec: &ServiceSpec, replica: &Replica) {
    if let Some(node) = replica.metadata().changes.node.and_then(|id| state.node(id)) {
        pod.set("spec.nodeName", node.name.as_str());
    } else if replica.awaits_scheduler(spec) {
        // The document of a submitted pod may have the node of an earlier replica.
        pod.remove_at("spec.nodeName");
    }
    if let Slot::Node(id) = replica.slot
        && let Some(node) = state.node(id).filter(|_| !spec.placement.scheduler.is_empty())
    {
        let path = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
        let name = json!({"key": "metadata.name", "operator": "In", "values": [node.name.as_str()]});
        pod.set(path, json!([{"matchFields": [name]}]));
    }
}

fn pod_of(state: &State, key: &ObjectKey) -> Option<Value> {
    let pods = ResourceType::named(KubeKind::Pod);
    Some(Pods.render(state, pods, &Pods.find(state, pods, key)?)?.value)
}

fn target_of<'a>(key: &ObjectKey, binding: &'a Value) -> Result<&'a str, Status> {
    let node = KubeKind::Node.as_str();
    let is_node = ["", node].contains(&binding.text("target.kind"));
    let error = match binding.text("target.name") {
        "" if is_node => FieldError::required("target.name", ""),
        name if is_node => return Ok(name),
        _ => FieldError::unsupported("target.kind", binding.at("target.kind"), &[node, "<empty>"]),
    };
    Err(Status::invalid(
        ResourceType::named(KubeKind::Binding),
        &key.name,
        &[error],
    ))
}

/// Returns why a pod cannot be bound to the node.
fn obstacle(pod: &Value, replica: Option<&Replica>, binding: &Value, node: &Node) -> Option<String> {
    let name = pod.text("metadata.name");
    let uid = binding.text("metadata.uid");
    if !uid.is_empty() && uid != pod.text("metadata.uid") {
        let own = pod.text("metadata.uid");
        Some(format!(
            "Precondition failed: UID in precondition: {uid:.256}, UID in object meta: {own}"
        ))
    } else if pod.has("metadata.deletionTimestamp") {
        Some(format!("pod {name} is being deleted, cannot be assigned to a host"))
    } else if pod.has("spec.nodeName") {
        Some(format!(
            "pod {name} is already assigned to node {:?}",
            pod.text("spec.nodeName")
        ))
    } else if !pod.items("spec.schedulingGates").is_empty() {
        Some(format!("pod {name} has non-empty .spec.schedulingGates"))
    } else if replica.is_some_and(|replica| matches!(replica.slot, Slot::Node(own) if own != node.id)) {
        Some(format!("pod {name} is that of a DaemonSet for another node"))
    } else {
        None
    }
}

/// Gives the pod the annotations of its binding.
fn copy_annotations(write: &mut Write<'_>, key: &ObjectKey, binding: &Value) -> Result<(), Status> {
    let added = binding.string_map("metadata.annotations");
    let pods = ResourceType::named(KubeKind::Pod);
    let Some(old) = pod_of(write.state(), key).filter(|_| !added.is_empty()) else {
        return Ok(());
    };
    let mut annotations = old.string_map("metadata.annotations");
    annotations.extend(added);
    let mut new = old.clone();
    new.set("metadata.annotations", from_string_map(&annotations));
    let errors = validate(pods, "", Some(&old), &new);
    if !errors.is_empty() {
        return Err(Status::invalid(pods, &key.name, &errors));
    }
    let put = Put {
        resource: pods,
        subresource: "",
        old: Some(&old),
        new: &new,
    };
    Pods.put(write, put)
}
