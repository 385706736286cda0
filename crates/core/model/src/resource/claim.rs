//! What the control plane knows about a PersistentVolumeClaim.
//!
//! **Invariant:** no spec contains the path or share of a submitted PersistentVolume. A replica gets it from its claim when it is placed.

use serde::{Deserialize, Serialize};

use crate::ReplicaId;
use crate::spec::{ConstraintSet, MountKind};

/// The [settings](super::FIELD_SETTINGS) of a claim. Most claims have none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimSettings {
    /// Whether only one replica may mount it at a time.
    pub is_exclusive: bool,
    /// Its volume is provisioned on a node that satisfies one of these, or on any if there are none.
    pub topologies: Vec<ConstraintSet>,
    /// Present if it gets a submitted volume instead of a provisioned one.
    pub submitted: Option<StaticClaim>,
    /// The replica that owns it, and for whose ephemeral volume it was created.
    pub replica: Option<ReplicaId>,
}

/// The state of a claim for a volume that an administrator or an external provisioner submits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StaticClaim {
    /// The volume that the claim is bound to, or has lost.
    pub volume: Option<String>,
    /// What pods mount, without a name and a subpath. It is absent if the volume is lost, or of a type that nodes cannot mount.
    pub source: Option<MountKind>,
    /// Whether every mount is read-only.
    pub is_read_only: bool,
    /// Whether its files are given to the pod's `fs_group`.
    pub applies_fs_group: bool,
    /// The nodes that have the volume, or for which it is being provisioned, satisfy one of these. Without any, all nodes have it.
    pub nodes: Vec<ConstraintSet>,
    /// Whether it is bound only once a node has been selected for its first pod.
    pub awaits_consumer: bool,
    /// What an unbound claim waits for, or why its volume cannot be mounted, and the remedy.
    pub hint: String,
    /// The provisioner of an unbound claim's class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisioner: Option<String>,
    /// Set if a CSI driver provides the volume. `source` is then the claim's own volume, which no node creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<Box<crate::csi::CsiVolume>>,
    /// The size that the driver's controller has given the volume, until a node has expanded it too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expand_to: Option<crate::ByteSize>,
}

impl ClaimSettings {
    /// Returns whether the claim is bound to the share of a file server that several replicas may mount at once.
    #[must_use]
    pub fn is_file_share(&self) -> bool {
        let source = self.submitted.as_ref().and_then(|claim| claim.source.as_ref());
        let csi = self.submitted.as_ref().and_then(|claim| claim.csi.as_ref());
        !self.is_exclusive
            && csi.is_none_or(|volume| volume.is_multi_node)
            && matches!(source, Some(MountKind::Volume { .. }))
    }
}
