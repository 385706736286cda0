//! The OpenAPI documents. They are built in version 3, from which version 2 is converted.
//!
//! kubectl computes the patch of `apply` from the `x-kubernetes-patch-*` keywords, and leaves field validation to the server if a
//! kind's `patch` operation has the parameter `fieldValidation`.

mod descriptions;
mod gnostic;
mod v2;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Map, Value, json};

use self::descriptions::Descriptions;
pub use self::gnostic::encode as to_protobuf;
pub use self::v2::{merge as merge_swagger, part as swagger_part};
use crate::schema::{Kind, Node, table, version_of};
use crate::types::split_api_version;
use crate::{Json, ResourceType, discovery};

/// Markers of a field in the table and their keywords.
const KEYWORDS: [(&str, &str); 4] = [
    ("list", "x-kubernetes-list-type"),
    ("map", "x-kubernetes-map-type"),
    ("merge-key", "x-kubernetes-patch-merge-key"),
    ("patch", "x-kubernetes-patch-strategy"),
];

/// The descriptions of the fields that every object has.
const DESCRIPTIONS: [(&str, &str); 3] = [
    (
        "apiVersion",
        "APIVersion defines the group and version of the schema that the object follows.",
    ),
    ("kind", "Kind is the name of the object's type."),
    (
        "metadata",
        "Standard object's metadata, such as its name, labels and owners.",
    ),
];

/// Returns the document at `/openapi/v2`, which describes all types.
#[must_use]
pub fn swagger(types: &[ResourceType]) -> Value {
    let mut builder = Builder::default();
    types.iter().for_each(|resource| builder.resource(resource));
    v2::convert(builder.paths, builder.schemas)
}

/// Returns a text that changes whenever a document about these types does.
pub fn fingerprint<'a>(types: impl IntoIterator<Item = &'a ResourceType>) -> String {
    let mut hasher = DefaultHasher::new();
    env!("CARGO_PKG_VERSION").hash(&mut hasher);
    for resource in types {
        let metadata = resource.definition.as_deref().unwrap_or(&Value::Null).at("metadata");
        (&resource.plural, &resource.version, &resource.subresources).hash(&mut hasher);
        (metadata.text("uid"), metadata.integer("generation")).hash(&mut hasher);
    }
    format!("{:016X}", hasher.finish())
}

/// Returns the document at `/openapi/v3`, `/openapi/v3/api/v1` or `/openapi/v3/apis/GROUP/VERSION`, if there is one.
#[must_use]
pub fn document(types: &[ResourceType], path: &str) -> Option<Value> {
    let wanted = path.trim_matches('/').strip_prefix("openapi/v3")?;
    if wanted.is_empty() {
        return Some(index(types));
    }
    let mut builder = Builder::default();
    types
        .iter()
        .filter(|resource| prefix(resource) == wanted)
        .for_each(|resource| builder.resource(resource));
    let Builder { paths, schemas, .. } = builder;
    let info = json!({"title": "Kubernetes", "version": "unversioned"});
    (!paths.is_empty())
        .then(|| json!({"openapi": "3.0.0", "info": info, "paths": paths, "components": {"schemas": schemas}}))
}

/// Lists the documents. The hash in a URL changes with the document, because clients cache by URL.
fn index(types: &[ResourceType]) -> Value {
    let mut documents = BTreeMap::<String, Vec<&ResourceType>>::new();
    for resource in types {
        documents.entry(prefix(resource)).or_default().push(resource);
    }
    let entry = |(prefix, members): (String, Vec<&ResourceType>)| {
        let url = format!("/openapi/v3{prefix}?hash={}", fingerprint(members));
        (prefix[1..].to_string(), json!({"serverRelativeURL": url}))
    };
    json!({"paths": documents.into_iter().map(entry).collect::<Value>()})
}

fn prefix(resource: &ResourceType) -> String {
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}", resource.api_version())
}

#[derive(Default)]
struct Builder {
    paths: Map<String, Value>,
    schemas: Map<String, Value>,
    descriptions: Descriptions,
}

/// What an operation reads and writes.
struct Subject {
    /// The name of its schema.
    name: String,
    /// The value of `x-kubernetes-group-version-kind`.
    kind: Value,
    is_custom: bool,
}

impl Builder {
    fn resource(&mut self, resource: &ResourceType) {
        let Some(subject) = self.subject(resource) else {
            return;
        };
        self.list_schema(&subject);
        let prefix = prefix(resource);
        let plural = &resource.plural;
        let scope = if resource.is_namespaced {
            "/namespaces/{namespace}"
        } else {
            ""
        };
        let collection = format!("{prefix}{scope}/{plural}");
        for verb in discovery::verbs(resource).iter().filter(|verb| **verb != "watch") {
            match *verb {
                "create" | "deletecollection" | "list" => self.operation(&collection, verb, &subject),
                _ => self.operation(&format!("{collection}/{{name}}"), verb, &subject),
            }
            if *verb == "list" && resource.is_namespaced {
                self.operation(&format!("{prefix}/{plural}"), verb, &subject);
            }
        }
        for name in &resource.subresources {
            let (api_version, kind, verbs) = discovery::subresource(name);
            let other = api_version
                .zip(kind)
                .and_then(|(api_version, kind)| self.built_in(api_version, kind));
            for verb in verbs.iter().filter(|_| other.is_some() || name == "status") {
                self.operation(
                    &format!("{collection}/{{name}}/{name}"),
                    verb,
                    other.as_ref().unwrap_or(&subject),
                );
            }
        }
    }

