//! Holds back the pods whose PersistentVolumeClaims cannot be used, and keeps a new claim away from the data of an earlier one.
//!
//! **Invariant:** a pod is placed only while its claims exist and are not being deleted, and never on a node that has a released volume
//! of the same name. It mounts a submitted PersistentVolume only while its claim is bound to that.

use gantry_model::claim_volumes::{claim_key, claim_of, resource_of};
use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::object::{Node, Service, Slot, VolumeRecord};
use gantry_model::resource::{Resource, ResourceKey, StaticClaim};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Key, Precondition, State, VolumeClaim};

use crate::{released, volumes};

/// Explains that a claim that all pods of a service name does not exist.
pub(crate) fn service_gate(state: &State, service: &Service) -> Option<Explanation> {
    if !service.spec.behavior.claimed_volumes {
        return None;
    }
    let mut claims = service.spec.local_volumes(&service.namespace);
    claims.find_map(|volume| {
        let key = resource_of(&volume)?;
        state.resource(&key).is_none().then(|| not_found(&key.name))
    })
}

/// Explains why the claims of a slot allow no new pod.
pub(crate) fn slot_gate(state: &State, pod: (&Service, &ServiceSpec), slot: Slot) -> Option<Explanation> {
    let of_provisioned = |volume: &VolumeClaim| match usable(state, &resource_of(&volume.name)?) {
        Err(gate) => Some(*gate),
        Ok(claim) => static_gate(claim, pod.1)
            .or_else(|| rename_gate(state, volume))
            .or_else(|| earlier_volume_gate(state, pod, slot, volume)),
    };
    let of_submitted = |key: ResourceKey| match usable(state, &key) {
        Err(gate) => Some(*gate),
        Ok(claim) => binding_gate(claim, pod.1),
    };
    let gate = bound_claims(pod).find_map(of_submitted);
    gate.or_else(|| volumes_of(state, pod, slot).iter().find_map(of_provisioned))
}

fn bound_claims<'a>((service, spec): (&'a Service, &'a ServiceSpec)) -> impl Iterator<Item = ResourceKey> + 'a {
    let names = spec.placement.bound_claims.iter();
    names.map(|name| claim_key(service.namespace.as_str(), name))
}

/// Returns a claim, unless it is missing or being deleted.
fn usable<'a>(state: &'a State, key: &ResourceKey) -> Result<&'a Resource, Box<Explanation>> {
    let name: &str = &key.name;
    match state.resource(key) {
        None => Err(Box::new(not_found(name))),
        Some(claim) if claim.metadata.deleted_at.is_some() => Err(Box::new(Explanation::new(
            WaitReason::Claim,
            format!("persistentvolumeclaim {name:?} is being deleted"),
            "it is deleted when all pods that mount it have exited",
        ))),
        Some(claim) => Ok(claim),
    }
}

/// A pod that was given the submitted volume of a claim waits if the claim no longer has that volume.
fn binding_gate(claim: &Resource, spec: &ServiceSpec) -> Option<Explanation> {
    let settings = StaticClaim::of(claim).unwrap_or_default();
    let mut mounts = spec.containers().flat_map(|container| &container.mounts);
    if mounts.any(|mount| settings.provides(mount, &spec.placement)) {
        return None;
    }
    let name = claim.metadata.name.as_str();
    Some(Explanation::new(
        WaitReason::Claim,
        format!("persistentvolumeclaim {name:?} no longer has the volume of the pod"),
        "bind it to that volume again, or use its new volume with `kubectl rollout restart`",
    ))
}

