//! `gantry stats`: resource usage of the containers and replicas on a node.

use std::collections::BTreeMap;

use clap::Args;
use gantry_client::{Engine, next_message};
use gantry_model::container::ContainerStats;
use gantry_model::{ApiError, ByteSize};
use gantry_proto::Convert;
use gantry_proto::api::{StatsContainersReply, StatsContainersRequest};
use serde_json::json;
use tonic::Streaming;

use super::locate::locate;
use crate::args::{Global, NodeArgs};
use crate::failure::{Failure, Outcome};
use crate::output::{self, Format, Table};
use crate::terminal;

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
    let mut streams = Vec::new();
    if args.containers.is_empty() {
        streams.push(open(&Engine::open(global, args.node.name()).await?, Vec::new(), args).await?);
    }
    // Replicas may be on different nodes.
    for container in &args.containers {
        let (engine, name) = locate(global, args.node.name(), container).await?;
        streams.push(open(&engine, vec![name], args).await?);
    }
    let mut previous: BTreeMap<String, ContainerStats> = BTreeMap::new();
    let is_live = terminal::stdout_is_tty() && !args.no_stream && global.output == Format::Table;
    // CPU usage is the difference between two samples, so the first sample is not displayed.
    let mut is_first = true;
    while let Some(reply) = next_round(&mut streams).await? {
        let (table, current) = table(&reply, &previous)?;
        previous = current;
        if is_first && !previous.is_empty() {
            is_first = false;
            continue;
        }
        show(global, &table, is_live)?;
        if args.no_stream {
            return Ok(());
        }
    }
    Ok(())
}

async fn open(
    engine: &Engine,
    containers: Vec<String>,
    args: &StatsArgs,
) -> Result<Streaming<StatsContainersReply>, ApiError> {
    let request = StatsContainersRequest {
        containers,
        stream: true,
        all: args.all,
    };
    engine.stats_containers(request).await
}

/// Returns the next sample of every stream, or `None` once one has ended.
async fn next_round(streams: &mut [Streaming<StatsContainersReply>]) -> Result<Option<StatsContainersReply>, ApiError> {
    let mut round = StatsContainersReply::default();
    for stream in streams {
        let Some(reply) = next_message(stream).await? else {
            return Ok(None);
        };
        round.items.extend(reply.items);
    }
    Ok(Some(round))
}

fn show(global: &Global, table: &Table, is_live: bool) -> Result<(), Failure> {
    if is_live {
        output::screen::clear()?;
    }
    global.print_list(table, "no running containers")
}

fn table(
    reply: &StatsContainersReply,
    previous: &BTreeMap<String, ContainerStats>,
) -> Result<(Table, BTreeMap<String, ContainerStats>), Failure> {
    let mut table = Table::new(&[
        "ID",
        "NAME",
        "CPU",
        "MEMORY",
        "LIMIT",
        "MEM %",
        "NET IN / OUT",
        "DISK READ / WRITE",
        "PIDS",
    ]);
    let mut current = BTreeMap::new();
    for item in &reply.items {
        let stats = ContainerStats::from_proto(item.clone())?;
        let share = previous.get(&stats.id).map(|before| cpu_percent(before, &stats));
        let cells = [
            stats.id.clone(),
            stats.name.clone(),
            share.map(|share| format!("{share:.2}%")).unwrap_or_default(),
            ByteSize(stats.memory_usage).to_string(),
            ByteSize(stats.memory_limit).to_string(),
            format!("{:.2}%", percent(stats.memory_usage, stats.memory_limit)),
            format!("{} / {}", ByteSize(stats.network_rx), ByteSize(stats.network_tx)),
            format!("{} / {}", ByteSize(stats.block_read), ByteSize(stats.block_write)),
            stats.pids.to_string(),
        ];
        let fields = json!({
            "Container": stats.name,
            "Name": stats.name,
            "ID": stats.id,
            "CPUPerc": cells[2],
            "MemUsage": format!("{} / {}", cells[3], cells[4]),
            "MemPerc": cells[5],
            "NetIO": cells[6],
            "BlockIO": cells[7],
            "PIDs": cells[8],
        });
        table.push(stats.name.clone(), cells, json!(stats));
        table.add_docker(fields);
        current.insert(stats.id.clone(), stats);
    }
    Ok((table, current))
}

/// Returns usage relative to one CPU, as in Docker: 200% is two CPUs.
fn cpu_percent(before: &ContainerStats, now: &ContainerStats) -> f64 {
    let used_us = now.cpu_usage_us.saturating_sub(before.cpu_usage_us);
    let elapsed_us = now.at.since(before.at).0.saturating_mul(1000);
    percent(used_us, elapsed_us)
}

#[expect(clippy::cast_precision_loss, reason = "the percentage is only displayed")]
fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 * 100.0 / whole as f64
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;

    use super::*;

    #[test]
    fn cpu_percent_is_relative_to_one_cpu() {
        let at = |ms: u64, cpu_usage_us| ContainerStats {
            at: Timestamp(ms),
            cpu_usage_us,
            ..ContainerStats::default()
        };
        assert!((cpu_percent(&at(0, 0), &at(1000, 500_000)) - 50.0).abs() < 1e-9);
        assert!((cpu_percent(&at(0, 0), &at(1000, 2_000_000)) - 200.0).abs() < 1e-9);
        assert!(cpu_percent(&at(5, 1), &at(5, 1)).abs() < 1e-9);
    }
}
