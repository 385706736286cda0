//! `gantry stats`: resource usage of the containers and replicas on a node.

use clap::Args;
use gantry_client::Engine;

use super::locate::locate;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::workflows::stats;

// Arguments of `gantry stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Disable streaming and only print the first result
    #[arg(long)]
    no_stream: bool,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Ignored; names are never truncated
    #[arg(long, hide = true)]
    no_trunc: bool,
    /// Container names or IDs [default: all running containers]
    containers: Vec<String>,
}

/// Displays usage statistics until interrupted.
pub async fn run(global: &Global, args: &StatsArgs) -> Outcome {
    let mut sources = Vec::new();
    if args.containers.is_empty() {
        sources.push((Engine::open(global, args.node.name()).await?, Vec::new()));
    }
    // Replicas may be on different nodes.
    for container in &args.containers {
        let (engine, name) = locate(global, args.node.name(), container).await?;
        sources.push((engine, vec![name]));
    }
    let next = async || {
        let calls = sources
            .iter()
            .map(|(engine, names)| stats::sample(engine, names.clone(), args.all));
        stats::join(calls).await
    };
    stats::show(global, args.no_stream, next).await
}
