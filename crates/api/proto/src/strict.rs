//! Decoding of user input that rejects unknown fields and names the path of every error.
//!
//! Stored objects and messages between servers and agents tolerate unknown fields, so that versions can be mixed. In a
//! request, an unknown field is a misspelling or a feature that this server lacks, and ignoring it would run something
//! other than what was requested.

use std::fmt;

use gantry_model::limits::{IDENTIFIER_BYTES_MAX, truncate};
use gantry_model::validate::{FieldPath, Segment};
use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::{Serialize, forward_to_deserialize_any};
use serde_json::{Map, Value};

const UNKNOWN_FIELD: &str = "unknown field";

/// Deserializes JSON that has only fields that `T` knows.
pub(crate) fn from_slice<T: DeserializeOwned + Serialize>(json: &[u8]) -> Result<T, Error> {
    let input: Value = serde_json::from_slice(json).map_err(Error::custom)?;
    let decoded = T::deserialize(Strict::of(&input))?;
    let output = serde_json::to_value(&decoded).map_err(Error::custom)?;
    check_tagged(&input, &output, false)?;
    Ok(decoded)
}

/// serde buffers an enum that is tagged by `type` (a mount), so [`Strict`] does not see which of its fields are ignored. There, a
/// field is unknown if it has a value that does not survive the round trip.
fn check_tagged(input: &Value, output: &Value, is_tagged: bool) -> Result<(), Error> {
    match input {
        Value::Array(items) => items.iter().enumerate().try_for_each(|(index, item)| {
            check_tagged(item, &output[index], is_tagged).map_err(|error| error.within(Step::Index(index)))
        }),
        Value::Object(fields) => {
            let is_tagged = is_tagged || fields.contains_key("type");
            fields.iter().try_for_each(|(key, value)| {
                match output.get(key) {
                    Some(kept) => check_tagged(value, kept, is_tagged),
                    None if is_tagged && !is_empty(value) => Err(Error::custom(UNKNOWN_FIELD)),
                    None => Ok(()),
                }
                .map_err(|error| error.within(Step::Key(key)))
            })
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

/// Returns whether this is a default that serialization leaves out.
fn is_empty(value: &Value) -> bool {
    value.is_null() || *value == false || *value == "" || value.as_array().is_some_and(Vec::is_empty)
}

/// A deserialization error and the path at which it occurred.
#[derive(Debug)]
pub(crate) struct Error {
    path: FieldPath,
    reason: String,
}

impl Error {
    fn within(mut self, step: Step<'_>) -> Self {
        match step {
            Step::None => {}
            Step::Key(key) => {
                let key = truncate(key, IDENTIFIER_BYTES_MAX).to_string();
                self.path.0.insert(0, Segment::Key(key));
            }
            Step::Index(index) => self.path.0.insert(0, Segment::Index(index)),
        }
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.0.is_empty() {
            write!(formatter, "{}: ", self.path)?;
        }
        formatter.write_str(&self.reason)
    }
}

impl std::error::Error for Error {}

impl de::Error for Error {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self {
            path: FieldPath::default(),
            reason: truncate(&reason.to_string(), 2 * IDENTIFIER_BYTES_MAX).to_string(),
        }
    }
}

#[derive(Clone, Copy)]
enum Step<'de> {
    None,
    Key(&'de str),
    Index(usize),
}

/// A JSON value that refuses to be ignored, which is what derived code does with the value of an unknown field.
struct Strict<'de> {
    value: &'de Value,
    step: Step<'de>,
}

impl<'de> Strict<'de> {
    const fn of(value: &'de Value) -> Self {
        Self {
            value,
            step: Step::None,
        }
    }
}

fn entries<'de>(
    fields: &'de Map<String, Value>,
) -> MapDeserializer<'de, impl Iterator<Item = (&'de str, Strict<'de>)>, Error> {
    MapDeserializer::new(fields.iter().map(|(key, value)| {
        let step = Step::Key(key);
        (key.as_str(), Strict { value, step })
    }))
}

impl<'de> IntoDeserializer<'de, Error> for Strict<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Strict<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Array(items) => {
                let items = items.iter().enumerate().map(|(index, value)| Strict {
                    value,
                    step: Step::Index(index),
                });
                SeqDeserializer::<_, Error>::new(items).deserialize_any(visitor)
            }
            Value::Object(fields) => entries(fields).deserialize_any(visitor),
            scalar => scalar.deserialize_any(visitor).map_err(Error::custom),
        }
        .map_err(|error| error.within(self.step))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.value {
            Value::Object(fields) if fields.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(entries(fields)))
            }
            other => other.deserialize_enum(name, variants, visitor).map_err(Error::custom),
        }
        .map_err(|error| error.within(self.step))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(UNKNOWN_FIELD).within(self.step))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::ServiceSpec;
    use serde_json::json;

    use super::*;

    fn valid() -> Value {
        json!({
            "mode": { "replicated": { "replicas": 1 } },
            "template": { "containers": [{ "name": "main", "spec": {
                "image": "app:1", "userns": "default", "environment": { "A": "1", "B": null }, "extra_hosts": [["a", "::1"]],
                "mounts": [{ "type": "volume", "target": "/data", "name": "data", "subpath": null }],
            } }] },
            "ports": [],
            "placement": { "constraints": ["node.role==worker"] },
        })
    }

    fn decode(json: &Value) -> Result<ServiceSpec, String> {
        from_slice(json.to_string().as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn explicit_defaults_are_accepted() {
        let lenient: ServiceSpec = serde_json::from_value(valid()).expect("valid spec");
        assert_eq!(decode(&valid()), Ok(lenient));
    }

    #[test]
    fn an_unknown_field_is_rejected_at_any_depth() {
        for (parent, path) in [
            ("", "typo"),
            ("/template/containers/0/spec", "template.containers[0].spec.typo"),
            ("/mode/replicated", "mode.replicated.typo"),
            ("/placement", "placement.typo"),
            (
                "/template/containers/0/spec/mounts/0",
                "template.containers[0].spec.mounts[0].typo",
            ),
        ] {
            let mut json = valid();
            json.pointer_mut(parent).expect("parent exists")["typo"] = json!(true);
            assert_eq!(decode(&json), Err(format!("{path}: unknown field")));
        }
    }
}
