//! The schemas of all versions of a definition, as they apply to objects that are read or converted.
//!
//! Unlike `normalize`, this leaves the metadata alone and allocates only for a missing default, because every read passes through it.

use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value};

use crate::Json;
use crate::json::VALUES_MAX;
use crate::normalize::size;
use crate::schema::{Kind, Node, Schema, compile};
use crate::types::split_api_version;

/// A definition, whose schemas are compiled when they are first used.
#[derive(Debug)]
pub struct Versions {
    definition: Arc<Value>,
    /// In the order of `spec.versions`.
    schemas: Vec<OnceLock<Node>>,
}

impl Versions {
    /// Takes a valid CustomResourceDefinition.
    #[must_use]
    pub fn new(definition: Arc<Value>) -> Self {
        let schemas = definition
            .items("spec.versions")
            .iter()
            .map(|_| OnceLock::new())
            .collect();
        Self { definition, schemas }
    }

    /// Returns the schema of a version, whether it is served or not.
    #[must_use]
    pub fn schema(&self, name: &str) -> Option<Schema<'_>> {
        let mut versions = self.definition["spec"].items("versions").iter().zip(&self.schemas);
        let (version, compiled) = versions.find(|(version, _)| version["name"] == name)?;
        Some(Schema(
            compiled.get_or_init(|| compile(version.at("schema.openAPIV3Schema"), true)),
        ))
    }

    /// Prunes a stored object and gives it the current defaults of the version that it is in.
    pub fn complete(&self, object: &mut Value) {
        self.conform(object, VALUES_MAX);
    }

    /// Removes the fields that the version of a converted object does not have.
    pub fn prune(&self, object: &mut Value) {
        self.conform(object, 0);
    }

    /// `room` is the number of values that defaults may add.
    fn conform(&self, object: &mut Value, mut room: usize) {
        if let Some(schema) = self.schema(split_api_version(object.text("apiVersion")).1) {
            conform(schema.0, object, &mut room);
        }
    }
}

fn conform(node: &Node, value: &mut Value, room: &mut usize) {
    match (&node.kind, value) {
        (Kind::List(items), Value::Array(values)) => values.iter_mut().for_each(|item| conform(items, item, room)),
        (Kind::Map(_) | Kind::Custom { .. }, Value::Object(fields)) => {
            add_defaults(node, fields, room);
            fields.retain(|name, value| {
                let field = Schema(node).field(name);
                field.inspect(|field| conform(field.0, value, room)).is_some()
            });
        }
        _ => {}
    }
}

fn add_defaults(node: &Node, fields: &mut Map<String, Value>, room: &mut usize) {
    for field in node.fields() {
        if let Some(default) = &field.node.default
            && !fields.contains_key(&field.name)
            && let Some(left) = room.checked_sub(size(default))
        {
            *room = left;
            fields.insert(field.name.clone(), default.clone());
        }
    }
}
