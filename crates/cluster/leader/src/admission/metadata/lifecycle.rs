//! The fields of a resource that the server sets when the resource is written or deleted.
//!
//! **Invariant:** [`succeeding`] discards whatever a request has in such a field. It destructures the metadata without `..`, and
//! [`super::server_fields`] classifies the rest, so a new field does not compile until it is the client's or the server's.

use gantry_env::{Env, FreshIds};
use gantry_model::Timestamp;
use gantry_model::resource::{DataObject, ObjectMeta, Resource, Spec};
use gantry_state::{Key, Op};

use super::server_fields::Classified;

/// Sets the fields that belong to the server in a resource that is new or replaces `stored`. Those that need an allocation are left
/// empty for [`crate::admission::networking::frontends::allocate`].
pub(crate) fn succeeding(stored: Option<&Resource>, mut resource: Resource, env: &dyn Env) -> Resource {
    let Resource { metadata, spec } = &mut resource;
    spec.discard_server_fields();
    if let Spec::Config(object) | Spec::Secret(object) = spec {
        set_version(stored, object, env);
    }
    let is_changed = stored.is_none_or(|stored| stored.spec != *spec);
    let old = stored.map(|stored| &stored.metadata);
    let ObjectMeta {
        uid,
        generation,
        created_at,
        deleted_at,
        // Only the Kubernetes API sets it; the native messages lack it.
        document,
        // The client's.
        namespace: _,
        name: _,
        labels: _,
        annotations: _,
        owners,
        finalizers: _,
    } = metadata;
    owners.discard_server_fields();
    *uid = old.map_or_else(|| env.uid(), |old| old.uid);
    *generation = old.map_or(0, |old| old.generation) + u64::from(is_changed);
    *created_at = old.map_or_else(|| env.now(), |old| old.created_at);
    *deleted_at = old.and_then(|old| old.deleted_at);
    if let Some(old) = old.filter(|_| document.is_empty()) {
        document.clone_from(&old.document);
    }
    resource
}

/// Keeps the stored version if the values are the same.
fn set_version(stored: Option<&Resource>, object: &mut DataObject, env: &dyn Env) {
    let same = stored
        .and_then(Resource::data)
        .filter(|(_, old)| old.data == object.data && old.binary_keys == object.binary_keys);
    object.version = same.and_then(|(_, old)| old.version).or_else(|| Some(env.data_id()));
}

/// Returns the operation that deletes a resource or, if it has finalizers, sets its deletion time; `None` if that is already set.
pub(crate) fn deletion(resource: &mut Resource, now: Timestamp) -> Option<Op> {
    if resource.metadata.finalizers.is_empty() {
        return Some(Op::Delete(Key::Resource(resource.key())));
    }
    if resource.metadata.deleted_at.is_some() {
        return None;
    }
    resource.metadata.deleted_at = Some(now);
    resource.metadata.generation += 1;
    Some(Op::put(resource.clone()))
}
