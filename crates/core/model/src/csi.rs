//! The volumes of Container Storage Interface (CSI) drivers, and their attachments to nodes. See `docs/design/csi.md`.
//!
//! **Invariant:** a node stages and publishes a volume only while its [`CsiAttachment`] is [`CsiPhase::Attached`].
//! Out of scope: provisioning, snapshots and the controller's calls, which the sidecars of a driver make.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{ByteSize, DurationMs, NodeId, Timestamp, Uid};

/// The taint with which an operator asserts that a machine is off.
pub const TAINT_OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Identifies the storage of a volume. Several PersistentVolumes can name the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiVolumeId {
    /// The name of the driver, which has no `/`.
    pub driver: String,
    /// The driver's ID of the volume.
    pub handle: String,
}

/// A PersistentVolume of a CSI driver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiVolume {
    /// Its storage.
    pub id: CsiVolumeId,
    /// The name of the PersistentVolume.
    pub name: String,
    /// The name of its claim's volume, such as `shop_PVC.data`.
    pub claim: String,
    /// The volume's first access mode, which the driver gets.
    pub access_mode: CsiAccessMode,
    /// Whether several nodes may have it at once: its claim has `ReadWriteMany`, or only `ReadOnlyMany`.
    pub is_multi_node: bool,
    /// Whether it is a raw block device.
    pub is_block: bool,
    /// The file system; empty for the driver's default.
    pub fs_type: String,
    /// The mount options.
    pub mount_options: Vec<String>,
    /// The volume context.
    pub attributes: BTreeMap<String, String>,
    /// The secret for `NodeStageVolume`.
    pub stage_secret: Option<CsiSecretRef>,
    /// The secret for `NodePublishVolume`.
    pub publish_secret: Option<CsiSecretRef>,
    /// The secret for `NodeExpandVolume`.
    pub expand_secret: Option<CsiSecretRef>,
}

/// An access mode of a PersistentVolume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CsiAccessMode {
    /// `ReadWriteOnce`.
    #[default]
    SingleNode,
    /// `ReadWriteOncePod`.
    SingleReplica,
    /// `ReadOnlyMany`.
    MultiNodeReader,
    /// `ReadWriteMany`.
    MultiNodeWriter,
}

/// A secret that a driver gets with a call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiSecretRef {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// A volume that a driver provides for the lifetime of one replica. It is neither attached nor staged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiInlineVolume {
    /// The name of the driver.
    pub driver: String,
    /// The file system; empty for the driver's default.
    pub fs_type: String,
    /// The volume context.
    pub attributes: BTreeMap<String, String>,
    /// Whether it is published read-only.
    pub is_read_only: bool,
    /// The secret for `NodePublishVolume`, in the replica's namespace.
    pub publish_secret: Option<String>,
}

/// How a replica uses a claim, unless as a writable file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimAccess {
    /// The name of the claim's volume, as the mounts have it.
    pub volume: String,
    /// Whether the targets of these mounts are paths of a raw block device. The claim must agree.
    pub is_block: bool,
    /// Whether the driver publishes it read-only.
    pub is_read_only: bool,
}

/// The settings of a CSIDriver object. The default applies to a driver without one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiDriver {
    /// Whether its volumes need no VolumeAttachment.
    pub skips_attach: bool,
    /// Whether an administrator has stated that a node cannot write to a detached volume.
    pub detach_fences: bool,
    /// Whether the volume context describes the pod.
    pub needs_pod_info: bool,
    /// Whether it provides inline volumes.
    pub allows_inline: bool,
    /// Whether it provides no PersistentVolumes.
    pub refuses_persistent: bool,
    /// Whether volumes are provisioned only where a CSIStorageCapacity has room.
    pub reports_capacity: bool,
    /// Whether `NodePublishVolume` is repeated periodically.
    pub requires_republish: bool,
    /// When the node gives the files to a replica's `fs_group`.
    pub fs_group_policy: CsiFsGroupPolicy,
    /// The tokens of the pod's account that the volume context contains.
    pub token_requests: Vec<CsiTokenRequest>,
}

/// When a node changes the group of the files in a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CsiFsGroupPolicy {
    /// If it has a file system type and a single-node access mode.
    #[default]
    SingleNodeWithType,
    /// For every writable volume.
    Always,
    /// For no volume.
    Never,
}

/// A token that a driver gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiTokenRequest {
    /// The audience; empty for that of the API.
    pub audience: String,
    /// How long it is valid, unless for the default time.
    pub lifetime: Option<DurationMs>,
}