    fn subject(&mut self, resource: &ResourceType) -> Option<Subject> {
        let Some(definition) = &resource.definition else {
            return self.built_in(&resource.api_version(), &resource.kind);
        };
        let mut schema = version_of(definition, &resource.version)
            .at("schema.openAPIV3Schema")
            .clone();
        let kind = json!({"group": resource.group, "kind": resource.kind, "version": resource.version});
        self.add_embedded_fields(&mut schema);
        self.add_object_fields(&mut schema);
        schema.set("x-kubernetes-group-version-kind", json!([kind]));
        let domain = resource.group.rsplit('.').collect::<Vec<_>>().join(".");
        let name = format!("{domain}.{}.{}", resource.version, resource.kind);
        self.schemas.insert(name.clone(), schema);
        Some(Subject {
            name,
            kind,
            is_custom: true,
        })
    }

    /// Declares the fields that every custom resource has.
    fn add_object_fields(&mut self, schema: &mut Value) {
        schema.set("properties.apiVersion", json!({"type": "string"}));
        schema.set("properties.kind", json!({"type": "string"}));
        schema.set(
            "properties.metadata",
            json!({"allOf": [self.shared("meta.v1.ObjectMeta")]}),
        );
        describe(schema);
    }

    /// Declares those fields in the embedded resources of a custom schema.
    fn add_embedded_fields(&mut self, schema: &mut Value) {
        for child in v2::children(schema) {
            self.add_embedded_fields(child);
        }
        if schema.is_true("x-kubernetes-embedded-resource") {
            self.add_object_fields(schema);
            let mut required = schema.strings("required");
            required.retain(|name| name != "kind" && name != "apiVersion");
            required.extend(["kind", "apiVersion"].map(String::from));
            schema.set("required", required);
        }
    }

    fn built_in(&mut self, api_version: &str, kind: &str) -> Option<Subject> {
        let name = self.add_struct(table::of_kind(api_version, kind)?);
        let (group, version) = split_api_version(api_version);
        let kind = json!({"group": group, "kind": kind, "version": version});
        describe(&mut self.schemas[&name]);
        self.schemas[&name].set("x-kubernetes-group-version-kind", json!([kind]));
        Some(Subject {
            name,
            kind,
            is_custom: false,
        })
    }

    fn list_schema(&mut self, subject: &Subject) {
        let mut kind = subject.kind.clone();
        kind.set("kind", format!("{}List", subject.kind.text("kind")));
        let properties = json!({
            "apiVersion": {"type": "string"},
            "items": {"type": "array", "items": reference(&subject.name)},
            "kind": {"type": "string"},
            "metadata": {"allOf": [self.shared("meta.v1.ListMeta")]},
        });
        let schema = json!({"type": "object", "required": ["items"], "properties": properties, "x-kubernetes-group-version-kind": [kind]});
        self.schemas.insert(format!("{}List", subject.name), schema);
    }

    fn operation(&mut self, path: &str, verb: &str, subject: &Subject) {
        const WRITE: &str = "dryRun fieldManager fieldValidation";
        let (method, action, query) = match verb {
            "create" => ("post", "post", WRITE),
            "update" => ("put", "put", WRITE),
            "patch" => ("patch", verb, "dryRun fieldManager fieldValidation force"),
            "delete" | "deletecollection" => ("delete", verb, "dryRun gracePeriodSeconds propagationPolicy"),
            "list" => (
                "get",
                verb,
                "allowWatchBookmarks continue fieldSelector labelSelector limit resourceVersion watch",
            ),
            _ => ("get", verb, ""),
        };
        let result = match verb {
            "list" => reference(&format!("{}List", subject.name)),
            "delete" | "deletecollection" => self.shared("meta.v1.Status"),
            _ => reference(&subject.name),
        };
        let mut operation = json!({
            "parameters": query.split_whitespace().map(|name| parameter(name, "query")).collect::<Value>(),
            "responses": {"200": {"description": "OK", "content": {"application/json": {"schema": result}}}},
            "x-kubernetes-action": action,
            "x-kubernetes-group-version-kind": subject.kind,
        });
        let patches = [
            "apply-patch+yaml",
            "json-patch+json",
            "merge-patch+json",
            "strategic-merge-patch+json",
        ];
        let (media_types, schema): (&[&str], _) = match method {
            "patch" => (
                &patches[..if subject.is_custom { 3 } else { 4 }],
                json!({"type": "object"}),
            ),
            "post" | "put" => (&["json", "yaml"], reference(&subject.name)),
            _ => (&[], Value::Null),
        };
        for media_type in media_types {
            operation["requestBody"]["content"][format!("application/{media_type}")]["schema"] = schema.clone();
        }
        let item = self.paths.entry(path).or_insert_with(|| {
            let names = path
                .split('/')
                .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            json!({"parameters": names.map(|name| parameter(name, "path")).collect::<Value>()})
        });
        item[method] = operation;
    }

