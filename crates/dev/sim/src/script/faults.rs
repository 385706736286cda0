//! The faults of a script, and the generators of those that need no feature.

use serde::{Deserialize, Serialize};

use super::{FAULT_PHASE_MS, NODES, SERVERS, ScriptAction, Step};
use crate::models::cloud;
use crate::rng::Rng;

/// An injectable fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// A server crashes and loses unsynced data.
    ServerDown(usize),
    /// A machine crashes with all its containers.
    NodeDown(usize),
    /// An agent crashes while its containers keep running.
    AgentDown(usize),
    /// A server's process is suspended. What arrives meanwhile waits, and is handled in any order when it resumes.
    Stall(usize),
    /// A one-way partition from the first host to the second.
    Cut(Host, Host),
    /// A host is partitioned from all others, in both directions.
    Isolate(Host),
    /// Messages between servers are lost, and also duplicated, at this rate per thousand.
    Loss(u64),
    /// Messages are delayed by up to this many milliseconds.
    Slow(u64),
    /// A server's disk takes this many milliseconds to sync.
    SlowDisk(usize, u64),
    /// A server's wall clock is skewed by this many milliseconds.
    Skew(usize, i64),
    /// A server crashes, and loses this many synced entries at the end of its log.
    LogDamage(usize, usize),
    /// When the fault ends, a server restarts on its disk as that was when the fault began.
    ServerRollback(usize),
    /// A machine crashes, and loses some of its agent's records.
    AgentFileDamage(usize),
    /// When the fault ends, a machine boots with its agent's files as they were when the fault began.
    NodeRollback(usize),
    /// A process outside the cluster uses this many MiB of a node's memory.
    MemoryHog(usize, u64),
    /// The provider of the machine pool misbehaves.
    Provider(cloud::Fault),
}

impl Fault {
    /// Returns the host whose daemon cannot run while the fault lasts.
    pub(crate) const fn stopped_host(&self) -> Option<Host> {
        match *self {
            Self::ServerDown(server) | Self::LogDamage(server, _) => Some(Host::Server(server)),
            Self::NodeDown(node) | Self::AgentDown(node) | Self::AgentFileDamage(node) => Some(Host::Node(node)),
            Self::Stall(_)
            | Self::Cut(..)
            | Self::Isolate(_)
            | Self::Loss(_)
            | Self::Slow(_)
            | Self::SlowDisk(..)
            | Self::Skew(..)
            | Self::ServerRollback(_)
            | Self::NodeRollback(_)
            | Self::MemoryHog(..)
            | Self::Provider(_) => None,
        }
    }
}

/// A network host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Host {
    /// A server, by index.
    Server(usize),
    /// A node, by index.
    Node(usize),
    /// An API client.
    Client,
}

/// Returns a random fault of a process, the network or a clock.
pub(super) fn random(rng: &mut Rng) -> ScriptAction {
    let server = rng.below(SERVERS as u64) as usize;
    let node = rng.below(NODES as u64) as usize;
    let any = |rng: &mut Rng| match rng.below(2) {
        0 => Host::Server(rng.below(SERVERS as u64) as usize),
        _ => Host::Node(rng.below(NODES as u64) as usize),
    };
    let fault = match rng.below(16) {
        0..=2 => Fault::ServerDown(server),
        3 => Fault::NodeDown(node),
        4 | 5 => Fault::AgentDown(node),
        6 | 7 => Fault::Cut(any(rng), any(rng)),
        8 | 9 => Fault::Isolate(Host::Server(server)),
        10 => Fault::Isolate(Host::Node(node)),
        11 => Fault::Loss(rng.between(50, 400)),
        12 => Fault::Slow(rng.between(50, 800)),
        13 => Fault::SlowDisk(server, rng.between(20, 600)),
        _ => Fault::Skew(server, rng.between(0, 20_000) as i64 - 10_000),
    };
    let duration_ms = rng.pick(&[300, 900, 2_000, 4_000, 8_000, 15_000]).unwrap_or(300);
    ScriptAction::Fault { fault, duration_ms }
}

/// In a quarter of the runs, damages files, rolls back disks, and cuts the power of all machines at once. Uses a separate RNG.
pub(super) fn add_disk_faults(steps: &mut Vec<Step>, seed: u64) {
    if seed % 4 != 1 {
        return;
    }
    let mut rng = Rng::new(seed ^ 0xD15C);
    for _ in 0..rng.between(2, 6) {
        let server = rng.below(SERVERS as u64) as usize;
        let node = rng.below(NODES as u64) as usize;
        let faults = match rng.below(9) {
            0 | 1 => vec![Fault::LogDamage(server, rng.between(1, 80) as usize)],
            2 | 3 => vec![Fault::ServerRollback(server)],
            4 | 5 => vec![Fault::AgentFileDamage(node)],
            6 | 7 => vec![Fault::NodeRollback(node)],
            _ => (0..SERVERS)
                .map(Fault::ServerDown)
                .chain((0..NODES).map(Fault::NodeDown))
                .collect(),
        };
        let at = rng.between(3_000, FAULT_PHASE_MS);
        let duration_ms = rng.pick(&[300, 2_000, 8_000, 15_000]).unwrap_or(300);
        for fault in faults {
            let action = ScriptAction::Fault { fault, duration_ms };
            steps.push(Step { at, action });
        }
    }
}
