//! Encodes an OpenAPI v2 document as the protobuf message that client-go reads. The field numbers are those of gnostic's
//! `OpenAPIv2.proto`.

use serde_json::Value;

use crate::Json;

/// The keywords of a schema whose values are strings, numbers or booleans.
const STRINGS: [(&str, u64); 5] = [
    ("$ref", 1),
    ("format", 2),
    ("title", 3),
    ("description", 4),
    ("pattern", 13),
];
const DOUBLES: [(&str, u64); 3] = [("multipleOf", 6), ("maximum", 7), ("minimum", 9)];
const INTEGERS: [(&str, u64); 9] = [
    ("exclusiveMaximum", 8),
    ("exclusiveMinimum", 10),
    ("maxLength", 11),
    ("minLength", 12),
    ("maxItems", 14),
    ("minItems", 15),
    ("uniqueItems", 16),
    ("maxProperties", 17),
    ("minProperties", 18),
];

/// The operations of a path.
const METHODS: [(&str, u64); 5] = [("get", 2), ("put", 3), ("post", 4), ("delete", 5), ("patch", 8)];

/// An encoded message. Each method appends a field, unless its value is missing.
#[derive(Default)]
struct Message(Vec<u8>);

/// Encodes a result of [`swagger`](super::swagger).
#[must_use]
pub fn encode(document: &Value) -> Vec<u8> {
    let info = Message::default()
        .string(1, document.at("info.title"))
        .string(2, document.at("info.version"));
    let message = Message::default()
        .string(1, &document["swagger"])
        .message(2, info)
        .message(8, named(2, &document["paths"], path_item))
        .message(9, named(1, &document["definitions"], schema));
    message.0
}

impl Message {
    /// Returns a message whose only field is another message.
    fn wrapping(number: u64, inner: Self) -> Self {
        Self::default().message(number, inner)
    }

    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }

    fn bytes(self, number: u64, bytes: &[u8]) -> Self {
        let mut message = self.varint((number << 3) | 2).varint(bytes.len() as u64);
        message.0.extend_from_slice(bytes);
        message
    }

    fn message(self, number: u64, inner: Self) -> Self {
        self.bytes(number, &inner.0)
    }

    fn optional(self, number: u64, inner: Option<Self>) -> Self {
        inner
            .into_iter()
            .fold(self, |message, inner| message.message(number, inner))
    }

    fn repeated(self, number: u64, items: &[Value], encode: fn(&Value) -> Self) -> Self {
        items
            .iter()
            .fold(self, |message, item| message.message(number, encode(item)))
    }

    fn string(self, number: u64, value: &Value) -> Self {
        match value.as_str() {
            Some(text) => self.bytes(number, text.as_bytes()),
            None => self,
        }
    }

    fn strings(self, number: u64, items: &[Value]) -> Self {
        items.iter().fold(self, |message, item| message.string(number, item))
    }

    /// Appends an integer or a boolean.
    fn integer(self, number: u64, value: &Value) -> Self {
        match value.as_u64().or(value.as_bool().map(u64::from)) {
            Some(integer) => self.varint(number << 3).varint(integer),
            None => self,
        }
    }

    fn double(self, number: u64, value: &Value) -> Self {
        let Some(double) = value.as_f64() else { return self };
        let mut message = self.varint((number << 3) | 1);
        message.0.extend_from_slice(&double.to_le_bytes());
        message
    }

    /// Appends the keywords of an object that start with `x-`.
    fn extensions(self, number: u64, object: &Value) -> Self {
        let entries = object.as_object().into_iter().flatten();
        let extensions = entries.filter(|(name, _)| name.starts_with("x-"));
        extensions.fold(self, |message, (name, value)| {
            message.message(number, pair(name, any(value)))
        })
    }
}

/// Encodes a value as the YAML text of an `Any`. JSON is valid YAML.
fn any(value: &Value) -> Message {
    Message::default().bytes(2, value.to_string().as_bytes())
}

fn pair(name: &str, value: Message) -> Message {
    Message::default().bytes(1, name.as_bytes()).message(2, value)
}

/// Encodes the entries of an object as a repeated field of names and values.
fn named(number: u64, object: &Value, encode: fn(&Value) -> Message) -> Message {
    let entries = object.as_object().into_iter().flatten();
    entries.fold(Message::default(), |message, (name, value)| {
        message.message(number, pair(name, encode(value)))
    })
}

fn schema(value: &Value) -> Message {
    let mut message = Message::default();
    for (keyword, number) in STRINGS {
        message = message.string(number, &value[keyword]);
    }
    for (keyword, number) in DOUBLES {
        message = message.double(number, &value[keyword]);
    }
    for (keyword, number) in INTEGERS {
        message = message.integer(number, &value[keyword]);
    }
    let additional = |values: &Value| match values {
        Value::Bool(_) => Message::default().integer(2, values),
        _ => Message::wrapping(1, schema(values)),
    };
    message
        .strings(19, value.items("required"))
        .repeated(20, value.items("enum"), any)
        .optional(21, value.get("additionalProperties").map(additional))
        .optional(22, value.get("type").map(|name| Message::default().string(1, name)))
        .optional(23, value.get("items").map(|items| Message::wrapping(1, schema(items))))
        .optional(
            25,
            value.get("properties").map(|properties| named(1, properties, schema)),
        )
        .extensions(31, value)
}

fn path_item(value: &Value) -> Message {
    let mut message = Message::default();
    for (method, number) in METHODS {
        message = message.optional(number, value.get(method).map(operation));
    }
    message.repeated(9, value.items("parameters"), parameter)
}

fn operation(value: &Value) -> Message {
    Message::default()
        .strings(6, value.items("produces"))
        .strings(7, value.items("consumes"))
        .repeated(8, value.items("parameters"), parameter)
        .message(9, named(1, &value["responses"], response))
        .extensions(13, value)
}

fn response(value: &Value) -> Message {
    let content = Message::wrapping(1, schema(&value["schema"]));
    Message::wrapping(
        1,
        Message::default().string(1, &value["description"]).message(2, content),
    )
}

/// Encodes a `ParametersItem`.
fn parameter(value: &Value) -> Message {
    let in_url = |number: u64, type_number: u64| {
        let message = Message::default()
            .integer(1, &value["required"])
            .string(2, &value["in"])
            .string(4, &value["name"])
            .string(type_number, &value["type"]);
        Message::wrapping(2, Message::wrapping(number, message))
    };
    let parameter = match value.text("in") {
        "query" => in_url(3, 6),
        "path" => in_url(4, 5),
        _ => {
            let body = Message::default()
                .string(2, &value["name"])
                .string(3, &value["in"])
                .integer(4, &value["required"])
                .message(5, schema(&value["schema"]));
            Message::wrapping(1, body)
        }
    };
    Message::wrapping(1, parameter)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_schema_has_the_field_numbers_of_gnostic() {
        let encoded = schema(&json!({"type": "string", "maxLength": 300, "x-a": true})).0;
        let expected = b"\x58\xac\x02\xb2\x01\x08\x0a\x06string\xfa\x01\x0d\x0a\x03x-a\x12\x06\x12\x04true";
        assert_eq!(encoded, expected);
    }
}
