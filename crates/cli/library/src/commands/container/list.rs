//! `gantry container ls` and `prune`.

use clap::Args;
use gantry_client::Engine;
use gantry_model::ByteSize;
use gantry_proto::api::PruneContainersRequest;

use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output;
use crate::prompt;
use crate::workflows::containers::{ListOptions, show};

// Arguments of `gantry container ls`.
#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    options: ListOptions,
}

// Arguments of `gantry container prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    force: bool,
    /// Provide filter values: label=KEY[=VALUE], until=DURATION
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
}

/// Lists the containers of a node.
pub async fn list(global: &Global, args: &ListArgs) -> Outcome {
    let engine = Engine::open(global, args.node.name()).await?;
    show(global, &engine, args.all, &args.options).await
}

/// Removes stopped containers.
pub async fn prune(global: &Global, args: &PruneArgs) -> Outcome {
    if !prompt::confirm("remove all stopped containers?", args.force)? {
        return Ok(());
    }
    let engine = Engine::open(global, args.node.name()).await?;
    let request = PruneContainersRequest {
        filters: args.filter.clone(),
    };
    let reply = engine.prune_containers(request).await?;
    output::emit(&output::lines(&reply.removed))?;
    output::note(&format!("{} freed", ByteSize(reply.freed_bytes)));
    Ok(())
}
