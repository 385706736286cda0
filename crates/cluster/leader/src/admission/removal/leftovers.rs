//! What a deleted namespace owns by its name alone, and must not pass on to a later namespace of that name.
//!
//! **Invariant:** the data of a volume stays where it is. An admin can mount it again, or delete it.
//! Out of scope: services, resources and the volumes of claims, which are deleted or released first (`gantry-kube-translate`).

use gantry_model::object::VolumeRecord;
use gantry_model::resource::image_namespace;
use gantry_model::spec::LocalKind;
use gantry_model::{Name, Timestamp};
use gantry_state::{Key, Object, Op, RegistryKey, State, Table, Transaction};

use crate::admission::unchanged;

/// Stands for the service in [`VolumeRecord::user`] from the deletion of its namespace until a replica is placed on the volume.
const DELETED_NAMESPACE: &str = "deleted-namespace";

/// Returns whether a namespace was the last to use a volume, and has not been deleted since.
pub(crate) fn is_owned_by(record: &VolumeRecord, namespace: &Name) -> bool {
    record.user.namespace == *namespace && record.user.name.as_str() != DELETED_NAMESPACE
}

/// Returns whether [`remove`] takes a volume from the namespace.
#[must_use]
pub fn is_left_by(record: &VolumeRecord, namespace: &Name) -> bool {
    record.kind == LocalKind::Named && !record.is_released() && is_owned_by(record, namespace)
}

/// Returns the namespace's private tags and manifests, its releases and volumes, and the volumes that have one of its backup policies. That
/// includes deleted volumes, whose records return if they are recovered.
#[must_use]
pub fn of(state: &State, namespace: &Name) -> Vec<Key> {
    let is_private = |name: &str| image_namespace(name) == Some(namespace.as_str());
    let tags = state.tags().filter(|tag| is_private(&tag.reference));
    let mut keys: Vec<Key> = tags.map(|tag| Key::Tag(tag.reference.clone())).collect();
    let manifests = state.registry_manifests().filter(|link| is_private(&link.repository));
    keys.extend(manifests.map(|link| Key::Registry(RegistryKey::Manifest(link.repository.clone(), link.digest))));
    let is_leftover = |record: &VolumeRecord| is_left_by(record, namespace) || has_policy_of(record, namespace);
    let volumes = state.volumes("").filter(|record| is_leftover(record));
    keys.extend(volumes.map(|record| Key::Volume(record.key.clone())));
    for stored in state.table(Table::RecoverableVolume) {
        if let Object::RecoverableVolume(record) = stored.object.as_ref()
            && is_leftover(record)
        {
            keys.push(Key::RecoverableVolume(record.key.clone()));
        }
    }
    let releases = state.releases(namespace);
    keys.extend(releases.map(|release| Key::Release(namespace.to_string(), release.number)));
    keys
}

/// Returns the transaction that takes one of the objects that [`of`] returns from the namespace; `None` if it no longer exists.
#[must_use]
pub fn remove(state: &State, now: Timestamp, namespace: &Name, key: &Key) -> Option<Transaction> {
    let mut object = Object::clone(&state.get(key)?.object);
    let op = if let Object::Volume(record) | Object::RecoverableVolume(record) = &mut object {
        if is_left_by(record, namespace) {
            record.user.name = Name::new(DELETED_NAMESPACE).ok()?;
        }
        if has_policy_of(record, namespace) {
            record.backup = None;
        }
        Op::put(object)
    } else {
        Op::Delete(key.clone())
    };
    Some(Transaction::new(now, vec![op]).requiring(unchanged(state, key.clone())))
}

fn has_policy_of(record: &VolumeRecord, namespace: &Name) -> bool {
    record
        .backup
        .as_ref()
        .is_some_and(|status| status.namespace == *namespace)
}
