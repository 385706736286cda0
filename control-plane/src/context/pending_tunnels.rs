//! The connections of a server that wait for an agent's reverse tunnel.
//!
//! **Invariant:** a tunnel goes only to a connection that waits for the node whose certificate opened it. All tunnels of a node are
//! alike, so requests need no IDs and can be repeated.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_model::NodeId;
use gantry_rpc::reverse_tunnel::ReverseTunnel;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

type Waiters = BTreeMap<NodeId, VecDeque<oneshot::Sender<ReverseTunnel>>>;

/// The waiting connections by node, oldest first.
#[derive(Default)]
pub struct PendingTunnels {
    waiters: Mutex<Waiters>,
    /// Cancelled when the server stops, which ends its tunnels. Idle ones would otherwise delay that.
    pub stop: CancellationToken,
}

impl PendingTunnels {
    /// Returns the receiver of a node's next tunnel. Dropping it gives up the place in the queue.
    pub fn wait(&self, node: NodeId) -> oneshot::Receiver<ReverseTunnel> {
        let (sender, receiver) = oneshot::channel();
        let mut waiters = self.waiters();
        waiters.retain(|_, queue| {
            queue.retain(|waiter| !waiter.is_closed());
            !queue.is_empty()
        });
        waiters.entry(node).or_default().push_back(sender);
        receiver
    }

    /// Passes a tunnel to the connection that has waited longest, and returns whether there is one.
    pub fn deliver(&self, node: NodeId, mut tunnel: ReverseTunnel) -> bool {
        let mut waiters = self.waiters();
        while let Some(waiter) = waiters.get_mut(&node).and_then(VecDeque::pop_front) {
            match waiter.send(tunnel) {
                Ok(()) => return true,
                Err(unwanted) => tunnel = unwanted,
            }
        }
        false
    }

    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
