//! `fleet`: runs many simulated agents in one process, plus an API client, to measure a real control plane at scale.
//!
//! `fleet agents` maintains sessions for the requested number of nodes, each with its own identity and connection, and
//! responds like real agents. `fleet drive` applies applications and measures latency. Both read one command per line
//! from standard input and reply with one line of JSON. All times are in microseconds of the system-wide monotonic
//! clock.
//!
//! Out of scope: containers, images and the data path. Agents always report success.

mod agent;
mod application;
mod clock;
mod drive;
mod metrics;
mod node;
mod peers;
mod swarm;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "Simulate many agents in one process to measure a control plane")]
struct Arguments {
    #[command(subcommand)]
    role: Role,
}

#[derive(Subcommand)]
enum Role {
    /// Simulate agents. Commands: `counts`, `arrivals`, `propagations`, `vanish COUNT`
    Agents(swarm::Options),
    /// Call the API. Commands: `apply PREFIX COUNT SIZES WORKERS`, `probe MILLISECONDS`, `stop`,
    /// `more NAMESPACE COUNT MILLISECONDS`, `placed NAMESPACE REPLICA`, `status`
    Drive(drive::Options),
}

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let threads = match &arguments.role {
        Role::Agents(options) => options.threads,
        Role::Drive(_) => 1,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        // Keep scheduling fair: by default, tasks beyond the 256 in a thread's local queue are starved.
        .global_queue_interval(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        match arguments.role {
            Role::Agents(options) => swarm::run(options).await,
            Role::Drive(options) => drive::drive(options).await,
        }
    })
}
