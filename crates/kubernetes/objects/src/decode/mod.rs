//! Decodes request bodies and manifests into JSON values. The caller limits the size of the input.
//!
//! **Invariant:** a value is nested at most [`DEPTH_MAX`] levels deep, so code that walks it may recurse.

mod json;
mod protobuf;
mod yaml;

use serde_json::Value;

pub use json::json;
pub use yaml::{Document, Location, YamlError, yaml, yaml_documents};

use crate::Status;

/// Maximum nesting of lists and objects. It leaves room for `managedFields` and a list within the 128 levels of `serde_json`.
pub const DEPTH_MAX: usize = 100;
/// Maximum number of duplicate fields that are reported, as in kube-apiserver.
const DUPLICATES_MAX: usize = 100;

/// A decoded body.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    /// The content. Of duplicate fields it has the last.
    pub value: Value,
    /// The paths of the fields that occur more than once.
    pub duplicates: Vec<String>,
}

/// Decodes a body according to its `Content-Type` header; JSON if that is empty.
///
/// # Errors
/// 415 for an unsupported media type, 400 for a malformed body.
pub fn body(content_type: &str, bytes: &[u8]) -> Result<Decoded, Status> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    match media_type.to_ascii_lowercase().as_str() {
        "" | "application/json" => json(bytes),
        "application/yaml" => yaml(bytes),
        "application/vnd.kubernetes.protobuf" => protobuf::decode(bytes),
        _ => Err(Status::new(
            415,
            "UnsupportedMediaType",
            "the body of the request was in an unknown format - accepted media types include: application/json, \
             application/yaml, application/vnd.kubernetes.protobuf",
        )),
    }
}
