//! The protobuf encoding of the built-in types, in which client-go sends them.
//!
//! The result has the zero values that the encoding contains; `normalize` removes them. A field that a newer client sets appears
//! under its number, such as `#43`, and is reported as unknown.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

use super::{DEPTH_MAX, Decoded, Level, VALUES_MAX};
use crate::json::is_empty;
use crate::normalize::format_time;
use crate::schema::{Kind, Node, table};
use crate::{Json, Status};

/// The value of a field on the wire. Integers and doubles are both `Bits`.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Bits(u64),
    Bytes(&'a [u8]),
}

/// Decodes `k8s\0` followed by a `runtime.Unknown` message.
pub(super) fn decode(body: &[u8], level: Level<'_>) -> Result<Decoded, Status> {
    let malformed = || Status::bad_request("the body is not a valid protobuf message");
    let envelope = body.strip_prefix(b"k8s\0").ok_or_else(malformed)?;
    let name = |number| str::from_utf8(bytes_of(bytes_of(envelope, 1)?, number)?).ok();
    let (api_version, kind) = name(1).zip(name(2)).ok_or_else(malformed)?;
    let Some(named) = table::of_kind(api_version, kind) else {
        let message = format!("kind \"{kind:.64}\" of version \"{api_version:.64}\" has no protobuf encoding");
        return Err(Status::new(415, "UnsupportedMediaType", message));
    };
    let decoded = bytes_of(envelope, 2).and_then(|raw| value(&named.node(), Wire::Bytes(raw), level));
    let mut value = decoded.ok_or_else(malformed)?;
    value.set("apiVersion", api_version);
    value.set("kind", kind);
    Ok(Decoded {
        value,
        duplicates: Vec::new(),
    })
}

fn varint(input: &mut &[u8]) -> Option<u64> {
    let length = input.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let bytes = input.split_off(..length)?.iter().rev();
    Some(bytes.fold(0, |sum, byte| sum << 7 | u64::from(byte & 0x7f)))
}

/// Calls `visit` with the number and value of each field of a message.
fn each_field<'a>(mut input: &'a [u8], mut visit: impl FnMut(u64, Wire<'a>) -> Option<()>) -> Option<()> {
    while !input.is_empty() {
        let key = varint(&mut input)?;
        let wire = match key & 7 {
            0 => Wire::Bits(varint(&mut input)?),
            1 => Wire::Bits(u64::from_le_bytes(input.split_off(..8)?.try_into().ok()?)),
            2 => {
                let length = usize::try_from(varint(&mut input)?).ok()?;
                Wire::Bytes(input.split_off(..length)?)
            }
            5 => Wire::Bits(u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?).into()),
            _ => return None,
        };
        visit(key >> 3, wire)?;
    }
    Some(())
}

/// Returns every value of one field of a message.
fn all_of(message: &[u8], wanted: u64) -> Option<Vec<Wire<'_>>> {
    let mut found = Vec::new();
    each_field(message, |number, wire| {
        found.extend((number == wanted).then_some(wire));
        (found.len() <= VALUES_MAX).then_some(())
    })?;
    Some(found)
}

fn bytes_of(message: &[u8], number: u64) -> Option<&[u8]> {
    match all_of(message, number)?.pop() {
        Some(Wire::Bytes(bytes)) => Some(bytes),
        Some(Wire::Bits(_)) => None,
        None => Some(&[]),
    }
}

fn integer_of(message: &[u8], number: u64) -> Option<i64> {
    match all_of(message, number)?.pop() {
        Some(Wire::Bits(bits)) => Some(bits.cast_signed()),
        Some(Wire::Bytes(_)) => None,
        None => Some(0),
    }
}

fn value(node: &Node, wire: Wire<'_>, level: Level<'_>) -> Option<Value> {
    match (&node.kind, wire) {
        _ if level.depth >= DEPTH_MAX || !level.count() => None,
        (Kind::BuiltIn(_), Wire::Bytes(message)) => {
            let mut fields = Map::with_capacity(super::INITIAL_CAPACITY);
            read_struct(node, &[], message, &mut fields, level.deeper())?;
            Some(Value::Object(fields))
        }
        // A list that is the value of a map is a message with one repeated field.
        (Kind::List(items), Wire::Bytes(message)) => list(items, message, 1, level),
        (Kind::Leaf("bool"), Wire::Bits(bits)) => Some((bits != 0).into()),
        (Kind::Leaf("int32"), Wire::Bits(bits)) => Some((bits as i32).into()),
        (Kind::Leaf("int64"), Wire::Bits(bits)) => Some(bits.cast_signed().into()),
        (Kind::Leaf("double"), Wire::Bits(bits)) => Some(f64::from_bits(bits).into()),
        (Kind::Leaf(name), Wire::Bytes(bytes)) => leaf(name, bytes, level),
        _ => None,
    }
}

