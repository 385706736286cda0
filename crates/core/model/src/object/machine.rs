//! The machines that the leader has asked the provider of a pool for.
//!
//! **Invariant:** a machine and its node have the same ID. The leader chooses it, and only the machine's join token yields a certificate
//! for it, so nothing that an agent reports links a node to a machine.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{ByteSize, MilliCpu, Name, NodeId, Timestamp, TokenId};

/// The label with the name of a node's pool, for constraints. It does not make a node a member of that pool.
pub const LABEL_MACHINE_POOL: &str = "gantry.pool";

/// One machine of a pool. It is stored before the provider is asked for it, and for some time after its deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Machine {
    /// The ID that its node gets.
    pub id: NodeId,
    /// The name by which the provider knows it, which is the idempotency key of its creation.
    pub name: String,
    /// The name of its pool.
    pub pool: Name,
    /// What the pool described when it was requested.
    pub template: MachineTemplate,
    /// Where it is in its life cycle.
    pub phase: MachinePhase,
    /// When it entered that phase.
    pub since: Timestamp,
    /// The join token of each attempt to create it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<TokenId>,
    /// The provider is not asked to create or delete it before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
    /// Why it has not become a node, or is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// A host path that a replica could write to. The data may outlast every other record of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_path: Option<String>,
}

/// What is known of the node of a machine before it joins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineTemplate {
    /// The labels that the node gets when it joins.
    pub labels: BTreeMap<String, String>,
    /// `amd64`, `arm64`, as in image platforms.
    pub arch: String,
    /// CPU that replicas may reserve.
    pub cpu: MilliCpu,
    /// Memory that replicas may reserve.
    pub memory: ByteSize,
}

/// The life cycle of a [`Machine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MachinePhase {
    /// The provider has not confirmed its creation.
    Creating,
    /// It exists, and its node has not registered.
    Joining,
    /// It has a node.
    Running,
    /// The leader drains its node, in order to delete it.
    Draining,
    /// It has no node and cannot join. This decision is final.
    Deleting,
    /// It is gone. If the provider lists it again, it is deleted again.
    Deleted,
    /// It has no node but may have data, as after a restore. It is never deleted.
    Lost,
}

impl MachinePhase {
    /// Returns whether the machine is expected to join.
    #[must_use]
    pub const fn is_on_its_way(self) -> bool {
        matches!(self, Self::Creating | Self::Joining)
    }
}

impl fmt::Display for MachinePhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Creating => "creating",
            Self::Joining => "joining",
            Self::Running => "running",
            Self::Draining => "draining",
            Self::Deleting => "deleting",
            Self::Deleted => "deleted",
            Self::Lost => "lost",
        })
    }
}
