//! Converts paths and schemas from OpenAPI v3 to v2.
//!
//! What v2 cannot express is left out, as kube-apiserver does, so that a client never rejects an object that the server accepts.

use serde_json::{Map, Value, json};

use crate::Json;

const PRESERVES_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";
const KINDS: &str = "x-kubernetes-group-version-kind";

/// The keywords that are not published in v2.
const OMITTED: [&str; 8] = [
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    "nullable",
    "default",
    "example",
    "externalDocs",
];

/// Returns the document with these paths and named schemas.
pub(super) fn convert(mut paths: Map<String, Value>, mut definitions: Map<String, Value>) -> Value {
    for (name, definition) in &mut definitions {
        if name.ends_with(".api.resource.Quantity") || name.ends_with(".intstr.IntOrString") {
            definition.set("type", "string");
        }
        // kubectl rejects unknown fields as soon as a kind declares any.
        if definition.is_true(PRESERVES_UNKNOWN) {
            *definition = json!({"type": "object", KINDS: definition[KINDS]});
        }
        schema(definition);
    }
    for (key, value) in paths.values_mut().filter_map(Value::as_object_mut).flatten() {
        match key.as_str() {
            "parameters" => value.items_mut("").iter_mut().for_each(parameter),
            _ => operation(value),
        }
    }
    let mut document = json!({"swagger": "2.0", "info": {"title": "Kubernetes", "version": "unversioned"}});
    document.set("paths", paths);
    document.set("definitions", definitions);
    document
}

/// Returns the definitions of another server's document, and its paths below `root`, with their shared parameters inlined.
#[must_use]
pub fn part(mut document: Value, root: &str) -> Value {
    let Value::Object(mut paths) = document.at_mut("paths").take() else {
        return Value::Null;
    };
    paths.retain(|path, _| path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/')));
    for (key, value) in paths.values_mut().filter_map(Value::as_object_mut).flatten() {
        for parameter in value.items_mut(if key == "parameters" { "" } else { "parameters" }) {
            if let Some(name) = parameter["$ref"]
                .as_str()
                .and_then(|target| target.strip_prefix("#/parameters/"))
            {
                *parameter = document["parameters"][name].clone();
            }
        }
    }
    json!({"paths": paths, "definitions": document["definitions"]})
}

/// Adds such a part to a document, which keeps its own entries.
#[must_use]
pub fn merge(mut document: Value, part: &Value) -> Value {
    for section in ["paths", "definitions"] {
        for (name, entry) in part[section].as_object().into_iter().flatten() {
            if document[section].get(name).is_none() {
                document[section][name] = entry.clone();
            }
        }
    }
    document
}

/// Returns the schemas of the fields, values and items of a schema.
pub(super) fn children(schema: &mut Value) -> Vec<&mut Value> {
    let mut children = Vec::new();
    for (keyword, value) in schema.as_object_mut().into_iter().flatten() {
        match keyword.as_str() {
            "properties" => children.extend(value.as_object_mut().into_iter().flat_map(Map::values_mut)),
            "items" | "additionalProperties" if value.is_object() => children.push(value),
            _ => {}
        }
    }
    children
}

fn schema(value: &mut Value) {
    // A custom schema cannot have references, so this is the form in which the builder adds keywords to one.
    let wrapped = value.items("allOf").first().unwrap_or(&*value);
    if let Some(target) = wrapped["$ref"].as_str() {
        let target = target.replace("#/components/schemas/", "#/definitions/");
        value.set("$ref", target);
    }
    let mut required = value.strings("required");
    required.retain(|name| !value["properties"][name].is_true("nullable"));
    if value.is_true("additionalProperties.nullable") {
        required.clear();
    }
    if value.is_true("nullable") || value.is_true(PRESERVES_UNKNOWN) {
        required.clear();
        for keyword in ["type", "items", "properties"] {
            value.remove_at(keyword);
        }
    }
    value.set_or_omit("required", required);
    for keyword in OMITTED {
        value.remove_at(keyword);
    }
    children(value).into_iter().for_each(schema);
}

fn parameter(value: &mut Value) {
    let described = value.remove_at("schema").unwrap_or_default();
    value.set("type", described.text("type"));
}

fn operation(value: &mut Value) {
    value.items_mut("parameters").iter_mut().for_each(parameter);
    if let Some(body) = value.remove_at("requestBody") {
        let contents = || body["content"].as_object().into_iter().flatten();
        value.set(
            "consumes",
            contents().map(|(media_type, _)| media_type.as_str()).collect::<Value>(),
        );
        let mut described = contents()
            .next()
            .map(|(_, content)| content["schema"].clone())
            .unwrap_or_default();
        schema(&mut described);
        let mut parameters = vec![json!({"name": "body", "in": "body", "required": true, "schema": described})];
        parameters.extend_from_slice(value.items("parameters"));
        value.set("parameters", parameters);
    }
    let mut result = value
        .remove_at("responses.200.content.application/json.schema")
        .unwrap_or_default();
    schema(&mut result);
    value.set("responses", json!({"200": {"description": "OK", "schema": result}}));
    value.set("produces", json!(["application/json"]));
}
