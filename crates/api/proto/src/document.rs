//! Conversion between model types and documents.

use std::str::FromStr;

use gantry_model::{ApiError, ErrorCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::Document;

/// Initial buffer size. Most documents fit, which saves four reallocations.
const INITIAL_CAPACITY: usize = 2048;

/// Encodes a model value as a document of the given kind.
#[must_use]
pub fn encode<T: Serialize>(kind: &str, value: &T) -> Document {
    let mut json = Vec::with_capacity(INITIAL_CAPACITY);
    serde_json::to_writer(&mut json, value).expect("model types have string keys and infallible serializers");
    json.shrink_to_fit();
    Document {
        kind: kind.to_string(),
        json: json.into(),
        rows: bytes::Bytes::new(),
    }
}

/// Decodes a document.
///
/// # Errors
/// [`ErrorCode::Invalid`] if the document is of another kind, or its JSON does not match the type.
pub fn decode<T: DeserializeOwned>(document: &Document, kind: &str) -> Result<T, ApiError> {
    serde_json::from_slice(json(document, kind)?).map_err(|error| {
        invalid(kind, error).hint("both sides must run compatible versions of gantry: compare `gantry --version`")
    })
}

/// Decodes a document from a user's request. Unlike [`decode`], it rejects fields that `T` does not have.
///
/// # Errors
/// [`ErrorCode::Invalid`], with the path of the offending field.
pub fn decode_strict<T: DeserializeOwned + Serialize>(document: &Document, kind: &str) -> Result<T, ApiError> {
    crate::strict::from_slice(json(document, kind)?).map_err(|error| {
        invalid(kind, error).hint("correct the field, or use the same version of gantry as the servers")
    })
}

fn json<'a>(document: &'a Document, kind: &str) -> Result<&'a [u8], ApiError> {
    if document.kind != kind {
        return Err(invalid(kind, format!("unexpected document kind '{}'", document.kind)));
    }
    Ok(&document.json)
}

fn invalid(kind: &str, reason: impl ToString) -> ApiError {
    ApiError::new(
        ErrorCode::Invalid,
        format!("document of kind {kind}"),
        reason.to_string(),
    )
}

/// Parses an id; `what` names it in the error, such as `node id`.
///
/// # Errors
/// [`ErrorCode::Invalid`] if the text is not a valid id.
pub fn parse_id<T>(what: &str, text: &str) -> Result<T, ApiError>
where
    T: FromStr,
    T::Err: std::fmt::Display,
{
    text.parse()
        .map_err(|error: T::Err| ApiError::new(ErrorCode::Invalid, what, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kind;
    use gantry_model::NodeId;
    use gantry_model::spec::UpdateConfig;

    #[test]
    fn documents_round_trip() {
        let settings = UpdateConfig::default();
        let document = encode(kind::UPDATE_CONFIG, &settings);
        assert_eq!(decode::<UpdateConfig>(&document, kind::UPDATE_CONFIG), Ok(settings));
    }

    #[test]
    fn wrong_kind_or_content_is_rejected() {
        let document = encode(kind::NODE, &"x");
        let problem = decode::<UpdateConfig>(&document, kind::UPDATE_CONFIG).expect_err("another kind");
        assert!(problem.reason.contains("'node'"), "{problem}");
        let problem = decode::<UpdateConfig>(&document, kind::NODE).expect_err("another type");
        assert_eq!(problem.code, ErrorCode::Invalid);
        assert!(problem.hint.contains("--version"), "{problem}");
    }

    #[test]
    fn id_errors_name_the_id_type() {
        assert_eq!(parse_id::<NodeId>("node id", &NodeId(7).to_string()), Ok(NodeId(7)));
        let problem = parse_id::<NodeId>("node id", "nope").expect_err("invalid id");
        assert_eq!(problem.object, "node id");
    }
}
