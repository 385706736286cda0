//! `gantry system`: shows system information, and removes all unused data from a node.

use clap::{Args, Subcommand};
use gantry_client::Engine;
use gantry_model::{ApiError, ByteSize};
use gantry_proto::api::{PruneContainersRequest, PruneImagesRequest, PruneVolumesRequest};

use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output;
use crate::prompt::confirm;
use crate::workflows::{disk_usage, networks, status, volumes};

/// `gantry system …`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum Command {
    /// Show the disk usage of all nodes, or of one in detail (alias for `gantry image du`)
    Df(disk_usage::UsageArgs),
    /// Show the servers, the leader and object counts (alias for `gantry cluster status`)
    Info,
    /// Remove stopped containers, unused networks and images, and the build cache
    Prune(PruneArgs),
}

// Arguments of `gantry system prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Remove all unused images, not just dangling ones (except those pinned on this node by the cluster)
    #[arg(short, long)]
    all: bool,
    /// Also remove unused anonymous volumes
    #[arg(long)]
    volumes: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values: label=KEY[=VALUE], until=24h
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
}

/// Runs a `gantry system` subcommand.
pub async fn run(global: &Global, command: &Command) -> Outcome {
    match command {
        Command::Df(args) => disk_usage::usage(global, args).await,
        Command::Info => status::status(global).await,
        Command::Prune(args) => prune(global, args).await,
    }
}

fn prompt(args: &PruneArgs) -> String {
    let images = match args.all {
        true => "all unused images",
        false => "all dangling images",
    };
    let volumes = match args.volumes {
        true => ", all unused anonymous volumes",
        false => "",
    };
    format!("remove all stopped containers, all unused user-defined networks, {images}{volumes} and the build cache?")
}

async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    // Validate up front, so that a filter is not rejected by one step after others have run.
    let is_supported = |filter: &&String| filter.starts_with("label=") || filter.starts_with("until=");
    if let Some(filter) = args.filter.iter().find(|filter| !is_supported(filter)) {
        let error = ApiError::invalid(
            format!("--filter {filter}"),
            "not supported by all of the pruned object types",
        );
        return Err(error.hint("use label=KEY[=VALUE] or until=24h").into());
    }
    if !confirm(&prompt(args), args.force)? {
        return Ok(());
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let filters = || args.filter.clone();
    let request = PruneContainersRequest { filters: filters() };
    let containers = engine.prune_containers(request).await?;
    let mut freed = containers.freed_bytes;
    print_removed("container", &containers.removed)?;
    if args.volumes {
        // Volumes cannot be filtered by age.
        let filters = args.filter.iter().filter(|filter| filter.starts_with("label"));
        let request = PruneVolumesRequest {
            filters: filters.cloned().collect(),
            all: false,
            now: false,
            is_conservative: false,
        };
        let volumes = engine.prune_volumes(request).await?;
        freed += volumes.freed_bytes;
        print_removed("volume", &volumes.removed)?;
        volumes::note_unverified(&volumes.unverified);
    }
    // If no server is reachable, prune only the node's own data.
    match networks::remove_unused(global).await {
        Ok(networks) => print_removed("network", &networks)?,
        Err(error) => output::note(&format!("skipped networks: {error}")),
    }
    let mut request = PruneImagesRequest {
        all: args.all,
        filters: filters(),
        ..PruneImagesRequest::default()
    };
    let images = engine.prune_images(request.clone()).await?;
    if args.all {
        output::note(
            "images pinned on this node by the cluster were kept; use `gantry image prune --all --cluster` to remove unused ones",
        );
    }
    print_removed("image", &images.untagged)?;
    print_removed("image", &images.deleted)?;
    request.filters.clear();
    let cache = engine.prune_build_cache(request).await?;
    freed += images.freed_bytes + cache.freed_bytes;
    output::note(&format!("{} freed", ByteSize(freed)));
    Ok(())
}

fn print_removed(kind: &str, removed: &[String]) -> Outcome {
    let lines = removed.iter().map(|item| format!("{kind} {item}\n"));
    Ok(output::emit(&lines.collect::<String>())?)
}
