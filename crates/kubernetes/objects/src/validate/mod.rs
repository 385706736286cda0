//! Validation of objects, with the field paths and reasons of kube-apiserver. The messages are Gantry's.
//!
//! The checks of single fields are in the tables `*.txt`, as words that apply from left to right:
//!
//! | Word | Meaning |
//! |---|---|
//! | `required`, `present` | Neither missing nor empty; not missing. The other words are skipped if this fails. |
//! | `optional` | The other words are skipped if it is empty. |
//! | `always` | The other words apply to a missing field too. |
//! | `immutable` | An update must not change it. |
//! | `=A,B` | One of these strings. |
//! | `1..9`, `0..` | An integer in this inclusive range. |
//! | `unique:name` | The items of the list differ in this field, or as a whole if none is named. |
//! | `one:a,b` | Exactly one of these fields is set. |
//! | `Name` | The section of that name, and the code of that name in the modules. |
//! | other | A format of `formats::violation`. |

mod certificates;
mod field;
mod flow_control;
mod formats;
mod in_place;
mod network;
mod other;
mod placement;
mod pod;
mod schedule;
mod storage;
mod workloads;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::Value;

use self::field::Field;
use crate::kind::KubeKind;
use crate::rules::{self, Table};
use crate::types::Access;
use crate::{FieldError, Json, ResourceType, admission_policy, webhook};

/// Maximum total size of the keys and values of an object's annotations, in bytes.
const ANNOTATIONS_MAX: usize = 256 << 10;

static TABLE: LazyLock<Table<Vec<&str>>> = LazyLock::new(|| {
    let text = concat!(include_str!("pod.txt"), include_str!("kinds.txt"));
    rules::parse(text, |words| words.split(' ').collect())
});

/// Validates an object that has been defaulted and [prepared](crate::strategy::prepare). `old` is the stored object of an update.
///
/// Of custom resources and their definitions, only the metadata is validated.
#[must_use]
pub fn validate(resource: &ResourceType, subresource: &str, old: Option<&Value>, new: &Value) -> Vec<FieldError> {
    let errors = RefCell::default();
    let object = Field::root(old, new, &errors);
    let check_metadata = || {
        identity(resource, &object.get("metadata"));
        section("Metadata", &object.get("metadata"));
    };
    // kube-apiserver looks at the metadata of a core Event only if the rest is valid.
    let is_core_event = resource.built_in_kind() == KubeKind::Event && resource.group.is_empty();
    if resource.access != Access::Review && !is_core_event {
        check_metadata();
    }
    if matches!(resource.group.as_str(), "" | "apps" | "batch") {
        for finalizer in object.each("metadata.finalizers") {
            let is_standard = matches!(finalizer.text(""), "kubernetes" | "orphan" | "foregroundDeletion");
            let is_qualified = is_standard || finalizer.text("").contains('/');
            finalizer.invalid_if(!is_qualified, "must be a standard finalizer or have a domain prefix");
        }
    }
    match (resource.built_in_kind(), subresource) {
        (KubeKind::Other, _) => {}
        (KubeKind::CertificateSigningRequest, _) => certificates::check(&object),
        (_, "status") => section("Status", &object.get("status")),
        (KubeKind::Pod, "ephemeralcontainers") => in_place::ephemeral_containers(&object.get("spec")),
        (KubeKind::Pod, "resize") => in_place::resize(&object.get("spec")),
        (KubeKind::HorizontalPodAutoscaler, _) if resource.version == "v1" => {
            let stored = crate::convert::to_storage(resource, new.clone());
            section(&resource.kind, &Field::root(None, &stored, &errors));
        }
        (KubeKind::Event, _) if !resource.group.is_empty() => section("NewEvent", &object),
        (kind, _) => section(kind.as_str(), &object),
    }
    if is_core_event && object.error_count() == 0 {
        check_metadata();
    }
    let mut errors = errors.into_inner();
    if [webhook::MUTATING, webhook::VALIDATING].contains(&resource.built_in_kind()) {
        errors.extend(webhook::check_conditions(new));
    }
    if resource.built_in_kind() == admission_policy::POLICY && subresource.is_empty() {
        errors.extend(admission_policy::check_expressions(new));
    }
    errors
}

/// Checks the name, whose format depends on the type.
fn identity(resource: &ResourceType, metadata: &Field<'_>) {
    let format = match resource.built_in_kind() {
        KubeKind::Namespace | KubeKind::Service | KubeKind::StatefulSet => "label",
        KubeKind::APIService => "segment",
        KubeKind::IPAddress => "ip",
        KubeKind::Role
        | KubeKind::ClusterRole
        | KubeKind::RoleBinding
        | KubeKind::ClusterRoleBinding
        | KubeKind::PodDisruptionBudget => "segment",
        KubeKind::CertificateSigningRequest => "segment",
        KubeKind::Event if resource.group.is_empty() => "segment",
        _ => "subdomain",
    };
    let name = metadata.get("name");
    let prefix = metadata.get("generateName");
    if let Some(text) = prefix.value.as_str() {
        let completed = text.strip_suffix('-').map_or(text.into(), |start| format!("{start}a"));
        prefix.check_text(format, &completed);
    }
    match name.text("") {
        "" => name.required("name or generateName is required"),
        _ => name.check(format),
    }
}

