//! The reason for draining, stopping or removing a replica: a cause for decisions and a message for display.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ObjectRef;

/// The causes that code distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StopCause {
    /// The replica's slot is beyond the desired count.
    ScaledIn,
    /// The node of a global replica is drained or no longer eligible.
    NodeExcluded,
    /// A replica of higher priority needs the resources.
    Preempted,
    /// A rollout replaces the replica with one of another revision.
    Replaced,
    /// Rebalancing moves the slot to another node.
    Relocated,
    /// The service was deleted.
    ServiceDeleted,
    /// A cause that no decision depends on.
    Other,
    /// The replica's volumes move to another node.
    VolumeMoved,
    /// The replica's node is down.
    NodeDown,
    /// A user has deleted the replica.
    Deleted,
    /// The replica was evicted, or its node was drained.
    Evicted,
    /// The replica does not tolerate a `NoExecute` taint of its node, or no longer does.
    Tainted,
    /// The replica's job has ended without it.
    JobEnded,
    /// The service had no demand, and went to sleep.
    Asleep,
}

/// Why the leader wants a replica stopped; empty by default. Pointer-sized, because every replica holds one.
///
/// A plain string converts to a reason with [`StopCause::Other`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StopReason(Option<Arc<Details>>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Details {
    cause: StopCause,
    message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    by: Option<ObjectRef>,
}

impl StopReason {
    /// Creates a reason with a human-readable message.
    pub fn new(cause: StopCause, message: impl Into<String>) -> Self {
        let message = message.into();
        Self(Some(Arc::new(Details {
            cause,
            message,
            by: None,
        })))
    }

    /// Creates the reason of a replica that makes room for one of the service `by`, which has this priority.
    #[must_use]
    pub fn preempted(by: ObjectRef, priority: impl fmt::Display) -> Self {
        Self(Some(Arc::new(Details {
            cause: StopCause::Preempted,
            message: format!("preempted by {} (priority {priority})", by.qualified_name()),
            by: Some(by),
        })))
    }

    /// Returns the service that has preempted the replica.
    #[must_use]
    pub fn preempted_by(&self) -> Option<&ObjectRef> {
        self.0.as_ref()?.by.as_ref()
    }

    /// Returns whether the reason has this cause.
    #[must_use]
    pub fn is(&self, cause: StopCause) -> bool {
        self.0.as_ref().is_some_and(|details| details.cause == cause)
    }

    /// Returns whether the replica is stopped for a reason that has nothing to do with its workload.
    #[must_use]
    pub fn is_disruption(&self) -> bool {
        matches!(
            self.cause(),
            Some(StopCause::Preempted | StopCause::Evicted | StopCause::Tainted | StopCause::NodeDown)
        )
    }

    /// Returns whether no reason is set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the human-readable message.
    #[must_use]
    pub fn message(&self) -> &str {
        self.0.as_ref().map_or("", |details| details.message.as_str())
    }

    /// Returns the cause, unless the reason is empty.
    #[must_use]
    pub fn cause(&self) -> Option<StopCause> {
        self.0.as_ref().map(|details| details.cause)
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.message())
    }
}

impl From<String> for StopReason {
    fn from(message: String) -> Self {
        Self::new(StopCause::Other, message)
    }
}

impl From<&str> for StopReason {
    fn from(message: &str) -> Self {
        Self::new(StopCause::Other, message)
    }
}

impl From<&Self> for StopReason {
    fn from(reason: &Self) -> Self {
        reason.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_stored_independently_of_the_message() {
        let reason = StopReason::new(StopCause::ScaledIn, "any text");
        let json = serde_json::to_string(&reason).expect("it can be encoded");
        assert_eq!(json, r#"{"cause":"scaled_in","message":"any text"}"#);
        let decoded: StopReason = serde_json::from_str(&json).expect("it can be decoded");
        assert!(decoded.is(StopCause::ScaledIn));
        assert_eq!(decoded.to_string(), "any text");
        assert!(!StopReason::from("scaled in").is(StopCause::ScaledIn));
    }
}