/// A node's right to use a volume. It also exists for a driver that attaches nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CsiAttachment {
    /// Distinguishes the successive attachments of a volume to a node.
    pub uid: Uid,
    /// The volume.
    pub volume: CsiVolume,
    /// The node.
    pub node: NodeId,
    /// The node's name, which a detach needs after the node was removed.
    pub node_name: String,
    /// The driver's ID of the node, when the attachment was created.
    pub driver_node_id: String,
    /// Whether the driver needed no VolumeAttachment then.
    pub skips_attach: bool,
    /// The phase.
    pub phase: CsiPhase,
    /// When the phase began.
    pub since: Timestamp,
    /// What `ControllerPublishVolume` has returned.
    pub publish_context: BTreeMap<String, String>,
    /// The size that the node has to expand the volume to.
    pub expand_to: Option<ByteSize>,
    /// The attacher's last error in this phase.
    pub failure: Option<CsiFailure>,
    /// Whether only the node's report after a restore shows it, and it has no VolumeAttachment yet. The driver must not attach it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unverified: bool,
}

/// The phase of an attachment, which only advances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CsiPhase {
    /// The driver is to attach the volume, and may have done so.
    #[default]
    Attaching,
    /// The node may stage and publish the volume.
    Attached,
    /// The node is to unstage the volume, and to confirm that.
    Releasing,
    /// The driver is to detach the volume.
    Detaching,
}

/// A volume that has, or had, a backup policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiBackupSource {
    /// The volume.
    pub id: CsiVolumeId,
    /// Whether a snapshot has been restored into it, so that it continues those of an earlier volume.
    pub is_restored: bool,
    /// Whether a restore has ended while it was replacing the files. No replica starts on it until another has succeeded.
    pub is_incomplete: bool,
}

/// A call to a driver that has failed or timed out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiFailure {
    /// The method, such as `NodeStageVolume`.
    pub call: String,
    /// The status code and the driver's message.
    pub message: String,
}

/// What a node needs to use CSI volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiAssignment {
    /// The settings of each driver that the leader has accepted from the node, by name.
    pub drivers: BTreeMap<String, CsiDriver>,
    /// The other drivers that it has reported, with the reasons.
    pub refused_drivers: BTreeMap<String, String>,
    /// Its attachments in all phases.
    pub attachments: Vec<CsiAttachment>,
}

/// What a node reports about its CSI drivers and volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiReport {
    /// The registered drivers, by name.
    pub drivers: BTreeMap<String, CsiNodeDriver>,
    /// Those that the leader has removed from `drivers`, with the reasons. Set by the leader.
    pub refused_drivers: BTreeMap<String, String>,
    /// The volumes that are or may be staged or published, in order of ID. Excludes inline volumes.
    pub volumes: Vec<CsiVolumeReport>,
    /// The attachments in the phase `Releasing` whose volumes are unstaged.
    pub released: BTreeSet<Uid>,
}

/// A driver's response to `NodeGetInfo`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiNodeDriver {
    /// The driver's ID of the node.
    pub node_id: String,
    /// The labels that the node gets.
    pub topology: BTreeMap<String, String>,
    /// How many volumes the node can have.
    pub volumes_max: Option<u32>,
}

/// The state of a volume on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CsiVolumeReport {
    /// The volume.
    pub id: CsiVolumeId,
    /// The last `expand_to` that the node has carried out.
    pub expanded_to: Option<ByteSize>,
    /// The last call, if it has failed.
    pub failure: Option<CsiFailure>,
}

static_default!(CsiReport);

impl fmt::Display for CsiVolumeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.driver, self.handle)
    }
}

impl CsiAttachment {
    /// Returns the key of the attachment of a volume to a node.
    #[must_use]
    pub fn key_of(volume: &CsiVolumeId, node: NodeId) -> String {
        format!("{volume} {node}")
    }

    /// Returns whether the node may be writing to a single-node volume, which the removal of the node would pass on to another.
    #[must_use]
    pub fn may_be_sole_writer(&self) -> bool {
        !self.volume.is_multi_node && self.phase < CsiPhase::Detaching
    }

    /// Returns its key.
    #[must_use]
    pub fn key(&self) -> String {
        Self::key_of(&self.volume.id, self.node)
    }
}

impl CsiReport {
    /// Returns the state of a volume that may be staged or published.
    #[must_use]
    pub fn volume(&self, id: &CsiVolumeId) -> Option<&CsiVolumeReport> {
        self.volumes.iter().find(|report| report.id == *id)
    }
}
