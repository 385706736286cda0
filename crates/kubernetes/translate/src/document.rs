//! Submitted objects as stored resources.
//!
//! A *document* is an object as JSON, without the metadata that the resource has fields for. It is the body of a generic resource or,
//! for a kind that has a native equivalent, part of that resource's metadata.

mod metadata;

use std::sync::Arc;

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, custom};
use gantry_leader::admission::{owners, resources};
use gantry_model::resource::{
    GenericObject, GenericType, Kind, OwnerKind, OwnerReference, Resource, ResourceKey, Spec,
};
use gantry_model::{Bytes64, Uid};
use gantry_state::{Key, Op, State, Transaction};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Object, ObjectKey, Propagation, Write, status_of};

pub(crate) use crate::stored_keys::{NAME_RULE, native_name, shown_name};
pub use crate::stored_keys::{generic_type, key_of, kind_of};
pub(crate) use metadata::{has_untracked_owners, shift_generation, track_owner};
pub use metadata::{owner_reference, render_metadata};

/// Keeps an object until its dependents are gone.
pub(crate) const FINALIZER_FOREGROUND: &str = "foregroundDeletion";

/// Keeps a CustomResourceDefinition until its objects are gone.
pub(crate) const FINALIZER_CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Returns the entry for a key of the state, if it is that of a document of this type.
#[must_use]
pub fn entry_of(resource: &ResourceType, source: &Key) -> Option<Entry> {
    let Key::Resource(stored) = source else { return None };
    let key = ObjectKey::new(stored.namespace.as_str(), shown_name(resource, &stored.name));
    (key.namespace.is_empty() != resource.is_namespaced && key_of(resource, &key) == *stored).then(|| Entry {
        key,
        source: source.clone(),
    })
}

/// Returns the resource that stores an object.
#[must_use]
pub fn stored<'a>(state: &'a State, resource: &ResourceType, key: &ObjectKey) -> Option<&'a Resource> {
    state.resource(&key_of(resource, key))
}

/// Returns the entry of a stored object.
#[must_use]
pub fn find(state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
    entry_of(resource, &Key::Resource(stored(state, resource, key)?.key())).filter(|entry| entry.key == *key)
}

/// Returns the entries of the stored objects of one namespace or of all, in order.
#[must_use]
pub fn list(state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
    let first = key_of(resource, &ObjectKey::new(namespace.unwrap_or_default(), ""));
    let kind = first.kind;
    let generic_type = first.generic_type.clone();
    let is_bounded = namespace.is_some() || !resource.is_namespaced;
    let namespace = first.namespace.clone();
    let keys = state.resources_from(first).map(|(key, _)| key);
    keys.take_while(|key| {
        key.kind == kind && (!is_bounded || (key.namespace == namespace && key.generic_type == generic_type))
    })
    .filter(|key| key.generic_type == generic_type)
    .filter_map(|key| entry_of(resource, &Key::Resource(key.clone())))
    .collect()
}

/// Returns a stored object of a built-in kind, without a status that its handler would add. The namespace of a cluster-scoped one
/// is empty.
#[must_use]
pub fn read(state: &State, kind: KubeKind, namespace: &str, name: &str) -> Option<Value> {
    let resource = ResourceType::named(kind);
    stored(state, resource, &ObjectKey::new(namespace, name)).map(|found| value_of(resource, found))
}

/// Like [`read`], for all objects of one namespace or of all.
#[must_use]
pub fn read_all(state: &State, kind: KubeKind, namespace: Option<&str>) -> Vec<Value> {
    let resource = ResourceType::named(kind);
    let entries = list(state, resource, namespace).into_iter();
    let objects = entries.filter_map(|entry| render(state, resource, &entry));
    objects.map(|object| object.value).collect()
}

/// Renders a stored object as it was submitted.
#[must_use]
pub fn render(state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
    let value = value_of(resource, source(state, entry)?);
    let version = state.modified(&entry.source);
    Some(Object::new(value, version))
}

