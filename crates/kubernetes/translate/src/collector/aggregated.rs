//! The stored side of ownership between the objects of this server and those of aggregated API servers.

use gantry_auth::Principal;
use gantry_env::Env;
use gantry_kube_objects::types::split_api_version;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_state::{Key, State, Transaction};
use serde_json::Value;

use super::batch::Batch;
use super::checks::Verdict;
use super::deletion::delete;
use crate::document::FINALIZER_FOREGROUND;
use crate::{ObjectKey, document, uid, verbs};

/// Returns whether the object of this server that an owner reference in `namespace` names is gone, or waits for its dependents to go.
/// An owner that cannot be looked up is not gone.
#[must_use]
pub fn is_owner_gone(state: &State, namespace: &str, owner: &Value) -> bool {
    let (group, _) = split_api_version(owner.text("apiVersion"));
    let is_match = |resource: &&ResourceType| resource.group == group && resource.kind == owner.text("kind");
    let waits = |finalizers: &[String]| finalizers.iter().any(|finalizer| finalizer == FINALIZER_FOREGROUND);
    if let Some(resource) = ResourceType::built_in().iter().find(is_match) {
        if resource.is_namespaced && namespace.is_empty() {
            return false;
        }
        let key = ObjectKey::new(if resource.is_namespaced { namespace } else { "" }, owner.text("name"));
        return verbs::get(state, resource, &key).is_none_or(|found| {
            let metadata = found.value.at("metadata");
            metadata["uid"] != owner["uid"]
                || (metadata.has("deletionTimestamp") && waits(&metadata.strings("finalizers")))
        });
    }
    let Some(uid) = uid::parse(owner.text("uid")) else {
        return false;
    };
    let mut visible = [namespace, ""]
        .into_iter()
        .flat_map(|namespace| state.resources_in(Kind::Generic, namespace));
    !state.has_uid(uid)
        || visible.any(|Resource { metadata, .. }| {
            metadata.uid == uid && metadata.deleted_at.is_some() && waits(&metadata.finalizers)
        })
}

/// Returns the key and the metadata of each stored object that has an owner in an aggregated API server.
#[must_use]
pub fn stored_dependents(state: &State) -> Vec<(ResourceKey, Value)> {
    let kinds = [Kind::Generic, Kind::Config, Kind::Secret, Kind::Namespace];
    let all = kinds.into_iter().flat_map(|kind| state.resources(kind));
    let dependents = all
        .filter(|stored| document::has_untracked_owners(stored))
        .filter_map(|stored| {
            let resource = document::type_of(state, &stored.key())?;
            let metadata = document::value_of(&resource, stored)["metadata"].take();
            let is_dependent = metadata
                .items("ownerReferences")
                .iter()
                .any(|owner| document::is_aggregated(state, owner));
            is_dependent.then(|| (stored.key(), metadata))
        });
    dependents.collect()
}

/// Returns the transaction that leaves such an object with these owners, or with `None` deletes it. It has no operations if the uid or
/// the owners are no longer those in `seen`.
///
/// # Errors
/// Fails if the write is refused.
pub fn collect_dependent(
    state: &State,
    env: &dyn Env,
    key: &ResourceKey,
    seen: &Value,
    owners: Option<&[Value]>,
) -> Result<Transaction, Status> {
    let principal = Principal::task("garbage-collector");
    // The caller has asked the webhooks.
    let ask = |_| Verdict::Passed;
    let mut batch = Batch::new(state, env, &principal, &ask);
    batch.add(|write| {
        let Some((resource, stored)) = document::type_of(state, key).zip(state.resource(key)) else {
            return Ok(());
        };
        let mut object = document::value_of(&resource, stored);
        if ["uid", "ownerReferences"]
            .iter()
            .any(|field| object["metadata"][field] != seen[field])
        {
            return Ok(());
        }
        let Some(owners) = owners else {
            return delete(write, &Key::Resource(key.clone()));
        };
        object.set_or_omit("metadata.ownerReferences", owners.to_vec());
        document::put_as(write, &resource, object, stored.spec.clone())
    });
    match batch.outcome.error {
        Some(error) => Err(error),
        None => Ok(batch.write.finish().0),
    }
}
