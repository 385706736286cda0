//! Image references as clients send and expect them, and the images that they name.

use gantry_model::ImageReference;
use gantry_proto::Convert;
use gantry_proto::api::{Empty, ImageRequest, LocalImage};
use serde_json::Value;
use tonic::Status;

use crate::backend::Backend;
use crate::error::{Error, Result};
use crate::request::Request;

/// Returns the node's images.
pub(super) async fn all(request: &Request) -> Result<Vec<LocalImage>> {
    Ok(request.engine().list_images(Empty {}).await?.into_inner().items)
}

/// Returns the details of an image, by reference, ID or ID prefix.
pub(super) async fn details(backend: &Backend, name: &str) -> Result<Value> {
    let image = name.to_string();
    let reply = backend.engine().inspect_image(ImageRequest { image }).await;
    Ok(Value::from_proto(reply.map_err(missing(name))?.into_inner().details)?)
}

/// Returns a conversion that words the error for a missing image as Docker does.
pub(super) fn missing(name: &str) -> impl FnOnce(Status) -> Error {
    move |status| Error::or_no_such("image", &familiar(name))(status)
}

/// Returns the short form of a reference, with its tag. Any other text, such as an ID, stays as it is.
pub(super) fn familiar(name: &str) -> String {
    name.parse::<ImageReference>()
        .map_or_else(|_| name.to_string(), |reference| reference.familiar())
}

/// Returns whether a name has neither a tag nor a digest. For a pull, a push and a save, it then stands for all tags.
pub(super) fn is_repository(name: &str) -> bool {
    !name.rsplit('/').next().unwrap_or(name).contains(':')
}

/// Parses a reference. `tag` may be a digest, and replaces what the name has.
pub(super) fn with_tag(name: &str, tag: Option<&str>) -> Result<ImageReference> {
    let parse = |text: &str| {
        let parsed = text.parse::<ImageReference>();
        parsed.map_err(|error| Error::invalid(format!("invalid reference format: {error}")))
    };
    let reference = parse(name)?;
    match tag {
        Some(digest) if digest.contains(':') => parse(&format!("{}@{digest}", reference.name())),
        Some(tag) => parse(&format!("{}:{tag}", reference.name())),
        None => Ok(reference),
    }
}
