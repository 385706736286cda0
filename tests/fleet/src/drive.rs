//! API load driver: applies applications in bulk and measures the latency of concurrent single applies.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use futures::StreamExt;
use gantry_model::ApiError;
use gantry_pki::Identity;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::{ApplyReply, Empty, FindReplicasRequest, NamedImage, SetTagsRequest};
use gantry_rpc::{Credentials, Idempotency, ServerPool, WithLimits};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::application::{IMAGE, IMAGE_DIGEST, application, sizes};
use crate::clock::micros;

#[derive(Args)]
pub struct Options {
    /// Server addresses
    #[arg(long, value_delimiter = ',', required = true)]
    servers: Vec<String>,
    /// Directory containing an admin identity
    #[arg(long)]
    context: PathBuf,
}

struct Driver {
    pool: ServerPool,
    /// The probe's stop signal and task.
    probe: Option<(watch::Sender<bool>, JoinHandle<Value>)>,
    /// Current replica count, by namespace, of the services scaled up by `scale_up`.
    replica_counts: BTreeMap<String, u32>,
    /// Whether the services' image has been tagged in the cluster.
    is_tagged: bool,
}

/// Executes commands until standard input is closed.
///
/// # Errors
/// Returns an error if a command is invalid.
pub async fn drive(options: Options) -> Result<()> {
    let credentials = Credentials::new(Identity::load(&options.context)?)?;
    let mut driver = Driver {
        pool: ServerPool::new(options.servers, credentials),
        probe: None,
        replica_counts: BTreeMap::new(),
        is_tagged: false,
    };
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        println!("{}", driver.handle_command(&line).await?);
    }
    Ok(())
}

impl Driver {
    async fn handle_command(&mut self, line: &str) -> Result<Value> {
        if !self.is_tagged {
            // Tagging fails until an agent has reported the image; until then, applies report it as missing.
            self.is_tagged = tag_image(&self.pool).await.is_ok();
        }
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["apply", prefix, count, text, workers] => {
                Ok(apply_many(&self.pool, prefix, count.parse()?, &sizes(text)?, workers.parse()?).await)
            }
            ["probe", pause] => {
                let (stop, stopped) = watch::channel(false);
                let task = tokio::spawn(probe(self.pool.clone(), Duration::from_millis(pause.parse()?), stopped));
                self.probe = Some((stop, task));
                Ok(json!({ "at": micros() }))
            }
            ["stop"] => {
                let Some((stop, task)) = self.probe.take() else {
                    bail!("no probe is running");
                };
                stop.send_replace(true);
                Ok(task.await?)
            }
            ["more", namespace, count, pause] => {
                let pause = Duration::from_millis(pause.parse()?);
                self.scale_up(namespace, count.parse()?, pause).await
            }
            ["placed", namespace, replica] => Ok(placed(&self.pool, namespace, replica).await),
            ["status"] => Ok(status(&self.pool).await),
            _ => bail!("unknown command: {line}"),
        }
    }

    /// Scales a namespace's service up by one replica, `count` times.
    async fn scale_up(&mut self, namespace: &str, count: u32, pause: Duration) -> Result<Value> {
        let mut requests = Vec::new();
        for _ in 0..count {
            let replica_counts = self.replica_counts.entry(namespace.to_string()).or_default();
            *replica_counts += 1;
            let number = *replica_counts;
            let from = micros();
            let result = apply(&self.pool, namespace, &[number]).await;
            let error = result.err().map(|error| error.to_string());
            requests.push(json!({ "replica": format!("s0.{number}"), "from": from, "to": micros(), "problem": error }));
            tokio::time::sleep(pause).await;
        }
        Ok(json!(requests))
    }
}

async fn tag_image(pool: &ServerPool) -> Result<Empty, ApiError> {
    pool.call(Idempotency::Idempotent, |channel| async move {
        let tags = vec![NamedImage {
            reference: IMAGE.into(),
            digest: IMAGE_DIGEST.into(),
        }];
        let request = SetTagsRequest {
            tags,
            only_new: false,
            pulled: None,
        };
        ClusterClient::new(channel).with_limits().set_tags(request).await
    })
    .await
}