/// No volume is provisioned for a claim that has, or waits for, a submitted one.
fn static_gate(claim: &Resource, spec: &ServiceSpec) -> Option<Explanation> {
    let settings = StaticClaim::of(claim)?;
    let name = claim.metadata.name.as_str();
    let (reason, hint) = match (&settings.volume, &settings.source) {
        (None, _) => (
            format!("pod has unbound immediate PersistentVolumeClaims: {name:?}"),
            "create a PersistentVolume that has its class, size and access modes, and matches its selector or volumeName",
        ),
        (Some(volume), None) => (
            format!("persistentvolume {volume:?} of claim {name:?} is gone, or cannot be mounted"),
            "Gantry mounts hostPath, local and nfs volumes",
        ),
        (Some(volume), Some(_)) => (
            format!("the pod does not have persistentvolume {volume:?} of claim {name:?} yet"),
            match spec.stateful {
                Some(_) => {
                    "a claim of volumeClaimTemplates cannot have a submitted volume: name the claim in the pod's volumes"
                }
                None => "if this lasts, run `kubectl rollout restart`",
            },
        ),
    };
    Some(Explanation::new(WaitReason::Claim, reason, hint))
}

/// Returns the conditions under which no claim of the slot is deleted between the decision to place a pod and its commit.
pub(crate) fn preconditions(state: &State, pod: (&Service, &ServiceSpec), slot: Slot) -> Vec<Precondition> {
    let unchanged = |claim: ResourceKey| {
        let key = Key::Resource(claim);
        let modified = state.get(&key)?.modified;
        Some(Precondition::Unchanged { key, modified })
    };
    let volumes = volumes_of(state, pod, slot);
    let provisioned = volumes.iter().filter_map(|volume| resource_of(&volume.name));
    provisioned.chain(bound_claims(pod)).filter_map(unchanged).collect()
}

fn volumes_of(state: &State, (service, spec): (&Service, &ServiceSpec), slot: Slot) -> Vec<VolumeClaim> {
    match spec.behavior.claimed_volumes && spec.has_local_data() {
        true => state.volume_claims(service, spec, slot),
        false => Vec::new(),
    }
}

/// A retained volume that is bound again first gets the name of its claim back.
fn rename_gate(state: &State, volume: &VolumeClaim) -> Option<Explanation> {
    let record = state
        .volume(&volume.name)
        .filter(|record| record.renamed_from.is_some() && record.lost.is_none())?;
    let node = &state.node(record.node)?.name;
    Some(Explanation::new(
        WaitReason::Volume,
        format!("waiting for node {node} to rename the retained volume of the claim"),
        format!("if this lasts, `gantry volume ls --node {node}` shows whether another volume has its name"),
    ))
}

/// A pod waits for a removal that is under way, so that it can return to its node. Otherwise it waits only if no other node is left.
fn earlier_volume_gate(
    state: &State,
    pod: (&Service, &ServiceSpec),
    slot: Slot,
    volume: &VolumeClaim,
) -> Option<Explanation> {
    let has_other_node = || {
        let nodes = volumes::demand(state, pod, slot, None).1.nodes.unwrap_or_default();
        nodes.iter().any(|id| state.node(*id).is_some_and(Node::is_schedulable))
    };
    let blocks = |record: &VolumeRecord| match slot {
        Slot::Node(node) => record.node == node,
        Slot::Index(_) => {
            let is_removal_due = record.deleted_at.is_some() && state.is_ready(record.node);
            released::is_new(state, volume) && (is_removal_due || !has_other_node())
        }
    };
    let record = released::records(state, &volume.name).into_iter().find(blocks)?;
    let node = &state.node(record.node)?.name;
    let (_, claim) = claim_of(&volume.name)?;
    Some(match record.deleted_at {
        Some(_) => Explanation::new(
            WaitReason::Volume,
            format!("waiting for node {node} to remove the volume of an earlier claim {claim:?}"),
            "",
        ),
        None => Explanation::new(
            WaitReason::Volume,
            format!("waiting for node {node} to rename the retained volume of an earlier claim {claim:?}"),
            "the node must be up, and no container may mount that volume",
        ),
    })
}

/// Uses the words of the Kubernetes scheduler.
fn not_found(claim: &str) -> Explanation {
    let hint = "create the claim, and the pods start on an empty volume; if it was deleted, first recover its data with `gantry volume undelete`";
    Explanation::new(
        WaitReason::Claim,
        format!("persistentvolumeclaim {claim:?} not found"),
        hint,
    )
}
