//! JSON, with a report of duplicate fields.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{DEPTH_MAX, DUPLICATES_MAX, Decoded, INITIAL_CAPACITY, Level, limited};
use crate::Status;

/// Decodes JSON.
///
/// # Errors
/// 400 if it is malformed or nested too deeply, 413 if it has too many values.
pub fn json(bytes: &[u8]) -> Result<Decoded, Status> {
    limited(|level| nested(bytes, level))
}

/// Decodes JSON that becomes part of another value.
pub(super) fn nested(bytes: &[u8], level: Level<'_>) -> Result<Decoded, Status> {
    let mut duplicates = Vec::new();
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let seed = Seed {
        path: &Path::Root,
        level,
        duplicates: &mut duplicates,
    };
    match seed
        .deserialize(&mut reader)
        .and_then(|value| reader.end().map(|()| value))
    {
        Ok(value) => Ok(Decoded { value, duplicates }),
        Err(error) => Err(Status::bad_request(format!("json parse error: {error}"))),
    }
}

enum Path<'a> {
    Root,
    Field(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, name) => write!(formatter, "{name:.256}"),
            Self::Field(parent, name) => write!(formatter, "{parent}.{name:.256}"),
            Self::Item(parent, index) => write!(formatter, "{parent}[{index}]"),
        }
    }
}

struct Seed<'a> {
    path: &'a Path<'a>,
    level: Level<'a>,
    duplicates: &'a mut Vec<String>,
}

impl Seed<'_> {
    fn child<'b>(&'b mut self, path: &'b Path<'b>) -> Seed<'b> {
        Seed {
            path,
            level: self.level.deeper(),
            duplicates: self.duplicates,
        }
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.level.depth > DEPTH_MAX {
            return Err(Error::custom(format_args!("exceeded max depth of {DEPTH_MAX}")));
        }
        if !self.level.count() {
            return Err(Error::custom("too many values"));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::with_capacity(INITIAL_CAPACITY);
        let path = self.path;
        while let Some(item) = access.next_element_seed(self.child(&Path::Item(path, items.len())))? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut access: A) -> Result<Value, A::Error> {
        let mut fields = Map::with_capacity(INITIAL_CAPACITY);
        while let Some(name) = access.next_key::<String>()? {
            let path = Path::Field(self.path, &name);
            let value = access.next_value_seed(self.child(&path))?;
            if fields.contains_key(&name) && self.duplicates.len() < DUPLICATES_MAX {
                self.duplicates.push(path.to_string());
            }
            fields.insert(name, value);
        }
        Ok(Value::Object(fields))
    }
}
