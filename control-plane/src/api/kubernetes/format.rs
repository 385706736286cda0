//! The representations of objects that a client can ask for. All are built as JSON, which [`super::encoding`] may then convert.

use axum::response::Response;
use gantry_kube_objects::types::Access;
use gantry_kube_objects::{Json, ResourceType, Status, table};
use hyper::header::ACCEPT;
use serde_json::{Value, json};

use super::encoding::Encoding;
use super::request::Request;
use super::response;
use super::route::Verb;

const META_VERSION: &str = "meta.k8s.io/v1";

/// A representation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Whole objects.
    Object,
    /// `PartialObjectMetadata`.
    Metadata,
    /// The rows of a `Table`.
    Table(TableOptions),
}

/// The form of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableOptions {
    api_version: &'static str,
    /// How much of its object a row has.
    included: Included,
}

/// The values of `includeObject`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Included {
    None,
    Metadata,
    Object,
}

impl Format {
    /// Returns the first supported representation in the `Accept` header.
    pub fn of(request: &Request) -> Result<Self, Status> {
        let included = match request.query.text("includeObject") {
            "None" => Included::None,
            "" | "Metadata" => Included::Metadata,
            "Object" => Included::Object,
            other => {
                return Err(Status::bad_request(format!(
                    "unrecognized includeObject value: {other:?}"
                )));
            }
        };
        let supported = request.header(ACCEPT).split(',').find_map(|range| {
            let parts: Vec<&str> = range.split(';').map(str::trim).collect();
            let form = parts.iter().find_map(|part| part.strip_prefix("as="));
            let is_supported = match Encoding::of_range(parts.first()?)? {
                Encoding::Json => true,
                Encoding::Yaml => request.target.verb != Verb::Watch,
                Encoding::Protobuf => {
                    let is_only = Encoding::preferred(&request.headers) == Encoding::Protobuf;
                    is_only && form.is_none() && request.resource().definition.is_none()
                }
            };
            let is_meta = parts.contains(&"g=meta.k8s.io") && parts.contains(&"v=v1");
            let is_beta = parts.contains(&"g=meta.k8s.io") && parts.contains(&"v=v1beta1");
            // A scale and the result of a review have no row.
            let has_rows = request.target.subresource != "scale" && request.resource().access != Access::Review;
            let api_version = if is_beta { "meta.k8s.io/v1beta1" } else { META_VERSION };
            match form {
                _ if !is_supported => None,
                None => Some(Self::Object),
                Some("PartialObjectMetadata" | "PartialObjectMetadataList") if is_meta => Some(Self::Metadata),
                Some("Table") if (is_meta || is_beta) && has_rows => {
                    Some(Self::Table(TableOptions { api_version, included }))
                }
                Some(_) => None,
            }
        });
        let message = "only the following media types are accepted: application/json; except for a watch, application/yaml; \
            and for whole objects of built-in types, application/vnd.kubernetes.protobuf";
        supported.ok_or_else(|| Status::new(406, "NotAcceptable", message))
    }

    /// Answers a `get` or `list` with objects that were computed for it, and so have no version.
    pub fn respond(self, request: &Request, objects: Vec<Value>) -> Result<Response, Status> {
        let resource = request.resource();
        let now_ms = request.context.env.now().millis();
        let mut objects = objects.into_iter();
        if request.target.verb == Verb::Get {
            let missing = || Status::not_found(resource, &request.target.name);
            let object = objects.next().ok_or_else(missing)?;
            return Ok(response::json(200, &self.single(resource, object, now_ms)));
        }
        let items: Value = objects.map(|object| self.item(resource, object, now_ms)).collect();
        let (mut list, field) = self.list(resource);
        list.set("metadata", json!({}));
        list.set(field, items);
        Ok(response::json(200, &list))
    }

    /// Returns one object, for a response or a watch event.
    pub fn single(self, resource: &ResourceType, object: Value, now_ms: u64) -> Value {
        match self {
            Self::Object => object,
            Self::Metadata => metadata_of(object),
            Self::Table(_) => {
                let (mut table, field) = self.list(resource);
                table.set("metadata.resourceVersion", object.text("metadata.resourceVersion"));
                table.set(field, vec![self.item(resource, object, now_ms)]);
                table
            }
        }
    }

    /// Returns a list without its metadata and items, and the field for the items.
    pub fn list(self, resource: &ResourceType) -> (Value, &'static str) {
        match self {
            Self::Object => {
                let declared = resource
                    .definition
                    .as_deref()
                    .and_then(|definition| definition.at("spec.names.listKind").as_str());
                let kind = declared.map_or_else(|| format!("{}List", resource.kind), String::from);
                (json!({"kind": kind, "apiVersion": resource.api_version()}), "items")
            }
            Self::Metadata => (
                json!({"kind": "PartialObjectMetadataList", "apiVersion": META_VERSION}),
                "items",
            ),
            Self::Table(TableOptions { api_version, .. }) => {
                let columns = table::columns(resource);
                (
                    json!({"kind": "Table", "apiVersion": api_version, "columnDefinitions": columns}),
                    "rows",
                )
            }
        }
    }

    /// Returns one item of a list.
    pub fn item(self, resource: &ResourceType, mut object: Value, now_ms: u64) -> Value {
        match self {
            Self::Object => {
                if resource.definition.is_none() {
                    object.remove_at("kind");
                    object.remove_at("apiVersion");
                }
                object
            }
            Self::Metadata => metadata_of(object),
            Self::Table(TableOptions { included, .. }) => {
                let mut row = Value::Null;
                row.set("cells", table::cells(resource, &object, now_ms));
                let included = match included {
                    Included::None => Value::Null,
                    Included::Metadata => metadata_of(object),
                    Included::Object => object,
                };
                row.set("object", included);
                row
            }
        }
    }
}

fn metadata_of(mut object: Value) -> Value {
    let mut partial = json!({"kind": "PartialObjectMetadata", "apiVersion": META_VERSION});
    partial.set("metadata", object.at_mut("metadata").take());
    partial
}
