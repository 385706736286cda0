//! The fields of a resource that the server sets when the resource is written or deleted.

use gantry_env::{Env, FreshIds};
use gantry_model::Timestamp;
use gantry_model::resource::{Resource, Spec};
use gantry_state::{Key, Op};

/// Sets the fields that belong to the server in a resource that is new or replaces `stored`.
pub(super) fn succeeding(stored: Option<&Resource>, mut resource: Resource, env: &dyn Env) -> Resource {
    if let Spec::Network(network) = &mut resource.spec {
        network.status = None;
    }
    if let Some(object) = resource.data_mut() {
        let same = stored
            .and_then(Resource::data)
            .filter(|(_, old)| old.data == object.data && old.binary_keys == object.binary_keys);
        object.version = same.and_then(|(_, old)| old.version).or_else(|| Some(env.data_id()));
    }
    let is_changed = stored.is_none_or(|stored| stored.spec != resource.spec);
    let old = stored.map(|stored| &stored.metadata);
    let new = &mut resource.metadata;
    new.uid = old.map_or_else(|| env.uid(), |old| old.uid);
    new.generation = old.map_or(0, |old| old.generation) + u64::from(is_changed);
    new.created_at = old.map_or_else(|| env.now(), |old| old.created_at);
    new.deleted_at = old.and_then(|old| old.deleted_at);
    if let Some(old) = old.filter(|_| new.document.is_empty()) {
        new.document.clone_from(&old.document);
    }
    resource
}

/// Returns the operation that deletes a resource or, if it has finalizers, sets its deletion time; `None` if that is already set.
pub(super) fn deletion(resource: &mut Resource, now: Timestamp) -> Option<Op> {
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