fn section(name: &str, field: &Field<'_>) {
    for (path, words) in TABLE.get(name).into_iter().flatten() {
        visit(field, path, words);
    }
    let kind = KubeKind::from_name(name);
    match name {
        "Labels" => labels(field),
        "Annotations" => annotations(field),
        "Metadata" => metadata(field),
        "Requirement" => requirement(field),
        _ if kind != KubeKind::Other => check_kind(kind, field),
        _ => [
            pod::check,
            placement::check,
            workloads::check,
            network::check,
            storage::check,
            flow_control::check,
            other::check,
        ]
        .iter()
        .for_each(|check| check(name, field)),
    }
}

/// Runs the checks of a whole object that involve several fields.
fn check_kind(kind: KubeKind, field: &Field<'_>) {
    flow_control::check_kind(kind, field);
    network::check_kind(kind, field);
    other::check_kind(kind, field);
    pod::check_kind(kind, field);
    storage::check_kind(kind, field);
    workloads::check_kind(kind, field);
}

fn visit(field: &Field<'_>, path: &[Vec<&str>], words: &[&str]) {
    let Some((keys, rest)) = path.split_first() else {
        return apply(field, words);
    };
    let is_unconditional = matches!(words, ["immutable", ..])
        || (rest.is_empty() && matches!(words, ["required" | "present" | "always", ..]));
    for key in keys {
        if let Some(key) = key.strip_suffix("[]") {
            field.each(key).for_each(|item| visit(&item, rest, words));
        } else if is_unconditional || !field.value[key].is_null() {
            visit(&field.get(key), rest, words);
        }
    }
}

fn apply(field: &Field<'_>, words: &[&str]) {
    for word in words {
        match (*word, word.split_once([':', '='])) {
            ("required", _) if !field.is_object() && crate::json::is_empty(field) => return field.required(""),
            ("present", _) if field.is_null() => return field.required(""),
            ("optional", _) if crate::json::is_empty(field) => return,
            ("required" | "present" | "always" | "optional", _) => {}
            ("immutable", _) => field.immutable(),
            (_, Some(("unique", key))) => field.unique(key),
            (_, Some(("one", keys))) => field.exactly_one(&keys.split(',').collect::<Vec<_>>()),
            (_, Some((_, values))) => field.one_of(&values.split(',').collect::<Vec<_>>()),
            _ if word.starts_with(char::is_uppercase) => section(word, field),
            _ => field.check(word),
        }
    }
}

fn labels(labels: &Field<'_>) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        labels.check_text("qualified", key);
        labels.check_text("label-value", value.text(""));
    }
}

fn annotations(annotations: &Field<'_>) {
    let mut size = 0;
    for (key, value) in annotations.as_object().into_iter().flatten() {
        annotations.check_text("qualified", &key.to_lowercase());
        size += key.len() + value.text("").len();
    }
    if size > ANNOTATIONS_MAX {
        annotations.too_long(ANNOTATIONS_MAX);
    }
}

fn metadata(metadata: &Field<'_>) {
    let owners = metadata.get("ownerReferences");
    let finalizers = metadata.get("finalizers");
    for owner in owners.items("") {
        for key in ["apiVersion", "kind", "name", "uid"] {
            owners
                .get(key)
                .invalid_if(owner.text(key).is_empty(), "must not be empty");
        }
    }
    let controllers = owners.items("").iter().filter(|owner| owner.is_true("controller"));
    let controllers = controllers.map(|owner| owner.text("uid")).collect::<BTreeSet<_>>();
    owners.invalid_if(controllers.len() > 1, "only one reference may be the controller");
    let names: BTreeSet<String> = finalizers.strings("").into_iter().collect();
    names.iter().for_each(|name| finalizers.check_text("qualified", name));
    let is_ambiguous = names.contains("orphan") && names.contains("foregroundDeletion");
    finalizers.invalid_if(is_ambiguous, "orphan and foregroundDeletion exclude each other");
    if let Some(old) = metadata.old.filter(|old| old.has("deletionTimestamp"))
        && !names.is_subset(&old.strings("finalizers").into_iter().collect())
    {
        finalizers.forbidden("no new finalizers can be added if the object is being deleted");
    }
}

/// Checks an item of `matchExpressions`.
fn requirement(requirement: &Field<'_>) {
    let values = requirement.get("values");
    match (requirement.text("operator"), values.items("").len()) {
        ("In" | "NotIn", 0) => values.required("the operators In and NotIn need values"),
        ("Exists" | "DoesNotExist", 1..) => values.forbidden("the operators Exists and DoesNotExist take no values"),
        ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
        _ => requirement.get("operator").invalid("not a valid selector operator"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_format_in_the_tables_exists() {
        let keywords = ["required", "present", "always", "optional", "immutable"];
        let words = TABLE.values().flatten().flat_map(|(_, words)| words);
        let formats = words.filter(|word| !word.contains([':', '=']) && !word.starts_with(char::is_uppercase));
        for format in formats.filter(|word| !keywords.contains(word)) {
            assert_ne!(
                formats::violation(format, &Value::Null).as_deref(),
                Some(formats::UNKNOWN),
                "{format}"
            );
        }
    }
}
