//! Defaults, validation and status of a CustomResourceDefinition.
//!
//! A definition is established by the write that stores it, so names that are in use are an error and not a condition.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::budget::{Budget, Exhausted};
use super::{conversion, join, property, structural};
use crate::json::format_time;
use crate::syntax::{is_identifier, is_subdomain};
use crate::{FieldError, Json, ResourceType};

/// Type, reason and message of the conditions of an accepted definition.
const CONDITIONS: [[&str; 3]; 2] = [
    ["NamesAccepted", "NoConflicts", "no conflicts found"],
    [
        "Established",
        "InitialNamesAccepted",
        "the initial names have been accepted",
    ],
];
const NOT_A_LABEL: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic \
    character, and end with an alphanumeric character";

/// Sets the defaults and the status of a normalized definition, and validates it.
pub fn prepare_definition(old: Option<&Value>, new: &mut Value, now_ms: u64) -> Vec<FieldError> {
    default_definition(new);
    set_status(old, new, now_ms);
    let mut errors = [
        check_group(new, old.is_none()),
        check_names(new),
        check_versions(new),
        check_conversion(new),
    ]
    .concat();
    for path in ["spec.group", "spec.scope", "spec.names.kind", "spec.names.plural"] {
        if old.is_some_and(|old| old.at(path) != new.at(path)) {
            errors.push(FieldError::invalid(path, new.at(path), "field is immutable"));
        }
    }
    if old.is_none_or(|old| old.at("spec.versions") != new.at("spec.versions")) {
        errors.extend(check_schemas(new.items("spec.versions")));
    }
    errors
}

/// Fills in the defaults of a definition.
pub(crate) fn default_definition(new: &mut Value) {
    let kind = new.text("spec.names.kind").to_string();
    if !kind.is_empty() {
        new.set_default("spec.names.singular", kind.to_lowercase());
        new.set_default("spec.names.listKind", format!("{kind}List"));
    }
    new.set_default("spec.conversion.strategy", "None");
    if let Some(service) = new.existing_mut("spec.conversion.webhook.clientConfig.service") {
        service.set_default("port", 443);
    }
}

/// Returns an error for each name of `new` that another definition of its group uses.
pub fn name_conflicts<'a>(new: &Value, others: impl Iterator<Item = &'a Value>) -> Vec<FieldError> {
    let names = |definition: &Value| -> BTreeSet<String> {
        let names = definition.at("spec.names");
        let single = ["plural", "singular", "kind", "listKind"].map(|key| names.text(key).to_string());
        single.into_iter().chain(names.strings("shortNames")).collect()
    };
    let wanted = names(new);
    let mut errors = Vec::new();
    for other in others.filter(|other| {
        other.at("spec.group") == new.at("spec.group") && other.at("metadata.name") != new.at("metadata.name")
    }) {
        if let Some(name) = names(other).intersection(&wanted).next() {
            let detail = format!("is already in use by {}", other.text("metadata.name"));
            errors.push(FieldError::invalid("spec.names", &name.as_str().into(), detail));
        }
    }
    errors
}

fn set_status(old: Option<&Value>, new: &mut Value, now_ms: u64) {
    let mut conditions = old.map_or(&[][..], |_| new.items("status.conditions")).to_vec();
    for [kind, reason, message] in CONDITIONS {
        if !conditions.iter().any(|condition| condition["type"] == kind) {
            conditions.push(json!({"type": kind, "status": "True", "lastTransitionTime": format_time(now_ms), "reason": reason, "message": message}));
        }
    }
    // A client removes a stored version through the status subresource once it has migrated the objects.
    let mut stored = old.map(|_| new.strings("status.storedVersions")).unwrap_or_default();
    let storage = new
        .items("spec.versions")
        .iter()
        .find(|version| version.is_true("storage"));
    let storage = storage.map(|version| version.text("name").to_string());
    stored.extend(storage.filter(|name| !stored.contains(name)));
    let status = json!({"conditions": conditions, "acceptedNames": new.at("spec.names"), "storedVersions": stored});
    new.set("status", status);
}

