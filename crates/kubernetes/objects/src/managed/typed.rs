//! Operations on a value together with its schema: its set of fields, comparison, merging and removal.
//!
//! A value is divided into parts that can have different owners. Anything else, such as an atomic list, is a leaf.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{FieldSet, describe_step, field_step, value_step};
use crate::schema::{Kind, ListType, Schema, Shape};

/// The schema of a value; `None` for a field that the schema no longer has.
type Type<'a> = Option<Schema<'a>>;

/// A field of an object, or an item of a list.
struct Part<'a> {
    step: String,
    schema: Type<'a>,
    value: &'a Value,
}

fn field<'a>(schema: Type<'a>, name: &str) -> Type<'a> {
    schema?.field(name)
}

fn is_declared(schema: Type<'_>, name: &str) -> bool {
    schema.is_some_and(|schema| schema.fields().any(|(declared, _)| declared == name))
}

fn is_granular_object(schema: Type<'_>) -> bool {
    !schema.is_some_and(Schema::is_atomic)
}

fn is_granular_list(schema: Type<'_>) -> bool {
    schema.is_some_and(|schema| schema.list_type() != ListType::Atomic)
}

/// Returns the step to an item of a granular list. A key that is omitted has its default, or is left out.
fn item_step(list: Type<'_>, item: &Value) -> String {
    let Some(ListType::Map(names)) = list.map(Schema::list_type) else {
        return value_step("v:", item.clone());
    };
    let default = |name: &str| field(list?.items(), name)?.default_value();
    let key = |name: &String| Some((name.clone(), item.get(name).or_else(|| default(name))?.clone()));
    value_step("k:", names.iter().filter_map(key).collect())
}

/// Returns the parts of a value in their order; none if it is a leaf.
fn parts<'a>(schema: Type<'a>, value: &'a Value) -> Vec<Part<'a>> {
    match value {
        Value::Object(fields) if is_granular_object(schema) => {
            let part = |(name, value): (&String, &'a Value)| Part {
                step: field_step(name),
                schema: field(schema, name),
                value,
            };
            fields.iter().map(part).collect()
        }
        Value::Array(items) if is_granular_list(schema) => {
            let part = |value| Part {
                step: item_step(schema, value),
                schema: schema.and_then(Schema::items),
                value,
            };
            items.iter().map(part).collect()
        }
        _ => Vec::new(),
    }
}

/// The values that have one step. There are several if a list has duplicate keys, which only server-side apply rejects.
type Group<'a> = Vec<&'a Value>;

/// How a value differs from its schema.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("field not declared in schema")]
    UndeclaredField,
    #[error("element {index}: associative list with keys has an element that omits all key fields")]
    MissingKeys { index: usize },
    #[error("duplicate entries for key {0}")]
    DuplicateKey(String),
    #[error("expected {0}")]
    Expected(&'static str),
}

/// The error for a value that does not fit the structure of its schema.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {mismatch}")]
pub(super) struct StructureError {
    path: String,
    mismatch: Mismatch,
}

impl StructureError {
    /// Prepends a step to the path.
    fn below(mut self, step: &str) -> Self {
        self.path.insert_str(0, &describe_step(step));
        self
    }
}

impl From<Mismatch> for StructureError {
    fn from(mismatch: Mismatch) -> Self {
        Self {
            path: String::new(),
            mismatch,
        }
    }
}

