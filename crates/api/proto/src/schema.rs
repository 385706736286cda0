//! Finds unknown fields in encoded requests and estimates their decoded size, using the embedded descriptors.
//!
//! Protobuf decoders skip unknown fields. In a request, such a field is a feature that this binary lacks, and ignoring it would run
//! something other than what was requested, perhaps without a security option.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

use crate::{DecodeError, FILE_DESCRIPTOR_SET};

/// The decoder rejects messages that are nested deeper.
const DEPTH_MAX: usize = 100;

/// What a field takes in a decoded structure: the size of `Bytes`, which is the largest apart from a nested message.
const FIELD_BYTES: usize = 32;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

#[derive(Default)]
struct Schema {
    /// By full name with a leading dot.
    messages: BTreeMap<String, MessageType>,
    /// By path.
    methods: BTreeMap<String, Method>,
}

struct Method {
    request: String,
    response: String,
    has_request_stream: bool,
    has_response_stream: bool,
}

struct MessageType {
    fields: BTreeMap<u64, Field>,
    is_map_entry: bool,
}

struct Field {
    name: String,
    /// The field's type, if it is a message.
    message: Option<String>,
    is_repeated: bool,
}

impl Schema {
    fn load() -> Self {
        let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("the build script encoded the descriptors");
        let mut schema = Self::default();
        for file in &files.file {
            schema.add_messages(&format!(".{}", file.package()), &file.message_type);
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let described = Method {
                        request: method.input_type().to_string(),
                        response: method.output_type().to_string(),
                        has_request_stream: method.client_streaming(),
                        has_response_stream: method.server_streaming(),
                    };
                    schema.methods.insert(path, described);
                }
            }
        }
        schema
    }

    fn add_messages(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_messages(&name, &message.nested_type);
            let fields = message.field.iter().map(|field| {
                let described = Field {
                    name: field.name().to_string(),
                    message: (field.r#type() == Type::Message).then(|| field.type_name().to_string()),
                    is_repeated: field.label() == Label::Repeated,
                };
                (u64::from(field.number().unsigned_abs()), described)
            });
            let described = MessageType {
                fields: fields.collect(),
                is_map_entry: message.options.as_ref().is_some_and(|options| options.map_entry()),
            };
            self.messages.insert(name, described);
        }
    }
}

/// The definition of a method.
#[derive(Clone, Copy)]
pub struct MethodType {
    method: &'static Method,
    request: &'static MessageType,
    response: &'static MessageType,
}

impl MethodType {
    /// Returns the definition for a path such as `/gantry.api.v1.Cluster/Apply`, or `None` if `proto/` has no such method.
    #[must_use]
    pub fn of(path: &str) -> Option<Self> {
        let method = SCHEMA.methods.get(path)?;
        let request = SCHEMA.messages.get(&method.request)?;
        let response = SCHEMA.messages.get(&method.response)?;
        Some(Self {
            method,
            request,
            response,
        })
    }

    /// Returns whether a call can have several request messages.
    #[must_use]
    pub const fn has_request_stream(self) -> bool {
        self.method.has_request_stream
    }

    /// Returns whether a call can have several response messages.
    #[must_use]
    pub const fn has_response_stream(self) -> bool {
        self.method.has_response_stream
    }

    /// Estimates the bytes that a request takes when it is decoded, apart from the content of its strings.
    #[must_use]
    pub fn structure_bytes(self, encoded: &[u8]) -> usize {
        self.request.structure_bytes(encoded, 0)
    }

    /// Like [`Self::structure_bytes`], for a response.
    #[must_use]
    pub fn response_structure_bytes(self, encoded: &[u8]) -> usize {
        self.response.structure_bytes(encoded, 0)
    }

    /// Returns whether a response has neither lists nor nested messages, so that its structure has a fixed size.
    #[must_use]
    pub fn has_flat_response(self) -> bool {
        self.response
            .fields
            .values()
            .all(|field| !field.is_repeated && field.message.is_none())
    }

    /// Checks that an encoded request has only known fields. A malformed one is left for the decoder to reject.
    ///
    /// # Errors
    /// The path of the message that has an unknown field, and the field's number.
    pub fn check(self, encoded: &[u8]) -> Result<(), DecodeError> {
        self.request.check(encoded, 0)
    }
}

