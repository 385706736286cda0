//! Holds back the pods whose PersistentVolumeClaims cannot be used, and keeps a new claim away from the data of an earlier one.
//!
//! **Invariant:** a pod is placed only while its claims exist and are not being deleted, and never on a node that has a released volume
//! of the same name. It gets a submitted PersistentVolume only while its claim is bound to that, and an exclusive claim only while no
//! other pod may run with it.

use gantry_model::claim_volumes::{claim_of, resource_of};
use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::object::{Node, Replica, Service, Slot, VolumeRecord};
use gantry_model::resource::{ClaimSettings, ResourceKey, StaticClaim};
use gantry_model::spec::{ServiceSpec, UNUSED_TARGET_PREFIX, VOLUME_SLOT};
use gantry_model::{NodeId, Remedy, ReplicaId, hint};
use gantry_scheduler::{VolumeDemand, satisfies_any};
use gantry_state::{Key, Precondition, State, VolumeClaim};

use crate::names::display_name;
use crate::storage::volumes::{self, ServiceRevision};
use crate::storage::{copies, csi_placement, released_volumes};

/// Explains that a claim that all pods of a service name does not exist.
pub(crate) fn service_gate(state: &State, service: &Service) -> Option<Explanation> {
    if !service.spec.behavior.claimed_volumes() {
        return None;
    }
    let mut claims = service.spec.local_volumes(&service.namespace);
    claims.find_map(|volume| {
        let key = resource_of(&volume)?;
        state.resource(&key).is_none().then(|| not_found(&key.name))
    })
}

/// Explains why the claims of a slot allow no new pod.
pub(crate) fn slot_gate(state: &State, pod: ServiceRevision<'_>, slot: Slot) -> Option<Explanation> {
    for volume in pod.spec.claimed_volumes(slot) {
        if let Some(gate) = claim_gate(state, pod, slot, &volume) {
            return Some(gate);
        }
    }
    volumes_of(state, pod, slot)
        .iter()
        .find_map(|volume| rename_gate(state, volume).or_else(|| earlier_volume_gate(state, pod, slot, volume)))
}

/// Explains why the claim of one volume allows no new pod in the slot.
fn claim_gate(state: &State, pod: ServiceRevision<'_>, slot: Slot, volume: &str) -> Option<Explanation> {
    let key = resource_of(volume)?;
    creation_gate(state, pod.spec, &key)
        .or_else(|| deletion_gate(state, &key))
        .or_else(|| static_gate(state.static_claim(volume)?, &key.name))
        .or_else(|| type_gate(state, pod, slot, volume, &key.name))
        .or_else(|| mode_gate(state, volume, wants_block(pod.spec, slot, volume)?, &key.name))
        .or_else(|| restore_gate(state, volume))
        .or_else(|| exclusive_gate(state, pod.service, volume, &key.name))
}

/// Explains why a replica cannot use the claims of its ephemeral volumes yet.
pub(crate) fn ephemeral_gate(state: &State, spec: &ServiceSpec, replica: ReplicaId, slot: Slot) -> Option<Explanation> {
    spec.ephemeral_claims(replica, slot).into_iter().find_map(|claim| {
        let volume = claim.volume;
        let key = resource_of(&volume);
        let name: &str = key.as_ref().map_or(claim.name, |key| key.name.as_str());
        let wait = |summary: String, hint: &str| Some(Explanation::new(WaitReason::Claim, summary, hint));
        let Some(key) = key.as_ref().filter(|key| state.resource(key).is_some()) else {
            return wait(
                format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}"),
                "if this lasts, an event of the pod names the quota or limit that refuses it",
            );
        };
        if state.claim_owner(&volume) != Some(replica) {
            return wait(
                format!("persistentvolumeclaim {name:?} was not created for this pod"),
                "that of an earlier pod is deleted when the pod has exited; delete any other, or rename the volume",
            );
        }
        let earlier = released_volumes::records(state, &volume);
        let is_renamed = state
            .volume(&volume)
            .is_some_and(|record| record.renamed_from.is_some());
        if is_renamed || earlier.iter().any(|record| state.is_ready(record.node)) {
            let summary = format!("waiting for a node to remove or rename an earlier volume for claim {name:?}");
            return wait(summary, "");
        }
        deletion_gate(state, key)
            .or_else(|| static_gate(state.static_claim(&volume)?, name))
            .or_else(|| mode_gate(state, &volume, wants_block(spec, slot, claim.placeholder)?, name))
    })
}