/// Returns the document of a resource with its metadata. A resource that the native API wrote has only the metadata.
#[must_use]
pub fn value_of(resource: &ResourceType, stored: &Resource) -> Value {
    let text = match &stored.spec {
        Spec::Generic(generic) => generic.body.0.as_slice(),
        _ => stored.metadata.document.0.as_slice(),
    };
    let parsed = serde_json::from_slice::<Value>(text).ok().filter(Value::is_object);
    let mut value = parsed.unwrap_or_else(|| json!({"kind": resource.kind, "apiVersion": resource.api_version()}));
    let submitted = value.at_mut("metadata").take();
    value.set("metadata", render_metadata(&stored.metadata, submitted));
    if stored.metadata.deleted_at.is_some() && !metadata::has_grace_period(resource) {
        value.remove_at("metadata.deletionGracePeriodSeconds");
        shift_generation(value.at_mut("metadata"), -1);
    }
    value.set("metadata.name", shown_name(resource, stored.metadata.name.as_str()));
    value
}

/// Stores an object as a generic resource.
///
/// # Errors
/// Fails if it exceeds a limit.
pub fn put(write: &mut Write<'_>, resource: &ResourceType, new: &Value) -> Result<(), Status> {
    put_as(write, resource, new.clone(), generic_spec(resource))
}

/// Like [`put`], and replaces the object's [`record`].
pub(crate) fn put_with_record(
    write: &mut Write<'_>,
    resource: &ResourceType,
    new: &Value,
    record: &Value,
) -> Result<(), Status> {
    let mut requested = to_resource(write, resource, new.clone(), generic_spec(resource))?;
    requested.metadata.document = Bytes64(record.to_string().into_bytes());
    admit(write, resource, &requested)
}

/// Returns what the server has recorded about a generic resource, or null. It is outside the body, so no API reads or writes it.
pub(crate) fn record(stored: &Resource) -> Value {
    serde_json::from_slice(&stored.metadata.document.0).unwrap_or_default()
}

fn generic_spec(resource: &ResourceType) -> Spec {
    Spec::Generic(GenericObject {
        generic_type: generic_type(resource),
        body: Bytes64::default(),
    })
}

/// Stores a resource with this spec. `document` is the object without what the spec holds.
///
/// # Errors
/// Fails if the native admission rejects the resource.
pub fn put_as(write: &mut Write<'_>, resource: &ResourceType, document: Value, spec: Spec) -> Result<(), Status> {
    let requested = to_resource(write, resource, document, spec)?;
    admit(write, resource, &requested)
}

fn to_resource(
    write: &mut Write<'_>,
    resource: &ResourceType,
    mut document: Value,
    spec: Spec,
) -> Result<Resource, Status> {
    let key = ObjectKey::of(&document);
    let existing = stored(write.state(), resource, &key).cloned();
    let metadata = metadata::extract(write, resource, &mut document, existing.as_ref())?;
    let mut requested = Resource { metadata, spec };
    let text = Bytes64(serde_json::to_vec(&document).expect("a value can be written to memory"));
    match &mut requested.spec {
        Spec::Generic(generic) => generic.body = text,
        _ => requested.metadata.document = text,
    }
    Ok(requested)
}

fn admit(write: &mut Write<'_>, resource: &ResourceType, requested: &Resource) -> Result<(), Status> {
    let admitted = match write.state().resource(&requested.key()) {
        Some(_) => resources::update(write.state(), write.env, requested, 0),
        None => resources::create_with_uid(write.state(), write.env, requested),
    };
    let name = shown_name(resource, requested.metadata.name.as_str());
    let admitted = admitted.map_err(|error| status_of(resource, &name, &error))?;
    write.add(admitted.transaction)
}

/// Deletes a stored object or, if it has finalizers or waits for its dependents, sets its deletion time.
///
/// # Errors
/// Fails if it does not exist, or the native admission refuses.
pub fn delete(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let key = ObjectKey::of(old);
    let found = stored(write.state(), resource, &key).cloned();
    let found = found.ok_or_else(|| Status::not_found(resource, &key.name))?;
    let has_dependents = write.state().owned_by(found.metadata.uid).next().is_some();
    if resource.built_in_kind() == KubeKind::CustomResourceDefinition {
        add_finalizer(write, &found.key(), FINALIZER_CLEANUP)?;
    }
    match options.propagation {
        Some(Propagation::Orphan) => orphan(write, found.metadata.uid)?,
        Some(Propagation::Foreground)
            if has_dependents || !read_all(write.state(), KubeKind::APIService, None).is_empty() =>
        {
            add_finalizer(write, &found.key(), FINALIZER_FOREGROUND)?
        }
        _ => {}
    }
    let admitted = resources::delete(write.state(), write.env, &found.key(), 0);
    let admitted = admitted.map_err(|error| status_of(resource, &key.name, &error))?;
    write.add(admitted.transaction)
}

