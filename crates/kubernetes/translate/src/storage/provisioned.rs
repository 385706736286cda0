//! The PersistentVolumes of the built-in provisioner: views of native volumes, with what clients have written to them.
//!
//! **Invariant:** a volume leaves its claim, and is bound to another, only while no pod mounts it.
//! **Invariant:** its data is deleted only if it is `Released` or lost, and has no finalizer of a client.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_leader::admission::resources;
use gantry_leader::volumes::deletion;
use gantry_model::claim_volumes::{claim_key, claim_of, original_name, released_key, volume_of};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::StaticClaim;
use gantry_model::volume_copy::NAME_BYTES_MAX;
use gantry_state::{Key, Op, State};
use serde_json::{Value, json};

use super::reclaim::{self, DELETE, MUTABLE_FIELDS, RETAIN, VOLUME_POLICY as POLICY, volume_name, written_metadata};
use super::{CLAIM, PROVISIONED_BY, PROVISIONER, VOLUME, VOLUME_FINALIZER, is_in_use, set_settings};
use crate::{Object, ObjectKey, Write, document, status_of, uid};

/// Unlike that of a provisioner, the name of a driver must be a DNS name.
pub(super) const DRIVER: &str = "local.gantry.io";

/// The annotation with the name that `gantry volume` has for the data. Unlike the handle, that can change.
const NATIVE_NAME: &str = "gantry.io/volume";

/// Returns the record of a volume, also if that has been deleted and its data is retained.
pub(super) fn record_named<'a>(state: &'a State, name: &str) -> Option<&'a VolumeRecord> {
    let mut all = state.volumes("");
    all.find(|record| claim_of(&record.name).is_some() && volume_name(state, record) == name)
}

/// Returns whether a record has a PersistentVolume. A deleted one remains while it is bound or has finalizers.
pub(super) fn is_listed(state: &State, record: &VolumeRecord) -> bool {
    let is_gone = || {
        let metadata = written_metadata(state, record);
        metadata.has("deletionTimestamp") && !metadata.has("finalizers")
    };
    claim_of(&record.name).is_some() && (!is_gone() || reclaim::claim_of_record(state, record).is_some())
}

pub(super) fn view(state: &State, record: &VolumeRecord) -> Option<Object> {
    let (namespace, name) = claim_of(&record.name).filter(|_| is_listed(state, record))?;
    let claim = reclaim::claim_of_record(state, record);
    let mut metadata = written_metadata(state, record);
    let own_name = metadata.text("name").to_string();
    let mut spec = reclaim::spec_of(state, record, &metadata, claim.as_ref());
    spec.set("csi", json!({"driver": DRIVER, "volumeHandle": own_name}));
    spec.set("volumeMode", "Filesystem");
    if let Some(node) = state.node(record.node) {
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]});
        let terms = json!([{"matchExpressions": [host]}]);
        spec.set("nodeAffinity.required.nodeSelectorTerms", terms);
    }
    metadata.remove_at("spec");
    metadata.set("uid", uid::of_view(0, &own_name));
    metadata.at_mut("annotations")[PROVISIONED_BY] = PROVISIONER.into();
    metadata.at_mut("annotations")[NATIVE_NAME] = record.name.as_str().into();
    if let Some(at) = record.deleted_at {
        metadata.set("deletionTimestamp", format_time(at.0));
        spec.set("persistentVolumeReclaimPolicy", DELETE);
    }
    if claim.is_some() || !metadata.has("deletionTimestamp") {
        let finalizers = [vec![VOLUME_FINALIZER.to_string()], metadata.strings("finalizers")];
        metadata.set("finalizers", finalizers.concat());
    }
    let status = match &record.lost {
        Some(why) => json!({"phase": "Failed", "message": why}),
        None if claim.is_some() => json!({"phase": "Bound"}),
        None if is_claim_gone(state, spec.at("claimRef")) => json!({"phase": "Released"}),
        None => json!({"phase": "Available"}),
    };
    let mut value = Object::constant(state, ResourceType::named(VOLUME), metadata).value;
    if let Some(at) = record.created_at {
        value.set("metadata.creationTimestamp", format_time(at.0));
    }
    value.set("spec", spec);
    value.set("status", status);
    let written = state.modified(&Key::Volume(record.key.clone()));
    let version = written.max(state.modified(&Key::Resource(claim_key(namespace, &name))));
    Some(Object {
        value,
        version,
        written,
    })
}

fn is_claim_gone(state: &State, reference: &Value) -> bool {
    let claim = state.resource(&claim_key(reference.text("namespace"), reference.text("name")));
    let wanted = reference.text("uid");
    !wanted.is_empty() && claim.is_none_or(|claim| uid::format(claim.metadata.uid) != wanted)
}

