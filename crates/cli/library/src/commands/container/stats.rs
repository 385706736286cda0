//! `gantry stats`: the resource usage of containers and replicas, now or over a time.

use clap::Args;
use gantry_auth::resource::{METRICS, NODES_PROXY};
use gantry_auth::verb;
use gantry_client::{Client, Engine};
use gantry_model::container::ContainerStats;
use gantry_model::object::Replica;
use gantry_model::phase::Phase;
use gantry_model::{ApiError, ErrorCode, Timestamp};

use super::locate::locate;
use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::values::parse_time;
use crate::workflows::access::{all_nodes, readable_namespaces, warn_of_missing_node};
use crate::workflows::{names, stats, usage};

// Arguments of `gantry stats`.
#[derive(Debug, Args)]
pub struct StatsArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Summarize each service since a timestamp or a relative duration, up to 14d
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with_all = ["node", "all"])]
    since: Option<Timestamp>,
    /// Disable streaming and only print the first result
    #[arg(long)]
    no_stream: bool,
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    all: bool,
    /// Ignored; names are never truncated
    #[arg(long, hide = true)]
    no_trunc: bool,
    /// Services, replicas or containers [default: all running ones that you may read]
    containers: Vec<String>,
}

/// What one call samples.
struct Source {
    engine: Engine,
    /// Empty for all of the node.
    containers: Vec<String>,
    /// The node, if the others are shown without it when it fails.
    optional_node: Option<String>,
}

/// Displays usage statistics until interrupted.
pub async fn run(global: &Global, args: &StatsArgs) -> Outcome {
    if let Some(since) = args.since {
        return usage::resources(global, &args.containers, since).await;
    }
    let mut sources = Vec::new();
    if args.containers.is_empty() {
        sources = default_sources(global, args.node.name()).await?;
    }
    for name in &args.containers {
        sources.extend(named_sources(global, args.node.name(), name).await?);
    }
    let next = async || stats::join(sources.iter().map(|source| source.sample(args.all))).await;
    stats::show(global, args.no_stream, next).await
}

/// Returns the replicas that the caller may read, and the standalone containers of the nodes.
async fn default_sources(global: &Global, node: Option<&str>) -> Result<Vec<Source>, ApiError> {
    let mut sources = Vec::new();
    if node.is_none()
        && let Ok(client) = Client::open(global).await
        && let Ok(has_node_access) = client.is_allowed(verb::CREATE, NODES_PROXY).await
    {
        let mut replicas = Vec::new();
        for namespace in readable_namespaces(global, &client, METRICS).await? {
            replicas.extend(client.replicas(&namespace, "").await?);
        }
        sources = replica_sources(&client, replicas).await?;
        if global.namespace.is_some() || !has_node_access {
            return Ok(sources);
        }
        if let Some((client, nodes)) = all_nodes(global).await {
            let any = Engine::relayed(&client).await?;
            sources.extend(nodes.into_iter().map(|node| Source {
                engine: any.on(node.id),
                containers: Vec::new(),
                optional_node: Some(node.name),
            }));
            return Ok(sources);
        }
    }
    sources.push(Source::required(Engine::open(global, node).await?, Vec::new()));
    Ok(sources)
}

/// A service stands for all of its replicas.
async fn named_sources(global: &Global, node: Option<&str>, text: &str) -> Result<Vec<Source>, ApiError> {
    let is_standalone =
        node.is_some() || (global.namespace.is_none() && Engine::for_standalone(global, None, text).await?.is_some());
    if !is_standalone && let Ok(client) = Client::open(global).await {
        let (namespace, name) = names::resolve(global, &client, text).await?;
        if client.service(&namespace, &name).await.is_ok() {
            return replica_sources(&client, client.replicas(&namespace, &name).await?).await;
        }
    }
    let (engine, name) = locate(global, node, text).await?;
    Ok(vec![Source::required(engine, vec![name])])
}

async fn replica_sources(client: &Client, mut replicas: Vec<Replica>) -> Result<Vec<Source>, ApiError> {
    replicas.retain(|replica| replica.node.is_some() && replica.observed.phase == Phase::Running);
    replicas.sort_by_key(|replica| (replica.namespace.clone(), replica.service_name.clone(), replica.slot));
    let mut sources = Vec::new();
    for replica in replicas {
        let (engine, qualified) = Engine::of_replica(client, &replica).await?;
        sources.push(Source {
            engine,
            containers: vec![qualified],
            optional_node: Some(format!("of {}/{}", replica.namespace, replica.name())),
        });
    }
    Ok(sources)
}

impl Source {
    const fn required(engine: Engine, containers: Vec<String>) -> Self {
        Self {
            engine,
            containers,
            optional_node: None,
        }
    }

    async fn sample(&self, all: bool) -> Result<Vec<ContainerStats>, ApiError> {
        match (
            stats::sample(&self.engine, self.containers.clone(), all).await,
            &self.optional_node,
        ) {
            // It has just been removed.
            (Err(error), Some(_)) if error.code == ErrorCode::NotFound => Ok(Vec::new()),
            (Err(error), Some(node)) if error.code != ErrorCode::Denied => {
                warn_of_missing_node(node, &error.reason);
                Ok(Vec::new())
            }
            (sampled, _) => sampled,
        }
    }
}
