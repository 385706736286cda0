//! Which PersistentVolume a claim has, and what happens to it when the claim is gone.
//!
//! A PersistentVolume is a view, so what Kubernetes stores in it is in the status of the claim's document, which no client sees.
//! Only its metadata is in the volume's record, since that must outlast the claim.

use gantry_kube_objects::{FieldError, Json, ResourceType, Status};
use gantry_leader::volumes::deletion;
use gantry_model::claim_volumes::{claim_of, released_key, volume_of, volume_of_resource};
use gantry_model::object::VolumeRecord;
use gantry_model::resource::Resource;
use gantry_model::{Bytes64, plural};
use gantry_state::{Key, Object as Record, Op, State};
use serde_json::{Value, json};

use super::policies::size_of_claim;
use super::{class_of, records};
use crate::{ObjectKey, Write, document, uid};

pub(crate) const DELETE: &str = "Delete";
pub(super) const RETAIN: &str = "Retain";

/// The reclaim policy in a PersistentVolume.
pub(super) const VOLUME_POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// The reclaim policy of the claim's volume.
pub(super) const POLICY: &str = "status.reclaimPolicy";

/// The fields of the spec that a volume has from its claim.
pub(super) const CLAIM_FIELDS: [&str; 2] = ["accessModes", "storageClassName"];

/// The field of the [`written_metadata`] in which a released volume keeps them.
pub(super) const FORMER_CLAIM: &str = "formerClaim";

/// The id of the volume in its released key, if it was provisioned for an earlier claim. Otherwise that is the claim's uid.
const VOLUME_ID: &str = "status.volumeId";

/// Returns the reclaim policy of a stored claim. Its class may have been created after it.
pub(super) fn policy(state: &State, claim: &Value) -> &'static str {
    let is_retained = match claim.at(POLICY).as_str() {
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
    document::read(state, "PersistentVolumeClaim", namespace, &name)
}

/// Returns the name of the PersistentVolume of a record, which stays the same when its claim is deleted.
pub(super) fn volume_name(state: &State, record: &VolumeRecord) -> String {
    let key = claim_of_record(state, record).map(|claim| key_after_release(&claim, record));
    format!("pvc-{}", uid::of_view(0, key.as_ref().unwrap_or(&record.key)))
}

/// Returns the metadata that clients have written to the PersistentVolume of a record. Recovered data gets a new PersistentVolume, and
/// so has none.
pub(super) fn written_metadata(state: &State, record: &VolumeRecord) -> Value {
    let stored = serde_json::from_slice::<Value>(&record.document.0).ok();
    let own = stored.filter(|metadata| metadata.text("name") == volume_name(state, record));
    own.unwrap_or_else(|| json!({}))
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
    let claim = document::value_of(ResourceType::named("PersistentVolumeClaim"), removed);
    let now = write.env.now();
    let is_deleted = policy(&state, &claim) == DELETE;
    for record in records(&state, &volume) {
        let key = key_after_release(&claim, record);
        write.add(deletion::release(
            &state,
            now,
            record,
            key.clone(),
            size_of_claim(&claim),
            is_deleted,
        ))?;
        keep_claim_spec(write, &key, &claim)?;
    }
    Ok(())
}

/// Stores what a released volume still shows of its claim.
fn keep_claim_spec(write: &mut Write<'_>, key: &str, claim: &Value) -> Result<(), Status> {
    let Some(mut record) = write.state().volume(key).cloned() else {
        return Ok(());
    };
    let mut metadata = written_metadata(write.state(), &record);
    metadata.set("name", volume_name(write.state(), &record));
    for field in CLAIM_FIELDS {
        metadata.at_mut(FORMER_CLAIM)[field] = claim.at("spec").at(field).clone();
    }
    record.document = Bytes64(metadata.to_string().into_bytes());
    write.add_ops(vec![Op::put(Record::Volume(Box::new(record)))])
}

/// Binds a claim that is about to be stored to the PersistentVolume `name`, unless that is its volume already.
pub(super) fn bind(
    write: &mut Write<'_>,
    resource: &ResourceType,
    claim: &mut Value,
    name: &str,
) -> Result<(), Status> {
    let state = write.state().clone();
    let key = ObjectKey::of(claim);
    let volume = volume_of(&key.namespace, &key.name);
    let prefix = released_key(&volume, "");
    let is_named = |record: &VolumeRecord| volume_name(&state, record) == name;
    if name.is_empty() || records(&state, &volume).any(is_named) {
        return Ok(());
    }
    let is_unbound = records(&state, &volume).next().is_none();
    let is_available = |record: &VolumeRecord| {
        let is_moving = state
            .move_of(&record.key)
            .is_some_and(|volume_move| !volume_move.phase.has_outcome());
        record.deleted_at.is_none() && record.lost.is_none() && !is_moving
    };
    let found = state.volumes(&prefix).find(|record| is_named(record));
    let Some(record) = found.filter(|record| is_unbound && is_available(record)) else {
        let why = "a provisioned volume is bound only if it is retained from an earlier claim of the same name";
        let error = FieldError::forbidden("spec.volumeName", why);
        return Err(Status::invalid(resource, &key.name, &[error]));
    };
    if record.renamed_from.is_some() {
        let message = format!("the node of the volume {name} is renaming it: try again");
        return Err(Status::new(409, "Conflict", message).about(resource, &key.name));
    }
    claim.set(VOLUME_ID, &record.key[prefix.len()..]);
    claim.set(POLICY, RETAIN);
    let mut metadata = written_metadata(&state, record);
    metadata.remove_at("deletionTimestamp");
    let bound = VolumeRecord {
        key: volume.clone(),
        document: Bytes64(metadata.to_string().into_bytes()),
        ..record.renamed(&volume)
    };
    write.depend_on(Key::Volume(volume.clone()));
    write.depend_on(Key::Volume(record.key.clone()));
    write.add_ops(vec![
        Op::Delete(Key::Volume(record.key.clone())),
        Op::put(Record::Volume(Box::new(bound))),
    ])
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
    let mut claims = document::read_all(&state, "PersistentVolumeClaim", Some(namespace));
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
