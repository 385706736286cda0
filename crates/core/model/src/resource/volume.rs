//! Volumes as resources: views of [`VolumeRecord`](crate::object::VolumeRecord)s, which placement creates.

use serde::{Deserialize, Serialize};

use crate::{Name, NodeId};

/// Data on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterVolume {
    /// The name on the node; empty for the anonymous volumes of a slot.
    pub name_on_node: String,
    /// The binding.
    pub status: VolumeStatus,
}

/// The binding of a volume to its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeStatus {
    /// The node that has the data.
    pub node: NodeId,
    /// The service whose replica was last placed on it.
    pub service: Name,
    /// Whether that service waits for the node.
    pub pinned: bool,
    /// Whether a replica is known to have started on it.
    pub used: bool,
    /// Why the data is gone.
    pub lost: Option<String>,
}
