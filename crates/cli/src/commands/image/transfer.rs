//! `gantry image pull` and `push`, which are performed by a node's agent.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Engine, stream_problem};
use gantry_model::{ApiError, ErrorCode, ImageReference};
use gantry_proto::api::{ImportImageReply, PullImageRequest, PushImageRequest, RegistryAccess, TransferProgress};
use tonic::Streaming;

use super::publish::{named, publish_reported, publish_unconfirmed};
use crate::args::Global;
use crate::commands::container::{NodeArgs, Progress, registry_auth};
use crate::complete;
use crate::failure::{Failure, Outcome};
use crate::output;

// Arguments of `gantry image pull`.
#[derive(Debug, Args)]
pub struct PullArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Set the platform, such as linux/arm64, or `all` for every platform
    #[arg(long, value_name = "OS/ARCH", default_value = "", hide_default_value = true)]
    platform: String,
    /// Download all tagged images in the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Use plain HTTP (insecure: traffic can be read and modified in transit)
    #[arg(long)]
    plain_http: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Image names
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

// Arguments of `gantry image push`.
#[derive(Debug, Args)]
pub struct PushArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Push all tags of the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Use plain HTTP (insecure: traffic can be read and modified in transit)
    #[arg(long)]
    plain_http: bool,
    /// Push layers uncompressed, as stored (faster on fast networks, and preserves the cluster's digests)
    #[arg(long)]
    uncompressed: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Image names
    #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
    images: Vec<String>,
}

/// Pulls images.
pub async fn pull(global: &Global, args: &PullArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    for image in &args.images {
        let request = PullImageRequest {
            reference: image.clone(),
            platform: args.platform.clone(),
            registry_auth: registry_auth(image).await,
            plain_http: args.plain_http,
            all_tags: args.all_tags,
        };
        let reply = pull_one(global, &engine, request, args.quiet).await?;
        // For `$(gantry pull -q IMAGE)`.
        match image.parse::<ImageReference>().map(|reference| reference.to_string()) {
            Ok(name) if args.quiet && matches!(global.output, output::Format::Table) => {
                output::emit(&format!("{name}\n"))?
            }
            _ => super::show(global, &reply)?,
        }
    }
    Ok(())
}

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
async fn pull_one(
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
    let response = engine.client().pull_image(engine.request(request)).await;
    let steps = response.map_err(|status| stream_problem(&status))?.into_inner();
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

/// Pushes images.
pub async fn push(global: &Global, args: &PushArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    for image in &args.images {
        let request = PushImageRequest {
            reference: image.clone(),
            registry_auth: registry_auth(image).await,
            plain_http: args.plain_http,
            all_tags: args.all_tags,
            uncompressed: args.uncompressed,
        };
        super::show(global, &push_one(&engine, request, args.quiet).await?)?;
    }
    Ok(())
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

async fn push_one(engine: &Engine, request: PushImageRequest, quiet: bool) -> Result<ImportImageReply, Failure> {
    let image = request.reference.clone();
    let response = engine.client().push_image(engine.request(request)).await;
    let steps = response.map_err(|status| stream_problem(&status))?.into_inner();
    follow(steps, &image, quiet).await
}

async fn follow(mut steps: Streaming<TransferProgress>, image: &str, quiet: bool) -> Result<ImportImageReply, Failure> {
    let mut progress = Progress::new(quiet);
    while let Some(step) = steps.message().await.map_err(|status| stream_problem(&status))? {
        progress.show(&step);
        if let Some(reply) = step.result {
            return Ok(reply);
        }
    }
    let reason = "the connection closed before the transfer completed";
    Err(ApiError::new(ErrorCode::Unavailable, format!("image {image}"), reason)
        .hint("retry the command; data already transferred is kept")
        .into())
}
