//! Which PersistentVolume a claim has, and what happens to it when the claim is gone.
//!
//! A PersistentVolume is a view, so what Kubernetes stores in it is in the status of the claim's document, which no client sees.
//! Only what clients write to it is in the volume's record, since that must outlast the claim.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::volumes::deletion;
use gantry_model::claim_volumes::{claim_of, name_of_key, released_key, volume_of, volume_of_resource};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{Resource, format_amount};
use gantry_model::{Bytes64, Name, QualifiedName, plural};
use gantry_state::{Key, Object as Record, Op, State};
use serde_json::{Value, json};

use super::policies::size_of_claim;
use super::trash;
use super::{CLASS, class_of, records};
use crate::input::amount;
use crate::{ObjectKey, Write, document, uid};

pub(crate) const DELETE: &str = "Delete";
pub(super) const RETAIN: &str = "Retain";

/// The reclaim policy in a PersistentVolume.
pub(super) const VOLUME_POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// The reclaim policy of the claim's volume.
pub(super) const POLICY: &str = "status.reclaimPolicy";

/// The fields of the spec that clients can change. The [`written_metadata`] has them under `spec`, as null if they were removed.
pub(super) const MUTABLE_FIELDS: [&str; 6] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "storageClassName",
    "volumeAttributesClassName",
];

/// The name of the volume, if it was provisioned for another claim. It is then the id in its released key, instead of the claim's uid.
pub(super) const VOLUME_ID: &str = "status.volumeId";

/// Returns the reclaim policy of a stored claim. Its class may have been created after it.
pub(super) fn policy(state: &State, claim: &Value) -> &'static str {
    let key = ObjectKey::of(claim);
    let record = state.volume(&volume_of(&key.namespace, &key.name));
    // A pod can be placed on such a volume before the leader has marked its policy as lost.
    let is_unverified = |record: &VolumeRecord| {
        state
            .node(record.node)
            .is_some_and(|node| node.facts.unverified_copies.contains(&record.name))
    };
    let is_retained = match claim.at(POLICY).as_str() {
        _ if record.is_some_and(|record| record.is_policy_lost || is_unverified(record)) => true,
        Some(policy) => policy == RETAIN,
        None => class_of(state, claim).text("reclaimPolicy") == RETAIN,
    };
    if is_retained { RETAIN } else { DELETE }
}

/// Copies the policy of its class to a new claim, so that it outlasts the class.
pub(super) fn inherit(state: &State, claim: &mut Value) {
    let class = class_of(state, claim);
    claim.set_or_omit(POLICY, class.text("reclaimPolicy"));
}

/// Returns the stored claim that is bound to a volume.
pub(super) fn claim_of_record(state: &State, record: &VolumeRecord) -> Option<Value> {
    let (namespace, name) = claim_of(&record.name).filter(|_| !record.is_released())?;
    document::read(state, KubeKind::PersistentVolumeClaim, namespace, &name)
}

/// Returns the name of the PersistentVolume of a record, which stays the same when its claim is deleted.
pub(super) fn volume_name(state: &State, record: &VolumeRecord) -> String {
    let key = claim_of_record(state, record).map(|claim| key_after_release(&claim, record));
    name_of_key(key.as_ref().unwrap_or(&record.key))
}

/// Returns the metadata that clients have written to the PersistentVolume of a record. Recovered data gets a new PersistentVolume, and
/// so has none.
pub(super) fn written_metadata(state: &State, record: &VolumeRecord) -> Value {
    metadata_of(record, &volume_name(state, record))
}

fn metadata_of(record: &VolumeRecord, name: &str) -> Value {
    let stored = serde_json::from_slice::<Value>(&record.document.0).ok();
    let own = stored.filter(|metadata| metadata.text("name") == name);
    own.unwrap_or_else(|| json!({"name": name}))
}

/// Stores a record with the [`written_metadata`] of its PersistentVolume.
pub(super) fn store(write: &mut Write<'_>, record: &VolumeRecord, metadata: &Value) -> Result<(), Status> {
    let updated = VolumeRecord {
        document: Bytes64(metadata.to_string().into_bytes()),
        ..record.clone()
    };
    write.depend_on(Key::Volume(record.key.clone()));
    write.add_ops(vec![Op::put(Record::Volume(Box::new(updated)))])
}

/// Returns the reclaim policy and the [`MUTABLE_FIELDS`] of a record's PersistentVolume, given its metadata and the claim that it is bound to.
pub(super) fn spec_of(state: &State, record: &VolumeRecord, metadata: &Value, claim: Option<&Value>) -> Value {
    let (namespace, name) = claim_of(&record.name).unwrap_or_default();
    // An adopted volume has had no claim.
    let size = record.requested_size.or_else(|| state.volume_size(record));
    let mut spec = json!({
        "capacity": {"storage": format_amount("storage", size.map_or(1, |size| size.0.max(1)))},
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"kind": KubeKind::PersistentVolumeClaim, "namespace": namespace, "name": name, "apiVersion": "v1"},
        "persistentVolumeReclaimPolicy": RETAIN,
        "storageClassName": CLASS,
    });
    if record.is_released() {
        spec.set("claimRef.uid", uid::of_view(0, &record.key));
    }
    if let Some(claim) = claim {
        spec.set("claimRef.uid", claim.text("metadata.uid"));
        for field in ["accessModes", "storageClassName"] {
            spec.set_or_omit(field, claim.at("spec").at(field).clone());
        }
    }
    for (field, value) in metadata.at("spec").as_object().into_iter().flatten() {
        spec.set_or_omit(field, value.clone());
    }
    if let Some(claim) = claim {
        spec.set("persistentVolumeReclaimPolicy", policy(state, claim));
        if amount("storage", metadata.at("spec.capacity.storage")) < Some(size_of_claim(claim).0) {
            spec.set("capacity.storage", claim.text("spec.resources.requests.storage"));
        }
    }
    spec
}