async fn apply(pool: &ServerPool, namespace: &str, sizes: &[u32]) -> Result<ApplyReply, ApiError> {
    let request = Arc::new(application(namespace, sizes));
    pool.call(Idempotency::Idempotent, |channel| {
        let request = request.clone();
        async move {
            ClusterClient::new(channel)
                .with_limits()
                .apply((*request).clone())
                .await
        }
    })
    .await
}

/// Applies the namespaces `PREFIX0`… concurrently.
async fn apply_many(pool: &ServerPool, prefix: &str, count: usize, sizes: &[u32], workers: usize) -> Value {
    let from = micros();
    let applies = futures::stream::iter(0..count).map(|number| async move {
        let started = micros();
        let result = apply(pool, &format!("{prefix}{number}"), sizes).await;
        result.map(|_| micros() - started)
    });
    let results: Vec<Result<u64, ApiError>> = applies.buffer_unordered(workers).collect().await;
    let to = micros();
    let error = results.iter().find_map(|result| result.as_ref().err());
    let error = error.map(ToString::to_string);
    let latencies = results.into_iter().flatten().collect();
    json!({ "from": from, "to": to, "took": distribution(latencies), "problem": error })
}

/// Repeatedly applies a single service, alternating between one and two replicas and pausing after each response.
async fn probe(pool: ServerPool, pause: Duration, stopped: watch::Receiver<bool>) -> Value {
    let mut latencies = Vec::new();
    let mut problems = 0;
    let mut replicas = 1;
    while !*stopped.borrow() {
        replicas = 3 - replicas;
        let from = micros();
        match apply(&pool, "probe", &[replicas]).await {
            Ok(_) => latencies.push(micros() - from),
            Err(error) => {
                problems += 1;
                eprintln!("probe failed: {error}");
            }
        }
        tokio::time::sleep(pause).await;
    }
    json!({ "took": distribution(latencies), "problems": problems })
}

/// Returns when a replica was assigned to a node, by the leader's clock, or null if it is unassigned.
async fn placed(pool: &ServerPool, namespace: &str, replica: &str) -> Value {
    let call = |channel| async move {
        let request = FindReplicasRequest {
            namespace: namespace.into(),
            name: replica.into(),
        };
        ClusterClient::new(channel).with_limits().find_replicas(request).await
    };
    let found = pool.call(Idempotency::Idempotent, call).await.unwrap_or_default();
    let placed = found.replicas.iter().find_map(|replica| replica.assigned_at_ms);
    json!({ "at": micros(), "placed": placed })
}

async fn status(pool: &ServerPool) -> Value {
    let call = |channel| async move { ClusterClient::new(channel).with_limits().cluster_status(Empty {}).await };
    match pool.call(Idempotency::Idempotent, call).await {
        Ok(status) => {
            let leader = status.servers.iter().find(|server| server.leader);
            json!({
                "at": micros(), "leader": leader.map(|leader| leader.address.clone()), "ready": status.nodes_ready,
                "down": status.nodes_down, "running": status.replicas_running, "wanted": status.replicas_desired,
                "applied": status.applied, "voters": status.servers.iter().filter(|server| server.voter).count(),
                "reachable": status.servers.iter().filter(|server| server.reachable).count(),
            })
        }
        Err(error) => json!({ "at": micros(), "problem": error.to_string() }),
    }
}

/// Summarizes latencies in microseconds as percentiles.
fn distribution(mut latencies: Vec<u64>) -> Value {
    latencies.sort_unstable();
    let at = |permille: usize| {
        latencies
            .get((latencies.len() * permille / 1000).min(latencies.len().saturating_sub(1)))
            .copied()
    };
    json!({ "count": latencies.len(), "p50": at(500), "p90": at(900), "p99": at(990), "max": latencies.last() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distribution_reports_percentiles() {
        let summary = distribution((1..=1000).rev().collect());
        assert_eq!(
            summary,
            json!({ "count": 1000, "p50": 501, "p90": 901, "p99": 991, "max": 1000 })
        );
        assert_eq!(distribution(vec![])["p99"], Value::Null);
    }
}
