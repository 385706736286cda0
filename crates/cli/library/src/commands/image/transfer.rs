//! `gantry image pull` and `push`, which are performed by a node's agent.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Engine;
use gantry_model::ImageReference;
use gantry_proto::api::{PullImageRequest, PushImageRequest};

use super::show;
use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::Outcome;
use crate::output;
use crate::workflows::docker_config::registry_auth;
use crate::workflows::images::transfer::{pull_one, push_one};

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
            namespace: String::new(),
        };
        let reply = pull_one(global, &engine, request, args.quiet).await?;
        // For `$(gantry pull -q IMAGE)`.
        match image.parse::<ImageReference>().map(|reference| reference.to_string()) {
            Ok(name) if args.quiet && matches!(global.output, output::Format::Table) => {
                output::emit(&format!("{name}\n"))?
            }
            _ => show(global, &reply)?,
        }
    }
    Ok(())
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
        show(global, &push_one(&engine, request, args.quiet).await?)?;
    }
    Ok(())
}
