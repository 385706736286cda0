//! What all agents of the process did, counted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::Serialize;

use crate::peers::Directory;

/// Arrivals kept between two questions; later ones are counted only.
const ARRIVALS_MAX: usize = 100_000;

/// A replica of the watched namespace that an agent was told to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Arrival {
    /// `service.slot`.
    pub replica: String,
    /// When.
    pub at: u64,
}

/// One state of the service that every node routes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Told {
    /// How many agents have it.
    pub nodes: usize,
    /// When the first of them got it.
    pub from: u64,
    /// When the last did.
    pub to: u64,
}

macro_rules! ledger {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters that only rise, except those that say what there is now.
        #[derive(Debug, Default)]
        pub struct Ledger {
            $($(#[$doc])* pub $name: AtomicU64,)*
            directory: Mutex<Directory>,
            arrivals: Mutex<Vec<Arrival>>,
            told: Mutex<HashMap<u64, Told>>,
        }

        impl Ledger {
            /// All counters as they are.
            pub fn counts(&self) -> serde_json::Value {
                serde_json::json!({ "at": crate::clock::micros(), $(stringify!($name): self.$name.load(Ordering::Relaxed),)* })
            }
        }
    };
}

ledger! {
    /// Agents with an identity.
    enrolled,
    /// Sessions open now.
    sessions,
    /// Sessions opened so far.
    opened,
    /// Sessions that ended otherwise than by `vanish`.
    lost,
    /// Tries to open one that failed.
    refused,
    /// Replicas wanted on nodes that are here now.
    wanted,
    /// Replicas reported as running on nodes that are here now.
    running,
    /// Replicas that agents were told to run, so far.
    assigned,
    /// Other nodes that agents came to know, so far.
    peers,
    /// Complete sets.
    complete,
    /// Increments.
    increments,
    /// Items of sets.
    items,
    /// Bytes of items.
    item_bytes,
    /// Increments that did not apply.
    resyncs,
    /// Reports sent.
    statuses,
    /// Messages that carried them.
    batches,
    /// Acknowledgements sent.
    acknowledged,
    /// Heartbeats sent.
    heartbeats,
}

impl Ledger {
    /// The nodes that agents were told of.
    pub fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes an arrival.
    pub fn arrived(&self, arrival: Arrival) {
        let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        if arrivals.len() < ARRIVALS_MAX {
            arrivals.push(arrival);
        }
    }

    /// An agent got a state of the service that every node routes to.
    pub fn told(&self, print: u64, at: u64) {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let state = told.entry(print).or_insert(Told {
            nodes: 0,
            from: at,
            to: at,
        });
        state.nodes += 1;
        (state.from, state.to) = (state.from.min(at), state.to.max(at));
    }

    /// Its states since the last time.
    pub fn take_told(&self) -> Vec<Told> {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *told).into_values().collect()
    }

    /// The arrivals since the last time.
    pub fn take_arrivals(&self) -> Vec<Arrival> {
        std::mem::take(&mut self.arrivals.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, by: usize) {
    counter.fetch_add(by as u64, Ordering::Relaxed);
}

/// Takes from a counter of what there is now.
pub fn subtract(counter: &AtomicU64, by: usize) {
    counter.fetch_sub(by as u64, Ordering::Relaxed);
}
