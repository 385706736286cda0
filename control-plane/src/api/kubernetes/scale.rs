//! The `scale` subresource: a view of the replica counts of an object.

use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use serde_json::{Value, json};

use super::response::unserved_type;

pub const API_VERSION: &str = "autoscaling/v1";
pub const KIND: &str = "Scale";

/// Returns the schema of a scale.
pub fn schemas() -> Schemas {
    Schemas::of_kind(API_VERSION, KIND).expect("the kind is built in")
}

/// Returns the scale of an object.
pub fn of(resource: &ResourceType, object: &Value) -> Value {
    let mut scale = json!({"kind": KIND, "apiVersion": API_VERSION, "metadata": {}, "spec": {}});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        scale
            .at_mut("metadata")
            .set_or_omit(field, object.at("metadata").at(field).clone());
    }
    let count = |path: &str| object.integer(path).unwrap_or(0);
    scale.set_or_omit("spec.replicas", count(replicas_path(resource)));
    scale.set(
        "status.replicas",
        count(path(resource, "statusReplicasPath").unwrap_or("status.replicas")),
    );
    let selector = match resource.built_in_kind() {
        KubeKind::Other => path(resource, "labelSelectorPath").map(|path| object.text(path).to_string()),
        KubeKind::ReplicationController => {
            Some(LabelSelector::from_map(&object.string_map("spec.selector")).to_string())
        }
        _ => LabelSelector::from_json(object.at("spec.selector"))
            .ok()
            .map(|selector| selector.to_string()),
    };
    scale.set_or_omit("status.selector", selector.unwrap_or_default());
    scale
}

/// Returns the object with the replica count, name and preconditions of a scale.
pub fn apply(resource: &ResourceType, object: &Value, scale: &Value) -> Result<Value, Status> {
    let replicas = scale.integer("spec.replicas").unwrap_or(0);
    if replicas < 0 {
        let cause = FieldError::invalid("spec.replicas", &replicas.into(), "must be greater than or equal to 0");
        return Err(Status::invalid(
            &unserved_type("autoscaling", KIND),
            scale.text("metadata.name"),
            &[cause],
        ));
    }
    let mut scaled = object.clone();
    scaled.set(replicas_path(resource), replicas);
    for field in ["name", "namespace", "uid", "resourceVersion"] {
        scaled
            .at_mut("metadata")
            .set_or_omit(field, scale.at("metadata").at(field).clone());
    }
    Ok(scaled)
}

/// Returns the path of the desired replica count.
pub fn replicas_path(resource: &ResourceType) -> &str {
    path(resource, "specReplicasPath").unwrap_or("spec.replicas")
}

/// Returns a path that the definition of a custom type declares. The limit on its length bounds the depth of a scaled object.
fn path<'a>(resource: &'a ResourceType, field: &str) -> Option<&'a str> {
    let mut versions = resource.definition.as_deref()?.items("spec.versions").iter();
    let version = versions.find(|version| version.text("name") == resource.version)?;
    let path = version.at("subresources.scale").at(field).as_str()?;
    (path.matches('.').count() <= 32).then(|| path.trim_start_matches('.'))
}
