//! The resource usage of containers, as `docker stats` shows it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use gantry_client::{Engine, next_message};
use gantry_model::container::ContainerStats;
use gantry_model::{ApiError, ByteSize};
use gantry_proto::Convert;
use gantry_proto::api::StatsContainersRequest;
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format, Table};
use crate::terminal;

/// The interval between samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// The calls that are made at a time.
const CALLS_MAX: usize = 16;

/// Returns one sample of the named containers of a node, or else of its running ones or, with `all`, of all.
///
/// # Errors
/// Fails if a container does not exist.
pub async fn sample(engine: &Engine, containers: Vec<String>, all: bool) -> Result<Vec<ContainerStats>, ApiError> {
    let request = StatsContainersRequest {
        containers,
        all,
        ..StatsContainersRequest::default()
    };
    let reply = next_message(&mut engine.stats_containers(request).await?).await?;
    Ok(Convert::from_proto(reply.unwrap_or_default().items)?)
}

/// Joins the samples of several calls, in their order.
///
/// # Errors
/// Fails if one of them does.
pub async fn join<F>(calls: impl Iterator<Item = F>) -> Result<Vec<ContainerStats>, ApiError>
where
    F: Future<Output = Result<Vec<ContainerStats>, ApiError>>,
{
    stream::iter(calls).buffered(CALLS_MAX).try_concat().await
}

/// Prints the samples that `next` takes, until interrupted or, with `is_once`, the first.
pub async fn show(
    global: &Global,
    is_once: bool,
    next: impl AsyncFn() -> Result<Vec<ContainerStats>, ApiError>,
) -> Outcome {
    let is_live = terminal::stdout_is_tty() && !is_once && global.output == Format::Table;
    // CPU usage is the difference between two samples, so the first sample is not displayed.
    let mut samples = next().await?;
    loop {
        if !samples.is_empty() || !is_once {
            tokio::time::sleep(INTERVAL).await;
        }
        let previous = samples.into_iter().map(|stats| (stats.id.clone(), stats)).collect();
        samples = next().await?;
        if is_live {
            output::screen::clear()?;
        }
        output::list_with_header(global.output, &table(&samples, &previous))?;
        if is_once {
            return Ok(());
        }
    }
}

fn table(samples: &[ContainerStats], previous: &BTreeMap<String, ContainerStats>) -> Table {
    let mut table = Table::new(&[
        "CONTAINER ID",
        "NAME",
        "CPU %",
        "MEM USAGE / LIMIT",
        "MEM %",
        "NET I/O",
        "BLOCK I/O",
        "PIDS",
    ]);
    for stats in samples {
        let share = previous.get(&stats.id).map_or(0.0, |before| cpu_percent(before, stats));
        let pair = |first: u64, second: u64| format!("{} / {}", ByteSize(first), ByteSize(second));
        let cells = [
            stats.id.clone(),
            stats.name.clone(),
            format!("{share:.2}%"),
            pair(stats.memory_usage, stats.memory_limit),
            format!("{:.2}%", percent(stats.memory_usage, stats.memory_limit)),
            pair(stats.network_rx, stats.network_tx),
            pair(stats.block_read, stats.block_write),
            stats.pids.to_string(),
        ];
        // Scripts split Docker's pairs at the spaces.
        let joined = |pair: &str| pair.replace(' ', "").replace('/', " / ");
        let fields = json!({
            "Container": stats.name, "Name": stats.name, "ID": stats.id, "CPUPerc": cells[2], "MemUsage": joined(&cells[3]),
            "MemPerc": cells[4], "NetIO": joined(&cells[5]), "BlockIO": joined(&cells[6]), "PIDs": cells[7],
        });
        table.push(stats.name.clone(), cells, json!(stats));
        table.add_docker(fields);
    }
    table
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
    fn sizes_in_templates_have_no_spaces() {
        let table = table(&[ContainerStats::default()], &BTreeMap::new());
        assert_eq!(table.rows[0].docker["NetIO"], "0B / 0B");
    }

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
