//! Commands on one node's image store: tag, inspect, history, prune, du and verify.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Engine;
use gantry_env::{Env, System};
use gantry_model::{ByteSize, DurationMs};
use gantry_proto::api::{ImageRequest, PruneImagesRequest, TagImageRequest, VerifyImagesRequest};
use serde_json::{Value, json};

use crate::args::{Global, NodeArgs, ShortFormat};
use crate::complete;
use crate::failure::{Failure, Outcome};
use crate::output::{self, Table, age};
use crate::prompt::confirm;
use crate::workflows::batch::inspect_each;
use crate::workflows::images::{self, fetch_details, publish};

/// Maximum length of the command in a table, as in Docker.
const COMMAND_WIDTH: usize = 60;

// Images of a node.
#[derive(Debug, Args)]
pub struct NamesArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    format: ShortFormat,
    /// Image names or digests
    #[arg(required = true, value_name = "IMAGE", add = ArgValueCompleter::new(complete::images))]
    images: Vec<String>,
}

// Arguments of `gantry image history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Don't truncate output
    #[arg(long)]
    no_trunc: bool,
    /// Image name or digest
    #[arg(add = ArgValueCompleter::new(complete::images))]
    image: String,
}

// Arguments of `gantry image tag`.
#[derive(Debug, Args)]
pub struct TagArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Source image name or digest
    #[arg(add = ArgValueCompleter::new(complete::images))]
    image: String,
    /// New name and optionally a tag
    reference: String,
}

// Arguments of `gantry image prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    all: bool,
    /// With --all, also remove the images that this node stores for the cluster, from all nodes
    #[arg(long, requires = "all", conflicts_with = "build_cache")]
    cluster: bool,
    /// Only remove items unused for at least this long
    #[arg(long, value_name = "DURATION", default_value = "0")]
    unused_for: DurationMs,
    /// Provide filter values: label=KEY[=VALUE], label!=KEY[=VALUE], until=DURATION
    #[arg(long, value_name = "FILTER", conflicts_with = "build_cache")]
    filter: Vec<String>,
    /// Remove the build cache instead of images
    #[arg(long)]
    build_cache: bool,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
}

// Arguments of `gantry image verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Unpack damaged layers again, and delete other corrupt content so that it is fetched again
    #[arg(long)]
    repair: bool,
}

/// Displays detailed information on images.
pub async fn inspect(global: &Global, args: &NamesArgs) -> Outcome {
    let lookup = async |name: &String| fetch_details(global, args.node.name(), name).await;
    inspect_each(&args.images, args.format.or(global), lookup).await
}

/// Shows the history of an image.
pub async fn history(global: &Global, args: &HistoryArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = ImageRequest {
        image: args.image.clone(),
    };
    let reply = engine.image_history(request).await?;
    let mut table = Table::new(&["CREATED", "CREATED BY", "SIZE", "COMMENT"]).wide(&["LAYER"]);
    let now = System.now();
    for step in reply.items {
        let by = step.created_by.clone();
        let shown = output::truncate(&by, if args.no_trunc { usize::MAX } else { COMMAND_WIDTH });
        let created = step.created.clone().unwrap_or_default();
        let cells = [
            age::parse_time(&created, now).map_or_else(|_| created.clone(), |at| age::ago(now, at)),
            shown,
            ByteSize(step.size_bytes).to_string(),
            step.comment.clone(),
            step.layer.clone().unwrap_or_default(),
        ];
        let fields = json!({
            "ID": "<missing>",
            "CreatedBy": cells[1],
            "CreatedSince": cells[0],
            "CreatedAt": created,
            "Size": cells[2],
            "Comment": cells[3],
        });
        let json = json!({
            "Id": step.id, "Created": step.created, "CreatedBy": by, "Size": step.size_bytes, "Layer": step.layer,
            "Tags": step.tags, "Comment": step.comment,
        });
        table.push(by, cells, json);
        table.add_docker(fields);
    }
    global.print_list(&table, "the image has no history")
}

/// Tags an image.
pub async fn tag(global: &Global, args: &TagArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = TagImageRequest {
        source: args.image.clone(),
        reference: args.reference.clone(),
    };
    engine.tag_image(request).await?;
    publish::publish(global, &engine, std::slice::from_ref(&args.reference)).await?;
    Ok(())
}

/// Removes unused images or the build cache.
pub async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    let prompt = match (args.build_cache, args.all) {
        (true, _) => "remove the build cache of this node?",
        (false, true) if args.cluster => "remove all unused images from all nodes?",
        (false, true) => "remove all images that no container or replica of this node uses?",
        (false, false) => "remove all dangling images?",
    };
    if !confirm(prompt, args.force || args.dry_run)? {
        return Ok(());
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let mut request = PruneImagesRequest {
        all: args.all,
        unused_for_ms: args.unused_for.0,
        filters: args.filter.clone(),
        dry_run: args.dry_run,
        of_cluster: args.dry_run && args.cluster,
    };
    let mut freed = ByteSize(0);
    if args.all && !args.build_cache && !args.dry_run {
        // A node stores copies for the cluster, so an image with a cluster tag is removed from all nodes or from none.
        request.dry_run = true;
        request.of_cluster = true;
        let unused = engine.prune_images(request.clone()).await?;
        if args.cluster {
            let spare = images::without_images_of_releases(global, unused.untagged).await?;
            if images::remove_unused(global, spare).await? {
                freed = ByteSize(unused.freed_bytes);
            }
        } else if !unused.untagged.is_empty() {
            output::note(
                "images pinned on this node by the cluster were kept; use --cluster to remove unused images from all nodes",
            );
        }
        request.dry_run = false;
        request.of_cluster = false;
    }
    let reply = match args.build_cache {
        true => engine.prune_build_cache(request).await?,
        false => engine.prune_images(request).await?,
    };
    output::emit(&images::removed_lines(&reply.untagged, &reply.deleted))?;
    let verb = if args.dry_run { "would be freed" } else { "freed" };
    freed += ByteSize(reply.freed_bytes);
    output::note(&format!("{freed} {verb}"));
    Ok(())
}

/// Verifies all stored content and reports corruption.
pub async fn verify(global: &Global, args: &VerifyArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    let request = VerifyImagesRequest { repair: args.repair };
    let reply = engine.verify_images(request).await?;
    for finding in &reply.items {
        let kind = finding
            .problem()
            .as_str_name()
            .trim_start_matches("PROBLEM_")
            .to_lowercase();
        let message = &finding.message;
        let hint = &finding.hint;
        let json = json!({ "finding": kind, "object": finding.object, "message": message, "hint": hint });
        output::stream_item(global.output, "finding", (&json, &Value::Null), || {
            if args.repair {
                format!("{message}\n")
            } else {
                format!("{message} ({hint})\n")
            }
        })?;
    }
    if reply.items.is_empty() {
        output::note("all content matches its digest");
        return Ok(());
    }
    if args.repair {
        output::note("note: these were found before the repair; run the command without --repair to see what remains");
    }
    Err(Failure::REPORTED)
}
