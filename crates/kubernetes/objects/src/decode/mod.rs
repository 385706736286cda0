//! Decodes request bodies and manifests into JSON values. The caller limits the size of the input.
//!
//! **Invariant:** a value is nested at most [`DEPTH_MAX`] levels deep, so code that walks it may recurse.

mod json;
mod protobuf;
mod yaml;

use std::cell::Cell;

use serde_json::Value;

pub use json::json;
pub use yaml::{Document, Location, YamlError, yaml, yaml_documents};

use crate::Status;
pub use crate::json::VALUES_MAX;

/// Maximum nesting of lists and objects. It leaves room for `managedFields` and a list within the 128 levels of `serde_json`.
pub const DEPTH_MAX: usize = 100;
/// The capacity of a new list or object. By default, one with a single value has room for three or four, which doubles the worst case.
const INITIAL_CAPACITY: usize = 1;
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

/// Where a decoder is within the limits.
#[derive(Clone, Copy)]
struct Level<'a> {
    depth: usize,
    /// The number of values that the whole body has so far.
    values: &'a Cell<usize>,
}

impl Level<'_> {
    const fn deeper(self) -> Self {
        Self {
            depth: self.depth + 1,
            ..self
        }
    }

    /// Counts a value, and returns whether it is allowed.
    fn count(self) -> bool {
        self.values.set(self.values.get() + 1);
        self.values.get() <= VALUES_MAX
    }
}

/// Runs a decoder from the top level, and reports too many values in place of its error.
fn limited(decode: impl FnOnce(Level<'_>) -> Result<Decoded, Status>) -> Result<Decoded, Status> {
    let values = &Cell::new(0);
    let decoded = decode(Level { depth: 0, values });
    if values.get() > VALUES_MAX {
        return Err(too_many_values());
    }
    decoded
}

fn too_many_values() -> Status {
    let message = format!("Request entity too large: limit is {VALUES_MAX} values");
    Status::new(413, "RequestEntityTooLarge", message)
}

/// Decodes a body according to its `Content-Type` header; JSON if that is empty.
///
/// # Errors
/// 415 for an unsupported media type, 400 for a malformed body, 413 for too many values.
pub fn body(content_type: &str, bytes: &[u8]) -> Result<Decoded, Status> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    match media_type.to_ascii_lowercase().as_str() {
        "" | "application/json" => json(bytes),
        "application/yaml" => yaml(bytes),
        "application/vnd.kubernetes.protobuf" => limited(|level| protobuf::decode(bytes, level)),
        _ => Err(Status::new(
            415,
            "UnsupportedMediaType",
            "the body of the request was in an unknown format - accepted media types include: application/json, \
             application/yaml, application/vnd.kubernetes.protobuf",
        )),
    }
}
