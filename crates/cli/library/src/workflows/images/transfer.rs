//! Lets a node pull or push an image.

use gantry_client::{Engine, next_message};
use gantry_model::{ApiError, ImageReference};
use gantry_proto::api::{ImportImageReply, PullImageRequest, PushImageRequest, RegistryAccess, TransferProgress};
use tonic::Streaming;

use super::progress::Progress;
use super::publish::{named, publish_reported, publish_unconfirmed};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::workflows::docker_config::registry_auth;

/// Pulls one image with the default options. An empty `platform` is the node's.
pub async fn pull_named(global: &Global, image: &str, platform: String, quiet: bool) -> Outcome {
    let request = PullImageRequest {
        reference: image.to_string(),
        platform,
        registry_auth: registry_auth(image).await,
        ..PullImageRequest::default()
    };
    let engine = Engine::open(global, None).await?;
    pull_one(global, &engine, request, quiet).await.map(drop)
}

/// Pulls an image, shows progress on stderr, and sets the cluster's tags.
///
/// # Errors
/// Fails if the registry or the node rejects the request.
pub async fn pull_one(
    global: &Global,
    engine: &Engine,
    request: PullImageRequest,
    quiet: bool,
) -> Result<ImportImageReply, Failure> {
    let image = request.reference.clone();
    let all_tags = request.all_tags;
    let access = RegistryAccess {
        registry_auth: request.registry_auth.clone(),
        plain_http: request.plain_http,
    };
    let steps = engine.pull_image(request).await?;
    let reply = follow(steps, &image, quiet).await?;
    let references = if all_tags { tags_of(&image, &reply) } else { vec![image] };
    let reported = reply
        .images
        .iter()
        .flat_map(|image| named(&image.references, &image.digest));
    let reported = reported.collect();
    match engine.is_selected_by_server() {
        true => publish_unconfirmed(global, &references, reported, access).await?,
        false => publish_reported(global, engine, &references, reported).await?,
    }
    Ok(reply)
}

/// Returns the pulled references that are in the repository of `image`.
fn tags_of(image: &str, reply: &ImportImageReply) -> Vec<String> {
    let repository = |text: &str| text.parse::<ImageReference>().ok().map(|reference| reference.name());
    let pulled = reply.images.iter().flat_map(|image| &image.references);
    pulled
        .filter(|item| repository(item) == repository(image))
        .cloned()
        .collect()
}

/// Pushes one image with the default options.
pub async fn push_named(engine: &Engine, image: &str, quiet: bool) -> Outcome {
    let request = PushImageRequest {
        reference: image.to_string(),
        registry_auth: registry_auth(image).await,
        ..PushImageRequest::default()
    };
    push_one(engine, request, quiet).await.map(drop)
}

/// Pushes an image, and shows progress on stderr.
pub async fn push_one(engine: &Engine, request: PushImageRequest, quiet: bool) -> Result<ImportImageReply, Failure> {
    let image = request.reference.clone();
    let steps = engine.push_image(request).await?;
    follow(steps, &image, quiet).await
}

async fn follow(mut steps: Streaming<TransferProgress>, image: &str, quiet: bool) -> Result<ImportImageReply, Failure> {
    let mut progress = Progress::new(quiet);
    while let Some(step) = next_message(&mut steps).await? {
        progress.show(&step);
        if let Some(reply) = step.result {
            return Ok(reply);
        }
    }
    let reason = "the connection closed before the transfer completed";
    Err(ApiError::unavailable(format!("image {image}"), reason)
        .hint("retry the command; data already transferred is kept")
        .into())
}
