//! Reads the fields of a request one by one, so that none is ignored silently.

use std::cell::RefCell;
use std::fmt::Display;
use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{Error, Result};
use crate::json;

/// The warnings of a response.
pub(super) type Warnings = RefCell<Vec<String>>;

/// The fields of an object that have not been read yet. When it is dropped, each of them that is set becomes a warning.
pub(super) struct Fields<'a> {
    /// Such as `HostConfig.`; empty for the body.
    path: String,
    unread: Map<String, Value>,
    warnings: &'a Warnings,
}

impl<'a> Fields<'a> {
    pub(super) const fn new(body: Map<String, Value>, warnings: &'a Warnings) -> Self {
        Self {
            path: String::new(),
            unread: body,
            warnings,
        }
    }

    /// Reads a field, whose name may have any case. One that is absent or null has the default value.
    pub(super) fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T> {
        match remove(&mut self.unread, name) {
            Value::Null => Ok(T::default()),
            value => json::decode(value).map_err(|error| self.invalid(name, &error.message)),
        }
    }

    /// Reads a field for which the empty string or 0 means that it is not set.
    pub(super) fn optional<T: DeserializeOwned + Default + PartialEq>(&mut self, name: &str) -> Result<Option<T>> {
        Ok(Some(self.take(name)?).filter(|value| *value != T::default()))
    }

    /// Reads an optional string, and parses it.
    pub(super) fn parse<T: FromStr<Err: Display>>(&mut self, name: &str) -> Result<Option<T>> {
        let parsed = self.optional::<String>(name)?.map(|text| text.parse::<T>());
        parsed
            .transpose()
            .map_err(|error| self.invalid(name, &error.to_string()))
    }

    /// Reads a list of strings, and parses each.
    pub(super) fn parse_each<T, E: Into<Error>>(
        &mut self,
        name: &str,
        parse: impl Fn(&str) -> std::result::Result<T, E>,
    ) -> Result<Vec<T>> {
        let texts: Vec<String> = self.take(name)?;
        texts.iter().map(|text| parse(text).map_err(Into::into)).collect()
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Self> {
        let object = self.take(name)?;
        Ok(self.child(name, object))
    }

    pub(super) fn objects(&mut self, name: &str) -> Result<Vec<Self>> {
        let objects: Vec<Map<String, Value>> = self.take(name)?;
        Ok(objects.into_iter().map(|object| self.child(name, object)).collect())
    }

    /// Returns the names of the unread fields, for an object that is a map.
    pub(super) fn names(&self) -> Vec<String> {
        self.unread.keys().cloned().collect()
    }

    fn child(&self, name: &str, unread: Map<String, Value>) -> Self {
        Self {
            path: format!("{}{name}.", self.path),
            unread,
            warnings: self.warnings,
        }
    }

    /// Accepts fields that have no effect in Docker either, or only on the client.
    pub(super) fn skip(&mut self, names: &[&str]) {
        for name in names {
            remove(&mut self.unread, name);
        }
    }

    /// Fails if a field is set to anything but one of the `accepted` strings.
    pub(super) fn refuse(&mut self, name: &str, accepted: &[&str], reason: &str) -> Result<()> {
        let value = remove(&mut self.unread, name);
        match is_set(&value) && !value.as_str().is_some_and(|text| accepted.contains(&text)) {
            true => Err(self.invalid(name, reason)),
            false => Ok(()),
        }
    }

    pub(super) fn invalid(&self, name: &str, reason: &str) -> Error {
        Error::invalid(format!("{}{name}: {reason}", self.path))
    }

    pub(super) fn warn(&self, name: &str, reason: &str) {
        self.warnings
            .borrow_mut()
            .push(format!("{}{name}: {reason}", self.path));
    }
}

impl Drop for Fields<'_> {
    fn drop(&mut self) {
        for (name, _) in self.unread.iter().filter(|(_, value)| is_set(value)) {
            self.warn(name, "not supported, so it cannot take effect");
        }
    }
}

/// Removes a field, preferring the exact spelling of its name. Returns null if there is none.
pub(super) fn remove(object: &mut Map<String, Value>, name: &str) -> Value {
    let other_spelling = |object: &mut Map<String, Value>| {
        let key = object.keys().find(|key| key.eq_ignore_ascii_case(name))?.clone();
        object.remove(&key)
    };
    object
        .remove(name)
        .or_else(|| other_spelling(object))
        .unwrap_or_default()
}

/// Returns whether a value differs from Go's zero value, which clients send for what they do not set.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_i64() != Some(0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}
