//! Compiles `proto/` without `protoc`: protox parses, tonic-prost-build generates.

use std::error::Error;
use std::path::{Path, PathBuf};

use protox::prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;
use protox::prost_reflect::prost_types::field_descriptor_proto::Type;

fn main() -> Result<(), Box<dyn Error>> {
    // Read at run time, not at compile time, because checkouts may share a target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").ok_or("CARGO_MANIFEST_DIR is not set")?;
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let root = Path::new(&package).join("../../../proto").canonicalize()?;
    let mut files = Vec::new();
    for package in ["api", "internal"] {
        for entry in std::fs::read_dir(root.join(format!("gantry/{package}/v1")))? {
            files.push(entry?.path());
        }
    }
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    println!("cargo::rerun-if-changed={}", root.display());
    let descriptors = protox::compile(files, [&root])?;

    let mut embedded = descriptors.clone();
    let mut paths = Vec::new();
    for file in &mut embedded.file {
        // Comments and positions would triple the size.
        file.source_code_info = None;
        for service in &file.service {
            for method in &service.method {
                paths.push(format!("/{}.{}/{}", file.package(), service.name(), method.name()));
            }
        }
    }
    std::fs::write(out.join("descriptors.bin"), embedded.encode_to_vec())?;
    std::fs::write(out.join("method_paths.rs"), format!("&{paths:?}"))?;

    std::fs::write(out.join("message_fields.rs"), message_fields(&descriptors))?;

    let builder = tonic_prost_build::configure().bytes(".").btree_map(".").skip_debug([
        ".gantry.api.v1.AddChannelRequest",
        ".gantry.api.v1.AddChannelReply",
        ".gantry.api.v1.Secret",
        ".gantry.api.v1.SetProviderRequest",
        ".gantry.internal.v1.CsiCredentials",
        ".gantry.internal.v1.RepositoryCredentials",
    ]);
    builder.compile_fds(with_lazy_fields_as_bytes(descriptors))?;
    compile_csi(&root)
}

/// Generates the clients for CSI drivers, which are no part of Gantry's own API.
fn compile_csi(root: &Path) -> Result<(), Box<dyn Error>> {
    let files = ["csi/node.proto", "csi/registration.proto"].map(|file| root.join(file));
    let with_secrets = [
        ".csi.v1.StageRequest",
        ".csi.v1.PublishRequest",
        ".csi.v1.ExpandRequest",
    ];
    let builder = tonic_prost_build::configure().build_server(false).btree_map(".");
    builder
        .skip_debug(with_secrets)
        .compile_fds(protox::compile(files, [root])?)?;
    Ok(())
}

/// Returns a macro that calls `message!` with the fields of a top-level message. The model names a field without its unit.
fn message_fields(descriptors: &FileDescriptorSet) -> String {
    let field = |name: &str| match name.rsplit_once('_') {
        Some((stem, "ms" | "bytes" | "millis")) => format!("{stem} as {name}"),
        Some(_) | None => name.to_string(),
    };
    let mut rules = Vec::new();
    for file in &descriptors.file {
        let package = file.package().split('.').nth(1).unwrap_or_default();
        for message in &file.message_type {
            let name = message.name();
            let fields: Vec<String> = message.field.iter().map(|wire| field(wire.name())).collect();
            let call = format!("message! {{ $model => {package}::{name} {{ {} }} }}", fields.join(", "));
            rules.push(format!("    ({package} {name} $model:ty) => {{ {call} }};\n"));
        }
    }
    format!("macro_rules! message_with_all_fields {{\n{}}}\n", rules.concat())
}

/// Gives the `lazy` fields of top-level messages the type `bytes`, which has the same encoding, because prost ignores that option.
/// `src/session.rs` encodes and decodes their content.
fn with_lazy_fields_as_bytes(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
    for field in messages.flat_map(|message| &mut message.field) {
        if field.options.as_ref().is_some_and(|options| options.lazy()) {
            field.set_type(Type::Bytes);
            field.type_name = None;
        }
    }
    descriptors
}
