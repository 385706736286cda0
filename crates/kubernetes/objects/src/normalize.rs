//! Brings an object into the form in which kube-apiserver returns it.
//!
//! A built-in type changes as in a round trip through its Go struct. A custom type is pruned and gets its defaults; the types of its
//! values are checked by `custom::validate`.

use std::fmt::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

use crate::json::{VALUES_MAX, is_empty};
use crate::kind::KubeKind;
use crate::quantity::Quantity;
use crate::schema::{Kind, Node, Schema, table};
use crate::{Json, ResourceType, Status};

/// Maximum number of unknown fields that are reported, as in kube-apiserver.
const UNKNOWN_MAX: usize = 100;

/// Room for a typical path, so that its buffer is allocated once.
const PATH_BYTES: usize = 128;

/// Normalizes `value` and returns the paths of the unknown fields that it removed.
///
/// # Errors
/// 400 if a value does not have the type of its field, and 413 if defaults take it beyond [`VALUES_MAX`]. `value` is then incomplete.
pub fn normalize(schema: Schema<'_>, value: &mut Value) -> Result<Vec<String>, Status> {
    let mut walk = Walk {
        path: String::with_capacity(PATH_BYTES),
        room: VALUES_MAX.saturating_sub(size(value)),
        ..Walk::default()
    };
    walk.value(schema.0, value)?;
    Ok(walk.unknown)
}

/// Returns the paths at which an object that is not normalized has an empty list that kube-apiserver distinguishes from a missing one
/// until it stores the object. Such a list has an owner, and gets no default.
#[must_use]
pub fn empty_lists(resource: &ResourceType, object: &Value) -> Vec<&'static str> {
    let paths: &[&str] = match resource.built_in_kind() {
        KubeKind::Role | KubeKind::ClusterRole => &["rules"],
        KubeKind::EndpointSlice => &["endpoints", "ports"],
        KubeKind::CSINode => &["spec.drivers"],
        KubeKind::LimitRange => &["spec.limits"],
        KubeKind::HorizontalPodAutoscaler if resource.version == "v2" => {
            &["spec.behavior.scaleUp.policies", "spec.behavior.scaleDown.policies"]
        }
        _ => &[],
    };
    let is_empty_list = |path: &&str| object.at(path).as_array().is_some_and(Vec::is_empty);
    paths.iter().copied().filter(is_empty_list).collect()
}

#[derive(Default)]
struct Walk {
    path: String,
    unknown: Vec<String>,
    /// The number of values that defaults and required fields may still add. A list of empty items would multiply a large default.
    room: usize,
}

impl Walk {
    fn value(&mut self, node: &Node, value: &mut Value) -> Result<(), Status> {
        if value.is_null() && (node.is_nullable || node.is_custom) {
            return Ok(());
        }
        match (&node.kind, &mut *value) {
            (Kind::List(items), Value::Array(values)) => self.list(items, values),
            (Kind::Map(_) | Kind::Custom { .. }, Value::Object(fields)) => self.map(node, fields),
            (Kind::BuiltIn(_), Value::Object(fields)) => self.built_in(node, fields),
            (Kind::BuiltIn(_), Value::Null) => {
                *value = Value::Object(Map::new());
                self.value(node, value)
            }
            (Kind::Any, _) => {
                value.sort_all_objects();
                Ok(())
            }
            _ if node.is_custom => Ok(()),
            (Kind::Leaf("JSONSchemaPropsOrBool"), Value::String(_) | Value::Number(_) | Value::Array(_)) => {
                Err(self.mismatch("boolean or object", value))
            }
            (Kind::Leaf(name), _) if name.starts_with("JSONSchemaPropsOr") => self.nested_schema(value),
            (Kind::Leaf(name), _) => convert(name, value).ok_or_else(|| self.mismatch(name, value)),
            (_, Value::Null) => Ok(()),
            (Kind::List(_), _) => Err(self.mismatch("array", value)),
            _ => Err(self.mismatch("object", value)),
        }
    }

    fn list(&mut self, items: &Node, values: &mut [Value]) -> Result<(), Status> {
        let length = self.path.len();
        for (index, value) in values.iter_mut().enumerate() {
            write!(self.path, "[{index}]").expect("writing to a string succeeds");
            self.default_null(items, value)?;
            self.value(items, value)?;
            self.path.truncate(length);
        }
        Ok(())
    }

    /// Handles a map or an object of a custom type.
    fn map(&mut self, node: &Node, fields: &mut Map<String, Value>) -> Result<(), Status> {
        for field in node.fields() {
            if let (Some(default), false) = (&field.node.default, fields.contains_key(&field.name)) {
                self.count_added(size(default))?;
                fields.insert(field.name.clone(), default.clone());
            }
        }
        for (name, mut value) in take_fields(fields) {
            let Some(Schema(field)) = Schema(node).field(&name) else {
                self.report_unknown(&name);
                continue;
            };
            self.default_null(field, &mut value)?;
            if !(value.is_null() && field.is_custom && !field.is_nullable) {
                self.field(&name, field, &mut value)?;
                fields.insert(name, value);
            }
        }
        fields.sort_keys();
        Ok(())
    }

    fn built_in(&mut self, node: &Node, fields: &mut Map<String, Value>) -> Result<(), Status> {
        let mut given = take_fields(fields);
        for field in node.fields() {
            let taken = if given.is_empty() {
                None
            } else {
                given.remove_entry(&field.name)
            };
            let (name, mut value) = taken.map_or((None, Value::Null), |(name, value)| (Some(name), value));
            self.field(&field.name, &field.node, &mut value)?;
            if is_omitted(&field.node, &value) {
                continue;
            }
            // Storage in protobuf does not distinguish an empty collection from a missing one.
            if matches!(field.node.kind, Kind::List(_) | Kind::Map(_)) && is_empty(&value) {
                value = Value::Null;
            }
            self.count_added(usize::from(name.is_none()))?;
            fields.insert(name.unwrap_or_else(|| field.name.clone()), value);
        }
        given.sort_keys();
        given.keys().for_each(|name| self.report_unknown(name));
        Ok(())
    }

