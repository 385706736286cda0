//! Generates the reply to any gRPC method from its definition, with a hostile text in every string.
//!
//! A setting named `Message.field`, or else `field`, replaces a value; `-` omits the field. For a `oneof`, it names the case, and for the
//! `oneof` of a stream, the case of each message. `$name` in a value stands for another setting. Bytes can also be
//! `$archive`, a tar, or `$checksum`, the SHA-256 of the text.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use gantry_proto::{FILE_DESCRIPTOR_SET, api};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto};
use sha2::{Digest, Sha256};
use tar::EntryType;

/// The values of the setting `archive`. Each is a separate tar, because an extraction ends at its first error.
pub const ARCHIVES: [&str; 6] = ["plain", "parent", "symlink", "hardlink", "traps", "layout"];

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

/// The definitions by full name, and the methods by path.
#[derive(Default)]
struct Schema {
    messages: BTreeMap<String, DescriptorProto>,
    methods: BTreeMap<String, MethodDescriptorProto>,
}

impl Schema {
    fn load() -> Self {
        let mut schema = Self::default();
        for file in FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("valid").file {
            schema.add(&format!(".{}", file.package()), &file.message_type);
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    schema.methods.insert(path, method.clone());
                }
            }
        }
        schema
    }

    fn add(&mut self, scope: &str, messages: &[DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type);
            self.messages.insert(name, message.clone());
        }
    }
}

/// Returns the definition of the gRPC method with this path.
pub fn method(path: &str) -> Option<&'static MethodDescriptorProto> {
    SCHEMA.methods.get(path)
}

/// What a double replies.
#[derive(Clone, Default)]
pub struct Settings(pub BTreeMap<String, String>);

impl Settings {
    /// Adds a setting of the form `NAME VALUE`.
    pub fn set(&mut self, line: &str) {
        let (name, value) = line.split_once(' ').unwrap_or((line, ""));
        self.0.insert(name.to_string(), value.trim().to_string());
    }

    pub fn get(&self, name: &str) -> Option<String> {
        let value = self.0.get(name)?;
        Some(self.expand(value))
    }

    /// Returns a setting that is always present.
    pub fn value(&self, name: &str) -> String {
        self.get(name).unwrap_or_else(|| panic!("there is no setting {name}"))
    }

    /// Replaces each `$name` with its setting.
    pub fn expand(&self, text: &str) -> String {
        let mut parts = text.split('$');
        let mut expanded = parts.next().unwrap_or_default().to_string();
        for part in parts {
            let rest = part.trim_start_matches(|letter: char| letter.is_ascii_lowercase());
            expanded += &self.value(&part[..part.len() - rest.len()]);
            expanded += rest;
        }
        expanded
    }

    /// Returns the encoded messages of a reply. A resource has the kind that `request` asks for.
    pub fn reply(mut self, path: &str, request: &[u8]) -> Vec<Vec<u8>> {
        if path.contains(".Resources/") {
            // The requests that have a kind begin with it.
            let kind = request.get(..2).and_then(|start| api::GetRequest::decode(start).ok());
            if let Some(request) = kind {
                let name = request.kind().as_str_name().trim_start_matches("KIND_").to_lowercase();
                self.set(&format!("Resource.spec {name}"));
            }
        }
        let output = &SCHEMA.messages[method(path).expect("a method").output_type()];
        let oneof = output.oneof_decl.first();
        let name = oneof.map(|oneof| format!("{}.{}", output.name(), oneof.name()));
        let Some((cases, name)) = name.and_then(|name| Some((self.get(&name)?, name))) else {
            return vec![self.message(output, &[])];
        };
        let mut messages = Vec::new();
        for case in cases.split(' ') {
            self.set(&format!("{name} {case}"));
            messages.push(self.message(output, &[]));
        }
        messages
    }

