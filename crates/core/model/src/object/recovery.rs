//! A restore from a backup, or a forced new cluster. Nodes may then be ahead of the stored state.

use serde::{Deserialize, Serialize};

use crate::{ServerId, Timestamp};

/// The record of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recovery {
    /// When it happened. Agents detect a recovery by a change of this value.
    pub at: Timestamp,
    /// The servers that it revoked, with their addresses.
    pub former_servers: Vec<(ServerId, String)>,
    /// Set until the nodes have been compared with the state. Meanwhile no session opens and nothing is scheduled.
    pub hold: Option<RecoveryHold>,
    /// Whether the volumes have been reconciled with the nodes that responded. Replicas may have written to them since.
    #[serde(default)]
    pub is_reconciled: bool,
}

/// The pause after a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryHold {
    /// What the cluster is waiting for.
    pub reason: String,
    /// An admin has agreed to stop the replicas that the state does not know.
    pub is_confirmed: bool,
}
