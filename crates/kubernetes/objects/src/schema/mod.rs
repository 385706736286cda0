//! The structure of objects: fields, their types, and how lists and maps merge.
//!
//! Built-in types come from a generated table, custom ones from their definition. Out of scope: the constraints on values
//! (`validate`, `custom`).

mod structural;
pub(crate) mod table;

use std::sync::{Arc, LazyLock};

use serde_json::Value;

pub(crate) use structural::{compile, version_of};

use crate::{Json, ResourceType};

/// The schema of one kind. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Schemas(Arc<Node>);

/// The schema of one value.
#[derive(Debug, Clone, Copy)]
pub struct Schema<'a>(pub(crate) &'a Node);

/// The structure of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// An object with declared fields.
    Object,
    /// An object with arbitrary keys.
    Map,
    /// A list.
    List,
    /// A string, number or boolean.
    Scalar,
    /// Arbitrary JSON. Its fields and items are `Any` too.
    Any,
}

/// How server-side apply identifies the items of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListType<'a> {
    /// The list is replaced as a whole.
    Atomic,
    /// By their values.
    Set,
    /// By these fields.
    Map(&'a [String]),
}

/// A type together with the markers of the field that has it.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) kind: Kind,
    /// A pointer in a built-in type, or `nullable` in a custom one.
    pub(crate) is_nullable: bool,
    /// Whether it belongs to a custom type, whose values are pruned but not converted.
    pub(crate) is_custom: bool,
    pub(crate) default: Option<Value>,
    /// `x-kubernetes-list-type` or `x-kubernetes-map-type`; may be empty.
    pub(crate) topology: &'static str,
    pub(crate) keys: Vec<String>,
    /// The markers of the table's row, separated by spaces.
    pub(crate) markers: &'static str,
}

#[derive(Debug, Default)]
pub(crate) enum Kind {
    #[default]
    Any,
    /// A type without declared fields, by its name in the table: `string`, `int32`, `Time`, …; empty if it has none.
    Leaf(&'static str),
    List(Box<Node>),
    Map(Box<Node>),
    BuiltIn(&'static table::Type),
    Custom {
        fields: Vec<Field>,
        preserves_unknown: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: String,
    /// The protobuf field number, preceded by those of the inlined structs that contain it.
    pub(crate) numbers: Vec<u64>,
    pub(crate) node: Node,
}

/// The leaf types that hold arbitrary JSON.
pub(crate) const RAW_TYPES: [&str; 6] = [
    "RawExtension",
    "FieldsV1",
    "JSON",
    "JSONSchemaPropsOrArray",
    "JSONSchemaPropsOrBool",
    "JSONSchemaPropsOrStringArray",
];

static ANY: LazyLock<Node> = LazyLock::new(Node::default);

impl Schemas {
    /// Returns the schema of a resource. For a custom resource this takes time in proportion to the size of its definition.
    #[must_use]
    pub fn of(resource: &ResourceType) -> Self {
        let Some(definition) = &resource.definition else {
            let found = Self::of_kind(&resource.api_version(), &resource.kind);
            return found.unwrap_or_else(|| Self(Arc::default()));
        };
        let schema = version_of(definition, &resource.version).at("schema.openAPIV3Schema");
        Self(Arc::new(compile(schema, true)))
    }

    /// Returns the schema of a built-in kind, including `Scale`, `Eviction`, `TokenRequest`, and `DeleteOptions` and `Status` in any
    /// group.
    #[must_use]
    pub fn of_kind(api_version: &str, kind: &str) -> Option<Self> {
        Some(Self(Arc::new(table::of_kind(api_version, kind)?.node())))
    }

    /// Returns the schema of the whole object.
    #[must_use]
    pub fn root(&self) -> Schema<'_> {
        Schema(&self.0)
    }
}

impl<'a> Schema<'a> {
    /// Returns the name of a built-in struct, such as `PodSpec`, and otherwise an empty string.
    #[must_use]
    pub fn type_name(self) -> &'a str {
        match &self.0.kind {
            Kind::BuiltIn(named) => named.short_name(),
            _ => "",
        }
    }

    /// Returns the structure of the value.
    #[must_use]
    pub fn shape(self) -> Shape {
        match &self.0.kind {
            Kind::Any => Shape::Any,
            Kind::Leaf(name) if RAW_TYPES.contains(name) => Shape::Any,
            Kind::Leaf(_) => Shape::Scalar,
            Kind::List(_) => Shape::List,
            Kind::Map(_) => Shape::Map,
            Kind::BuiltIn(_) | Kind::Custom { .. } => Shape::Object,
        }
    }

    /// Returns the schema of a field or of a map's values; `None` if the field is unknown and would be removed.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Schema<'a>> {
        let declared = self.0.fields().iter().find(|field| field.name == name);
        declared
            .map(|field| Schema(&field.node))
            .or_else(|| match &self.0.kind {
                Kind::Map(values) => Some(Schema(values)),
                Kind::Custom { preserves_unknown, .. } => preserves_unknown.then(|| Schema(&ANY)),
                _ => (self.shape() == Shape::Any).then(|| Schema(&ANY)),
            })
    }

