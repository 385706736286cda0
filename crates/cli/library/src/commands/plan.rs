//! `gantry plan`: previews the changes of an apply, the remaining headroom, and the impact of removing nodes.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_proto::api::PlanRequest;
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::deploy::plan::{impacts_json, impacts_text, moves_json, moves_text, preview};
use crate::workflows::deploy::{prepare, spare_copies};
use crate::workflows::kubernetes;
use crate::workflows::manifest::{self, ManifestArgs};

// Arguments of `gantry plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    #[command(flatten)]
    manifest: ManifestArgs,
    /// Delete services that are in the namespace but not in the manifest
    #[arg(long, visible_alias = "remove-orphans")]
    prune: bool,
    /// Also show how many more replicas of each service would fit
    #[arg(long)]
    what_if: bool,
    /// Also show the impact of removing this node (repeatable; without -f, uses the current cluster state)
    #[arg(long, value_name = "NODE", add = ArgValueCompleter::new(complete::nodes))]
    without: Vec<String>,
    #[command(flatten)]
    images: ImageArgs,
}

/// Shows what applying the manifest would do.
pub async fn run(global: &Global, args: &PlanArgs) -> Outcome {
    if !args.without.is_empty() && !args.manifest.has_files() && !args.what_if {
        let client = Client::open(global).await?;
        let reply = client.cluster().plan(&request(args)).await?;
        let copies = spare_copies::on_nodes(&client, &args.without).await?;
        let json = json!({
            "node_removal": impacts_json(&reply.removal_impacts), "volume_moves": moves_json(&reply.volume_moves),
            "spare_copies": copies,
        });
        return global.print("plan", &json, || {
            impacts_text(&reply.removal_impacts) + &moves_text(&reply.volume_moves) + &spare_copies::text(&copies)
        });
    }
    let options = [
        ("--prune", args.prune),
        ("--what-if", args.what_if),
        ("--without", !args.without.is_empty()),
    ];
    let options = [options.as_slice(), &args.images.given()].concat();
    if let Some(manifest) = kubernetes::read(global, &args.manifest, &options)? {
        return manifest.plan(global).await;
    }
    let prepared = prepare(global, manifest::read(global, &args.manifest)?, args.images).await?;
    preview(global, prepared, request(args)).await
}

fn request(args: &PlanArgs) -> PlanRequest {
    PlanRequest {
        application: None,
        prune: args.prune,
        headroom: args.what_if,
        without_nodes: args.without.clone(),
    }
}