/// Iterates over the released volumes that a client has made available.
pub(super) fn available(state: &State) -> impl Iterator<Item = Value> {
    state
        .volumes("")
        .filter_map(move |record| available_view(state, record))
}

/// Returns whether a client has written to a released volume. One without a document still refers to its former claim.
pub(super) fn may_be_available(record: &VolumeRecord) -> bool {
    !record.document.0.is_empty() && record.is_released() && record.csi.is_none()
}

/// Returns the volume of a record if it is one of the [`available`] ones.
pub(super) fn available_view(state: &State, record: &VolumeRecord) -> Option<Value> {
    let volume = may_be_available(record).then(|| view(state, record))??.value;
    (volume.text("status.phase") == "Available").then_some(volume)
}

/// Returns whether the directory of the volume `name` can be named after a claim, and released from it.
pub(super) fn fits_name(name: &str, claim: &Value) -> bool {
    let key = ObjectKey::of(claim);
    released_key(&volume_of(&key.namespace, &key.name), name).len() <= NAME_BYTES_MAX
}

/// Gives an [`available`] volume to a claim. Fails while it is mounted, moved or renamed, or while another leaves the claim's name, so
/// that no renames wait for each other. It stays on offer meanwhile, which keeps the claim from getting an empty volume.
pub(super) fn bind(write: &mut Write<'_>, claim: &mut Value, name: &str) -> Result<(), Status> {
    let state = write.state().clone();
    let record = record_named(&state, name).ok_or_else(|| Status::internal("the volume has no record"))?;
    let key = ObjectKey::of(claim);
    let target = volume_of(&key.namespace, &key.name);
    let leaves_target = |other: &VolumeRecord| {
        other.node == record.node && other.lost.is_none() && other.renamed_from.as_ref() == Some(&target)
    };
    let volume_move = state.move_of(&record.key);
    if record.renamed_from.is_some()
        || volume_move.is_some_and(|volume_move| !volume_move.phase.has_outcome())
        || deletion::is_name_mounted(&state, record)
        || state.renamable_volumes().any(leaves_target)
    {
        return Err(Status::new(409, "Conflict", format!("the volume {name} is busy")));
    }
    reclaim::bind(write, claim, record)?;
    set_settings(write.state(), claim, None);
    Ok(())
}

/// Stores what a client has changed. Without `old`, the volume had been deleted, and is created again for its retained data.
pub(super) fn put(
    write: &mut Write<'_>,
    record: &VolumeRecord,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let name = new.text("metadata.name");
    let forbidden = |why: &str| Status::forbidden(ResourceType::named(VOLUME), name, why);
    let is_changed = |path: &str| old.is_none_or(|old| old.at(path) != new.at(path));
    if ![DELETE, RETAIN].contains(&new.text(POLICY)) {
        return Err(forbidden(
            "Gantry recycles no volume: use the reclaim policy Delete or Retain",
        ));
    }
    if record.deleted_at.is_some() && (is_changed(POLICY) || is_changed("spec.claimRef")) {
        let volume = original_name(&record.name);
        return Err(forbidden(&format!(
            "it is being deleted: `gantry volume undelete {volume}` recovers it afterwards"
        )));
    }
    if is_changed("spec.mountOptions") && new.has("spec.mountOptions") {
        write.warn("spec.mountOptions have no effect on a directory of a node");
    }
    let claim = reclaim::claim_of_record(write.state(), record);
    let mut metadata = written_metadata(write.state(), record);
    for field in ["labels", "annotations", "deletionTimestamp"] {
        metadata.set_or_omit(field, new.at("metadata").at(field).clone());
    }
    let mut finalizers = new.strings("metadata.finalizers");
    finalizers.retain(|finalizer| finalizer != VOLUME_FINALIZER);
    metadata.set_or_omit("finalizers", finalizers);
    for path in MUTABLE_FIELDS.map(|field| format!("spec.{field}")) {
        if is_changed(&path) {
            metadata.set(&path, new.at(&path).clone());
        }
    }
    let Some(mut claim) = claim else {
        metadata.set(POLICY, new.text(POLICY));
        let mut record = record.clone();
        // The name of a recovered volume leads to its former claim.
        if !record.is_released() && is_changed("spec.claimRef") {
            write.depend_on(Key::Volume(record.key.clone()));
            write.add_ops(vec![Op::Delete(Key::Volume(record.key.clone()))])?;
            record.key = released_key(&record.name, name);
        }
        reclaim::store(write, &record, &metadata)?;
        let is_due = old.is_some() && (is_changed(POLICY) || is_changed("metadata.finalizers"));
        return if is_due {
            apply_policy(write, &record.key)
        } else {
            Ok(())
        };
    };
    if !new.has("spec.claimRef") || reclaim::names_claim(new.at("spec"), &claim) {
        metadata.remove_at("spec.claimRef");
    } else if is_changed("spec.claimRef") && write.state().is_mounted(record) {
        write.warn("the volume leaves its claim when the pods that mount it have exited");
    }
    let record = VolumeRecord {
        is_policy_lost: false,
        ..record.clone()
    };
    reclaim::store(write, &record, &metadata)?;
    claim.set(reclaim::POLICY, new.text(POLICY));
    if reclaim::policy(write.state(), &claim) != new.text(POLICY) {
        write.warn("the reclaim policy stays Retain: set it again once the recovery has reconciled this volume");
    }
    document::put(write, ResourceType::named(CLAIM), &claim)
}

