//! The descriptions of the built-in types, which `build.rs` extracts. They are in memory only while a document is built.

use std::io::Read;

use flate2::read::GzDecoder;
use serde_json::Value;

use crate::Json;

/// The sorted lines that `build.rs` has written.
pub(super) struct Descriptions(Vec<String>);

impl Default for Descriptions {
    fn default() -> Self {
        let mut text = String::new();
        let mut decoder = GzDecoder::new(&include_bytes!(concat!(env!("OUT_DIR"), "/descriptions.gz"))[..]);
        decoder
            .read_to_string(&mut text)
            .expect("the build has compressed text");
        Self(text.lines().map(String::from).collect())
    }
}

impl Descriptions {
    /// Describes the schema of a struct, such as `core.v1.PodSpec`, and its fields.
    pub(super) fn add(&self, name: &str, schema: &mut Value) {
        schema.set_or_omit("description", self.find(name, ""));
        let fields = schema.get_mut("properties").and_then(Value::as_object_mut);
        for (field, property) in fields.into_iter().flatten() {
            property.set_or_omit("description", self.find(name, field));
        }
    }

    fn find(&self, name: &str, field: &str) -> Option<String> {
        let mut field = field.to_ascii_lowercase();
        field.retain(|character| character.is_ascii_alphanumeric());
        let key = format!("{name} {field} ");
        let line = self.0.get(self.0.partition_point(|line| *line < key))?;
        Some(line.strip_prefix(&key)?.replace('\t', "\n"))
    }
}
