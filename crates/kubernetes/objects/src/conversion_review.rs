//! The `ConversionReview` that a conversion webhook gets, and the checks of its response.
//!
//! **Invariant:** of the metadata of an object, a webhook can change only the labels and annotations.

use serde_json::{Value, json};

use crate::custom::conversion::{review_version, webhook};
use crate::{Json, ResourceType, decode, validate};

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
    pub fn read(&self, body: &[u8]) -> Result<Vec<Value>, String> {
        let decoded = decode::json(body).map_err(|status| format!("invalid response: {status}"))?;
        let mut review = decoded.value;
        let request = &self.document["request"];
        if self.document["apiVersion"] == "apiextensions.k8s.io/v1" && review.at("response.uid") != &request["uid"] {
            return Err(format!("expected response.uid={}", request["uid"]));
        }
        if review.text("response.result.status") != "Success" {
            return Err(match review.text("response.result.message") {
                "" => "response.result.status is not \"Success\"".to_string(),
                message => format!("{message:.1024}"),
            });
        }
        let originals = request.items("objects");
        let converted = review.items_mut("response.convertedObjects");
        if converted.len() != originals.len() {
            return Err(format!(
                "returned {} objects, expected {}",
                converted.len(),
                originals.len()
            ));
        }
        let pairs = originals.iter().zip(converted);
        pairs
            .map(|(original, converted)| self.accept(original, converted.take()))
            .collect()
    }

    fn accept(&self, original: &Value, mut converted: Value) -> Result<Value, String> {
        let name = original.text("metadata.name");
        let identity = ["kind", "metadata.name", "metadata.namespace", "metadata.uid"];
        let expected = identity.map(|path| (path, original.text(path)));
        let version = ("apiVersion", self.document.text("request.desiredAPIVersion"));
        if let Some((path, value)) = expected
            .into_iter()
            .chain([version])
            .find(|(path, value)| converted.text(path) != *value)
        {
            return Err(format!(
                "returned {path} \"{:.256}\" for {name:?}, expected {value:?}",
                converted.text(path)
            ));
        }
        let returned = std::mem::replace(converted.at_mut("metadata"), original["metadata"].clone());
        for key in ["labels", "annotations"] {
            if returned[key] == original["metadata"][key] {
                continue;
            }
            let strings = crate::json::from_string_map(&returned.string_map(key));
            if returned.has(key) && returned[key] != strings {
                return Err(format!("returned {key} for {name:?} that are not strings"));
            }
            converted.at_mut("metadata").set_or_omit(key, strings);
            let errors = validate::validate(self.resource, "", None, &converted);
            if let Some(error) = errors
                .iter()
                .find(|error| error.field.starts_with(&format!("metadata.{key}")))
            {
                return Err(format!("returned invalid metadata for {name:?}: {error}"));
            }
        }
        Ok(converted)
    }
}