/// Returns whether the `claimRef` in the spec of a volume has the namespace and the name of a claim.
pub(super) fn names_claim(spec: &Value, claim: &Value) -> bool {
    let is_same = |field: &str| spec.at("claimRef").text(field) == claim.at("metadata").text(field);
    is_same("namespace") && is_same("name")
}

fn key_after_release(claim: &Value, record: &VolumeRecord) -> String {
    let id = claim.at(VOLUME_ID).as_str();
    let key = released_key(&record.name, id.unwrap_or_else(|| claim.text("metadata.uid")));
    match record.key == record.name {
        true => key,
        false => format!("{key}-{}", uid::of_view(0, &record.key)),
    }
}

/// Applies the reclaim policy if the resource is a claim that this write has removed.
pub(crate) fn release_volumes(write: &mut Write<'_>, removed: &Resource) -> Result<(), Status> {
    let state = write.state().clone();
    let key = removed.key();
    let Some(volume) = volume_of_resource(&key).filter(|_| state.resource(&key).is_none()) else {
        return Ok(());
    };
    let claim = document::value_of(ResourceType::named(KubeKind::PersistentVolumeClaim), removed);
    trash::keep(write, &claim, &removed.metadata)?;
    for record in records(&state, &volume) {
        release_from_claim(write, record, &claim)?;
    }
    Ok(())
}

/// Takes a volume from its claim. The policy `Delete` applies unless the volume is meant for another claim, and waits for its finalizers.
pub(super) fn release_from_claim(write: &mut Write<'_>, record: &VolumeRecord, claim: &Value) -> Result<(), Status> {
    let state = write.state().clone();
    let now = write.env.now();
    let key = key_after_release(claim, record);
    let mut metadata = metadata_of(record, &name_of_key(&key));
    let spec = spec_of(&state, record, &metadata, Some(claim));
    let is_reclaimed = policy(&state, claim) == DELETE && names_claim(&spec, claim);
    let is_deleted = is_reclaimed && !metadata.has("finalizers");
    if is_reclaimed && !is_deleted {
        metadata.set_default("deletionTimestamp", format_time(now.0));
    }
    metadata.set("spec", spec);
    metadata.set_default("spec.storageClassName", Value::Null);
    write.add(deletion::release_claim_volume(
        &state,
        now,
        record,
        key.clone(),
        size_of_claim(claim),
        is_deleted,
    ))?;
    match write.state().volume(&key).cloned() {
        Some(released) => store(write, &released, &metadata),
        None => Ok(()),
    }
}

/// Gives a released volume to a claim that is about to be stored. Its node then renames the directory after that claim.
pub(super) fn bind(write: &mut Write<'_>, claim: &mut Value, record: &VolumeRecord) -> Result<(), Status> {
    let key = ObjectKey::of(claim);
    let volume = volume_of(&key.namespace, &key.name);
    let namespace = Name::new(key.namespace.as_str()).map_err(Status::internal)?;
    let mut metadata = written_metadata(write.state(), record);
    claim.set(VOLUME_ID, metadata.text("name"));
    claim.set(POLICY, metadata.at(VOLUME_POLICY).as_str().unwrap_or(RETAIN));
    claim.remove_at("spec.volumeName");
    metadata.remove_at("spec.claimRef");
    metadata.remove_at(VOLUME_POLICY);
    let bound = VolumeRecord {
        key: volume.clone(),
        user: QualifiedName {
            name: namespace.clone(),
            namespace,
        },
        ..record.renamed(&volume)
    };
    write.depend_on(Key::Volume(record.key.clone()));
    write.add_ops(vec![Op::Delete(Key::Volume(record.key.clone()))])?;
    store(write, &bound, &metadata)
}

/// Reports what happens to the data of a stored claim that is being deleted.
pub(super) fn warn_of_claim(write: &mut Write<'_>, claim: &Value) {
    let state = write.state().clone();
    let key = ObjectKey::of(claim);
    let name = &key.name;
    let volume = volume_of(&key.namespace, &key.name);
    let Some(record) = records(&state, &volume).find(|record| record.lost.is_none()) else {
        return;
    };
    write.warn(match policy(&state, claim) {
        RETAIN => format!(
            "the data of claim {name:?} is retained as the volume {}",
            volume_name(&state, record)
        ),
        _ => format!(
            "the data of claim {name:?} is deleted with it; `gantry volume undelete {volume}` recovers it for 24 hours"
        ),
    });
}

/// Reports what happens to the data of the claims in a namespace that is being deleted.
pub(crate) fn warn_of_namespace(write: &mut Write<'_>, namespace: &str) {
    let state = write.state().clone();
    let mut claims = document::read_all(&state, KubeKind::PersistentVolumeClaim, Some(namespace));
    claims.retain(|claim| {
        let volume = volume_of(namespace, claim.text("metadata.name"));
        records(&state, &volume).any(|record| record.lost.is_none())
    });
    let retained = claims.iter().filter(|claim| policy(&state, claim) == RETAIN).count();
    if claims.len() > retained {
        let deleted = plural(claims.len() - retained, "claim");
        write.warn(format!(
            "the data of {deleted} is deleted with the namespace; `gantry volume undelete` recovers it for 24 hours"
        ));
    }
    if retained > 0 {
        write.warn(format!(
            "the data of {} is retained: see `kubectl get pv`",
            plural(retained, "claim")
        ));
    }
}
