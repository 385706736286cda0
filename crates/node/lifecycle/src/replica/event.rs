//! Input events and output actions of a replica's state machine.

use gantry_model::phase::{Desired, Observed, StateReason};
use gantry_model::spec::{Resources, RestartPolicy};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::container::{Attempt, ContainerAction, ContainerEvent, RecoveredContainer};
use crate::membership::{MemberCommand, MemberEvent};
use crate::policy::Member;

/// An input to a replica's state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The leader's desired state for the replica. Only the first value and higher ones have an effect. A stop waits for
    /// active connections.
    Desired(Desired),
    /// Replaces the limit of the drain that follows.
    DrainTimeout(DurationMs),
    /// Replaces the restart policies of the containers, in their order, for the exits that follow.
    RestartPolicies(Vec<RestartPolicy>),
    /// Replaces the grace period for the stop that follows, and limits its drain. Zero also cuts short a stop in progress.
    StopTimeout(DurationMs),
    /// Sets how long after its first [`Event::Desired`] the replica drains, stops and fails.
    Deadline(Option<DurationMs>),
    /// Sets the readiness gates that are closed. The replica is ready only if there are none.
    ClosedGates(Vec<String>),
    /// Another replica has run the init containers that run once. Must precede the first [`Event::Desired`].
    Initialized,
    /// Adds an ephemeral container after the others, and starts it.
    Added(Box<Member>),
    /// Sets the size that is in effect for the container with this index.
    Sized(usize, Box<Size>),
    /// The replica is no longer assigned to the node. It is removed without draining.
    Unassigned,
    /// The node lost the lease that the replica runs under. The replica stops without draining and is replaced.
    LeaseLost,
    /// The node evicts the replica, with this status message. It becomes unready, drains, stops and is replaced.
    Evicted(String),
    /// The node is about to shut down. The replica becomes unready, and keeps running.
    Withdraw,
    /// The node shuts down. The containers stop without a further drain, and start again after [`crate::Machine::resume`].
    Shutdown,
    /// The result of an [`Action::Container`].
    Container(usize, ContainerEvent),
    /// An input for a member of a replicated database. Any other replica ignores it.
    Membership(MemberEvent),
    /// The result of [`Action::WatchPorts`].
    Listening {
        /// The attempt in the action.
        attempt: Attempt,
        /// `None` if the replica listens on its ports, or the warning with which it is assumed ready.
        warning: Option<PortWarning>,
    },
    /// A status message about the connections that [`Action::Drain`] still waits for.
    Draining(String),
    /// [`Action::Drain`] completed.
    Drained,
    /// [`Action::Release`] completed.
    Released,
    /// [`Action::Remove`] completed.
    Removed,
    /// Part of the replica could not be removed.
    RemoveFailed {
        /// The cause.
        reason: String,
    },
    /// The agent restarted and looked up the last attempt of every container, in order.
    Recovered(Vec<RecoveredContainer>),
    /// The time returned by [`crate::Machine::wake_at`] has been reached.
    Tick,
}

/// The resources that are in effect for a container that has been resized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Size {
    /// The resources.
    pub resources: Resources,
    /// Why the last attempt to change them has failed; empty if it has not.
    pub error: String,
}

/// An action for the worker. Actions must be begun in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Persist the machine. Subsequent actions must wait until it is on disk.
    Save,
    /// Act on the container with this index in [`crate::Policy::members`].
    Container(usize, ContainerAction),
    /// Run a command in the container with this index.
    Membership(usize, MemberCommand),
    /// Wait until the replica listens on its ports or there is a new warning. Cancels the previous such action.
    WatchPorts(Attempt, ListenPhase),
    /// Wait for another listening port, which is a sign that a container's health check would now pass.
    AwaitPort(PortWait),
    /// Wait until no connections are active, at most until this time.
    Drain(Timestamp),
    /// Cancel all operations in progress, kill remaining processes, and release the network and rootfs. Logs are kept.
    Release,
    /// Remove the replica from the node, including logs and anonymous volumes.
    Remove,
    /// Report the removal to the leader and drop the machine.
    Forget,
    /// Report the status to the leader.
    Report(Observed),
}

/// A wait that ends with [`ContainerEvent::PortOpened`], or without an event at its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortWait {
    /// The index of the container in [`crate::Policy::members`].
    pub container: usize,
    /// The run of the container.
    pub attempt: Attempt,
    /// The wait is for more listening TCP ports than this, including those on loopback.
    pub open_ports: usize,
    /// When the next health check is due anyway.
    pub until: Timestamp,
}

impl PortWait {
    /// Returns the event for this many listening ports.
    #[must_use]
    pub const fn opened(self, open_ports: usize) -> Event {
        let attempt = self.attempt;
        Event::Container(self.container, ContainerEvent::PortOpened { attempt, open_ports })
    }
}

/// The phase of waiting for a program to listen on its published ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenPhase {
    /// The program has just started. There is no warning before [`crate::LISTEN_TIMEOUT`].
    Starting,
    /// The wait timed out and the program is assumed ready. Holds the last reported warning, if any.
    AssumedReady(Option<PortWarning>),
}

/// Describes the published ports that a replica does not listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortWarning {
    /// The ports, and those that it listens on instead.
    pub message: String,
    /// Absent if it listens on some of its published ports.
    pub reason: Option<StateReason>,
}
