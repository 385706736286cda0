//! Optional moves of running replicas, and the settings of consolidation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{NodeId, ReplicaId, Timestamp};

/// A move of a replica's slot to another node. The replica serves until its replacement does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Relocation {
    /// When the move was decided.
    pub since: Timestamp,
    /// What was decided.
    pub request: RelocationRequest,
    /// The replacement failed, so the replica stays until a backoff has passed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
}

/// Why a replica is to move, and where.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelocationRequest {
    /// What the move is for.
    pub cause: RelocationCause,
    /// Human-readable reason: `gamma runs 0 of its replicas, alpha 2`. It names nothing in another namespace.
    pub reason: String,
    /// The node for the successor. The scheduler chooses one if this is absent, or if the successor no longer fits there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<NodeId>,
    /// The pending replica for which the freed capacity is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub beneficiary: Option<ReplicaId>,
}

impl RelocationRequest {
    /// Creates a request without a target or a beneficiary.
    #[must_use]
    pub fn new(cause: RelocationCause, reason: impl Into<String>) -> Self {
        Self {
            cause,
            reason: reason.into(),
            target: None,
            beneficiary: None,
        }
    }

    /// Sets the node for the successor.
    #[must_use]
    pub fn with_target(mut self, node: NodeId) -> Self {
        self.target = Some(node);
        self
    }
}

/// What a move is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RelocationCause {
    /// Another node spreads the service better.
    Balance,
    /// A client has evicted the last serving pod.
    Eviction,
    /// The node is short of memory or CPU.
    Relief,
    /// A pending replica needs the capacity.
    Room,
    /// The cluster is being packed onto fewer nodes.
    Consolidation,
}

/// Whether the leader moves replicas in order to empty nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Consolidation {
    /// Whether it does so continuously.
    pub enabled: bool,
    /// The number of node failures for which the nodes that stay in use keep room.
    pub headroom: u32,
    /// The latest one-time consolidation. Storing an unfinished one starts it, and removing it stops it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<ConsolidationRun>,
}

impl Consolidation {
    /// Returns the one-time consolidation that is in progress.
    #[must_use]
    pub fn active_run(&self) -> Option<&ConsolidationRun> {
        self.run.as_ref().filter(|run| !run.is_finished)
    }

    /// Whether nodes are to be emptied now.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.enabled || self.active_run().is_some()
    }
}

/// A one-time consolidation. A client sets the first two fields, and the leader the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsolidationRun {
    /// When it was requested, which identifies it.
    pub requested_at: Timestamp,
    /// Replaces [`Consolidation::headroom`] for this run.
    pub headroom: u32,
    /// The number of moves that have started.
    pub moves: u32,
    /// The nodes that it has emptied so far.
    pub emptied: BTreeSet<NodeId>,
    /// Whether its moves have ended, and no further node can be emptied.
    pub is_finished: bool,
}
