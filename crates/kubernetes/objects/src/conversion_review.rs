//! The `ConversionReview` that a conversion webhook gets, and the checks of its response.
//!
//! **Invariant:** of the metadata of an object, a webhook can change only the labels and annotations.

use serde_json::{Value, json};

use crate::custom::conversion::{review_version, webhook};
use crate::{FieldError, Json, ResourceType, Status, decode, validate};

/// Why the response of a conversion webhook is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResponseError {
    /// The body is not JSON.
    #[error("invalid response: {0}")]
    Undecodable(Status),
    /// The response does not have this uid of the request.
    #[error("expected response.uid={0}")]
    WrongUid(Value),
    /// The webhook has failed without a message.
    #[error("response.result.status is not \"Success\"")]
    Unsuccessful,
    /// The webhook has failed with this `response.result.message`.
    #[error("{0:.1024}")]
    Reported(String),
    /// The webhook has added or dropped objects.
    #[error("returned {found} objects, expected {expected}")]
    WrongCount {
        /// The number in the response.
        found: usize,
        /// The number in the request.
        expected: usize,
    },
    /// An object has another identity, or not the requested version.
    #[error("returned {path} \"{found:.256}\" for {name:?}, expected {expected:?}")]
    WrongIdentity {
        /// The name of the object.
        name: String,
        /// The field that differs.
        path: &'static str,
        /// The value in the response.
        found: String,
        /// The value that the request calls for.
        expected: String,
    },
    /// Labels or annotations are not a map of strings.
    #[error("returned {key} for {name:?} that are not strings")]
    NotStrings {
        /// The name of the object.
        name: String,
        /// `labels` or `annotations`.
        key: &'static str,
    },
    /// A label or an annotation is invalid.
    #[error("returned invalid metadata for {name:?}: {cause}")]
    InvalidMetadata {
        /// The name of the object.
        name: String,
        /// The first invalid field.
        cause: Box<FieldError>,
    },
}

/// A request to convert objects of one type to one version.
#[derive(Debug)]
pub struct Review<'a> {
    resource: &'a ResourceType,
    /// The body of the request.
    pub document: Value,
}

impl<'a> Review<'a> {
    /// Creates the request with this `uid` for objects in any versions of a type.
    #[must_use]
    pub fn new(resource: &'a ResourceType, objects: Vec<Value>, api_version: &str, uid: &str) -> Self {
        let version = webhook(resource).and_then(review_version).unwrap_or("v1");
        let mut document = json!({
            "apiVersion": format!("apiextensions.k8s.io/{version}"),
            "kind": "ConversionReview",
            "request": {"uid": uid, "desiredAPIVersion": api_version},
        });
        document.set("request.objects", objects);
        Self { resource, document }
    }

    /// Returns the converted objects in the order of the request. They still need to be pruned.
    ///
    /// # Errors
    /// Why the webhook has failed, or why its response is invalid.
    pub fn read(&self, body: &[u8]) -> Result<Vec<Value>, ResponseError> {
        let decoded = decode::json(body).map_err(ResponseError::Undecodable)?;
        let mut review = decoded.value;
        let request = &self.document["request"];
        if self.document["apiVersion"] == "apiextensions.k8s.io/v1" && review.at("response.uid") != &request["uid"] {
            return Err(ResponseError::WrongUid(request["uid"].clone()));
        }
        if review.text("response.result.status") != "Success" {
            return Err(match review.text("response.result.message") {
                "" => ResponseError::Unsuccessful,
                message => ResponseError::Reported(message.to_string()),
            });
        }
        let originals = request.items("objects");
        let converted = review.items_mut("response.convertedObjects");
        if converted.len() != originals.len() {
            return Err(ResponseError::WrongCount {
                found: converted.len(),
                expected: originals.len(),
            });
        }
        let pairs = originals.iter().zip(converted);
        pairs
            .map(|(original, converted)| self.accept(original, converted.take()))
            .collect()
    }

    fn accept(&self, original: &Value, mut converted: Value) -> Result<Value, ResponseError> {
        let name = original.text("metadata.name");
        let identity = ["kind", "metadata.name", "metadata.namespace", "metadata.uid"];
        let expected = identity.map(|path| (path, original.text(path)));
        let version = ("apiVersion", self.document.text("request.desiredAPIVersion"));
        if let Some((path, value)) = expected
            .into_iter()
            .chain([version])
            .find(|(path, value)| converted.text(path) != *value)
        {
            return Err(ResponseError::WrongIdentity {
                name: name.to_string(),
                path,
                found: converted.text(path).to_string(),
                expected: value.to_string(),
            });
        }
        let returned = std::mem::replace(converted.at_mut("metadata"), original["metadata"].clone());
        for key in ["labels", "annotations"] {
            if returned[key] == original["metadata"][key] {
                continue;
            }
            let strings = crate::json::from_string_map(&returned.string_map(key));
            if returned.has(key) && returned[key] != strings {
                return Err(ResponseError::NotStrings {
                    name: name.to_string(),
                    key,
                });
            }
            converted.at_mut("metadata").set_or_omit(key, strings);
            let errors = validate::validate(self.resource, "", None, &converted);
            if let Some(error) = errors
                .into_iter()
                .find(|error| error.field.starts_with(&format!("metadata.{key}")))
            {
                return Err(ResponseError::InvalidMetadata {
                    name: name.to_string(),
                    cause: Box::new(error),
                });
            }
        }
        Ok(converted)
    }
}