fn check_group(definition: &Value, is_new: bool) -> Vec<FieldError> {
    let invalid = |path: &str, detail: &str| FieldError::invalid(path, definition.at(path), detail);
    let group = definition.text("spec.group");
    let mut errors = Vec::new();
    if is_new && definition.text("metadata.name") != format!("{}.{group}", definition.text("spec.names.plural")) {
        errors.push(invalid("metadata.name", "must be spec.names.plural+\".\"+spec.group"));
    }
    if group.is_empty() {
        errors.push(FieldError::required("spec.group", ""));
    } else if !is_subdomain(group) || !group.contains('.') {
        errors.push(invalid("spec.group", "should be a domain with at least one dot"));
    } else if ResourceType::built_in()
        .iter()
        .any(|built_in| built_in.qualified_plural() == definition.text("metadata.name"))
    {
        errors.push(invalid("metadata.name", "is the name of a built-in resource"));
    }
    let is_protected = [".k8s.io", ".kubernetes.io"]
        .iter()
        .any(|domain| format!(".{group}").ends_with(domain));
    if is_protected && definition.at("metadata.annotations")["api-approved.kubernetes.io"].is_null() {
        let detail = "protected groups must have approval annotation \"api-approved.kubernetes.io\"";
        errors.push(FieldError::required(
            "metadata.annotations[api-approved.kubernetes.io]",
            detail,
        ));
    }
    match definition.text("spec.scope") {
        "Cluster" | "Namespaced" => {}
        "" => errors.push(FieldError::required("spec.scope", "")),
        _ => errors.push(FieldError::unsupported(
            "spec.scope",
            definition.at("spec.scope"),
            &["Cluster", "Namespaced"],
        )),
    }
    if definition.is_true("spec.preserveUnknownFields") {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(invalid("spec.preserveUnknownFields", detail));
    }
    errors
}

fn check_names(definition: &Value) -> Vec<FieldError> {
    let names = definition.at("spec.names");
    let mut errors = Vec::new();
    for key in ["plural", "singular", "kind", "listKind"] {
        let name = if matches!(key, "kind" | "listKind") {
            names.text(key).to_ascii_lowercase()
        } else {
            names.text(key).into()
        };
        if name.is_empty() {
            errors.push(FieldError::required(join("spec.names", key), ""));
        } else if !is_identifier(&name) {
            errors.push(FieldError::invalid(join("spec.names", key), &names[key], NOT_A_LABEL));
        }
    }
    for key in ["shortNames", "categories"] {
        let invalid = names
            .items(key)
            .iter()
            .enumerate()
            .filter(|(_, name)| !is_identifier(name.text("")));
        errors.extend(
            invalid.map(|(index, name)| FieldError::invalid(format!("spec.names.{key}[{index}]"), name, NOT_A_LABEL)),
        );
    }
    if names.has("listKind") && names["kind"] == names["listKind"] {
        errors.push(FieldError::invalid(
            "spec.names.listKind",
            &names["kind"],
            "kind and listKind may not be the same",
        ));
    }
    errors
}

fn check_versions(definition: &Value) -> Vec<FieldError> {
    let versions = definition.items("spec.versions");
    let mut errors = Vec::new();
    let names: BTreeSet<&str> = versions.iter().map(|version| version.text("name")).collect();
    let invalid = |detail| FieldError::invalid("spec.versions", &names.iter().copied().collect(), detail);
    errors.extend((names.len() != versions.len()).then(|| invalid("must contain unique version names")));
    let storage_count = versions.iter().filter(|version| version.is_true("storage")).count();
    if storage_count != 1 {
        errors.push(invalid("must have exactly one version marked as storage version"));
    }
    let stored = definition.at("status.storedVersions");
    if storage_count > 1 || stored.items("").is_empty() {
        errors.push(FieldError::invalid(
            "status.storedVersions",
            stored,
            "must have the storage version",
        ));
    }
    for (index, name) in definition.items("status.storedVersions").iter().enumerate() {
        if !names.contains(name.text("")) {
            let detail =
                "missing from spec.versions; it must remain there until it is removed from status.storedVersions";
            errors.push(FieldError::invalid(
                format!("status.storedVersions[{index}]"),
                name,
                detail,
            ));
        }
    }
    for (index, version) in versions.iter().enumerate() {
        if !is_identifier(version.text("name")) {
            let invalid = |path: &str| FieldError::invalid(path, &version["name"], NOT_A_LABEL);
            errors.push(invalid(&format!("spec.versions[{index}].name")));
            // kube-apiserver also has the first name in a field of its own.
            errors.extend((index == 0 && !version.text("name").is_empty()).then(|| invalid("spec.version")));
        }
        let path = shared_path(versions, index, "subresources", "subresources");
        errors.extend(check_scale(version.at("subresources.scale"), &join(&path, "scale")));
        let path = shared_path(versions, index, "additionalPrinterColumns", "additionalPrinterColumns");
        let columns = version.items("additionalPrinterColumns").iter().enumerate();
        errors.extend(columns.flat_map(|(index, column)| check_column(column, &format!("{path}[{index}]"))));
        errors.extend(check_selectable(version, index));
    }
    errors
}

/// Returns the path of a version's field as kube-apiserver reports it: directly under `spec` if there is only one version.
fn shared_path(versions: &[Value], index: usize, key: &str, shared: &str) -> String {
    if versions.len() == 1 {
        join("spec", shared)
    } else {
        format!("spec.versions[{index}].{key}")
    }
}

