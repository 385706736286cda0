//! Converts between the metadata of an object and that of a resource.
//!
//! Annotations stay in the document, because the last applied configuration of a secret contains its values, and the native API shows
//! annotations to callers who may not read those.

use gantry_auth::verb::DELETE;
use gantry_kube_objects::json::{format_time, from_string_map};
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status, managed};
use gantry_model::resource::{Kind, ObjectMeta, OwnerKind, OwnerReference, Resource, Spec};
use gantry_model::{Name, NodeId, ServiceId, Uid};
use gantry_state::State;
use serde_json::{Map, Value, json};

use crate::{Write, uid};

/// The fields that a resource holds itself, or that are derived from it.
const NATIVE_FIELDS: [&str; 9] = [
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "labels",
    "finalizers",
];

/// The field of a document's metadata that lists the uids of the owners that the garbage collector does not know.
const UNTRACKED: &str = "untrackedOwners";

/// Returns the metadata of an object. `submitted` is that of its document, or null.
#[must_use]
pub fn render_metadata(native: &ObjectMeta, mut submitted: Value) -> Value {
    let mut metadata = Value::Object(Map::with_capacity(NATIVE_FIELDS.len()));
    metadata.set("name", native.name.as_str());
    metadata.set_or_omit("namespace", native.namespace.as_ref().map_or("", Name::as_str));
    metadata.set("uid", uid::format(native.uid));
    metadata.set("creationTimestamp", format_time(native.created_at.0));
    if let Some(deleted_at) = native.deleted_at {
        metadata.set("deletionTimestamp", format_time(deleted_at.0));
        metadata.set("deletionGracePeriodSeconds", 0);
        shift_generation(&mut submitted, 1);
    }
    metadata.set_or_omit("labels", from_string_map(&native.labels));
    metadata.set_or_omit("finalizers", native.finalizers.clone());
    for (key, value) in &native.annotations {
        let annotations = submitted.at_mut("annotations");
        if annotations.is_null() || annotations.is_object() {
            annotations[key] = value.as_str().into();
        }
    }
    // The collector removes owners that are gone, and so does orphaning.
    let untracked = submitted.remove_at(UNTRACKED).unwrap_or_default();
    if let Some(Value::Array(listed)) = submitted.remove_at("ownerReferences") {
        let mut owners = listed.clone();
        owners.retain(|owner| {
            let parsed = uid::parse(owner.text("uid"));
            native.owners.iter().any(|tracked| Some(tracked.uid) == parsed)
                || untracked.items("").contains(owner.at("uid"))
        });
        if owners.len() < listed.len() {
            let mut object = json!({"metadata": submitted.take()});
            object.set_or_omit("metadata.ownerReferences", owners.clone());
            // All types have the same metadata.
            let schemas = Schemas::of(ResourceType::named(KubeKind::ConfigMap));
            managed::release_removed(
                schemas.root(),
                &json!({"metadata": {"ownerReferences": listed}}),
                &mut object,
            );
            submitted = object["metadata"].take();
        }
        metadata.set_or_omit("ownerReferences", owners);
    }
    if let (Value::Object(all), Value::Object(rest)) = (&mut metadata, submitted) {
        for (key, value) in rest {
            all.entry(key).or_insert(value);
        }
    }
    metadata
}

/// Returns whether a resource may have an owner that the native garbage collector does not know, without parsing its document.
pub(crate) fn has_untracked_owners(stored: &Resource) -> bool {
    let text = match &stored.spec {
        Spec::Generic(generic) => &generic.body,
        _ => &stored.metadata.document,
    };
    std::str::from_utf8(&text.0).is_ok_and(|text| text.contains(UNTRACKED))
}

/// The start of a deletion counts as a generation, because many controllers ignore other updates. The document does not include it.
pub(crate) fn shift_generation(metadata: &mut Value, by: i64) {
    if let Some(generation) = metadata.integer("generation") {
        metadata.set("generation", generation.saturating_add(by));
    }
}

/// Returns whether the start of a deletion sets the grace period and counts as a generation. Kubernetes deletes two kinds in another way.
pub(super) fn has_grace_period(resource: &ResourceType) -> bool {
    !matches!(
        resource.built_in_kind(),
        KubeKind::Namespace | KubeKind::CustomResourceDefinition
    )
}

/// Returns the reference of a view to the object that controls it.
#[must_use]
pub fn owner_reference(kind: KubeKind, name: &str, uid: &str) -> Value {
    let api_version = ResourceType::named(kind).api_version();
    json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true})
}