/// The leader creates the claim of a volume that has a class.
fn creation_gate(state: &State, spec: &ServiceSpec, key: &ResourceKey) -> Option<Explanation> {
    let name: &str = &key.name;
    (state.resource(key).is_none() && !spec.class_volumes().is_empty()).then(|| {
        Explanation::new(
            WaitReason::Claim,
            format!("waiting for the persistentvolumeclaim {name:?} to be created"),
            "if this lasts, `gantry events` shows what prevents it: a quota, or its deleted data",
        )
    })
}

/// A pod waits for a claim that is missing or being deleted.
pub(crate) fn deletion_gate(state: &State, key: &ResourceKey) -> Option<Explanation> {
    let name: &str = &key.name;
    let Some(claim) = state.resource(key) else {
        return Some(not_found(name));
    };
    claim.metadata.deleted_at.map(|_| {
        Explanation::new(
            WaitReason::Claim,
            format!("persistentvolumeclaim {name:?} is being deleted"),
            "it is deleted when all pods that mount it have exited",
        )
    })
}

/// No volume is provisioned for a claim that waits for a submitted one, or has lost it.
fn static_gate(claim: &StaticClaim, name: &str) -> Option<Explanation> {
    let (reason, hint) = match &claim.volume {
        _ if claim.source.is_some() => return None,
        Some(volume) if claim.hint.is_empty() => (
            format!("persistentvolumeclaim {name:?} has lost the persistentvolume {volume:?}"),
            "create that volume again, or let its claimRef name the claim",
        ),
        Some(volume) => (
            format!("persistentvolume {volume:?} of claim {name:?} cannot be mounted"),
            claim.hint.as_str(),
        ),
        None if claim.awaits_consumer => (
            format!("waiting for a node that suits both the replica and the volume of claim {name:?}"),
            claim.hint.as_str(),
        ),
        // The class of a new claim has not been examined yet.
        None if claim.hint.is_empty() => (format!("waiting for claim {name:?} to be bound"), ""),
        None if claim.nodes.is_empty() => (
            format!("pod has unbound immediate PersistentVolumeClaims: {name:?}"),
            claim.hint.as_str(),
        ),
        None => (
            format!("waiting for the volume of claim {name:?} to be provisioned"),
            claim.hint.as_str(),
        ),
    };
    Some(Explanation::new(WaitReason::Claim, reason, hint))
}

/// Whether a volume is node-local decides how its pods are updated and fenced, so the spec must agree with the claim. If the claims of a
/// template differ from each other, all count as node-local.
fn type_gate(
    state: &State,
    ServiceRevision { service, spec }: ServiceRevision<'_>,
    slot: Slot,
    volume: &str,
    name: &str,
) -> Option<Explanation> {
    let mounts = spec.containers().flat_map(|container| &container.mounts);
    let mut names = mounts.filter_map(|mount| mount.kind.node_name());
    let mounted = names.find(|mounted| slot.volume_name(mounted) == volume)?;
    let is_csi = state.csi_volume(volume).is_some();
    if spec.is_attached_volume(mounted) {
        return (!is_csi).then(|| {
            Explanation::new(
                WaitReason::Claim,
                format!("persistentvolumeclaim {name:?} is not bound to the volume of a CSI driver"),
                "if this lasts, create the claim again with the storage class of a CSI driver",
            )
        });
    }
    let is_outdated = if mounted.contains(VOLUME_SLOT) {
        // The spec of running pods is not updated.
        is_csi && !has_running_pods(state, service) && state.needs_attachment(spec, mounted)
    } else {
        let is_share = state.claim_settings(volume).is_some_and(ClaimSettings::is_file_share);
        is_share != spec.is_file_share(volume) || (is_csi && !is_share)
    };
    is_outdated.then(|| {
        if !has_running_pods(state, service) {
            // Any pod that is older than the binding gets here, and keeps its last explanation as an event.
            let summary = format!("waiting for the binding of persistentvolumeclaim {name:?} to complete");
            return Explanation::new(WaitReason::Claim, summary, "");
        }
        Explanation::new(
            WaitReason::Claim,
            format!("persistentvolumeclaim {name:?} has got a volume of another type"),
            "if this lasts, delete the pods that still have its previous volume",
        )
    })
}

