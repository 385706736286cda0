//! Decodes JSON as Docker does, whose clients depend on the rules of Go: the case of a field's name does not matter, `null` is the zero
//! value, and a command may be one string.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Map, Value};

use crate::error::{Error, Result};

/// Converts a value into a type of the API. Unknown fields are ignored, and a wrong type is a 400.
pub(crate) fn decode<T: DeserializeOwned>(value: Value) -> Result<T> {
    T::deserialize(Lenient(value)).map_err(|error| invalid(&error))
}

pub(crate) fn invalid(error: &serde_json::Error) -> Error {
    Error::invalid(format!("invalid JSON: {error}"))
}

struct Lenient(Value);

type Decoded<T> = serde_json::Result<T>;

impl IntoDeserializer<'_, serde_json::Error> for Lenient {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self))),
            Value::Object(object) => {
                let entries = object.into_iter().map(|(key, value)| (key, Self(value)));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        match self.0 {
            Value::Null => visitor.visit_str(""),
            value => value.deserialize_string(visitor),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        let list = match self.0 {
            Value::Null => Value::Array(Vec::new()),
            text @ Value::String(_) => Value::Array(vec![text]),
            value => value,
        };
        Self(list).deserialize_any(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Decoded<V::Value> {
        Self(or_empty(self.0)).deserialize_any(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        Self(with_field_names(self.0, fields)).deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Decoded<V::Value> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Decoded<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple tuple_struct
        identifier ignored_any
    }
}

fn or_empty(value: Value) -> Value {
    match value {
        Value::Null => Value::Object(Map::new()),
        value => value,
    }
}

/// Spells the keys of an object like the fields that they match, and removes those that are `null`.
fn with_field_names(value: Value, fields: &[&str]) -> Value {
    let Value::Object(object) = value else {
        return or_empty(value);
    };
    let name = |key: String| {
        let field = fields.iter().find(|field| field.eq_ignore_ascii_case(&key));
        field.map_or(key, |field| (*field).to_string())
    };
    let entries = object.into_iter().filter(|(_, value)| !value.is_null());
    Value::Object(entries.map(|(key, value)| (name(key), value)).collect())
}

#[cfg(test)]
mod tests {
    use bollard_stubs::models::ContainerCreateBody;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_forms_that_go_accepts_are_decoded() {
        let body = json!({
            "image": "busybox", "Cmd": "true", "Env": null, "Labels": {"a": null, "image": "x"}, "ExposedPorts": {"80/tcp": {}},
            "hostconfig": {"readonlyRootfs": true}, "Unknown": 1,
        });
        let body: ContainerCreateBody = decode(body).unwrap();
        assert_eq!(body.image.as_deref(), Some("busybox"));
        assert_eq!(body.cmd.unwrap(), ["true"]);
        assert_eq!(body.env, None);
        assert_eq!(json!(body.labels), json!({"a": "", "image": "x"}));
        assert_eq!(body.host_config.unwrap().readonly_rootfs, Some(true));
    }

    #[test]
    fn a_wrong_type_is_rejected() {
        let error = decode::<ContainerCreateBody>(json!({"Tty": "yes"})).unwrap_err();
        assert_eq!(error.status, 400);
    }
}
