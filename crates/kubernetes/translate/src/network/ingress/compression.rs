//! The annotation that compresses the responses of an Ingress of any class.

use gantry_kube_objects::FieldError;
use gantry_model::spec::{Compression, ContentEncoding};
use serde_json::Value;

use super::annotations::boolean;

/// A boolean, or a list of encodings.
pub(crate) const COMPRESS: &str = "gantry.io/compress";

pub(super) fn read(ingress: &Value) -> Result<Option<Compression>, FieldError> {
    let value = &ingress["metadata"]["annotations"][COMPRESS];
    let text = value.as_str().unwrap_or("false");
    if let Some(is_enabled) = boolean(text.trim()) {
        return Ok(is_enabled.then(Compression::default));
    }
    let encodings: Result<Vec<ContentEncoding>, _> = text.split(',').map(|name| name.trim().parse()).collect();
    let path = format!("metadata.annotations[{COMPRESS}]");
    Ok(Some(Compression {
        encodings: encodings.map_err(|error| FieldError::invalid(path, value, error))?,
        ..Compression::default()
    }))
}
