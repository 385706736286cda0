//! Sets cluster tags for images that a node has just built, pulled, loaded, committed or tagged.
//!
//! A node cannot change a cluster tag. The command does so with the user's credentials, and only for the references that the user
//! named. Without credentials, as for root on a worker, the names stay on the node.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_auth::{resource, verb};
use gantry_client::{Client, Config, Engine};
use gantry_model::container::{Container, PullPolicy};
use gantry_model::{ApiError, ErrorCode, ImageReference};
use gantry_proto::api::{Empty, ImportImageReply, NamedImage, RegistryAccess, SetTagsRequest};

use crate::args::Global;
use crate::output;

/// Maximum time that `run` waits to tag a pulled image, because standalone containers must not depend on the servers.
const RUN_TIMEOUT: Duration = Duration::from_secs(3);

/// Points the cluster's tags at the images that `references` resolve to on the engine's node.
///
/// # Errors
/// Fails if credentials exist but the tags cannot be set. The node keeps the image and its names.
pub async fn publish(global: &Global, engine: &Engine, references: &[String]) -> Result<(), ApiError> {
    let Some(first) = references.first() else { return Ok(()) };
    if !Config::from(global).has_credentials() {
        output::note(&format!(
            "note: {first} is tagged on this node only, because there are no cluster credentials here; \
             an administrator can tag it in the cluster with `gantry image tag --node NODE {first} {first}`"
        ));
        return Ok(());
    }
    let published = async { set_tags(global, resolve(engine, references).await?, false).await };
    published.await.map_err(|error| not_published(first, &error))
}

/// Like [`publish`], after a build or pull. If the node's images cannot be listed, sets the tags of its reply instead.
///
/// # Errors
/// See [`publish`].
pub async fn publish_reported(
    global: &Global,
    engine: &Engine,
    references: &[String],
    mut reported: Vec<NamedImage>,
) -> Result<(), ApiError> {
    let Some(first) = references.first() else { return Ok(()) };
    if !Config::from(global).has_credentials() {
        return publish(global, engine, references).await;
    }
    let requested = normalize(references);
    reported.retain(|tag| requested.contains(&tag.reference));
    if Config::from(global).is_user() {
        let client = Client::open(global).await?;
        if !client.is_allowed(verb::CREATE, resource::NODES_PROXY).await? {
            if reported.is_empty() {
                return Ok(());
            }
            return set_tags(global, reported, false).await;
        }
    }
    let tags = match resolve(engine, references).await {
        // A server chose one of several nodes for the work, and rejects a listing that names none.
        Err(error) if error.code == ErrorCode::Invalid => reported,
        resolved => resolved.map_err(|error| not_published(first, &error))?,
    };
    let published = set_tags(global, tags, false).await;
    published.map_err(|error| not_published(first, &error))
}

fn not_published(reference: &str, error: &ApiError) -> ApiError {
    let reason = format!("is on the node, but setting its cluster tag failed: {}", error.reason);
    ApiError::new(error.code, format!("image {reference}"), reason).hint(format!(
        "retry with `gantry image tag {reference} {reference}` for that node"
    ))
}

/// Pairs each reference with the digest.
pub fn named(references: &[String], digest: &str) -> Vec<NamedImage> {
    let tag = |reference: &String| NamedImage {
        reference: reference.clone(),
        digest: digest.to_string(),
    };
    references.iter().map(tag).collect()
}

/// Tags the image that `run` or `create` has pulled. Only `--pull always` moves an existing tag. A failure is a warning.
pub async fn publish_pulled(global: &Global, image: &str, pull: PullPolicy, container: &Container) {
    if !container.image_pulled || !Config::from(global).has_credentials() {
        return;
    }
    let tag = NamedImage {
        reference: image.to_string(),
        digest: container.image_digest.clone(),
    };
    let set = set_tags(global, vec![tag], pull != PullPolicy::Always);
    if !matches!(tokio::time::timeout(RUN_TIMEOUT, set).await, Ok(Ok(()))) {
        output::note(&format!("warning: failed to set the cluster tag of {image}"));
    }
}

/// Sets the cluster's tags for loaded images. Of the names that the node reports, only those that the archive has are used and
/// remain in `reply`.
///
/// # Errors
/// When the tags cannot be set; the node keeps the images.
pub async fn publish_loaded(
    global: &Global,
    reply: &mut ImportImageReply,
    in_archive: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let mut tags = Vec::new();
    for image in &mut reply.images {
        for other in image
            .references
            .extract_if(.., |name| !in_archive.contains(name.as_str()))
        {
            output::note(&format!(
                "note: node {} also names this image {}; that name is not in the archive, so its cluster tag is unchanged",
                reply.node,
                other.escape_debug()
            ));
        }
        tags.extend(named(&image.references, &image.digest));
    }
    set_tags(global, tags, false).await
}

fn normalize(references: &[String]) -> Vec<String> {
    let parsed = references.iter().filter_map(|text| text.parse::<ImageReference>().ok());
    parsed.map(|reference| reference.to_string()).collect()
}

/// Returns the digest that each reference has on the node.
async fn resolve(engine: &Engine, references: &[String]) -> Result<Vec<NamedImage>, ApiError> {
    let requested = normalize(references);
    let mut tags = Vec::new();
    for image in engine.list_images(Empty {}).await?.items {
        tags.extend(named(&image.references, &image.digest));
    }
    tags.retain(|tag| requested.contains(&tag.reference));
    Ok(tags)
}

async fn set_tags(global: &Global, tags: Vec<NamedImage>, only_new: bool) -> Result<(), ApiError> {
    let request = SetTagsRequest {
        tags,
        only_new,
        pulled: None,
    };
    send(global, &request).await
}

async fn send(global: &Global, request: &SetTagsRequest) -> Result<(), ApiError> {
    Client::open(global).await?.cluster().set_tags(request).await.map(drop)
}

/// Sets the tags among `references` that a node has reported for a pull. A server selected the node, and confirms them.
///
/// # Errors
/// Fails if the server cannot. The node keeps the image and its names.
pub async fn publish_unconfirmed(
    global: &Global,
    references: &[String],
    mut tags: Vec<NamedImage>,
    pulled: RegistryAccess,
) -> Result<(), ApiError> {
    let requested = normalize(references);
    tags.retain(|tag| requested.contains(&tag.reference));
    let request = SetTagsRequest {
        tags,
        only_new: false,
        pulled: Some(pulled),
    };
    send(global, &request).await
}
