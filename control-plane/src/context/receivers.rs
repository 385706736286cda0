//! The nodes that have recently begun to receive each large blob, from which this server arranges them in chains.
//!
//! Each node fetches from the one that began just before it, and passes on what has arrived. So every link carries one copy, and the time
//! of a rollout hardly depends on the number of nodes. This is only advice: it is not replicated, and nodes verify what they receive.
//!
//! **Invariant:** a node is sent only to nodes that began earlier, so no chain is a cycle.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use gantry_model::{Digest, DurationMs, NodeId};

/// The entries that are kept, for all blobs together. A node needs only the last few of its blob.
const ENTRIES_MAX: usize = 4096;

/// After this time, a receiver has most likely become a holder or has given up.
const RETENTION: DurationMs = DurationMs::secs(600);

/// The receivers, oldest first.
#[derive(Debug, Default)]
pub struct Receivers(Mutex<VecDeque<Receiver>>);

#[derive(Debug)]
struct Receiver {
    blob: Digest,
    node: NodeId,
    since: DurationMs,
}

impl Receivers {
    /// Records that a node receives a blob, and returns those that began before it, the latest first. `now` is monotonic.
    pub fn join(&self, blob: Digest, node: NodeId, now: DurationMs) -> Vec<NodeId> {
        // Poisoning is harmless: any entry may be missing.
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|entry| now.0 < entry.since.0 + RETENTION.0);
        let of_blob = entries.iter().filter(|entry| entry.blob == blob);
        let mut earlier: Vec<NodeId> = of_blob.map(|entry| entry.node).collect();
        match earlier.iter().position(|known| *known == node) {
            Some(own) => earlier.truncate(own),
            None => entries.push_back(Receiver { blob, node, since: now }),
        }
        if entries.len() > ENTRIES_MAX {
            entries.pop_front();
        }
        earlier.reverse();
        earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_follows_only_earlier_receivers_of_the_same_blob() {
        let receivers = Receivers::default();
        for (blob, node, now, expected) in [
            (1, 1, DurationMs(0), vec![]),
            (1, 2, DurationMs(0), vec![1]),
            (2, 3, DurationMs(0), vec![]),
            (1, 3, DurationMs(1), vec![2, 1]),
            (1, 2, DurationMs(1), vec![1]),
            (1, 4, RETENTION, vec![3]),
        ] {
            let earlier = receivers.join(Digest::from_bytes([blob; 32]), NodeId(node), now);
            assert_eq!(earlier, Vec::from_iter(expected.into_iter().map(NodeId)));
        }
    }
}
