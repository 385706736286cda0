//! The writes of Endpoints and EndpointSlices whose content is computed.
//!
//! Kubernetes accepts these writes, and its controllers then restore the content. Here a document with the name of the view keeps only
//! the metadata, and a deletion replaces that document with a new one.

use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::policy::is_terminating;
use gantry_state::State;
use serde_json::{Value, json};

use super::entry;
use crate::{DeleteOptions, Object, ObjectKey, Write, document, uid};

/// The fields that are computed.
pub(super) const CONTENT: [&str; 3] = ["subsets", "endpoints", "ports"];

/// The field of a document with the uid that its view had before the document existed.
const VIEW_UID: &str = "viewUid";

/// Renders a stored object, which may have outlived its view.
pub(super) fn render_stored(state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
    let mut object = document::render(state, resource, &entry(resource, key.clone()))?;
    if let Some(uid) = object.value.remove_at(VIEW_UID) {
        object.value.set("metadata.uid", uid);
    }
    Some(object)
}

/// Stores an object without changing the uid that clients have seen.
pub(super) fn store(write: &mut Write<'_>, resource: &ResourceType, mut object: Value) -> Result<(), Status> {
    if uid::parse(object.text("metadata.uid")).is_none() {
        object.set(VIEW_UID, object.at("metadata.uid").clone());
    }
    document::put(write, resource, &object)
}

/// Returns a view with the metadata that clients have written.
pub(super) fn add_to(state: &State, resource: &ResourceType, mut view: Object) -> Object {
    let Some(mut stored) = render_stored(state, resource, &ObjectKey::of(&view.value)) else {
        return view;
    };
    let mut labels = stored.value.string_map("metadata.labels");
    labels.extend(view.value.string_map("metadata.labels"));
    let mut metadata = stored.value.at_mut("metadata").take();
    metadata.set_or_omit("labels", from_string_map(&labels));
    metadata.set("creationTimestamp", view.value.at("metadata.creationTimestamp").clone());
    view.value.set("metadata", metadata);
    view.version = view.version.max(stored.version);
    view.written = view.written.max(stored.written);
    view
}

/// Stores the metadata of `new` that `view` does not compute.
pub(super) fn put(write: &mut Write<'_>, resource: &ResourceType, view: &Value, new: &Value) -> Result<(), Status> {
    let mut object = new.clone();
    for field in CONTENT {
        object.remove_at(field);
    }
    let computed = view.string_map("metadata.labels");
    let mut labels = object.string_map("metadata.labels");
    labels.retain(|key, _| !computed.contains_key(key));
    object.set_or_omit("metadata.labels", from_string_map(&labels));
    // The document is deleted with the owner of the view.
    if view.has("metadata.ownerReferences") {
        object.set("metadata.ownerReferences", view.at("metadata.ownerReferences").clone());
    }
    store(write, resource, object)
}

/// Deletes the metadata of a view of `service`, and gives the view a new uid unless it is about to end.
pub(super) fn delete(
    write: &mut Write<'_>,
    resource: &ResourceType,
    service: &ObjectKey,
    view: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let key = ObjectKey::of(view);
    if document::stored(write.state(), resource, &key).is_some() {
        document::delete(write, resource, view, options)?;
    }
    let state = write.state();
    let is_deleting = |kind: KubeKind| {
        let stored = document::stored(state, ResourceType::named(kind), service);
        stored.is_some_and(|stored| stored.metadata.deleted_at.is_some())
    };
    let is_ending =
        is_deleting(KubeKind::Service) || is_deleting(KubeKind::Endpoints) || is_terminating(state, &key.namespace);
    if is_ending || document::stored(state, resource, &key).is_some() {
        return Ok(());
    }
    let mut successor = view.clone();
    let metadata = json!({"name": key.name, "namespace": key.namespace, "uid": uid::generate(write.env)});
    successor.set("metadata", metadata);
    put(write, resource, view, &successor)
}
