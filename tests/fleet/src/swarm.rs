//! Runs the simulated agents of this process: enrolls them with bounded concurrency, then runs each in its own task.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use futures::StreamExt;
use gantry_model::{ApiError, ByteSize};
use gantry_rpc::{Enrolled, RetryPolicy};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::agent::{Agent, NodeCapacity};
use crate::metrics::{Metrics, add};
use crate::node::Node;

/// Number of concurrent joins; operators bring up machines a rack at a time.
const JOINS: usize = 32;

/// Capacity of the queue of agents waiting to start.
const STARTS: usize = 64;

/// Hosts per /24 block. Each agent gets a unique address in one /16; nothing connects to them.
const ADDRESSES_PER_BLOCK: usize = 250;

#[derive(Args, Clone)]
pub struct Options {
    /// Server addresses
    #[arg(long, value_delimiter = ',', required = true)]
    servers: Vec<String>,
    /// Agent join token
    #[arg(long)]
    token: String,
    /// Number of agents in this process
    #[arg(long)]
    count: usize,
    /// Index of the first agent, used to derive names and addresses
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// Container start delay in milliseconds
    #[arg(long, default_value_t = 0)]
    delay: u64,
    /// CPU cores per node
    #[arg(long, default_value_t = 12)]
    cores: u64,
    /// Memory per node in MiB
    #[arg(long, default_value_t = 16_384)]
    memory: u64,
    /// Namespace whose replica assignments are recorded individually
    #[arg(long, default_value = "one")]
    watch: String,
    /// Number of worker threads
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
}

/// Runs the agents until standard input is closed.
///
/// # Errors
/// Returns an error if an agent cannot join or a command is invalid.
pub async fn run(options: Options) -> Result<()> {
    let metrics = Arc::new(Metrics::default());
    let (sender, mut joined) = mpsc::channel(STARTS);
    let joining = tokio::spawn(join_all(options, metrics.clone(), sender));
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut alive: Vec<JoinHandle<()>> = Vec::new();
    loop {
        tokio::select! {
            Some(agent) = joined.recv() => alive.push(tokio::spawn(Agent::run(agent))),
            line = lines.next_line() => {
                let Some(line) = line? else { break };
                println!("{}", handle_command(&line, &metrics, &mut alive).await?);
            }
        }
    }
    joining.abort();
    Ok(())
}

async fn handle_command(line: &str, metrics: &Metrics, alive: &mut Vec<JoinHandle<()>>) -> Result<Value> {
    Ok(match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["counts"] => metrics.counts(),
        ["arrivals"] => json!(metrics.take_arrivals()),
        ["propagations"] => json!(metrics.take_propagations()),
        ["vanish", count] => {
            let count: usize = count.parse()?;
            let at = crate::clock::micros();
            let rest = alive.len().saturating_sub(count);
            let removed = alive.split_off(rest);
            removed.iter().for_each(JoinHandle::abort);
            for agent in removed {
                // The task was aborted on purpose.
                let _ = agent.await;
            }
            json!({ "at": at, "left": alive.len() })
        }
        _ => bail!("unknown command: {line}"),
    })
}

async fn join_all(options: Options, metrics: Arc<Metrics>, joined: mpsc::Sender<Agent>) {
    let numbers = options.first..options.first + options.count;
    let joins = futures::stream::iter(numbers).map(|number| join(&options, number, metrics.clone()));
    let mut joins = joins.buffer_unordered(JOINS);
    while let Some(agent) = joins.next().await {
        match agent {
            Ok(agent) => {
                if joined.send(agent).await.is_err() {
                    return;
                }
            }
            Err(error) => eprintln!("failed to join an agent: {error:#}"),
        }
    }
}

async fn join(options: &Options, number: usize, metrics: Arc<Metrics>) -> Result<Agent> {
    let name = format!("n{number:05}");
    // Spread joins across all servers, although the first stays leader unless it is killed.
    let servers = options.servers.iter().cycle().skip(number).take(options.servers.len());
    let servers: Vec<String> = servers.cloned().collect();
    let Enrolled { identity, .. } = gantry_rpc::enroll(&servers, &options.token, &name, retry_policy())
        .await
        .with_context(|| format!("node {name}"))?;
    add(&metrics.enrolled, 1);
    let node = Node::new(metrics.clone(), options.delay * 1000, options.watch.clone());
    let size = NodeCapacity {
        cores: options.cores,
        memory: ByteSize::mib(options.memory),
    };
    let block = number / ADDRESSES_PER_BLOCK;
    let host = number % ADDRESSES_PER_BLOCK;
    let address = format!("10.200.{block}.{}:7601", host + 1);
    Agent::new(name, address, size, (identity, options.servers.clone()), node, metrics)
}

fn retry_policy() -> RetryPolicy {
    RetryPolicy {
        timeout: gantry_model::DurationMs(u64::try_from(Duration::from_secs(120).as_millis()).unwrap_or(u64::MAX)),
        on_retry: |error: &ApiError| eprintln!("retrying: {error}"),
    }
}
