//! `proto/` only grows: every field, enum value and method in `golden/schema.txt` keeps its number, name and type.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

fn add_enums(lines: &mut BTreeSet<String>, scope: &str, enums: &[EnumDescriptorProto]) {
    for enumeration in enums {
        for value in &enumeration.value {
            lines.insert(format!(
                "{scope}.{} {} {}",
                enumeration.name(),
                value.number(),
                value.name()
            ));
        }
    }
}

fn add_messages(lines: &mut BTreeSet<String>, scope: &str, messages: &[DescriptorProto]) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        add_messages(lines, &name, &message.nested_type);
        add_enums(lines, &name, &message.enum_type);
        for field in &message.field {
            let label = match field.oneof_index {
                Some(_) if field.proto3_optional() => "optional ".to_string(),
                Some(index) => format!("oneof({}) ", message.oneof_decl[index as usize].name()),
                None if field.label() == Label::Repeated => "repeated ".to_string(),
                None => String::new(),
            };
            let kind = field.type_name.as_deref().unwrap_or(field.r#type().as_str_name());
            lines.insert(format!("{name} {} {}: {label}{kind}", field.number(), field.name()));
        }
    }
}

/// Returns one line per field, enum value and method.
fn schema() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(gantry_proto::FILE_DESCRIPTOR_SET).expect("valid descriptors");
    let mut lines = BTreeSet::new();
    for file in files.file.iter().filter(|file| file.package().starts_with("gantry.")) {
        add_messages(&mut lines, file.package(), &file.message_type);
        add_enums(&mut lines, file.package(), &file.enum_type);
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                let request = format!("{}{}", stream(method.client_streaming()), method.input_type());
                let reply = format!("{}{}", stream(method.server_streaming()), method.output_type());
                lines.insert(format!(
                    "{}.{}/{}({request}): {reply}",
                    file.package(),
                    service.name(),
                    method.name()
                ));
            }
        }
    }
    lines
}

#[test]
fn golden_fields_and_methods_are_only_added() {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let dir = Path::new(&package).join("tests/golden");
    let text = fs::read_to_string(dir.join("schema.txt")).unwrap_or_default();
    let recorded: BTreeSet<String> = text.lines().map(str::to_string).collect();
    let current = schema();
    let broken: Vec<&String> = recorded.difference(&current).collect();
    assert!(
        broken.is_empty(),
        "removed or changed, which needs a new cluster version: {broken:#?}"
    );
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::create_dir_all(&dir).expect("create the directory");
        fs::write(dir.join("schema.txt"), Vec::from_iter(current).join("\n") + "\n").expect("write the file");
        return;
    }
    let added: Vec<&String> = current.difference(&recorded).collect();
    assert!(
        added.is_empty(),
        "record these additions with UPDATE_EXPECT=1: {added:#?}"
    );
}
