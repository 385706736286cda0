//! Limits the lists of an object before it is translated, since a translation may compare each item with the others.

use std::collections::BTreeMap;

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::limits::{CONTAINERS_MAX, ITEMS_MAX};
use serde_json::Value;

/// The kinds whose `spec` is translated.
const KINDS: [KubeKind; 11] = [
    KubeKind::CronJob,
    KubeKind::DaemonSet,
    KubeKind::Deployment,
    KubeKind::Ingress,
    KubeKind::Job,
    KubeKind::NetworkPolicy,
    KubeKind::Pod,
    KubeKind::ReplicaSet,
    KubeKind::ReplicationController,
    KubeKind::Service,
    KubeKind::StatefulSet,
];

/// Returns the maximum number of items in all lists of one name together. `docs/reference/kubernetes/api.md` has these figures.
fn items_max(list: &str) -> usize {
    match list {
        "containers" | "initContainers" => CONTAINERS_MAX,
        "volumes" | "volumeClaimTemplates" | "options" => 256,
        "volumeMounts" | "rules" | "paths" | "tls" | "hosts" => 1024,
        "ports" | "items" | "sources" => 4096,
        _ => ITEMS_MAX,
    }
}

/// Fails with 422 if a new or changed `spec` has too many items of one kind.
pub(crate) fn check(resource: &ResourceType, old: Option<&Value>, new: &Value) -> Result<(), Status> {
    let spec = new.at("spec");
    if !KINDS.contains(&resource.built_in_kind()) || old.is_some_and(|old| old.at("spec") == spec) {
        return Ok(());
    }
    let Some((list, count)) = count(spec).into_iter().find(|(list, count)| *count > items_max(list)) else {
        return Ok(());
    };
    let detail = format!("has {count} items in {list}, and the limit is {}", items_max(list));
    let error = FieldError::new("spec", "FieldValueTooMany", "Too many", detail);
    Err(Status::invalid(resource, new.text("metadata.name"), &[error]))
}

/// Returns the number of items of the lists and the `matchLabels` at any depth, by the name of their field.
pub(crate) fn count(root: &Value) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    let mut pending = vec![("", root)];
    while let Some((name, value)) = pending.pop() {
        match value {
            Value::Array(items) => {
                *counts.entry(name).or_default() += items.len();
                pending.extend(items.iter().map(|item| (name, item)));
            }
            Value::Object(labels) if name == "matchLabels" => *counts.entry(name).or_default() += labels.len(),
            Value::Object(fields) => pending.extend(fields.iter().map(|(key, field)| (key.as_str(), field))),
            _ => {}
        }
    }
    counts
}