    /// Handles `items` and `additionalProperties` of a definition's schema, which may be schemas themselves.
    fn nested_schema(&mut self, value: &mut Value) -> Result<(), Status> {
        match table::named("apiextensions.v1.JSONSchemaProps") {
            Some(schema) if value.is_object() => self.value(&schema.node(), value),
            _ => Ok(()),
        }
    }

    fn field(&mut self, name: &str, node: &Node, value: &mut Value) -> Result<(), Status> {
        let length = self.path.len();
        self.path.extend([if length == 0 { "" } else { "." }, name]);
        self.value(node, value)?;
        self.path.truncate(length);
        Ok(())
    }

    fn default_null(&mut self, node: &Node, value: &mut Value) -> Result<(), Status> {
        if let (Value::Null, Some(default), false) = (&*value, &node.default, node.is_nullable) {
            self.count_added(size(default))?;
            value.clone_from(default);
        }
        Ok(())
    }

    fn count_added(&mut self, values: usize) -> Result<(), Status> {
        let too_large = || {
            Status::new(
                413,
                "RequestEntityTooLarge",
                "the object is too large with its defaults",
            )
        };
        self.room = self.room.checked_sub(values).ok_or_else(too_large)?;
        Ok(())
    }

    fn report_unknown(&mut self, name: &str) {
        if self.unknown.len() < UNKNOWN_MAX {
            let separator = if self.path.is_empty() { "" } else { "." };
            self.unknown.push(format!("{:.1024}{separator}{name:.256}", self.path));
        }
    }

    fn mismatch(&self, expected: &str, value: &Value) -> Status {
        let path = &self.path;
        Status::bad_request(match (expected, value) {
            ("Quantity", _) => format!(
                "{path}: quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
            ),
            ("bytes", Value::String(_)) => format!("{path}: illegal base64 data"),
            _ => format!(
                "cannot unmarshal {} into field {path} of type {expected}",
                type_of(value)
            ),
        })
    }
}

/// Removes the fields, and leaves no more capacity than it takes to insert them again.
fn take_fields(fields: &mut Map<String, Value>) -> Map<String, Value> {
    let empty = Map::with_capacity(fields.len());
    std::mem::replace(fields, empty)
}

/// Returns the name of a value's JSON type.
pub(crate) fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the number of values in `value`. Every 64 bytes of a string count as one more.
pub(crate) fn size(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 64,
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(fields) => fields.iter().map(|(key, value)| key.len() / 64 + size(value)).sum(),
        _ => 0,
    }
}

/// Returns whether Go leaves the field out. `omitempty` has no effect on a struct, and the capitalized leaf types are structs.
fn is_omitted(node: &Node, value: &Value) -> bool {
    let is_zero = match &node.kind {
        _ if node.is_nullable => value.is_null(),
        Kind::BuiltIn(_) => false,
        Kind::Leaf(name) if name.starts_with(char::is_uppercase) => {
            value.is_null() && node.marker("omitzero").is_some()
        }
        _ => is_empty(value),
    };
    is_zero && node.markers.starts_with("omit")
}

/// Replaces a leaf with its canonical form; `None` if it has the wrong type.
fn convert(name: &str, value: &mut Value) -> Option<()> {
    *value = match (name, &*value) {
        ("string" | "IntOrString" | "Duration", Value::String(_))
        | ("bool", Value::Bool(_))
        | ("double", Value::Number(_)) => return Some(()),
        ("string" | "bytes", Value::Null) => "".into(),
        ("bool", Value::Null) => false.into(),
        ("int32" | "int64" | "double" | "IntOrString", Value::Null) => 0.into(),
        ("Quantity", Value::Null) => "0".into(),
        ("Duration", Value::Null) => "0s".into(),
        ("int32" | "IntOrString", _) => i32::try_from(value.as_i64()?).ok()?.into(),
        ("int64", _) => value.as_i64()?.into(),
        ("Quantity", _) => Quantity::from_json(value)?.to_string().into(),
        ("bytes", Value::String(text)) => canonical_base64(text)?.into(),
        ("Time" | "MicroTime", Value::String(text)) => format_time(name, text.parse().ok()?)?,
        ("Time" | "MicroTime", Value::Null) => return Some(()),
        _ => return crate::schema::RAW_TYPES.contains(&name).then_some(()),
    };
    Some(())
}

/// Go's decoder skips line breaks and accepts trailing bits.
fn canonical_base64(text: &str) -> Option<String> {
    use base64::engine::{GeneralPurpose, general_purpose::PAD};
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));
    Some(BASE64_STANDARD.encode(LENIENT.decode(text.replace(['\r', '\n'], "")).ok()?))
}

/// Formats a `Time` or `MicroTime`. Go's zero time, the start of the year 1, is null. Returns `None` before the year 0, which RFC 3339 cannot
/// express.
pub(crate) fn format_time(name: &str, time: jiff::Timestamp) -> Option<Value> {
    let text = match name {
        _ if time.as_second() == -62_135_596_800 => return Some(Value::Null),
        "Time" => format!("{time:.0}"),
        _ => format!("{time:.6}"),
    };
    (!text.starts_with('-')).then(|| text.into())
}