    fn shared(&mut self, name: &str) -> Value {
        table::named(name).map_or(Value::Null, |named| reference(&self.add_struct(named)))
    }

    /// Adds the schema of a struct and those that it refers to, and returns its name.
    fn add_struct(&mut self, named: &'static table::Type) -> String {
        let package = match named.name.split('.').next() {
            Some("meta") => "apimachinery.pkg.apis",
            Some("apiextensions") => "apiextensions-apiserver.pkg.apis",
            Some("apiregistration") => "kube-aggregator.pkg.apis",
            Some("metrics") => "metrics.pkg.apis",
            _ => "api",
        };
        let name = format!("io.k8s.{package}.{}", named.name);
        if self.schemas.contains_key(&name) {
            return name;
        }
        // Reserves the name first, because a type may contain itself.
        self.schemas.insert(name.clone(), Value::Null);
        let mut schema = json!({"type": "object"});
        let required = named
            .fields()
            .iter()
            .filter(|field| field.node.marker("required").is_some());
        schema.set_or_omit("required", required.map(|field| field.name.as_str()).collect::<Value>());
        for field in named.fields() {
            schema["properties"][&field.name] = self.property(&field.node);
        }
        self.descriptions.add(named.name, &mut schema);
        if table::marker(named.markers, "atomic").is_some() {
            schema.set("x-kubernetes-map-type", "atomic");
        }
        self.schemas.insert(name.clone(), schema);
        name
    }

    fn property(&mut self, node: &Node) -> Value {
        let mut schema = match &node.kind {
            Kind::List(items) => json!({"type": "array", "items": self.property(items)}),
            Kind::Map(values) => json!({"type": "object", "additionalProperties": self.property(values)}),
            Kind::BuiltIn(named) => json!({"allOf": [reference(&self.add_struct(named))]}),
            Kind::Leaf(name) => self.leaf(name),
            Kind::Any | Kind::Custom { .. } => json!({}),
        };
        if let Some(default) = &node.default {
            schema.set("default", default.clone());
        }
        if let Some(values) = node.marker("enum") {
            let elements = ["items", "additionalProperties"]
                .into_iter()
                .find(|key| schema.has(key));
            schema
                .at_mut(elements.unwrap_or_default())
                .set("enum", values.split(',').collect::<Value>());
        }
        if let Some(keys) = node.marker("keys") {
            schema.set("x-kubernetes-list-map-keys", keys.split(',').collect::<Value>());
        }
        for (marker, keyword) in KEYWORDS {
            schema.set_or_omit(keyword, node.marker(marker));
        }
        schema
    }

    fn leaf(&mut self, name: &str) -> Value {
        let either = |first: &str, second: &str| json!([{"type": first}, {"type": second}]);
        let (package, schema) = match name {
            "string" => return json!({"type": "string"}),
            "bool" => return json!({"type": "boolean"}),
            "bytes" => return json!({"type": "string", "format": "byte"}),
            "double" => return json!({"type": "number", "format": name}),
            "int32" | "int64" => return json!({"type": "integer", "format": name}),
            "Quantity" => (
                "apimachinery.pkg.api.resource",
                json!({"oneOf": either("string", "number")}),
            ),
            "IntOrString" => (
                "apimachinery.pkg.util.intstr",
                json!({"format": "int-or-string", "oneOf": either("integer", "string")}),
            ),
            "RawExtension" => ("apimachinery.pkg.runtime", json!({"type": "object"})),
            "Time" | "MicroTime" => (
                "apimachinery.pkg.apis.meta.v1",
                json!({"type": "string", "format": "date-time"}),
            ),
            "Duration" => ("apimachinery.pkg.apis.meta.v1", json!({"type": "string"})),
            "FieldsV1" => ("apimachinery.pkg.apis.meta.v1", json!({"type": "object"})),
            _ => ("apiextensions-apiserver.pkg.apis.apiextensions.v1", json!({})),
        };
        let name = format!("io.k8s.{package}.{name}");
        self.schemas.insert(name.clone(), schema);
        json!({"allOf": [reference(&name)]})
    }
}

/// Describes the fields that every object has, unless they have a description.
fn describe(schema: &mut Value) {
    for (field, description) in DESCRIPTIONS {
        if let Some(property) = schema.existing_mut(&format!("properties.{field}")) {
            property.set_default("description", description);
        }
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn parameter(name: &str, place: &str) -> Value {
    let kind = match name {
        "allowWatchBookmarks" | "force" | "watch" => "boolean",
        "gracePeriodSeconds" | "limit" => "integer",
        _ => "string",
    };
    json!({"name": name, "in": place, "required": place == "path", "schema": {"type": kind}})
}