/// Checks that an applied configuration fits the structure of the schema.
///
/// # Errors
/// Returns the first value that does not fit.
pub(super) fn check(schema: Schema<'_>, value: &Value) -> Result<(), StructureError> {
    match (schema.shape(), value) {
        (Shape::Any, _) | (_, Value::Null) => Ok(()),
        (Shape::Object | Shape::Map, Value::Object(fields)) => fields.iter().try_for_each(|(name, value)| {
            let outcome = match schema.field(name) {
                Some(schema) => check(schema, value),
                None => Err(Mismatch::UndeclaredField.into()),
            };
            outcome.map_err(|error| error.below(&field_step(name)))
        }),
        (Shape::List, Value::Array(items)) => {
            let mut seen = BTreeSet::new();
            items.iter().enumerate().try_for_each(|(index, item)| {
                let is_granular = is_granular_list(Some(schema));
                let step = if is_granular {
                    item_step(Some(schema), item)
                } else {
                    format!("i:{index}")
                };
                if step == "k:{}" {
                    return Err(Mismatch::MissingKeys { index }.into());
                }
                if is_granular && !seen.insert(step.clone()) {
                    return Err(Mismatch::DuplicateKey(describe_step(&step)).into());
                }
                let outcome = schema.items().map_or(Ok(()), |schema| check(schema, item));
                outcome.map_err(|error| error.below(&step))
            })
        }
        (Shape::Object | Shape::Map, _) => Err(Mismatch::Expected("map").into()),
        (Shape::List, _) => Err(Mismatch::Expected("list").into()),
        (Shape::Scalar, Value::Array(_) | Value::Object(_)) => Err(Mismatch::Expected("a scalar").into()),
        (Shape::Scalar, _) => match schema.0.kind {
            Kind::Leaf("string" | "bytes") if !value.is_string() => Err(Mismatch::Expected("string").into()),
            Kind::Leaf("int32" | "int64" | "double") if !value.is_number() => {
                Err(Mismatch::Expected("numeric (int or float)").into())
            }
            Kind::Leaf("bool") if !value.is_boolean() => Err(Mismatch::Expected("boolean").into()),
            _ => Ok(()),
        },
    }
}

/// Returns the fields that applying a value claims: leaves, list items and map entries, but not the structs that contain them.
pub(super) fn fields_of(schema: Type<'_>, value: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    let parts = parts(schema, value);
    set.is_member = parts.is_empty() && !(value.is_array() && is_granular_list(schema));
    for part in parts {
        let mut child = fields_of(part.schema, part.value);
        child.is_member |= !part
            .step
            .strip_prefix("f:")
            .is_some_and(|name| is_declared(schema, name));
        let is_duplicate = !set.child(&part.step).is_empty();
        set.insert(part.step, if is_duplicate { FieldSet::member() } else { child });
    }
    set
}

/// Adds to a set the declared fields that contain its paths.
pub(super) fn with_structs(schema: Type<'_>, mut set: FieldSet) -> FieldSet {
    for (step, child) in set.children_mut() {
        let name = step.strip_prefix("f:");
        let inner = name.map_or_else(|| schema?.items(), |name| field(schema, name));
        *child = with_structs(inner, std::mem::take(child));
        child.is_member |= name.is_some_and(|name| is_declared(schema, name));
    }
    set
}

/// The difference between two values.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// What was added or modified.
    pub written: FieldSet,
    pub removed: FieldSet,
}

/// Compares two values, of which one may be missing.
pub(super) fn compare(schema: Type<'_>, old: Option<&Value>, new: Option<&Value>) -> Changes {
    let mut changes = Changes::default();
    if old == new {
        return changes;
    }
    let [old_parts, new_parts] = [old, new].map(|value| value.map(|value| parts(schema, value)).unwrap_or_default());
    let is_scalar = |value: Option<&Value>| value.is_some_and(|value| !value.is_null() && !value.is_object());
    let is_leaf = old_parts.is_empty() && new_parts.is_empty();
    let changes_type = !is_granular_list(schema) && (is_scalar(old) || is_scalar(new));
    changes.written.is_member = new.is_some() && (old.is_none() || is_leaf || changes_type);
    changes.removed.is_member = new.is_none();
    let mut steps: BTreeMap<String, (Type<'_>, [Group<'_>; 2])> = BTreeMap::new();
    for (side, parts) in [old_parts, new_parts].into_iter().enumerate() {
        for part in parts {
            steps.entry(part.step).or_insert((part.schema, Default::default())).1[side].push(part.value);
        }
    }
    for (step, (schema, [old, new])) in steps {
        if old != new {
            let inner = compare_groups(schema, &old, &new);
            changes.written.insert(step.clone(), inner.written);
            changes.removed.insert(step, inner.removed);
        }
    }
    changes
}