pub(super) fn delete(write: &mut Write<'_>, record: &VolumeRecord, old: &Value) -> Result<(), Status> {
    if old.text("status.phase") == "Bound" {
        let claim = old.text("spec.claimRef.name");
        write.warn(format!("it remains until its claim {claim:?} is deleted"));
    } else if is_reclaimable(old) {
        return apply_policy(write, &record.key);
    } else if record.lost.is_some() && !written_metadata(write.state(), record).has("finalizers") {
        return delete_data(write, record, old.text("metadata.name"));
    } else {
        write.warn(retained_data(write.state(), record));
    }
    mark_deleted(write, record)
}

fn mark_deleted(write: &mut Write<'_>, record: &VolumeRecord) -> Result<(), Status> {
    let mut metadata = written_metadata(write.state(), record);
    metadata.set_default("deletionTimestamp", format_time(write.env.now().0));
    reclaim::store(write, record, &metadata)
}

fn is_reclaimable(volume: &Value) -> bool {
    volume.text("status.phase") == "Released" && volume.text(POLICY) == DELETE
}

/// Deletes the volume with this key if it is released with the policy `Delete`.
fn apply_policy(write: &mut Write<'_>, key: &str) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(record) = state.volume(key).filter(|record| record.deleted_at.is_none()) else {
        return Ok(());
    };
    let metadata = written_metadata(&state, record);
    let spec = reclaim::spec_of(&state, record, &metadata, None);
    if metadata.text(POLICY) != DELETE || !is_claim_gone(&state, spec.at("claimRef")) {
        Ok(())
    } else if metadata.has("finalizers") {
        mark_deleted(write, record)
    } else {
        delete_data(write, record, metadata.text("name"))
    }
}

/// Deletes the data of the volume `name`.
fn delete_data(write: &mut Write<'_>, record: &VolumeRecord, name: &str) -> Result<(), Status> {
    let resource = ResourceType::named(VOLUME);
    let native = record.to_resource().ok_or_else(|| Status::not_found(resource, name))?;
    let admitted = resources::delete(write.state(), write.env, &native.key(), 0);
    let admitted = admitted.map_err(|error| status_of(resource, name, &error))?;
    write.add(admitted.transaction)
}

/// Explains how to delete the data of a deleted volume. A later claim may take over its name.
fn retained_data(state: &State, record: &VolumeRecord) -> String {
    let name = &record.name;
    let node = state.node_name(record.node);
    let later = match record.key == *name {
        true => String::new(),
        false => format!(
            " until its claim is created again: it is then renamed to {}",
            record.key
        ),
    };
    format!("the data is retained; `gantry volume rm {name} --node {node}` deletes it{later}")
}

/// Returns whether a client has pointed the `claimRef` of a bound volume to another claim.
pub(crate) fn is_reassigned(state: &State, record: &VolumeRecord) -> bool {
    let is_written = !record.document.0.is_empty() && !record.is_released() && record.csi.is_none();
    is_written && written_metadata(state, record).has("spec.claimRef")
}

/// Takes such a volume from its claim, which is then `Lost`. Returns false while it is in use.
pub(crate) fn take_from_claim(write: &mut Write<'_>, record: &VolumeRecord) -> Result<bool, Status> {
    let state = write.state().clone();
    let stored = claim_of(&record.name).and_then(|(namespace, name)| state.resource(&claim_key(namespace, &name)));
    let is_idle = stored.is_some_and(|stored| !is_in_use(&state, stored)) && record.renamed_from.is_none();
    let Some(mut claim) = reclaim::claim_of_record(&state, record).filter(|_| is_idle) else {
        return Ok(false);
    };
    reclaim::release_from_claim(write, record, &claim)?;
    let volume = volume_name(&state, record);
    claim.set("spec.volumeName", volume.as_str());
    claim.set("status.phase", "Lost");
    claim.remove_at(reclaim::VOLUME_ID);
    let lost = StaticClaim {
        volume: Some(volume),
        ..StaticClaim::default()
    };
    set_settings(&state, &mut claim, Some(lost));
    document::put(write, ResourceType::named(CLAIM), &claim)?;
    Ok(true)
}
