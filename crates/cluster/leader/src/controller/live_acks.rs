//! What the reconciler learns from the leader's memory: acknowledgements, watchers and leases.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_env::ClockHistory;
use gantry_model::demand::Clients;
use gantry_model::object::{NodeStatus, Replica, Service};
use gantry_model::{DurationMs, NodeId, ReplicaId, Timestamp};
use gantry_reconcile::{Acks, NoAcks, WatchStatus};
use gantry_state::{Key, State};

use crate::ClientCounts;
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

/// What the controller remembers of acknowledgements, watchers and its clock.
#[derive(Default)]
pub struct AckTracker {
    pub watchers: Arc<Watchers>,
    /// `None` if nothing counts clients, so that a scale-in must not wait for that.
    pub clients: Option<Arc<ClientCounts>>,
    pub clock: ClockTrust,
    /// Acknowledgements may have advanced since the last check.
    has_progress: bool,
    /// The node that was furthest behind at that check.
    laggard: Option<NodeId>,
}

impl AckTracker {
    pub const fn note_progress(&mut self) {
        self.has_progress = true;
    }

    /// Returns whether acknowledgements may have advanced since the last call.
    pub fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progress)
    }

    /// Returns the lowest revision applied by any ready node, or `None` if the last laggard is still behind `awaited`. Every node
    /// sends acknowledgements, so scanning all nodes for each would be quadratic.
    pub fn least_applied(&mut self, state: &State, applied: &dyn Fn(NodeId) -> u64, awaited: u64) -> Option<u64> {
        if self
            .laggard
            .is_some_and(|id| state.is_ready(id) && applied(id) < awaited)
        {
            return None;
        }
        let last = ready(state).map(|id| (applied(id), id)).min();
        self.laggard = last.map(|(_, id)| id);
        Some(last.map_or(u64::MAX, |(revision, _)| revision))
    }

    /// Returns the acknowledgements for the decisions of one moment.
    pub fn live<'a>(&self, state: &'a State, volatile: VolatileState<'a>, monotonic: DurationMs) -> LiveAcks<'a> {
        LiveAcks {
            state,
            least: OnceCell::new(),
            watchers: Arc::clone(&self.watchers),
            clients: self.clients.clone(),
            volatile,
            monotonic,
            clock: self.clock.clone(),
        }
    }
}

/// The `Acks` implementation passed to `reconcile`.
pub struct LiveAcks<'a> {
    pub state: &'a State,
    /// The cache of [`Self::least_applied`].
    least: OnceCell<u64>,
    watchers: Arc<Watchers>,
    clients: Option<Arc<ClientCounts>>,
    volatile: VolatileState<'a>,
    monotonic: DurationMs,
    clock: ClockTrust,
}

impl LiveAcks<'_> {
    /// Returns the lowest revision applied by any ready node. It scans the nodes once.
    pub fn least_applied(&self) -> u64 {
        *self
            .least
            .get_or_init(|| ready(self.state).map(self.volatile.applied).min().unwrap_or(u64::MAX))
    }
}

impl Acks for LiveAcks<'_> {
    /// Whether every ready node has applied an assignment set computed after the drain began.
    fn drained(&self, replica: &Replica) -> bool {
        self.least_applied() >= self.state.modified(&Key::Replica(replica.id))
    }

    fn watch_status(&self, replica: &Replica) -> WatchStatus {
        self.watchers.status(self.state, replica)
    }

    fn clients(&self, service: &Service) -> Option<&BTreeMap<ReplicaId, Clients>> {
        match &self.clients {
            Some(counts) => counts.of(service),
            None => NoAcks.clients(service),
        }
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