/// Returns the reference that makes a service, frontend or route a dependent of a stored object.
#[must_use]
pub fn as_owner(stored: &Resource) -> OwnerReference {
    let kind = match &stored.spec {
        Spec::Generic(generic) => OwnerKind::Generic(generic.generic_type.clone()),
        _ => OwnerKind::Resource(stored.kind()),
    };
    OwnerReference {
        kind,
        name: stored.metadata.name.clone(),
        uid: stored.metadata.uid,
    }
}

/// Returns the built-in type whose objects are stored as this type.
#[must_use]
pub fn built_in_type(generic: &GenericType) -> Option<&'static ResourceType> {
    let is_match =
        |resource: &&ResourceType| resource.plural == generic.kind.as_str() && resource.group == generic.group.as_str();
    ResourceType::built_in().iter().find(is_match)
}

/// Returns the type of the object that a resource stores; of a custom one, preferably in its storage version.
pub(crate) fn type_of(state: &State, key: &ResourceKey) -> Option<ResourceType> {
    let Some(generic) = &key.generic_type else {
        let stores = |resource: &&ResourceType| {
            kind_of(resource) == key.kind && resource.is_namespaced != key.namespace.is_empty()
        };
        return ResourceType::built_in().iter().find(stores).cloned();
    };
    built_in_type(generic).cloned().or_else(|| {
        let name = format!("{}.{}", generic.kind, generic.group);
        let definition = read(state, KubeKind::CustomResourceDefinition, "", &name)?;
        custom::types_of(&Arc::new(definition)).into_iter().next()
    })
}

/// Returns whether an owner reference names a type of an aggregated API server.
#[must_use]
pub fn is_aggregated(state: &State, owner: &Value) -> bool {
    let name = owner
        .text("apiVersion")
        .split_once('/')
        .map(|(group, version)| format!("{version}.{group}"));
    name.and_then(|name| read(state, KubeKind::APIService, "", &name))
        .is_some_and(|service| service.has("spec.service"))
}

/// Adds a finalizer to a resource that is not being deleted yet.
pub(crate) fn add_finalizer(write: &mut Write<'_>, key: &ResourceKey, finalizer: &str) -> Result<(), Status> {
    let found = write.state().resource(key);
    let Some(mut found) = found.filter(|found| found.metadata.deleted_at.is_none()).cloned() else {
        return Ok(());
    };
    if !found.metadata.finalizers.iter().any(|held| held == finalizer) {
        found.metadata.finalizers.push(finalizer.to_string());
    }
    write.depend_on(Key::Resource(key.clone()));
    write.add_ops(vec![Op::put(found)])
}

/// Frontends and routes are part of their object, so they are not kept.
fn orphan(write: &mut Write<'_>, owner: Uid) -> Result<(), Status> {
    let mut transaction = Transaction::new(write.env.now(), Vec::new());
    owners::orphan_dependents(write.state(), owner, &mut transaction);
    let is_part = |key: Key| matches!(key, Key::Resource(key) if matches!(key.kind, Kind::Frontend | Kind::Route));
    transaction
        .ops
        .retain(|op| !matches!(op, Op::Put(object) if is_part(object.key())));
    write.add(transaction)
}

/// Returns the entry of an object that is found by its name, whether it is stored or not.
pub(crate) fn entry(resource: &ResourceType, key: ObjectKey) -> Entry {
    let source = Key::Resource(key_of(resource, &key));
    Entry { key, source }
}

/// Returns the resource that an entry is rendered from.
pub(crate) fn source<'a>(state: &'a State, entry: &Entry) -> Option<&'a Resource> {
    let Key::Resource(key) = &entry.source else { return None };
    state.resource(key)
}

/// Returns an object without its status, which is computed and cannot be written.
pub(crate) fn without_status(resource: &ResourceType, subresource: &str, new: &Value) -> Result<Value, Status> {
    if subresource == "status" {
        let why = "Gantry computes its status, which cannot be written";
        return Err(Status::forbidden(resource, new.text("metadata.name"), why));
    }
    let mut stored = new.clone();
    stored.remove_at("status");
    Ok(stored)
}

/// Removes an annotation of an object.
pub(crate) fn remove_annotation(object: &mut Value, key: &str) {
    let mut annotations = object.string_map("metadata.annotations");
    annotations.remove(key);
    object.set_or_omit("metadata.annotations", from_string_map(&annotations));
}