/// Whether a pod of the service holds resources.
fn has_running_pods(state: &State, service: &Service) -> bool {
    state.replicas_of(service.id).any(Replica::holds_resources)
}

/// A CSI volume may have a mixture of old and restored files.
fn restore_gate(state: &State, volume: &str) -> Option<Explanation> {
    let record = state.volume(volume)?;
    record.csi.as_ref().filter(|source| source.is_incomplete)?;
    let remedy = Remedy::RestoreVolume {
        volume: copies::argument(record),
        force: false,
    };
    let summary = format!("the restore of volume {volume} has ended while it was replacing the files");
    Some(Explanation::new(
        WaitReason::Volume,
        summary,
        hint!("run {} again", remedy),
    ))
}

/// Returns whether the containers use a claim as a block device; `None` if they do not use it.
fn wants_block(spec: &ServiceSpec, slot: Slot, volume: &str) -> Option<bool> {
    let mounted = spec
        .containers()
        .flat_map(|container| &container.mounts)
        .filter(|mount| !mount.target.starts_with(UNUSED_TARGET_PREFIX))
        .filter_map(|mount| mount.kind.node_name())
        .find(|mounted| slot.volume_name(mounted) == volume)?;
    let mut accesses = spec.placement.claim_access.iter();
    Some(accesses.any(|access| access.is_block && access.volume == mounted))
}

/// A raw block device cannot be mounted, and a file system is no device.
fn mode_gate(state: &State, volume: &str, needs_device: bool, name: &str) -> Option<Explanation> {
    let is_block = state.csi_volume(volume).is_some_and(|volume| volume.is_block);
    let (mode, list) = match is_block {
        true => ("Block", "volumeDevices"),
        false => ("Filesystem", "volumeMounts"),
    };
    (is_block != needs_device).then(|| {
        Explanation::new(
            WaitReason::Claim,
            format!("persistentvolumeclaim {name:?} has the volumeMode {mode}"),
            format!("list it under the container's {list}, or use another claim"),
        )
    })
}

fn exclusive_gate(state: &State, service: &Service, volume: &str, name: &str) -> Option<Explanation> {
    state.claim_settings(volume).filter(|settings| settings.is_exclusive)?;
    let holder = match state.csi_volume(volume) {
        // The attachment keeps the successor of an evicted replica waiting until its unreachable node has lost the volume.
        Some(csi) => state
            .csi_users(&csi.id)
            .find(|user| user.is_active() || user.node.is_some_and(|node| state.is_ready(node))),
        None => state.claim_holder(&service.namespace, volume),
    };
    let holder = display_name(state, holder?);
    Some(Explanation::new(
        WaitReason::Claim,
        format!("persistentvolumeclaim {name:?} with the access mode ReadWriteOncePod is in use by {holder}"),
        "the pod starts when that one has exited",
    ))
}

