//! Converts a node of the merged tree to its canonical form, as directed by a [`Shape`].
//!
//! **Invariant:** values are parsed by the readers that build the application. A value that its reader refuses, such as
//! a variable that was not interpolated, is copied as written.

use std::collections::BTreeMap;

use gantry_model::{ByteSize, DurationMs};
use serde_json::{Map, Number, Value};

use super::ModelOptions;
use crate::compose::scalar::{boolean, duration, file_mode, integer, pairs, parsed, text};
use crate::compose::{Context, process, resolver};
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::{self, Node};

/// Computes a canonical value.
pub(super) type Convert = fn(&Writer<'_>, &Cursor<'_>) -> Option<Value>;

/// A key and the shape of its value.
pub(super) type Field = (&'static str, Shape);

/// The canonical form of a value. Zero, false and empty values are omitted unless they are [`Shape::Kept`].
#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// A single value or a collection of such values.
    Leaf(Leaf),
    /// A list, which may be written as its only item.
    List(&'static Shape),
    /// A mapping with these keys, in this order. Other keys follow as written.
    Fields(&'static [Field]),
    /// A mapping with names as keys, which may be written as a list of the names.
    Named(&'static Shape),
    /// A mapping that also has a short syntax. In a list, the short syntax may yield several items.
    Short(Convert, &'static [Field]),
    /// A value whose zero differs from its absence.
    Kept(&'static Shape),
    /// A value that Compose's JSON has even when it is empty.
    InJson(&'static Shape),
    /// A string with a default.
    TextOr(&'static str),
    /// A value that is computed from itself.
    Converted(Convert),
    /// A value that is computed from the mapping around it, even if its key is absent.
    Derived(Convert),
}

/// The types that only apply after interpolation.
#[derive(Clone, Copy)]
pub(super) enum Leaf {
    Text,
    Boolean,
    Integer,
    Float,
    /// A number of bytes, as a string.
    Size,
    Duration,
    /// Permission bits, as a string of octal digits.
    OctalMode,
    /// Permission bits, as a number.
    Mode,
    Command,
    /// A sorted mapping of strings.
    Pairs,
    /// A sorted list of `NAME=ADDRESS`.
    Hosts,
}

/// Converts nodes.
pub(super) struct Writer<'w> {
    pub context: &'w Context<'w>,
    pub options: &'w ModelOptions,
}

impl Writer<'_> {
    pub const fn interpolates(&self) -> bool {
        !self.context.options.no_interpolate
    }

    pub const fn reads_env_files(&self) -> bool {
        self.interpolates() && !self.options.keep_env_files
    }

    /// Returns the canonical form of a node.
    pub fn value(&self, at: &Cursor<'_>, shape: &Shape) -> Value {
        let value = match shape {
            _ if at.is_null() => None,
            Shape::Leaf(leaf) => self.interpolates().then(|| typed(at, *leaf)).flatten(),
            Shape::List(item) if !at.is_map() => Some(self.list(at, item)),
            Shape::Fields(table) | Shape::Short(_, table) if at.is_map() => Some(self.fields(at, table).into()),
            Shape::Named(item) => Some(self.named(at, item).into()),
            Shape::Short(convert, _) => (!self.has_variable(at)).then(|| convert(self, at)).flatten(),
            Shape::Kept(inner) | Shape::InJson(inner) => Some(self.value(at, inner)),
            Shape::TextOr(_) => text(at).map(Value::from),
            Shape::Converted(convert) | Shape::Derived(convert) => convert(self, at),
            Shape::List(_) | Shape::Fields(_) => None,
        };
        value.unwrap_or_else(|| as_written(at.node))
    }

    /// Returns whether the node is a string whose meaning depends on a variable that was not interpolated.
    pub fn has_variable(&self, at: &Cursor<'_>) -> bool {
        let has_dollar = matches!(&at.node.value, tree::Value::Scalar(scalar) if scalar.text.contains('$'));
        has_dollar && !self.interpolates()
    }

    /// Converts a mapping. A null node counts as an empty one.
    pub fn fields(&self, at: &Cursor<'_>, table: &[Field]) -> Map<String, Value> {
        let known = table
            .iter()
            .filter_map(|(key, shape)| Some(((*key).to_string(), self.field(at, key, shape)?)));
        let others = at.node.entries().iter().filter(|entry| {
            let is_foreign = entry.key.starts_with("x-") && entry.key != "x-gantry";
            !(table.iter().any(|(key, _)| *key == entry.key) || (is_foreign && self.options.json))
        });
        let others: BTreeMap<_, _> = others
            .map(|entry| (entry.key.clone(), as_written(&entry.value)))
            .collect();
        known.chain(others).collect()
    }

    fn field(&self, parent: &Cursor<'_>, key: &str, shape: &Shape) -> Option<Value> {
        let entries = parent.all_entries();
        let entry = entries.iter().find(|at| at.key() == key && !at.is_null());
        let given = || entry.map(|at| self.value(at, shape));
        let is_set = |value: &Value| !is_zero(value) || !self.interpolates();
        match shape {
            Shape::Derived(convert) => convert(self, parent).filter(is_set),
            Shape::Kept(_) => given(),
            Shape::TextOr(default) => given().filter(is_set).or_else(|| Some((*default).into())),
            Shape::InJson(inner) => self.field(parent, key, inner).or_else(|| {
                let is_mapping = matches!(inner, Shape::Fields(_));
                let empty = if is_mapping { Map::new().into() } else { Value::Null };
                (self.options.json && self.interpolates()).then_some(empty)
            }),
            Shape::Leaf(Leaf::Size) => given().filter(|size| size != "0").filter(is_set),
            Shape::Leaf(Leaf::Duration) => given().filter(|duration| duration != "0s").filter(is_set),
            Shape::Leaf(_)
            | Shape::List(_)
            | Shape::Fields(_)
            | Shape::Named(_)
            | Shape::Short(..)
            | Shape::Converted(_) => given().filter(is_set),
        }
    }

    fn list(&self, at: &Cursor<'_>, shape: &Shape) -> Value {
        let mut items = Vec::new();
        for item in at.items_or_one() {
            match self.value(&item, shape) {
                Value::Array(several) => items.extend(several),
                single => items.push(single),
            }
        }
        items.into()
    }

    /// Converts a mapping by name. The names of the list form have null values.
    pub fn named(&self, at: &Cursor<'_>, shape: &Shape) -> Map<String, Value> {
        let mut named: Map<String, Value> = if at.is_list() {
            let items = at.items();
            items.iter().filter_map(text).map(|name| (name, Value::Null)).collect()
        } else {
            let entry = |entry: &Cursor<'_>| (entry.key().to_string(), self.value(entry, shape));
            at.all_entries().iter().map(entry).collect()
        };
        named.sort_keys();
        named
    }
}

fn typed(at: &Cursor<'_>, leaf: Leaf) -> Option<Value> {
    Some(match leaf {
        Leaf::Text => text(at)?.into(),
        Leaf::Boolean => boolean(at)?.into(),
        Leaf::Integer => integer(at, i64::MIN, i64::MAX)?.into(),
        Leaf::Float => number(&parsed::<f64>(at)?.to_string())?,
        Leaf::Size => parsed::<ByteSize>(at)
            .map_or_else(|| text(at), |size| Some(size.0.to_string()))?
            .into(),
        Leaf::Duration => go_duration(duration(at)?).into(),
        Leaf::OctalMode => format!("0{:o}", file_mode(at)?).into(),
        Leaf::Mode => file_mode(at)?.into(),
        Leaf::Command => process::command_line(at)?.into(),
        Leaf::Pairs => {
            let pairs = pairs(at).into_iter();
            mapping(pairs.map(|(key, value)| (key, value.unwrap_or_default())))
        }
        Leaf::Hosts => {
            let hosts = resolver::extra_hosts(at).into_iter();
            hosts.map(|(name, address)| format!("{name}={address}")).collect()
        }
    })
}

/// Returns a mapping with sorted keys. Later entries win.
pub(super) fn mapping<T: Into<Value>>(entries: impl IntoIterator<Item = (String, T)>) -> Value {
    let sorted: BTreeMap<String, T> = entries.into_iter().collect();
    sorted.into_iter().collect()
}

/// Formats a duration as Go does: `1h0m0s`, `1.5s`, `200ms`.
fn go_duration(DurationMs(ms): DurationMs) -> String {
    let seconds = (ms % 60_000) as f64 / 1000.0;
    match (ms / 3_600_000, ms / 60_000 % 60) {
        _ if (1..1000).contains(&ms) => format!("{ms}ms"),
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Returns the number that is written exactly like the text.
fn number(text: &str) -> Option<Value> {
    let number = text.parse::<Number>().ok()?;
    (number.to_string() == text).then_some(number.into())
}

/// Copies a node. An unquoted scalar becomes a boolean or a number if that keeps its text.
pub(super) fn as_written(node: &Node) -> Value {
    match &node.value {
        tree::Value::Null => Value::Null,
        tree::Value::Scalar(scalar) => {
            let typed = || {
                scalar
                    .text
                    .parse()
                    .ok()
                    .map(Value::Bool)
                    .or_else(|| number(&scalar.text))
            };
            let typed = scalar.plain.then(typed).flatten();
            typed.unwrap_or_else(|| scalar.text.clone().into())
        }
        tree::Value::List(items) => items.iter().map(as_written).collect(),
        tree::Value::Map(entries) => mapping(
            entries
                .iter()
                .map(|entry| (entry.key.clone(), as_written(&entry.value))),
        ),
    }
}

/// Returns whether the value is null, false, zero or empty.
pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_like_go_durations() {
        for (ms, expected) in [
            (0, "0s"),
            (200, "200ms"),
            (1500, "1.5s"),
            (60_000, "1m0s"),
            (3_600_001, "1h0m0.001s"),
        ] {
            assert_eq!(go_duration(DurationMs(ms)), expected);
        }
    }
}