impl MessageType {
    fn structure_bytes(&self, encoded: &[u8], depth: usize) -> usize {
        let of_field = |(number, content): (u64, &[u8])| {
            let field = self.fields.get(&number)?;
            match field.message.as_ref().and_then(|name| SCHEMA.messages.get(name)) {
                Some(nested) if depth < DEPTH_MAX => Some(nested.structure_bytes(content, depth + 1)),
                _ => field.is_repeated.then_some(FIELD_BYTES),
            }
        };
        FIELD_BYTES * self.fields.len() + fields(encoded).filter_map(of_field).sum::<usize>()
    }

    fn check(&self, encoded: &[u8], depth: usize) -> Result<(), DecodeError> {
        if depth > DEPTH_MAX {
            return Err(DecodeError::new("is nested too deeply"));
        }
        for (position, (number, content)) in fields(encoded).enumerate() {
            let Some(field) = self.fields.get(&number) else {
                return Err(DecodeError::new(format_args!("unknown field number {number}")));
            };
            let Some(nested) = field.message.as_ref().and_then(|name| SCHEMA.messages.get(name)) else {
                continue;
            };
            let Err(mut error) = nested.check(content, depth + 1) else {
                continue;
            };
            if nested.is_map_entry {
                let key = fields(content).find(|(number, _)| *number == 1).unwrap_or_default().1;
                error = error.within(&format!("[{}]", String::from_utf8_lossy(key)));
            } else if field.is_repeated {
                let earlier = fields(encoded).take(position).filter(|(other, _)| *other == number);
                error = error.within(&format!("[{}]", earlier.count()));
            }
            return Err(if self.is_map_entry {
                error
            } else {
                error.within(&field.name)
            });
        }
        Ok(())
    }
}

/// Iterates over the fields of an encoded message: the number, and the content unless it is a varint. A malformed field is the last.
fn fields(mut encoded: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let key = varint(&mut encoded)?;
        let length = match key & 7 {
            0 => varint(&mut encoded).map(|_| 0),
            1 => Some(8),
            2 => varint(&mut encoded).and_then(|length| usize::try_from(length).ok()),
            5 => Some(4),
            // The start and end of a group. The decoder skips an unknown group, and continues after it.
            3 | 4 => Some(0),
            _ => None,
        };
        let (content, rest) = length
            .and_then(|length| encoded.split_at_checked(length))
            .unwrap_or_default();
        encoded = rest;
        Some((key >> 3, content))
    })
}

fn varint(encoded: &mut &[u8]) -> Option<u64> {
    let end = encoded.iter().take(10).position(|byte| byte & 0x80 == 0)?;
    let (bytes, rest) = encoded.split_at(end + 1);
    *encoded = rest;
    Some(
        bytes
            .iter()
            .rev()
            .fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a length-delimited field with a number below 16.
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        [&[(number << 3) | 2, u8::try_from(content.len()).unwrap()], content].concat()
    }

    fn check(encoded: &[u8]) -> Result<(), String> {
        let request = MethodType::of("/gantry.internal.v1.Raft/Append").unwrap();
        request.check(encoded).map_err(|error| error.to_string())
    }

    #[test]
    fn an_unknown_field_is_named_by_its_path() {
        let entry = |id: &[u8]| field(4, &field(1, id));
        let known = entry(&[1 << 3, 0x81, 1]);
        let unknown = entry(&[1 << 3, 1, 15 << 3, 1]);
        assert_eq!(check(&known), Ok(()));
        let expected = "entries[1].id: unknown field number 15";
        assert_eq!(check(&[known, unknown].concat()), Err(expected.to_string()));
    }

    #[test]
    fn opaque_bytes_are_not_searched_and_groups_hide_nothing() {
        assert_eq!(check(&field(4, &field(3, &[15 << 3, 1]))), Ok(()));
        assert!(check(&[(15 << 3) | 3, (15 << 3) | 4]).is_err());
    }

    #[test]
    fn every_method_has_a_request_type() {
        for path in crate::METHOD_PATHS {
            assert!(MethodType::of(path).is_some(), "{path}");
        }
    }
}
