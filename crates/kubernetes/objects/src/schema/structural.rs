//! Compiles the structural schema of a CustomResourceDefinition.

use serde_json::Value;

use super::{Field, Kind, Node, table};
use crate::Json;

/// Returns the item of `spec.versions` with this name, or null.
pub(crate) fn version_of<'a>(definition: &'a Value, name: &str) -> &'a Value {
    let mut versions = definition.items("spec.versions").iter();
    versions
        .find(|version| version.text("name") == name)
        .unwrap_or(&Value::Null)
}

/// Compiles an OpenAPI schema. A resource has `apiVersion`, `kind` and `metadata` whether or not the schema declares them.
pub(crate) fn compile(schema: &Value, is_resource: bool) -> Node {
    let is_resource = is_resource || schema.is_true("x-kubernetes-embedded-resource");
    let declared = [
        schema.text("x-kubernetes-list-type"),
        schema.text("x-kubernetes-map-type"),
    ];
    let topology = ["atomic", "set", "map"]
        .into_iter()
        .find(|candidate| declared.contains(candidate));
    Node {
        kind: kind(schema, is_resource),
        is_nullable: schema.is_true("nullable"),
        is_custom: true,
        default: schema.get("default").filter(|value| !value.is_null()).cloned(),
        topology: topology.unwrap_or_default(),
        keys: schema.strings("x-kubernetes-list-map-keys"),
        markers: "",
    }
}

fn kind(schema: &Value, is_resource: bool) -> Kind {
    let values = schema.at("additionalProperties");
    let preserves_unknown = schema.is_true("x-kubernetes-preserve-unknown-fields") || *values == true;
    match schema.text("type") {
        "array" => {
            let mut items = compile(schema.at("items"), false);
            if let Kind::Custom {
                preserves_unknown: of_items,
                ..
            } = &mut items.kind
            {
                *of_items |= preserves_unknown;
            }
            Kind::List(Box::new(items))
        }
        "object" if values.is_object() && !is_resource => Kind::Map(Box::new(compile(values, false))),
        "" if schema.is_true("x-kubernetes-int-or-string") => Kind::Leaf(""),
        "" if !is_resource && !schema.has("properties") => Kind::Any,
        "" | "object" => Kind::Custom {
            fields: fields(schema, is_resource),
            preserves_unknown,
        },
        "string" => Kind::Leaf("string"),
        "integer" | "number" => Kind::Leaf("double"),
        "boolean" => Kind::Leaf("bool"),
        _ => Kind::Leaf(""),
    }
}

fn fields(schema: &Value, is_resource: bool) -> Vec<Field> {
    let field = |name: &str, node| Field {
        name: name.to_string(),
        numbers: Vec::new(),
        node,
    };
    let mut fields = Vec::new();
    if is_resource {
        fields.extend(["apiVersion", "kind"].map(|name| field(name, Node::of(Kind::Leaf("string")))));
        fields.extend(table::named("meta.v1.ObjectMeta").map(|metadata| field("metadata", metadata.node())));
    }
    let properties = schema.at("properties").as_object().into_iter().flatten();
    let is_implied = |name: &str| is_resource && matches!(name, "apiVersion" | "kind" | "metadata");
    let properties = properties.filter(|(name, _)| !is_implied(name));
    fields.extend(properties.map(|(name, property)| field(name, compile(property, false))));
    fields
}
