//! Metrics aggregated over all agents in the process.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::Serialize;

use crate::peers::Directory;

/// Maximum arrivals retained between two queries; further ones are only counted.
const ARRIVALS_MAX: usize = 100_000;

/// The assignment of a replica in the watched namespace to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Arrival {
    /// `service.slot`.
    pub replica: String,
    /// Arrival time.
    pub at: u64,
}

/// Propagation of one version of the service that every node routes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Propagation {
    /// Number of agents that received it.
    pub nodes: usize,
    /// When the first agent received it.
    pub from: u64,
    /// When the last agent received it.
    pub to: u64,
}

macro_rules! metrics {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Monotonic counters and a few gauges.
        #[derive(Debug, Default)]
        pub struct Metrics {
            $($(#[$doc])* pub $name: AtomicU64,)*
            directory: Mutex<Directory>,
            arrivals: Mutex<Vec<Arrival>>,
            propagations: Mutex<HashMap<u64, Propagation>>,
        }

        impl Metrics {
            /// Returns a snapshot of all metrics.
            pub fn counts(&self) -> serde_json::Value {
                serde_json::json!({ "at": crate::clock::micros(), $(stringify!($name): self.$name.load(Ordering::Relaxed),)* })
            }
        }
    };
}

metrics! {
    /// Enrolled agents.
    enrolled,
    /// Currently open sessions.
    sessions,
    /// Open sessions that have delivered a complete assignment set.
    served,
    /// Open sessions that a follower relays.
    relayed,
    /// Direct sessions whose agent has a spare connection.
    spares,
    /// Open sessions that have resent all statuses.
    resent,
    /// Total sessions opened.
    opened,
    /// Sessions that ended for any reason other than `vanish`.
    lost,
    /// Failed attempts to open a session.
    refused,
    /// Desired replicas on the current nodes.
    wanted,
    /// Running replicas on the current nodes.
    running,
    /// Total replicas assigned to agents.
    assigned,
    /// Total peers learned by agents.
    peers,
    /// Complete assignment sets received.
    complete,
    /// Deltas received.
    deltas,
    /// Assignments received.
    items,
    /// Bytes of assignments received.
    item_bytes,
    /// Deltas that did not apply and caused a resync.
    resyncs,
    /// Status reports sent.
    statuses,
    /// Messages that carried status reports.
    batches,
    /// Acknowledgements sent.
    acknowledged,
    /// Heartbeats sent.
    heartbeats,
}

impl Metrics {
    /// Returns the shared directory of peers.
    pub fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an arrival.
    pub fn arrived(&self, arrival: Arrival) {
        let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        if arrivals.len() < ARRIVALS_MAX {
            arrivals.push(arrival);
        }
    }

    /// Records that an agent received a version of the service that every node routes to.
    pub fn record_propagation(&self, hash: u64, at: u64) {
        let mut propagations = self.propagations.lock().unwrap_or_else(PoisonError::into_inner);
        let state = propagations.entry(hash).or_insert(Propagation {
            nodes: 0,
            from: at,
            to: at,
        });
        state.nodes += 1;
        state.from = state.from.min(at);
        state.to = state.to.max(at);
    }

    /// Returns and resets the recorded propagations.
    pub fn take_propagations(&self) -> Vec<Propagation> {
        let mut propagations = self.propagations.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *propagations).into_values().collect()
    }

    /// Returns and resets the recorded arrivals.
    pub fn take_arrivals(&self) -> Vec<Arrival> {
        std::mem::take(&mut self.arrivals.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, by: usize) {
    counter.fetch_add(by as u64, Ordering::Relaxed);
}

/// Subtracts from a gauge.
pub fn subtract(counter: &AtomicU64, by: usize) {
    counter.fetch_sub(by as u64, Ordering::Relaxed);
}
