//! Names, inspects and removes images.

pub mod progress;
pub mod publish;
pub mod transfer;

use gantry_client::{Client, Engine};
use gantry_model::object::TagRecord;
use gantry_model::{ApiError, ImageReference};
use gantry_proto::Convert;
use gantry_proto::api::{ImageRequest, ListReleasesRequest, RemoveImageRequest};
use serde_json::Value;

use crate::args::Global;
use crate::failure::Failure;
use crate::output::{self, InspectedObject};

/// Returns the familiar form of a reference, without the default registry.
pub fn familiar(reference: &str) -> String {
    let parsed: Result<ImageReference, _> = reference.parse();
    parsed.map_or_else(|_| reference.to_string(), |reference| reference.familiar())
}

/// Truncates a digest to `sha256:` and twelve digits.
pub fn short_digest(digest: &str) -> &str {
    digest.get(.."sha256:".len() + 12).unwrap_or(digest)
}

/// Removes an image from the cluster, and returns the lines that report it.
pub async fn remove(client: &Client, image: &str, force: bool) -> Result<String, ApiError> {
    let image = image.to_string();
    let reply = client
        .cluster()
        .remove_image(&RemoveImageRequest { image, force })
        .await?;
    Ok(removed_lines(&reply.untagged, &reply.deleted))
}

/// Describes the tags and images that a command has removed.
pub fn removed_lines(untagged: &[String], deleted: &[String]) -> String {
    let untagged = untagged.iter().map(|name| format!("untagged {}\n", familiar(name)));
    untagged
        .chain(deleted.iter().map(|digest| format!("deleted {digest}\n")))
        .collect()
}

/// Returns the references apart from those whose image a deployed project needs for a rollback.
pub async fn without_images_of_releases(global: &Global, mut references: Vec<String>) -> Result<Vec<String>, ApiError> {
    let client = Client::open(global).await?;
    let (_, tags) = client.images().await?;
    for project in client.namespaces("").await? {
        let namespace = project.name.clone();
        let history = client
            .cluster()
            .list_releases(&ListReleasesRequest { namespace })
            .await?;
        for release in &history.releases {
            let is_in_release = |tag: &&TagRecord| release.images.iter().any(|image| image.digest == tag.digest);
            for tag in tags.iter().filter(is_in_release) {
                if let Some(position) = references.iter().position(|reference| *reference == tag.reference) {
                    let image = familiar(&references.remove(position));
                    output::note(&format!(
                        "skipped image {image}: is in release {} of project {}",
                        release.number, project.name
                    ));
                }
            }
        }
    }
    Ok(references)
}

/// Removes images from the cluster, skipping those in use. Returns whether any were removed.
pub async fn remove_unused(global: &Global, images: Vec<String>) -> Result<bool, Failure> {
    let client = Client::open(global).await?;
    let mut has_removed = false;
    for image in images {
        match remove(&client, &image, false).await {
            Ok(lines) => {
                output::emit(&lines)?;
                has_removed = true;
            }
            Err(error) => output::note(&format!("skipped {error}")),
        }
    }
    Ok(has_removed)
}

/// Returns the details of an image on the node.
pub async fn fetch_details(global: &Global, node: Option<&str>, image: &str) -> Result<Vec<InspectedObject>, ApiError> {
    let engine = Engine::open(global, node).await?;
    let request = ImageRequest {
        image: image.to_string(),
    };
    let reply = engine.inspect_image(request).await?;
    let json = Value::from_proto(reply.details)?;
    let docker = gantry_docker::images::with_defaults(json.clone());
    Ok(vec![InspectedObject {
        name: image.to_string(),
        json,
        docker,
    }])
}
