//! Structured explanations of why a replica is not in its desired state, and how to fix that.

use std::fmt;

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};

use crate::{Hint, NodeId, Remedy, Text};

/// The reason that an object is not (yet) in its desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Explanation {
    /// One line: `no suitable node: 2 nodes lack memory, 1 node is drained`.
    pub summary: String,
    /// Suggested next step; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
    /// The remedies that the hint recommends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
    /// The reasons that nodes were rejected, aggregated by reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rejections: Vec<NodeRejection>,
    /// What the replica waits for; absent if no code depends on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<WaitReason>,
}

/// What a replica without a node waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum WaitReason {
    /// A suitable node; see [`Explanation::rejections`].
    Unschedulable,
    /// The node that has its data, which cannot run it.
    Pinned {
        /// The name of the node.
        node: Text,
        /// The data, such as `volume shop_data`.
        data: Text,
    },
    /// Another service.
    Service(Blocker),
    /// The pull of an image.
    Image(Blocker),
    /// A volume claim that does not exist or is being deleted.
    Claim,
    /// The removal or the renaming of a volume.
    Volume,
    /// The removal of its scheduling gates.
    Gated,
    /// Its binding to a node by another scheduler.
    Scheduler,
}

/// The progress of what a replica needs before it is scheduled, in order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blocker {
    /// It is making progress.
    Pending,
    /// A dependency's canary or blue-green rollout waits to be promoted.
    Promotion,
    /// It has failed.
    Failed,
}

impl Explanation {
    /// Creates an explanation without rejected nodes.
    pub fn new(reason: WaitReason, summary: impl Into<String>, hint: impl Into<Hint>) -> Self {
        Self {
            reason: Some(reason),
            ..Self::without_reason(summary, hint)
        }
    }

    /// Creates an explanation that no code depends on.
    pub fn without_reason(summary: impl Into<String>, hint: impl Into<Hint>) -> Self {
        let hint = hint.into();
        Self {
            summary: summary.into(),
            hint: hint.text,
            remedies: hint.remedies,
            rejections: Vec::new(),
            reason: None,
        }
    }

    /// Returns the hint with its remedies.
    #[must_use]
    pub fn to_hint(&self) -> Hint {
        Hint {
            text: self.hint.clone(),
            remedies: self.remedies.clone(),
        }
    }

    /// Returns the progress of what keeps the replica from being scheduled; `None` for the scheduler's own explanations.
    #[must_use]
    pub fn blocker(&self) -> Option<Blocker> {
        match self.reason.as_ref()? {
            WaitReason::Unschedulable | WaitReason::Pinned { .. } => None,
            WaitReason::Service(blocker) | WaitReason::Image(blocker) => Some(*blocker),
            WaitReason::Claim | WaitReason::Volume | WaitReason::Gated | WaitReason::Scheduler => {
                Some(Blocker::Pending)
            }
        }
    }

    /// Returns whether the scheduler has found no node.
    #[must_use]
    pub fn is_unschedulable(&self) -> bool {
        self.reason.is_some() && self.blocker().is_none()
    }
}

/// A filter of the scheduler. Displayed in snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant names what the filter checks")]
pub enum Filter {
    Ready,
    Availability,
    DiskPressure,
    MemoryPressure,
    PidPressure,
    NetworkUnavailable,
    DiskUnwritable,
    Isolation,
    Constraint,
    Taint,
    Platform,
    Device,
    Volume,
    ServiceAffinity,
    Cpu,
    Memory,
    GenericResource,
    HostPort,
    MaxReplicasPerNode,
    Address,
    Spread,
    Preemption,
    /// Rejects nothing: notes the node that has the volume data of a replica that was placed elsewhere.
    #[serde(rename = "volumes")]
    VolumeData,
    /// A filter that only a newer version knows.
    Unknown,
}

impl fmt::Display for Filter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

impl From<&str> for Filter {
    fn from(name: &str) -> Self {
        Self::deserialize(StrDeserializer::<Error>::new(name)).unwrap_or(Self::Unknown)
    }
}

/// One reason for which the scheduler rejected nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRejection {
    /// The filter that failed.
    pub filter: Filter,
    /// Human-readable reason, such as `needs 512 MiB, 120 MiB free`.
    pub reason: String,
    /// The rejected nodes, sorted by id and limited to the first [`NODES_NAMED_MAX`].
    pub nodes: Vec<NodeId>,
    /// Total number of rejected nodes.
    #[serde(default)]
    pub count: u32,
}

/// Maximum number of nodes listed per rejection. Every pending replica stores an explanation, so its size must not grow
/// with the cluster.
pub const NODES_NAMED_MAX: usize = 8;

impl fmt::Display for Explanation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.summary)?;
        if self.hint.is_empty() {
            Ok(())
        } else {
            write!(formatter, " ({})", self.hint)
        }
    }
}
