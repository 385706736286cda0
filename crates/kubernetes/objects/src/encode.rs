//! The protobuf encoding of responses, for clients that accept nothing else.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

use crate::Json;
use crate::schema::{Kind, Node, table};

/// The fields of a message so far.
#[derive(Default)]
struct Message(Vec<u8>);

/// Encodes an object or a list as `k8s\0` followed by a `runtime.Unknown` message. Returns `None` unless its kind is built in.
#[must_use]
pub fn protobuf(object: &Value) -> Option<Vec<u8>> {
    let api_version = object.text("apiVersion");
    let kind = object.text("kind");
    let mut raw = Message::default();
    match kind.strip_suffix("List") {
        Some(item) => {
            raw.value(1, &table::named("meta.v1.ListMeta")?.node(), &object["metadata"])?;
            raw.repeated(2, &table::of_kind(api_version, item)?.node(), object.items("items"))?;
        }
        None => raw.fields(&table::of_kind(api_version, kind)?.node(), object)?,
    }
    let mut names = Message::default();
    names.bytes(1, api_version.as_bytes());
    names.bytes(2, kind.as_bytes());
    let mut envelope = Message(b"k8s\0".to_vec());
    envelope.bytes(1, &names.0);
    envelope.bytes(2, &raw.0);
    Some(envelope.0)
}

/// Encodes an event of a watch, preceded by its length. Returns `None` unless the kind of its object is built in.
#[must_use]
pub fn protobuf_event(event: &Value) -> Option<Vec<u8>> {
    let mut object = Message::default();
    object.bytes(1, &protobuf(&event["object"])?);
    let mut frame = Message::default();
    frame.bytes(1, event.text("type").as_bytes());
    frame.bytes(2, &object.0);
    let length = u32::try_from(frame.0.len()).ok()?.to_be_bytes();
    Some([length.as_slice(), frame.0.as_slice()].concat())
}

impl Message {
    fn varint(&mut self, mut bits: u64) {
        while bits >= 0x80 {
            self.0.push(bits.to_le_bytes()[0] | 0x80);
            bits >>= 7;
        }
        self.0.push(bits.to_le_bytes()[0]);
    }

    fn integer(&mut self, number: u64, value: i64) {
        self.varint(number << 3);
        self.varint(value.cast_unsigned());
    }

    fn bytes(&mut self, number: u64, bytes: &[u8]) {
        self.varint((number << 3) | 2);
        self.varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Adds the fields of a struct. An inlined struct appears once per field, and a decoder merges those.
    fn fields(&mut self, node: &Node, object: &Value) -> Option<()> {
        for field in node.fields() {
            let value = &object[&field.name];
            let Some((number, inlined)) = field.numbers.split_last().filter(|_| !value.is_null()) else {
                continue;
            };
            let mut encoded = Self::default();
            encoded.field(*number, &field.node, value)?;
            for outer in inlined.iter().rev() {
                let inner = std::mem::take(&mut encoded);
                encoded.bytes(*outer, &inner.0);
            }
            self.0.append(&mut encoded.0);
        }
        Some(())
    }

    fn field(&mut self, number: u64, node: &Node, value: &Value) -> Option<()> {
        match &node.kind {
            Kind::List(items) => self.repeated(number, items, value.as_array()?),
            Kind::Map(values) => value.as_object()?.iter().try_for_each(|(key, item)| {
                let mut entry = Self::default();
                entry.bytes(1, key.as_bytes());
                entry.value(2, values, item)?;
                self.bytes(number, &entry.0);
                Some(())
            }),
            _ => self.value(number, node, value),
        }
    }

    fn repeated(&mut self, number: u64, node: &Node, items: &[Value]) -> Option<()> {
        items.iter().try_for_each(|item| self.value(number, node, item))
    }

    fn value(&mut self, number: u64, node: &Node, value: &Value) -> Option<()> {
        match &node.kind {
            Kind::Leaf("bool") => self.integer(number, value.as_bool()?.into()),
            Kind::Leaf("int32" | "int64") => self.integer(number, value.as_i64()?),
            Kind::Leaf("double") => {
                self.varint((number << 3) | 1);
                self.0.extend(value.as_f64()?.to_le_bytes());
            }
            Kind::Leaf("string") => self.bytes(number, value.as_str()?.as_bytes()),
            Kind::Leaf("bytes") => self.bytes(number, &BASE64_STANDARD.decode(value.as_str()?).ok()?),
            _ => self.bytes(number, &Self::of(node, value)?.0),
        }
        Some(())
    }

    /// Returns the message of a value that is not a scalar on the wire.
    fn of(node: &Node, value: &Value) -> Option<Self> {
        let schema = || table::named("apiextensions.v1.JSONSchemaProps").map(table::Type::node);
        let mut message = Self::default();
        match (&node.kind, value) {
            (Kind::BuiltIn(_), _) => message.fields(node, value)?,
            // A list that is the value of a map is a message with one repeated field.
            (Kind::List(items), _) => message.repeated(1, items, value.items(""))?,
            (Kind::Leaf("RawExtension" | "FieldsV1" | "JSON"), _) => message.bytes(1, value.to_string().as_bytes()),
            (Kind::Leaf("Quantity"), Value::String(text)) => message.bytes(1, text.as_bytes()),
            (Kind::Leaf("IntOrString"), Value::Number(number)) => message.integer(2, number.as_i64()?),
            (Kind::Leaf("IntOrString"), Value::String(text)) => {
                message.integer(1, 1);
                message.bytes(3, text.as_bytes());
            }
            (Kind::Leaf("Time" | "MicroTime"), Value::Null) => {}
            (Kind::Leaf("Time" | "MicroTime"), Value::String(text)) => {
                let time: jiff::Timestamp = text.parse().ok()?;
                message.integer(1, time.as_second());
                message.integer(2, time.subsec_nanosecond().into());
            }
            (Kind::Leaf("JSONSchemaPropsOrBool"), Value::Bool(allows)) => message.integer(1, (*allows).into()),
            (Kind::Leaf("JSONSchemaPropsOrBool"), _) => {
                message.integer(1, 1);
                message.value(2, &schema()?, value)?;
            }
            (Kind::Leaf("JSONSchemaPropsOrArray"), Value::Array(items)) => message.repeated(2, &schema()?, items)?,
            (Kind::Leaf("JSONSchemaPropsOrStringArray"), Value::Array(items)) => {
                message.repeated(2, &Node::of(Kind::Leaf("string")), items)?;
            }
            (Kind::Leaf("JSONSchemaPropsOrArray" | "JSONSchemaPropsOrStringArray"), _) => {
                message.value(1, &schema()?, value)?;
            }
            _ => return None,
        }
        Some(message)
    }
}
