//! The inputs and the result of reconciling a service, and the types that the policies share.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::demand::Clients;
use gantry_model::object::{Replica, Service, Slot};
use gantry_model::spec::UpdateOrder;
use gantry_model::{DurationMs, NodeId, ReplicaId, Timestamp};
use gantry_scheduler::Request;
use gantry_state::{Op, Precondition, State};

/// Acknowledgements and leases of nodes, and what is known of the clock, held in the leader's memory.
pub trait Acks {
    /// Whether every live node has acknowledged an endpoint list without this replica. False if unknown, as after a
    /// failover.
    fn drained(&self, replica: &Replica) -> bool;

    /// Returns what the clients that watch the endpoint of a draining replica have been sent.
    fn watch_status(&self, _replica: &Replica) -> WatchStatus {
        WatchStatus::Unwatched
    }

    /// Returns the connections of [the replicas of a service that scales in](crate::replicas_to_count), or `None` while they are being
    /// counted. A replica that is missing has none.
    fn clients(&self, _service: &Service) -> Option<&BTreeMap<ReplicaId, Clients>> {
        static NONE: BTreeMap<ReplicaId, Clients> = BTreeMap::new();
        Some(&NONE)
    }

    /// Returns the monotonic time since the node's last lease expired, or `None` if it may still hold one or that is
    /// unknown.
    fn since_lease_expiry(&self, _node: NodeId) -> Option<DurationMs> {
        None
    }

    /// Returns how much time is known to have passed since a stored time. Whatever deletes by age asks this, not the clock.
    fn age(&self, since: Timestamp, now: Timestamp) -> DurationMs {
        now.since(since)
    }

    /// Returns the time just after the last step of the leader's clock.
    fn clock_stepped_at(&self) -> Option<Timestamp> {
        None
    }
}

/// Whether the clients that watch endpoints through the Kubernetes API, such as third-party proxies, know that a replica drains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchStatus {
    /// There are none, or they have no other replica to send requests to.
    Unwatched,
    /// Some have not been sent the removal yet.
    Pending,
    /// One that has not been sent the removal was cut off by an outage of its node's agent, and is still expected back.
    Reconnecting,
    /// All have been sent the removal, and so also every replica that became ready before it.
    Sent,
}

/// `Acks` without any acknowledgement, as on a server that is not the leader.
#[derive(Debug, Clone, Copy)]
pub struct NoAcks;

impl Acks for NoAcks {
    fn drained(&self, _: &Replica) -> bool {
        false
    }
}

/// The inputs of a plan.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The leader's wall clock.
    pub now: Timestamp,
    /// Acknowledged endpoints.
    pub acks: &'a dyn Acks,
}

impl View<'_> {
    /// Returns the end of a period that began at a stored time. A step of the clock starts it again, instead of ending it.
    pub(crate) fn deadline(&self, since: Timestamp, period: DurationMs) -> Timestamp {
        since
            .max(self.acks.clock_stepped_at().unwrap_or_default())
            .after(period)
    }
}

/// The plan for one service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicePlan {
    /// Preconditions, such as that the service has not been modified concurrently.
    pub require: Vec<Precondition>,
    /// Operations, in order.
    pub ops: Vec<Op>,
    /// Replicas to place in the same transaction, including those that `ops` creates.
    pub place: Vec<Request>,
    /// Replicas that only [their gang](crate::WaitingGang) may place.
    pub place_with_gang: Vec<Request>,
    /// Future successors whose nodes are to be predicted and stored with [`Op::Prepare`]. Each has the ID of the replica that it replaces.
    pub prepare: Vec<Request>,
    /// When to reconcile again if nothing changes earlier.
    pub wake_at: Option<Timestamp>,
    /// Whether a ResourceQuota or a LimitRange has refused a replica. Reconcile again when they or the namespace's usage change.
    pub awaits_quota: bool,
    /// The services that could generate the same names as its new replicas have, if there are several. Of two plans that list one
    /// service, the second must be computed from a state that has the first.
    pub namesakes: BTreeSet<gantry_model::ServiceId>,
}

impl ServicePlan {
    /// Whether there is nothing to do and nothing to place.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.place.is_empty() && self.prepare.is_empty()
    }
}

/// The slots that a service should fill, and the slots to leave unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DesiredSlots {
    /// Slots to fill.
    pub(crate) slots: BTreeSet<Slot>,
    /// Slots on down or paused nodes, and stopped slots. They are neither filled nor scaled in.
    pub(crate) frozen: BTreeSet<Slot>,
}

impl DesiredSlots {
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.slots.contains(&slot) || self.frozen.contains(&slot)
    }
}

/// The desired state of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Goal {
    /// The revision of new replicas.
    pub(crate) revision: u32,
    /// The order in which replicas of other revisions are replaced. `None` leaves them running.
    pub(crate) replacing: Option<UpdateOrder>,
}

impl Goal {
    pub(crate) fn replaces(self, replica: &Replica) -> bool {
        self.replacing.is_some() && replica.revision != self.revision
    }
}

/// Terminated replicas retained per slot, as in Swarm (`task-history-limit`). Also retained: one per node that rejected
/// the current revision, and the one that locates the slot's data.
pub const HISTORY_PER_SLOT: usize = 5;