fn list(items: &Node, message: &[u8], number: u64, level: Level<'_>) -> Option<Value> {
    all_of(message, number)?
        .into_iter()
        .map(|wire| value(items, wire, level.deeper()))
        .collect()
}

/// Reads a message into `fields`. `prefix` has the field numbers of the inlined structs that lead to it.
fn read_struct(
    node: &Node,
    prefix: &[u64],
    message: &[u8],
    fields: &mut Map<String, Value>,
    level: Level<'_>,
) -> Option<()> {
    each_field(message, |number, wire| {
        let mut candidates = node.fields().iter();
        let found = candidates
            .find(|field| field.numbers.starts_with(prefix) && field.numbers.get(prefix.len()) == Some(&number));
        match (found, wire) {
            (None, Wire::Bits(0) | Wire::Bytes([])) => {}
            (None, _) if !level.count() => return None,
            (None, _) => drop(fields.insert(format!("#{number}"), true.into())),
            (Some(field), Wire::Bytes(inlined)) if field.numbers.len() > prefix.len() + 1 => {
                read_struct(node, &field.numbers[..=prefix.len()], inlined, fields, level)?;
            }
            (Some(field), _) => read_field(
                &field.node,
                wire,
                fields.entry(&field.name).or_insert(Value::Null),
                level,
            )?,
        }
        Some(())
    })
}

fn read_field(node: &Node, wire: Wire<'_>, target: &mut Value, level: Level<'_>) -> Option<()> {
    match (&node.kind, wire) {
        (Kind::List(items), _) => {
            let mut list = if let Value::Array(list) = target.take() {
                list
            } else {
                Vec::new()
            };
            match (&items.kind, wire) {
                (Kind::Leaf("int32" | "int64"), Wire::Bytes(mut packed)) => {
                    while !packed.is_empty() {
                        list.push(value(items, Wire::Bits(varint(&mut packed)?), level.deeper())?);
                    }
                }
                _ => list.push(value(items, wire, level.deeper())?),
            }
            *target = Value::Array(list);
        }
        (Kind::Map(values), Wire::Bytes(entry)) => {
            let key = String::from_utf8_lossy(bytes_of(entry, 1)?);
            target[&*key] = value(values, Wire::Bytes(bytes_of(entry, 2)?), level.deeper())?;
        }
        _ => *target = value(node, wire, level)?,
    }
    Some(())
}

fn leaf(name: &str, bytes: &[u8], level: Level<'_>) -> Option<Value> {
    let text = |bytes| Value::from(String::from_utf8_lossy(bytes));
    Some(match name {
        "string" => text(bytes),
        "bytes" => BASE64_STANDARD.encode(bytes).into(),
        "Quantity" => text(bytes_of(bytes, 1)?),
        "IntOrString" if integer_of(bytes, 1)? == 0 => integer_of(bytes, 2)?.into(),
        "IntOrString" => text(bytes_of(bytes, 3)?),
        "Time" | "MicroTime" if bytes.is_empty() => Value::Null,
        "Time" | "MicroTime" => {
            let nanoseconds = i32::try_from(integer_of(bytes, 2)?).ok()?;
            format_time(name, jiff::Timestamp::new(integer_of(bytes, 1)?, nanoseconds).ok()?)?
        }
        "RawExtension" | "FieldsV1" | "JSON" => match bytes_of(bytes, 1)? {
            [] => Value::Null,
            raw => super::json::nested(raw, level).ok()?.value,
        },
        _ => return schema_union(name, bytes, level),
    })
}

/// Decodes the types of a CustomResourceDefinition that are either a schema or something else.
fn schema_union(name: &str, message: &[u8], level: Level<'_>) -> Option<Value> {
    let schema = table::named("apiextensions.v1.JSONSchemaProps")?.node();
    let (number, other) = match name {
        "JSONSchemaPropsOrBool" => (2, (integer_of(message, 1)? != 0).into()),
        "JSONSchemaPropsOrArray" => (1, list(&schema, message, 2, level)?),
        "JSONSchemaPropsOrStringArray" => (1, list(&Node::of(Kind::Leaf("string")), message, 2, level)?),
        _ => return None,
    };
    match all_of(message, number)?.pop() {
        Some(wire) if other.is_boolean() || is_empty(&other) => value(&schema, wire, level),
        _ => Some(other),
    }
}
