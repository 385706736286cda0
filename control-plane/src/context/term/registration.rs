//! Batched registration of new nodes.
//!
//! Each new node takes the next subnet, so concurrent registrations would conflict. They are serialized by a lock
//! instead, and its holder commits all pending registrations in one write.

use std::sync::{Mutex, PoisonError};

use gantry_leader::NodeInfo;
use gantry_model::ApiError;
use tokio::sync::oneshot;

/// Maximum number of nodes per write. 256 nodes of about 1 KiB are far below the Raft entry size limit.
const BATCH_NODES_MAX: usize = 256;

/// Maximum bytes of node facts per write, so that large nodes cannot make a batch fail.
const BATCH_BYTES_MAX: usize = 2 * gantry_model::limits::NODE_FACTS_BYTES_MAX;

/// Batches the registrations of new nodes.
#[derive(Debug, Default)]
pub struct RegistrationBatcher {
    pending: Mutex<Vec<PendingRegistration>>,
    /// Held while a batch is committed.
    pub write_lock: tokio::sync::Mutex<()>,
}

/// A node that waits for the next batch.
#[derive(Debug)]
pub struct PendingRegistration {
    /// The node to register.
    pub node_info: NodeInfo,
    /// Receives the revision at which the node was stored.
    pub stored: oneshot::Sender<Result<u64, ApiError>>,
}

impl RegistrationBatcher {
    /// Queues a registration and returns the receiver of its result.
    pub fn enqueue(&self, node_info: &NodeInfo) -> oneshot::Receiver<Result<u64, ApiError>> {
        let (stored, receiver) = oneshot::channel();
        let node_info = node_info.clone();
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.push(PendingRegistration { node_info, stored });
        receiver
    }

    /// Takes the next batch of pending registrations, skipping cancelled ones.
    pub fn take_batch(&self) -> Vec<PendingRegistration> {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.retain(|registration| !registration.stored.is_closed());
        let mut bytes = 0;
        let fits = |registration: &&PendingRegistration| {
            bytes += serde_json::to_vec(&registration.node_info.facts).map_or(0, |json| json.len());
            bytes <= BATCH_BYTES_MAX
        };
        let count = pending.iter().take(BATCH_NODES_MAX).take_while(fits).count();
        pending.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gantry_model::NodeId;
    use gantry_model::object::NodeFacts;
    use tokio::sync::oneshot::error::TryRecvError;

    fn node_info(id: u64) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            name: format!("n{id}"),
            address: "192.0.2.1:7601".to_string(),
            facts: NodeFacts::default(),
        }
    }

    #[test]
    fn batches_are_fifo_and_skip_cancelled_registrations() {
        let batcher = RegistrationBatcher::default();
        let mut receivers: Vec<_> = (0..BATCH_NODES_MAX as u64 + 3)
            .map(|id| batcher.enqueue(&node_info(id)))
            .collect();
        drop(receivers.remove(1));
        let ids = |taken: &[PendingRegistration]| {
            taken
                .iter()
                .map(|registration| registration.node_info.id.0)
                .collect::<Vec<_>>()
        };
        let first = batcher.take_batch();
        assert_eq!((first.len(), &ids(&first)[..3]), (BATCH_NODES_MAX, &[0, 2, 3][..]));
        let last = BATCH_NODES_MAX as u64;
        assert_eq!(ids(&batcher.take_batch()), [last + 1, last + 2]);
        assert_eq!(receivers[0].try_recv(), Err(TryRecvError::Empty));
        drop(first);
        assert_eq!(
            receivers[0].try_recv(),
            Err(TryRecvError::Closed),
            "the caller must enqueue again"
        );
    }
}
