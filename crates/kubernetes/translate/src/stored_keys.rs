//! The keys of the resources that store Kubernetes objects, whose names allow more characters than native ones.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use gantry_kube_objects::{FieldError, KubeKind, ResourceType, Status};
use gantry_model::Name;
use gantry_model::resource::{GenericType, Kind, ResourceKey};
use serde_json::json;

use crate::ObjectKey;

/// Returns the kind of the resources that store objects of a type.
#[must_use]
pub fn kind_of(resource: &ResourceType) -> Kind {
    match resource.built_in_kind() {
        KubeKind::ConfigMap => Kind::Config,
        KubeKind::Secret => Kind::Secret,
        KubeKind::Namespace => Kind::Namespace,
        KubeKind::Role | KubeKind::ClusterRole => Kind::Role,
        KubeKind::RoleBinding | KubeKind::ClusterRoleBinding => Kind::RoleBinding,
        _ => Kind::Generic,
    }
}

/// Returns the key of the resource that stores an object.
#[must_use]
pub fn key_of(resource: &ResourceType, key: &ObjectKey) -> ResourceKey {
    let kind = kind_of(resource);
    let generic_type = (kind == Kind::Generic).then(|| generic_type(resource));
    ResourceKey::new(kind, &key.namespace, &escape(resource, &key.name)).with_type(generic_type)
}

/// The names that can be stored.
pub(crate) const NAME_RULE: &str =
    "must have up to 253 letters, digits, '.', '-' or '_', or up to 187 bytes with other characters";

/// The names of roles, bindings and IP addresses often contain colons, which a native name cannot.
const ESCAPED_COLON: &str = "__";

/// Starts the native form of any other name that is not a native one. The name follows in base64.
const ENCODED: &str = "0_.";

fn allows_colons(resource: &ResourceType) -> bool {
    matches!(kind_of(resource), Kind::Role | Kind::RoleBinding) || resource.built_in_kind() == KubeKind::IPAddress
}

/// Returns whether Kubernetes allows any segment of a path as a name.
fn allows_any_name(resource: &ResourceType) -> bool {
    allows_colons(resource)
        || matches!(
            resource.built_in_kind(),
            KubeKind::CertificateSigningRequest | KubeKind::Event | KubeKind::PodDisruptionBudget
        )
}

fn escape(resource: &ResourceType, name: &str) -> String {
    let escaped = match allows_colons(resource) {
        true => name.replace(':', ESCAPED_COLON),
        false => name.to_string(),
    };
    let is_native = || Name::long(&escaped).is_ok() && with_colons(resource, &escaped) == name;
    if name.is_empty() || !allows_any_name(resource) || is_native() {
        return escaped;
    }
    format!("{ENCODED}{}", BASE64_URL_SAFE_NO_PAD.encode(name))
}

fn with_colons(resource: &ResourceType, name: &str) -> String {
    match allows_colons(resource) {
        true => name.replace(ESCAPED_COLON, ":"),
        false => name.to_string(),
    }
}

/// Returns the name of the object that a resource stores. No two native names have the same one.
pub(crate) fn shown_name(resource: &ResourceType, name: &str) -> String {
    let decode = |text: &str| String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let decoded = name
        .strip_prefix(ENCODED)
        .and_then(decode)
        .filter(|decoded| escape(resource, decoded) == name);
    decoded.unwrap_or_else(|| with_colons(resource, name))
}

/// Returns the name of the resource that stores an object.
pub(crate) fn native_name(resource: &ResourceType, name: &str) -> Result<Name, Status> {
    let native = Name::long(escape(resource, name)).ok();
    native
        .filter(|native| shown_name(resource, native.as_str()) == name)
        .ok_or_else(|| {
            let cause = FieldError::invalid("metadata.name", &json!(name), NAME_RULE);
            Status::invalid(resource, name, &[cause])
        })
}

/// Returns the type of the generic resources that store objects of a type. Both groups of events share one.
#[must_use]
pub fn generic_type(resource: &ResourceType) -> GenericType {
    let is_event = resource.built_in_kind() == KubeKind::Event;
    GenericType {
        group: if is_event { "" } else { resource.group.as_str() }.into(),
        kind: resource.plural.as_str().into(),
    }
}