fn check_scale(scale: &Value, path: &str) -> Vec<FieldError> {
    let paths: [(&str, &[&str]); 3] = [
        ("specReplicasPath", &[".spec."]),
        ("statusReplicasPath", &[".status."]),
        ("labelSelectorPath", &[".spec.", ".status."]),
    ];
    let check = |(key, roots): (&str, &[&str])| match scale[key].as_str()? {
        "" if key == "labelSelectorPath" => None,
        "" => Some(FieldError::required(join(path, key), "")),
        text if roots.iter().any(|root| text.starts_with(root)) && text.matches('.').count() <= 32 => None,
        _ => Some(FieldError::invalid(
            join(path, key),
            &scale[key],
            format!("should be a json path under {}", roots.join(" or ")),
        )),
    };
    paths.into_iter().filter_map(check).collect()
}

fn check_column(column: &Value, path: &str) -> Vec<FieldError> {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    let mut errors = Vec::from_iter(
        column
            .text("name")
            .is_empty()
            .then(|| FieldError::required(join(path, "name"), "")),
    );
    if !TYPES.contains(&column.text("type")) {
        errors.push(FieldError::invalid(
            join(path, "type"),
            &column["type"],
            format!("must be one of {}", TYPES.join(",")),
        ));
    }
    if !column.text("jsonPath").starts_with('.') {
        errors.push(FieldError::invalid(
            join(path, "JSONPath"),
            &column["jsonPath"],
            "must be a simple json path starting with .",
        ));
    }
    errors
}

fn check_selectable(version: &Value, index: usize) -> impl Iterator<Item = FieldError> {
    version
        .items("selectableFields")
        .iter()
        .enumerate()
        .filter_map(move |(position, field)| {
            let names = field.text("jsonPath").split('.').skip(1);
            let schema = names.fold(version.at("schema.openAPIV3Schema"), property);
            let path = format!("spec.versions[{index}].selectableFields[{position}].jsonPath");
            let detail = "must point to a field of type string, boolean or integer";
            (!matches!(schema.text("type"), "string" | "boolean" | "integer"))
                .then(|| FieldError::invalid(path, &field["jsonPath"], detail))
        })
}

fn check_conversion(definition: &Value) -> Vec<FieldError> {
    const PATH: &str = "spec.conversion.strategy";
    let webhook = definition.at("spec.conversion.webhook");
    match definition.text(PATH) {
        "Webhook" => check_conversion_webhook(webhook),
        "None" if webhook.has("clientConfig") => {
            let detail = "should not be set when strategy is not set to Webhook";
            vec![FieldError::forbidden("spec.conversion.webhookClientConfig", detail)]
        }
        "None" => Vec::new(),
        _ => vec![FieldError::unsupported(PATH, definition.at(PATH), &["None", "Webhook"])],
    }
}

/// The paths are those that kube-apiserver reports.
fn check_conversion_webhook(webhook: &Value) -> Vec<FieldError> {
    const CLIENT: &str = "spec.conversion.webhookClientConfig";
    let client = webhook.at("clientConfig");
    let mut errors = Vec::new();
    if client.has("url") == client.has("service") {
        errors.push(FieldError::required(
            CLIENT,
            "exactly one of url or service is required",
        ));
    } else if let Some(url) = client["url"].as_str() {
        let host = url.strip_prefix("https://").and_then(|rest| rest.split('/').next());
        if host.is_none_or(|host| host.is_empty() || host.contains('@')) || url.contains(['?', '#']) {
            let detail = "must be an https URL without user, query or fragment";
            errors.push(FieldError::invalid(join(CLIENT, "url"), &client["url"], detail));
        }
    } else {
        let missing = ["service.name", "service.namespace"]
            .into_iter()
            .filter(|path| client.text(path).is_empty());
        errors.extend(missing.map(|path| FieldError::required(join(CLIENT, path), "")));
        if client
            .integer("service.port")
            .is_none_or(|port| !(1..=65_535).contains(&port))
        {
            let detail = "must be between 1 and 65535, inclusive";
            errors.push(FieldError::invalid(
                join(CLIENT, "service.port"),
                client.at("service.port"),
                detail,
            ));
        }
    }
    if conversion::review_version(webhook).is_none() {
        errors.push(FieldError::invalid(
            "spec.conversion.conversionReviewVersions",
            &webhook["conversionReviewVersions"],
            "must include at least one of v1, v1beta1",
        ));
    }
    errors
}

fn check_schemas(versions: &[Value]) -> Vec<FieldError> {
    let mut budget = Budget::default();
    let mut errors = Vec::new();
    for (index, version) in versions.iter().enumerate() {
        let path = join(&shared_path(versions, index, "schema", "validation"), "openAPIV3Schema");
        match version.at("schema.openAPIV3Schema") {
            Value::Null => errors.push(FieldError::required(
                format!("spec.versions[{index}].schema.openAPIV3Schema"),
                "",
            )),
            schema => errors.extend(structural::check(schema, &path, &mut budget)),
        }
        if budget.is_exhausted() {
            return vec![FieldError::forbidden(path, Exhausted)];
        }
    }
    errors
}
