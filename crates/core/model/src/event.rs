//! The events of the cluster's history.

use std::fmt;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use crate::object::{Availability, NodeStatus};
use crate::phase::Phase;
use crate::{ObjectRef, Text, Timestamp};

/// A cluster event, as shown by `gantry events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Position in the cluster's history; increases by one per event.
    pub sequence: u64,
    /// When the leader recorded it.
    pub at: Timestamp,
    /// The affected object.
    pub object: ObjectRef,
    /// What happened.
    pub kind: EventKind,
    /// Human-readable message; lower case, no full stop.
    pub message: String,
    /// The user whose call caused the event; empty if the cluster did.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    /// For [`EventKind::Deleted`], the resource that the service was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub related: Option<Box<ObjectRef>>,
}

/// What an event reports. Users filter by the name of the variant in snake case, so a variant is never renamed.
///
/// ```
/// use gantry_model::event::{EventKind, Severity};
///
/// assert_eq!(EventKind::from("job_failed"), EventKind::JobFailed);
/// assert_eq!(EventKind::JobFailed.to_string(), "job_failed");
/// assert_eq!(EventKind::JobFailed.severity(), Severity::Failure);
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those that users read")]
pub enum EventKind {
    // Any object.
    Created,
    Updated,
    Removed,
    Warning,
    Quarantined,
    QuarantineLifted,
    // A replica. `Stopped` is also recorded for a service.
    Pending,
    Assigned,
    Preparing,
    Starting,
    Running,
    Completed,
    Stopped,
    Failed,
    Rejected,
    Lost,
    Restarted,
    Relocated,
    ProbeFailed,
    ProbeWarning,
    PostStartFailed,
    PreStopFailed,
    /// A container was killed because it had not exited by the end of its grace period.
    Killed,
    // A service.
    Started,
    Scaled,
    Autoscaled,
    Adopted,
    Released,
    Deleting,
    Deleted,
    Pulling,
    Pulled,
    PullFailed,
    ImageUpdated,
    ImageUpdateBlocked,
    CreationRefused,
    RolloutStarted,
    RolloutBlocked,
    RolloutStage,
    RolloutPaused,
    RolloutResumed,
    RolloutPromoted,
    RolloutCompleted,
    RollbackStarted,
    RunStarted,
    RunSkipped,
    RunMissed,
    RunDeleted,
    JobCompleted,
    JobFailed,
    Switchover,
    /// A member of a replicated database claims the role of primary.
    Promoted,
    CertificateGiven,
    CertificateRefused,
    // A node.
    Joined,
    Ready,
    Down,
    Active,
    Pause,
    Drain,
    ShuttingDown,
    ShutDown,
    DiskPressure,
    MemoryPressure,
    PidPressure,
    NetworkUnavailable,
    DiskUnwritable,
    OperationFailing,
    PortInUse,
    ConditionCleared,
    Duplicate,
    /// A node that a recovered cluster does not know was refused. The name of the object is the node's id.
    UnknownNode,
    // The cluster and its identities.
    Enrolled,
    Revoked,
    Recovery,
    TunnelKeysChanged,
    // Configs, secrets, images and volumes.
    Stored,
    Tagged,
    Untagged,
    Backup,
    Move,
    /// A kind that only a newer version knows.
    #[serde(untagged)]
    Other(Text),
}

/// How much attention an event needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something has changed.
    Information,
    /// Something has reached its desired state.
    Success,
    /// Something does not go as planned, but may recover.
    Warning,
    /// Something has failed.
    Failure,
}

impl EventKind {
    /// Returns how much attention events of this kind need.
    #[must_use]
    pub const fn severity(&self) -> Severity {
        match self {
            Self::Failed
            | Self::Rejected
            | Self::Lost
            | Self::Down
            | Self::Quarantined
            | Self::JobFailed
            | Self::PullFailed => Severity::Failure,
            Self::Warning
            | Self::Duplicate
            | Self::Restarted
            | Self::CreationRefused
            | Self::ImageUpdateBlocked
            | Self::ProbeFailed
            | Self::ProbeWarning
            | Self::PostStartFailed
            | Self::PreStopFailed
            | Self::Killed
            | Self::RollbackStarted
            | Self::RolloutBlocked
            | Self::RolloutPaused
            | Self::RunMissed
            | Self::CertificateRefused
            | Self::DiskPressure
            | Self::MemoryPressure
            | Self::PidPressure
            | Self::NetworkUnavailable
            | Self::DiskUnwritable
            | Self::OperationFailing
            | Self::PortInUse => Severity::Warning,
            Self::Running
            | Self::Ready
            | Self::Completed
            | Self::Joined
            | Self::RolloutCompleted
            | Self::JobCompleted
            | Self::CertificateGiven
            | Self::ConditionCleared => Severity::Success,
            _ => Severity::Information,
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl From<&str> for EventKind {
    fn from(name: &str) -> Self {
        Self::deserialize(StrDeserializer::<Error>::new(name)).unwrap_or_else(|_| Self::Other(name.into()))
    }
}

impl From<Phase> for EventKind {
    fn from(phase: Phase) -> Self {
        match phase {
            Phase::Pending => Self::Pending,
            Phase::Assigned => Self::Assigned,
            Phase::Preparing => Self::Preparing,
            Phase::Starting => Self::Starting,
            Phase::Running => Self::Running,
            Phase::Completed => Self::Completed,
            Phase::Stopped => Self::Stopped,
            Phase::Failed => Self::Failed,
            Phase::Rejected => Self::Rejected,
            Phase::Lost => Self::Lost,
        }
    }
}

impl From<NodeStatus> for EventKind {
    fn from(status: NodeStatus) -> Self {
        match status {
            NodeStatus::Ready => Self::Ready,
            NodeStatus::Down => Self::Down,
        }
    }
}

impl From<Availability> for EventKind {
    fn from(availability: Availability) -> Self {
        match availability {
            Availability::Active => Self::Active,
            Availability::Pause => Self::Pause,
            Availability::Drain => Self::Drain,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transition_has_the_name_of_its_state_and_an_unknown_kind_keeps_its_name() {
        for phase in Phase::ALL {
            assert_eq!(EventKind::from(phase).to_string(), phase.to_string());
        }
        for availability in [Availability::Active, Availability::Pause, Availability::Drain] {
            assert_eq!(EventKind::from(availability).to_string(), availability.to_string());
        }
        assert_eq!(EventKind::from("teleported").to_string(), "teleported");
    }
}
