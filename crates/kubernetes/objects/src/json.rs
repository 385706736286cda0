//! Accessors for objects that have been checked against their schema. A missing field reads as its zero value, as in Go.
//!
//! A misspelled path therefore reads as empty. `cargo xtask tidy` checks the paths in the sources against the schema.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::kind::KubeKind;

/// Maximum number of values in a body. Two bytes can decode to 200, and the largest custom resource definitions have about half as many.
pub const VALUES_MAX: usize = 120_000;

/// Access to a JSON value by a path of field names separated by dots, such as `spec.template.spec`. The empty path is the value
/// itself. Keys that contain dots, such as those of labels, need indexing: `object.at("metadata.labels")[key]`.
pub trait Json {
    /// Returns the value at `path`, or null.
    fn at(&self, path: &str) -> &Value;

    /// Returns the value at `path`, creating it as null and its parents as objects if necessary.
    fn at_mut(&mut self, path: &str) -> &mut Value;

    /// Returns the value at `path` if it exists.
    fn existing_mut(&mut self, path: &str) -> Option<&mut Value>;

    /// Removes and returns the value at `path`, keeping the order of the other fields.
    fn remove_at(&mut self, path: &str) -> Option<Value>;

    /// Returns whether there is a value other than null at `path`.
    fn has(&self, path: &str) -> bool {
        !self.at(path).is_null()
    }

    /// Returns the string at `path`, or an empty one.
    fn text(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }

    /// Returns the kind that the field `kind` of an object or a reference names, whatever its API group is.
    fn kind(&self) -> KubeKind {
        KubeKind::from_name(self.text("kind"))
    }

    /// Returns the integer at `path`.
    fn integer(&self, path: &str) -> Option<i64> {
        self.at(path).as_i64()
    }

    /// Returns whether the value at `path` is `true`.
    fn is_true(&self, path: &str) -> bool {
        self.at(path).as_bool() == Some(true)
    }

    /// Returns the list at `path`, or an empty one.
    fn items(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the list at `path` for changing its items, or an empty one.
    fn items_mut(&mut self, path: &str) -> &mut [Value] {
        match self.existing_mut(path) {
            Some(Value::Array(items)) => items,
            _ => &mut [],
        }
    }

    /// Returns the strings of the list at `path`.
    fn strings(&self, path: &str) -> Vec<String> {
        let strings = self.items(path).iter().filter_map(Value::as_str);
        strings.map(str::to_string).collect()
    }

    /// Returns the entries of the object at `path` whose values are strings.
    fn string_map(&self, path: &str) -> BTreeMap<String, String> {
        let entries = self.at(path).as_object().into_iter().flatten();
        let entries = entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_string())));
        entries.collect()
    }

    /// Sets the value at `path`.
    fn set(&mut self, path: &str, value: impl Into<Value>) {
        *self.at_mut(path) = value.into();
    }

    /// Sets the value at `path` if it is missing or null.
    fn set_default(&mut self, path: &str, value: impl Into<Value>) {
        if !self.has(path) {
            self.set(path, value);
        }
    }

    /// Sets the value at `path`, or removes it if `value` [is empty](is_empty), like Go's `omitempty`.
    fn set_or_omit(&mut self, path: &str, value: impl Into<Value>) {
        let value = value.into();
        if is_empty(&value) {
            self.remove_at(path);
        } else {
            self.set(path, value);
        }
    }
}

impl Json for Value {
    fn at(&self, path: &str) -> &Value {
        let found = keys(path).try_fold(self, |value, key| field(value.as_object()?, key));
        found.unwrap_or(&Value::Null)
    }

    fn at_mut(&mut self, path: &str) -> &mut Value {
        keys(path).fold(self, |value, key| {
            if !value.is_object() {
                *value = Value::Object(Map::new());
            }
            // Indexing allocates the key even if it exists.
            if value.as_object().is_some_and(|fields| field(fields, key).is_some()) {
                return field_mut(value, key).expect("the field exists");
            }
            &mut value[key]
        })
    }

    fn existing_mut(&mut self, path: &str) -> Option<&mut Value> {
        keys(path).try_fold(self, field_mut)
    }

    fn remove_at(&mut self, path: &str) -> Option<Value> {
        let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
        let fields = self.existing_mut(parent)?.as_object_mut()?;
        field(fields, key)?;
        fields.shift_remove(key)
    }
}

/// Up to this many fields, comparing the keys is faster than hashing one.
const SCANNED_FIELDS_MAX: usize = 16;

fn field<'a>(fields: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    if fields.len() > SCANNED_FIELDS_MAX {
        return fields.get(key);
    }
    fields.iter().find_map(|(name, value)| (name == key).then_some(value))
}

fn field_mut<'a>(object: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    let fields = object.as_object_mut()?;
    if fields.len() > SCANNED_FIELDS_MAX {
        return fields.get_mut(key);
    }
    fields
        .iter_mut()
        .find_map(|(name, value)| (name == key).then_some(value))
}

/// Splits a path at its dots. For so few bytes, `str::split` takes twice as long.
fn keys(path: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    let lengths = path.as_bytes().split(|byte| *byte == b'.').map(<[u8]>::len);
    let keys = lengths.map(move |length| {
        let key = &path[start..start + length];
        start += length + 1;
        key
    });
    keys.filter(|key| !key.is_empty())
}

/// Returns whether a value is null, `false`, 0, or an empty string, list or object.
#[must_use]
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Returns the number of nested arrays and objects.
#[must_use]
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Appends a value as JSON. Unlike the server's, this crate's instance of the encoder is optimized for speed.
pub fn append(buffer: &mut Vec<u8>, value: &Value) {
    serde_json::to_writer(buffer, value).expect("a value can be written to memory");
}

/// Returns a map of strings as a JSON object.
#[must_use]
pub fn from_string_map(map: &BTreeMap<String, String>) -> Value {
    map.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

/// Formats milliseconds since the Unix epoch as a `Time`: RFC 3339 in UTC, with whole seconds.
#[must_use]
pub fn format_time(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
    time.to_string()
}

/// Parses an RFC 3339 time into milliseconds since the Unix epoch; `None` if it is invalid or earlier.
#[must_use]
pub fn parse_time(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).ok()
}
