//! What the reconciler learns from the leader's memory: acknowledgements, watchers and leases.

use std::cell::OnceCell;
use std::sync::Arc;

use gantry_env::ClockHistory;
use gantry_model::object::{NodeStatus, Replica};
use gantry_model::{DurationMs, NodeId, Timestamp};
use gantry_reconcile::{Acks, WatchStatus};
use gantry_state::{Key, State};

use crate::watchers::Watchers;

/// The leader's unreplicated knowledge of nodes.
#[derive(Clone, Copy)]
pub struct VolatileState<'a> {
    /// Returns the state revision that a node's data path has applied.
    pub applied: &'a dyn Fn(NodeId) -> u64,
    /// Returns the monotonic time until which a node may assume that it holds its lease.
    pub lease_deadline: &'a dyn Fn(NodeId) -> DurationMs,
}

/// What the leader knows of its wall clock. By default, the clock is trusted.
#[derive(Debug, Clone, Default)]
pub struct ClockTrust {
    /// The time that is known to have passed.
    pub history: Option<Arc<ClockHistory>>,
    /// The time just after the last step.
    pub stepped_at: Option<Timestamp>,
}

/// The `Acks` implementation passed to `reconcile`.
pub struct LiveAcks<'a> {
    pub state: &'a State,
    /// The lowest revision applied by any ready node, computed at most once per pass.
    pub least: &'a OnceCell<u64>,
    pub watchers: Arc<Watchers>,
    pub volatile: VolatileState<'a>,
    pub monotonic: DurationMs,
    pub clock: ClockTrust,
}

/// Returns the lowest revision applied by any ready node.
pub fn least_applied(state: &State, applied: &dyn Fn(NodeId) -> u64) -> u64 {
    ready(state).map(applied).min().unwrap_or(u64::MAX)
}

impl Acks for LiveAcks<'_> {
    /// Whether every ready node has applied an assignment set computed after the drain began.
    fn drained(&self, replica: &Replica) -> bool {
        let since = self.state.modified(&Key::Replica(replica.id));
        *self
            .least
            .get_or_init(|| least_applied(self.state, self.volatile.applied))
            >= since
    }

    fn watch_status(&self, replica: &Replica) -> WatchStatus {
        self.watchers.status(self.state, replica)
    }

    fn since_lease_expiry(&self, node: NodeId) -> Option<DurationMs> {
        let lease_deadline = (self.volatile.lease_deadline)(node);
        (lease_deadline <= self.monotonic).then(|| self.monotonic - lease_deadline)
    }

    fn age(&self, since: Timestamp, now: Timestamp) -> DurationMs {
        let history = self.clock.history.as_ref();
        history.map_or(now.since(since), |history| history.age(since))
    }

    fn clock_stepped_at(&self) -> Option<Timestamp> {
        self.clock.stepped_at
    }
}

/// Iterates over the nodes that are ready.
pub fn ready(state: &State) -> impl Iterator<Item = NodeId> + '_ {
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    ready.map(|node| node.id)
}