    /// Returns the names and schemas of the declared fields.
    pub fn fields(self) -> impl Iterator<Item = (&'a str, Schema<'a>)> {
        let fields = self.0.fields().iter();
        fields.map(|field| (field.name.as_str(), Schema(&field.node)))
    }

    /// Returns the schema of a list's items.
    #[must_use]
    pub fn items(self) -> Option<Schema<'a>> {
        match &self.0.kind {
            Kind::List(items) => Some(Schema(items)),
            _ => (self.shape() == Shape::Any).then(|| Schema(&ANY)),
        }
    }

    /// Returns how the items of a list are identified.
    #[must_use]
    pub fn list_type(self) -> ListType<'a> {
        match self.0.topology {
            "set" => ListType::Set,
            "map" => ListType::Map(&self.0.keys),
            _ => ListType::Atomic,
        }
    }

    /// Returns whether server-side apply replaces a map or struct as a whole.
    #[must_use]
    pub fn is_atomic(self) -> bool {
        match (self.0.topology, &self.0.kind) {
            ("", Kind::BuiltIn(named)) => table::marker(named.markers, "atomic").is_some(),
            ("", Kind::Leaf(name)) => RAW_TYPES.contains(name),
            (topology, _) => topology == "atomic",
        }
    }

    /// Returns the default that the OpenAPI document declares, which completes the keys of list items.
    #[must_use]
    pub fn default_value(self) -> Option<&'a Value> {
        self.0.default.as_ref()
    }

    /// Returns the field that identifies list items in a strategic merge patch.
    #[must_use]
    pub fn merge_key(self) -> Option<&'a str> {
        self.0.marker("merge-key")
    }

    /// Returns whether a strategic merge patch merges the list rather than replacing it.
    #[must_use]
    pub fn is_merged(self) -> bool {
        self.has_patch_strategy("merge")
    }

    /// Returns whether a strategic merge patch replaces the struct rather than merging it.
    #[must_use]
    pub fn is_replaced(self) -> bool {
        self.has_patch_strategy("replace")
    }

    fn has_patch_strategy(self, strategy: &str) -> bool {
        let strategies = self.0.marker("patch").unwrap_or_default();
        strategies.split(',').any(|declared| declared == strategy)
    }
}

impl Node {
    pub(crate) fn of(kind: Kind) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    pub(crate) fn fields(&self) -> &[Field] {
        match &self.kind {
            Kind::BuiltIn(named) => named.fields(),
            Kind::Custom { fields, .. } => fields,
            _ => &[],
        }
    }

    pub(crate) fn marker(&self, name: &str) -> Option<&'static str> {
        table::marker(self.markers, name)
    }
}