/// Compares groups that differ. Items with the same key count as one leaf.
fn compare_groups(schema: Type<'_>, old: &[&Value], new: &[&Value]) -> Changes {
    let [single_old, single_new] = [old, new].map(|group| group.first().copied().filter(|_| group.len() == 1));
    let mut changes = compare(schema, single_old, single_new);
    changes.written.is_member |= new.len() > 1;
    changes.removed.is_member |= old.len() > 1 && new.len() <= 1;
    changes
}

/// Merges an applied configuration into a live value.
pub(super) fn merge(schema: Type<'_>, live: &Value, config: &Value) -> Value {
    match (live, config) {
        (Value::Object(live), Value::Object(config)) if is_granular_object(schema) => {
            let mut merged = live.clone();
            for (name, value) in config {
                let live = live.get(name).unwrap_or(&Value::Null);
                merged.insert(name.clone(), merge(field(schema, name), live, value));
            }
            Value::Object(merged)
        }
        (Value::Array(_), Value::Array(_)) if is_granular_list(schema) => {
            merge_items(&parts(schema, live), &parts(schema, config))
        }
        (_, Value::Null) if !parts(schema, live).is_empty() => live.clone(),
        _ => config.clone(),
    }
}

/// The applied items keep their order. The others keep theirs, and precede the next applied item that stays in place.
fn merge_items(live: &[Part<'_>], config: &[Part<'_>]) -> Value {
    let mut existing: BTreeMap<&str, &Value> = BTreeMap::new();
    for part in live {
        let entry = existing
            .entry(&part.step)
            .and_modify(|duplicate| *duplicate = &Value::Null);
        entry.or_insert(part.value);
    }
    let applied: BTreeSet<&str> = config.iter().map(|part| part.step.as_str()).collect();
    let is_shared = |part: &&Part<'_>| existing.contains_key(part.step.as_str());
    let mut shared = config.iter().filter(is_shared).peekable();
    let mut live = live.iter().peekable();
    let mut merged = Vec::new();
    for part in config {
        let next_shared = shared.peek().map(|next| &next.step);
        let is_passed = |item: &&Part<'_>| {
            !applied.contains(item.step.as_str()) || next_shared.is_some_and(|next| *next != item.step)
        };
        while let Some(item) = live.next_if(is_passed) {
            merged.extend((!applied.contains(item.step.as_str())).then(|| item.value.clone()));
        }
        live.next_if(|item| item.step == part.step || next_shared.is_none());
        shared.next_if(|next| next.step == part.step);
        let old = existing.get(part.step.as_str()).copied().unwrap_or(&Value::Null);
        merged.push(merge(part.schema, old, part.value));
    }
    let others = live.filter(|item| !applied.contains(item.step.as_str()));
    merged
        .into_iter()
        .chain(others.map(|item| item.value.clone()))
        .collect()
}

/// Returns a value without the fields in `set`. An object or list that loses all its parts becomes null.
pub(super) fn without(schema: Type<'_>, value: &Value, set: &FieldSet) -> Value {
    if set.is_empty() {
        return value.clone();
    }
    let parts = parts(schema, value);
    if parts.is_empty() {
        return value.clone();
    }
    let kept = parts.iter().filter(|part| !set.child(&part.step).is_member);
    let mut kept =
        (kept.map(|part| (&part.step[2..], without(part.schema, part.value, set.child(&part.step))))).peekable();
    match value {
        _ if kept.peek().is_none() => Value::Null,
        Value::Array(_) => kept.map(|(_, item)| item).collect(),
        _ => Value::Object(
            kept.map(|(name, value)| (name.to_string(), value))
                .collect::<Map<_, _>>(),
        ),
    }
}