/// Adds what a replica's claims require to the demand of its slot's node-local data.
pub(crate) fn restrict(state: &State, spec: &ServiceSpec, replica: &Replica, demand: &mut VolumeDemand) {
    csi_placement::restrict(state, spec, replica, demand);
    for claim in spec.ephemeral_claims(replica.id, replica.slot) {
        let home = state.volume_node(&claim.volume);
        let occupied = released_volumes::occupied_nodes(state, &claim.volume);
        if home.is_some() || !occupied.is_empty() {
            let nodes = allowed_nodes(state, demand);
            nodes.retain(|id| home.map_or_else(|| !occupied.contains(id), |home| home == *id));
            demand.description = format!("ephemeral volume {}", claim.name);
        }
    }
    for volume in spec.replica_volumes(replica.id, replica.slot) {
        let Some((settings, key)) = state.claim_settings(&volume).zip(resource_of(&volume)) else {
            continue;
        };
        let sets = match &settings.submitted {
            Some(claim) => claim.nodes.as_slice(),
            None if state.volume_node(&volume).is_none() => settings.topologies.as_slice(),
            None => &[],
        };
        if !sets.is_empty() {
            let nodes = allowed_nodes(state, demand);
            nodes.retain(|id| state.node(*id).is_some_and(|node| satisfies_any(node, sets)));
            demand.description = format!("volume claim {}", key.name);
        }
        if settings.is_exclusive {
            demand.keys.push(volume.clone());
            demand.exclusive_keys.push(volume);
        }
    }
}

/// Returns the nodes that a demand allows, to be narrowed down. An unrestricted demand starts with all nodes.
fn allowed_nodes<'a>(state: &State, demand: &'a mut VolumeDemand) -> &'a mut Vec<NodeId> {
    demand
        .nodes
        .get_or_insert_with(|| state.nodes().map(|node| node.id).collect())
}

/// Returns the conditions under which no claim of a pod changes between the decision to place it and its commit.
pub(crate) fn preconditions(state: &State, spec: &ServiceSpec, replica: &Replica) -> Vec<Precondition> {
    let volumes = spec.replica_volumes(replica.id, replica.slot);
    let claims = volumes.filter_map(|volume| resource_of(&volume));
    claims.filter_map(|claim| unchanged(state, claim)).collect()
}

/// Returns the condition that a claim does not change; `None` if it does not exist.
fn unchanged(state: &State, claim: ResourceKey) -> Option<Precondition> {
    let key = Key::Resource(claim);
    let modified = state.get(&key)?.modified;
    Some(Precondition::Unchanged { key, modified })
}

fn volumes_of(state: &State, ServiceRevision { service, spec }: ServiceRevision<'_>, slot: Slot) -> Vec<VolumeClaim> {
    match spec.behavior.claimed_volumes() && spec.has_local_data() {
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
    pod: ServiceRevision<'_>,
    slot: Slot,
    volume: &VolumeClaim,
) -> Option<Explanation> {
    let record = released_volumes::records(state, &volume.name)
        .into_iter()
        .find(|record| blocks_pod(state, pod, slot, volume, record))?;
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

/// Whether the pod has to wait for `record`, the volume of an earlier claim with the name of `volume`.
fn blocks_pod(
    state: &State,
    pod: ServiceRevision<'_>,
    slot: Slot,
    volume: &VolumeClaim,
    record: &VolumeRecord,
) -> bool {
    match slot {
        Slot::Node(node) => record.node == node,
        Slot::Index(_) => {
            let is_removal_due = record.deleted_at.is_some() && state.is_ready(record.node);
            released_volumes::is_new(state, volume) && (is_removal_due || !has_other_node(state, pod, slot))
        }
    }
}

/// Whether a schedulable node has what the volumes of the slot require.
fn has_other_node(state: &State, pod: ServiceRevision<'_>, slot: Slot) -> bool {
    let (_, demand) = volumes::demand(state, pod, slot, None);
    let nodes = demand.nodes.unwrap_or_default();
    nodes.iter().any(|id| state.node(*id).is_some_and(Node::is_schedulable))
}

/// Uses the words of the Kubernetes scheduler.
fn not_found(claim: &str) -> Explanation {
    let hint = hint!(
        "create the claim, and the pods start on an empty volume; if it was deleted, first recover its data with {}",
        Remedy::UndeleteVolume
    );
    Explanation::new(
        WaitReason::Claim,
        format!("persistentvolumeclaim {claim:?} not found"),
        hint,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_steps_of_a_claim_are_not_described_as_failures() {
        for awaits_consumer in [false, true] {
            let claim = StaticClaim {
                awaits_consumer,
                ..StaticClaim::default()
            };
            let summary = static_gate(&claim, "data").unwrap().summary;
            assert!(summary.starts_with("waiting for"), "{summary}");
        }
    }
}