/// Moves the metadata that a resource has fields for out of a document.
pub(super) fn extract(
    write: &mut Write<'_>,
    resource: &ResourceType,
    document: &mut Value,
    existing: Option<&Resource>,
) -> Result<ObjectMeta, Status> {
    // The collector deletes the claim of an ephemeral volume with its pod.
    let is_ephemeral = resource.built_in_kind() == KubeKind::PersistentVolumeClaim && document.has("settings.replica");
    let metadata = document.at_mut("metadata");
    let invalid = |field: &str, error: &dyn std::fmt::Display| {
        let cause = FieldError::invalid(format!("metadata.{field}"), metadata.at(field), error);
        Status::invalid(resource, metadata.text("name"), &[cause])
    };
    let name = super::native_name(resource, metadata.text("name"))?;
    let namespace = resource.is_namespaced.then(|| Name::new(metadata.text("namespace")));
    let namespace = namespace.transpose().map_err(|error| invalid("namespace", &error))?;
    let mut native = ObjectMeta::new(namespace, name);
    native.uid = uid::parse(metadata.text("uid")).unwrap_or(Uid(0));
    native.labels = metadata.string_map("labels");
    native.finalizers = metadata.strings("finalizers");
    let mut annotations = metadata.string_map("annotations");
    for (key, _) in existing.iter().flat_map(|existing| &existing.metadata.annotations) {
        native.annotations.extend(annotations.remove_entry(key));
    }
    metadata.set_or_omit("annotations", from_string_map(&annotations));
    let mut untracked = Vec::new();
    for owner in metadata.items("ownerReferences") {
        let tracked = track_owner(write.state(), native.namespace.as_ref(), owner);
        match tracked.filter(|tracked| may_own(super::kind_of(resource), &tracked.kind)) {
            Some(tracked) => native.owners.push(tracked),
            None => {
                let kind = owner.text("kind");
                let name = owner.text("name");
                let is_grant = matches!(super::kind_of(resource), Kind::Role | Kind::RoleBinding);
                if is_grant || !(is_ephemeral || super::is_aggregated(write.state(), owner)) {
                    write.warn(format!(
                        "metadata.ownerReferences: this object is not deleted with {kind} {name:?}, which cannot own it in Gantry"
                    ));
                }
                untracked.push(owner.at("uid").clone());
            }
        }
    }
    // The collector of aggregated API servers also follows untracked owners.
    let gains_owner = |old: &Resource| {
        let gains_untracked = || {
            let known = super::value_of(resource, old);
            let mut owners = metadata.items("ownerReferences").iter();
            owners.any(|owner| !known.items("metadata.ownerReferences").contains(owner))
        };
        native.owners.iter().any(|owner| !old.metadata.owners.contains(owner))
            || (!untracked.is_empty() && gains_untracked())
    };
    if existing.is_some_and(gains_owner) {
        check_deletable(write, resource, metadata)?;
    }
    metadata.set_or_omit(UNTRACKED, untracked);
    if existing.is_some_and(|old| old.metadata.deleted_at.is_some()) && has_grace_period(resource) {
        shift_generation(metadata, -1);
    }
    for field in NATIVE_FIELDS {
        metadata.remove_at(field);
    }
    Ok(native)
}

/// The garbage collector deletes an object with its owners, so adding one needs the permission to delete it.
fn check_deletable(write: &Write<'_>, resource: &ResourceType, metadata: &Value) -> Result<(), Status> {
    let name = metadata.text("name");
    let plural = (resource.group.as_str(), resource.plural.as_str());
    if write.allows(DELETE, plural, metadata.text("namespace"), name) {
        return Ok(());
    }
    let why = "cannot set an ownerRef on a resource you can't delete";
    Err(Status::forbidden(resource, name, why))
}

/// Only a grant can own a grant, so that no editor can delay its revocation.
fn may_own(dependent: Kind, owner: &OwnerKind) -> bool {
    let is_grant = |kind| matches!(kind, Kind::Role | Kind::RoleBinding);
    !is_grant(dependent) || matches!(owner, OwnerKind::Resource(kind) if is_grant(*kind))
}

/// Returns the native form of an owner reference; `None` if the owner is a view, in another namespace or from another cluster.
pub(crate) fn track_owner(state: &State, namespace: Option<&Name>, owner: &Value) -> Option<OwnerReference> {
    let uid = uid::parse(owner.text("uid"))?;
    let name = Name::long(owner.text("name")).ok()?;
    let reference = |kind, name| Some(OwnerReference { kind, name, uid });
    if let Some(service) = state.service(ServiceId(uid.0)) {
        let is_visible = Some(&service.namespace) == namespace;
        return is_visible.then(|| service.owner_reference());
    }
    if state.node(NodeId(uid.0)).is_some() {
        return reference(OwnerKind::Node, name);
    }
    // The kind of an owner that is gone no longer matters. The view of a revision exists without being stored.
    if !state.has_uid(uid) {
        let provided = uid::of_provided(namespace.map_or("", Name::as_str), name.as_str());
        let may_be_view = matches!(owner.kind(), KubeKind::ReplicaSet | KubeKind::ControllerRevision)
            || owner.text("uid") == provided;
        return reference(OwnerKind::Service, name).filter(|_| !may_be_view);
    }
    let namespaces = [namespace.map_or("", Name::as_str), ""];
    let kinds = [
        Kind::Generic,
        Kind::Config,
        Kind::Secret,
        Kind::Namespace,
        Kind::Role,
        Kind::RoleBinding,
    ];
    let scopes = kinds
        .into_iter()
        .flat_map(|kind| namespaces.map(|namespace| (kind, namespace)));
    let mut visible = scopes.flat_map(|(kind, namespace)| state.resources_in(kind, namespace));
    visible
        .find(|resource| resource.metadata.uid == uid)
        .map(super::as_owner)
}