    fn message(&self, message: &DescriptorProto, parents: &[&str]) -> Vec<u8> {
        let mut encoded = Vec::new();
        for field in message.field.iter().filter(|field| self.is_selected(message, field)) {
            let own = self.0.get(&format!("{}.{}", message.name(), field.name()));
            let value = own.or_else(|| self.0.get(field.name())).map(String::as_str);
            if value != Some("-") && !parents.contains(&field.type_name()) {
                self.field(field, value, parents, &mut encoded);
            }
        }
        encoded
    }

    /// Returns false for the cases of a `oneof` other than the one that a setting names, or else the first.
    fn is_selected(&self, message: &DescriptorProto, field: &FieldDescriptorProto) -> bool {
        let Some(index) = field.oneof_index else { return true };
        let oneof = &message.oneof_decl[index as usize];
        let first = message.field.iter().find(|other| other.oneof_index == Some(index));
        match self.get(&format!("{}.{}", message.name(), oneof.name())) {
            Some(case) => case == field.name(),
            None => first == Some(field),
        }
    }

    fn field(&self, field: &FieldDescriptorProto, value: Option<&str>, parents: &[&str], encoded: &mut Vec<u8>) {
        let tag = field.number().unsigned_abs();
        let content = match (field.r#type(), value) {
            (Type::Message, _) => {
                let parents = [parents, &[field.type_name()]].concat();
                self.message(&SCHEMA.messages[field.type_name()], &parents)
            }
            (Type::Bytes, Some("$archive")) => self.archive(),
            (Type::Bytes, Some("$checksum")) => Sha256::digest(self.value("text")).to_vec(),
            (Type::Bytes | Type::String, _) => self.expand(value.unwrap_or("$text")).into_bytes(),
            (Type::Double | Type::Float | Type::Fixed32 | Type::Fixed64 | Type::Sfixed32 | Type::Sfixed64, _) => return,
            (kind, _) => {
                let number = value.and_then(|value| value.parse().ok());
                encode_key(tag, WireType::Varint, encoded);
                encode_varint(number.unwrap_or(u64::from(kind != Type::Bool)), encoded);
                return;
            }
        };
        encode_key(tag, WireType::LengthDelimited, encoded);
        encode_varint(content.len() as u64, encoded);
        encoded.extend(content);
    }

    /// Returns the tar that the setting `archive` names. Its destination is at most two levels below the parent of `$outside`.
    pub fn archive(&self) -> Vec<u8> {
        let outside = self.value("outside");
        let outside = outside.as_str();
        let private = &*format!("{outside}/private");
        let members = match self.value("archive").as_str() {
            "plain" => vec![
                (EntryType::Directory, "other", ""),
                (EntryType::Regular, "other/program", ""),
                (EntryType::Char, "other/device", ""),
            ],
            "parent" => vec![(EntryType::Regular, "a/../../../outside/planted", "")],
            "symlink" => vec![
                (EntryType::Symlink, "file/link", outside),
                (EntryType::Regular, "file/link/planted", ""),
            ],
            "hardlink" => vec![(EntryType::Link, "file/link", "../../outside/private")],
            // Links in the place of what a build reads or writes afterwards.
            "traps" => vec![
                (EntryType::Symlink, "token", private),
                (EntryType::Symlink, "iid", private),
                (EntryType::Symlink, "cache", outside),
            ],
            "layout" => vec![
                (EntryType::Regular, "blobs/sha256/blob", ""),
                (EntryType::Regular, "oci-layout", ""),
                (EntryType::Regular, "index.json", ""),
            ],
            other => panic!("there is no archive {other}"),
        };
        pack(&members)
    }
}

/// Packs empty set-user-ID members, each with its path and the target of its link.
fn pack(members: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, path, link) in members {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(*kind);
        header.set_mode(0o4755);
        header.set_size(0);
        // `set_path` refuses `..`.
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        if !link.is_empty() {
            header.set_link_name(Path::new(link)).expect("the link is short");
        }
        header.set_cksum();
        archive.append(&header, std::io::empty()).expect("packed");
    }
    archive.into_inner().expect("packed")
}
