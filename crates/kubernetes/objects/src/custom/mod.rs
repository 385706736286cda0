//! CustomResourceDefinitions and the validation of custom resources. Pruning and defaults are in `normalize`.

mod budget;
mod cel;
pub mod conversion;
mod definition;
mod formats;
mod rules;
mod structural;
mod values;
mod versions;

use std::sync::Arc;

use serde_json::Value;

pub(crate) use self::budget::Budget;
pub use self::cel::{AccessCheck, ExpressionError};
pub(crate) use self::cel::{Scope, Type, check_condition, check_result, check_types};
pub(crate) use definition::default_definition;
pub use definition::{name_conflicts, prepare_definition};
pub use versions::Versions;

use crate::kind::KubeKind;
use crate::normalize::normalize;
use crate::schema::{Schema, compile, version_of};
use crate::types::Access;
use crate::{FieldError, Json, ResourceType};

/// Returns the versions that a definition serves, the storage version first.
#[must_use]
pub fn types_of(definition: &Arc<Value>) -> Vec<ResourceType> {
    let spec = definition.at("spec");
    let mut versions: Vec<_> = spec
        .items("versions")
        .iter()
        .filter(|version| version.is_true("served"))
        .collect();
    versions.sort_by_key(|version| !version.is_true("storage"));
    let resource = |version: &Value| {
        let subresources = ["status", "scale"]
            .into_iter()
            .filter(|name| version.at("subresources").has(name));
        ResourceType {
            group: spec.text("group").into(),
            version: version.text("name").into(),
            kind: spec.text("names.kind").into(),
            plural: spec.text("names.plural").into(),
            is_namespaced: spec.text("scope") == "Namespaced",
            access: Access::ReadWrite,
            short_names: spec.strings("names.shortNames"),
            categories: spec.strings("names.categories"),
            subresources: subresources.map(String::from).collect(),
            definition: Some(Arc::clone(definition)),
        }
    };
    versions.into_iter().map(resource).collect()
}

/// Returns the warning for every request to a deprecated type, or to a deprecated version of a custom resource.
#[must_use]
pub fn deprecation(resource: &ResourceType) -> Option<String> {
    match resource.built_in_kind() {
        KubeKind::ComponentStatus => return Some("v1 ComponentStatus is deprecated in v1.19+".into()),
        KubeKind::Endpoints => {
            return Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice".into());
        }
        _ => {}
    }
    let version = version_of(resource.definition.as_deref()?, &resource.version);
    version
        .is_true("deprecated")
        .then(|| match version.text("deprecationWarning") {
            "" => format!("{} {} is deprecated", resource.api_version(), resource.kind),
            text => text.to_string(),
        })
}

/// Returns the status of a new custom resource: the schema's default, with the defaults of its fields.
pub(crate) fn default_status(resource: &ResourceType) -> Option<Value> {
    let version = version_of(resource.definition.as_deref()?, &resource.version);
    let schema = version.at("schema.openAPIV3Schema.properties.status");
    let mut status = schema.get("default")?.clone();
    // A definition is accepted only if this succeeds for each of its defaults.
    normalize(Schema(&compile(schema, false)), &mut status).ok()?;
    Some(status)
}

/// Validates a normalized custom resource against its schema and its rules. A value that an update leaves unchanged is accepted
/// even if the schema no longer allows it. The cost is bounded: an object that exceeds the bound is invalid.
#[must_use]
pub fn validate(resource: &ResourceType, old: Option<&Value>, new: &Value) -> Vec<FieldError> {
    let Some(definition) = &resource.definition else {
        return Vec::new();
    };
    let version = version_of(definition, &resource.version);
    let mut errors = values::validate(
        version.at("schema.openAPIV3Schema"),
        "",
        old,
        new,
        &mut Budget::default(),
    );
    for key in ["specReplicasPath", "statusReplicasPath"] {
        let path = version.at("subresources.scale").text(key);
        let is_count = new
            .integer(path)
            .is_some_and(|count| (0..=i64::from(i32::MAX)).contains(&count));
        let parent = new.at(path.rsplit_once('.').unwrap_or_default().0);
        let is_unreachable = !parent.is_null() && !parent.is_object();
        if !path.is_empty() && ((new.has(path) && !is_count) || is_unreachable) {
            errors.push(FieldError::invalid(
                path,
                new.at(path),
                "should be a non-negative integer",
            ));
        }
    }
    errors
}

fn join(path: &str, name: &str) -> String {
    let separator = if path.is_empty() { "" } else { "." };
    format!("{path:.1024}{separator}{name:.256}")
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns the schema of a field or of a map's value, or null.
fn property<'a>(schema: &'a Value, name: &str) -> &'a Value {
    let values = schema
        .get("additionalProperties")
        .filter(|additional| additional.is_object());
    schema["properties"].get(name).or(values).unwrap_or(&Value::Null)
}
