//! Records which node holds each piece of node-local data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::claim_volumes::{original_name, released_key};
use crate::spec::{BackupPolicy, LocalKind, ProjectMount};
use crate::volume_copy::Lineage;
use crate::volume_move::Transfer;
use crate::{ByteSize, Bytes64, Name, NodeId, QualifiedName, Timestamp};

/// Binds node-local data to a node. It is created when the first replica that uses the data is placed, and outlives replicas and,
/// except for anonymous volumes, services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecord {
    /// The name of a volume that exists once in the cluster. The key of data that belongs to one slot also names that slot.
    pub key: String,
    /// The kind of data.
    pub kind: LocalKind,
    /// The volume name or host path; empty for anonymous volumes.
    pub name: String,
    /// The node that has the data.
    pub node: NodeId,
    /// The service whose replica was last placed on it.
    pub user: QualifiedName,
    /// Whether that service was pinned by it, as opposed to using it as a cache.
    pub pinned: bool,
    /// Whether a replica is known to have started on it.
    pub used: bool,
    /// Why the data is gone, such as `node alpha was removed`. The record then pins nothing; it remains for the warning that the next
    /// placement records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
    /// The writable directory of the project that a host path belongs to. It lets `apply` find the data after the service is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<ProjectMount>,
    /// When a user deleted the volume. The record remains until the node has removed the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<Timestamp>,
    /// The size that the claim of a released volume had requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_size: Option<ByteSize>,
    /// Its backup policy, and the outcome of its backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupStatus>>,
    /// The copy that each volume name refers to, once its node has reported it. Only anonymous volumes have several names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lineages: BTreeMap<String, Lineage>,
    /// Whether the node lacked such a copy after a recovery of the cluster. Its users wait until it is found or given up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// What is wrong with the data on its node. Its users wait until the data is back, replaced or given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<VolumeFault>,
    /// Whether a recovery may have lost the reclaim policy of this volume of a Kubernetes claim. It is `Retain` until a user sets another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_policy_lost: bool,
    /// The name that the volume has until its node has renamed it. Meanwhile it is not mounted, moved, backed up or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed_from: Option<String>,
    /// When the first replica was placed on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Timestamp>,
    /// What clients have written to its PersistentVolume, including its deletion. Only the Kubernetes API reads this.
    #[serde(default, skip_serializing_if = "Bytes64::is_empty")]
    pub document: Bytes64,
    /// Set if a CSI driver has the data. The record then serves only backups and restores, and `node` is where these run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<Box<crate::csi::CsiBackupSource>>,
}

/// How the data on a node differs from its record, although no user has changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeFault {
    /// The node lacks the volume, as when its data disk is not mounted.
    Missing,
    /// The node has an older copy or another volume under the name, as after a rollback of its disk.
    Outdated,
}

impl VolumeFault {
    /// Returns the status of the volume in lists.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Outdated => "outdated",
        }
    }

    /// Describes the fault of a volume on the node with this name.
    #[must_use]
    pub fn describe(self, node: &str) -> String {
        match self {
            Self::Missing => format!("it is missing on node {node}, and no user has deleted it"),
            Self::Outdated => format!(
                "node {node} has older or other data than before: its disk was rolled back or replaced, or the volume's \
                 lineage.json is damaged"
            ),
        }
    }
}

/// A volume's backup policy, and the outcome of its backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupStatus {
    /// The policy that was last applied. It stays in force while no service mounts the volume.
    pub policy: BackupPolicy,
    /// The namespace of the policy's secret.
    pub namespace: Name,
    /// When the leader first saw the policy, or a backup was last cancelled. No backup is due for an earlier time.
    pub since: Timestamp,
    /// When the leader first saw the policy's `keep`. Snapshots record it, so that a restored cluster does not apply an older one.
    pub keep_since: Timestamp,
    /// When the last successful backup started.
    pub succeeded_at: Option<Timestamp>,
    /// When the last backup failed, unless it succeeded.
    pub failed_at: Option<Timestamp>,
    /// Why it failed.
    pub failure: Option<String>,
    /// Whether an event has reported that the next backup is overdue.
    pub is_overdue: bool,
    /// What prevents backups, as found by the last backup or check.
    pub obstacle: Option<BackupObstacle>,
    /// When the last check of the snapshots ended. If absent, one is due.
    pub checked_at: Option<Timestamp>,
    /// Why that check failed.
    pub check_failure: Option<String>,
    /// Whether a check has found damage. Checks then read all data instead of a sample, until one succeeds.
    pub is_damaged: bool,
}

/// A reason for which no backup is made without a user's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupObstacle {
    /// All snapshots are of earlier volumes with the same name.
    NewVolume,
    /// The location has had a repository, and now has none.
    MissingRepository,
    /// The location has another repository than before.
    OtherRepository,
}

/// Records which repository has the snapshots of a volume name. It outlives the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSeries {
    /// See [`BackupPolicy::location`].
    pub location: String,
    /// The volume's name on the node.
    pub volume: String,
    /// The ID in the repository's configuration.
    pub repository: String,
    /// The namespace of the secret.
    pub namespace: Name,
    /// The secret with the credentials.
    pub secret: Name,
    /// The node that last opened the repository.
    pub node: NodeId,
}

impl BackupStatus {
    /// Returns the status of a policy that has just been applied.
    #[must_use]
    pub const fn new(namespace: Name, policy: BackupPolicy, since: Timestamp) -> Self {
        Self {
            policy,
            namespace,
            since,
            keep_since: since,
            succeeded_at: None,
            failed_at: None,
            failure: None,
            is_overdue: false,
            obstacle: None,
            checked_at: None,
            check_failure: None,
            is_damaged: false,
        }
    }
}

impl BackupSeries {
    /// Returns the key of a series. The keys of one location start with that of the empty name.
    #[must_use]
    pub fn key_of(location: &str, volume: &str) -> String {
        format!("{location} {volume}")
    }
}

impl VolumeRecord {
    /// Returns whether the volume with this name on a node is the record's data.
    #[must_use]
    pub fn covers(&self, volume: &str) -> bool {
        match self.kind {
            LocalKind::Anonymous => volume.starts_with(&self.key),
            LocalKind::Named | LocalKind::Memory => volume == self.name,
            LocalKind::Bind => false,
        }
    }

    /// Whether it is the volume of a Kubernetes claim that was deleted. No replica starts on it.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.key.starts_with(&released_key(original_name(&self.name), ""))
    }

    /// Returns the name that the volume has on its node, unless the node has just renamed it.
    #[must_use]
    pub fn name_on_node(&self) -> &str {
        self.renamed_from.as_deref().unwrap_or(&self.name)
    }

    /// Returns the record of a named volume that its node has to rename to `name`, if that is another name.
    #[must_use]
    pub fn renamed(&self, name: &str) -> Self {
        let lineage = self.lineages.get(&self.name);
        Self {
            name: name.to_string(),
            lineages: BTreeMap::from_iter(lineage.map(|lineage| (name.to_string(), lineage.clone()))),
            renamed_from: (name != self.name).then(|| self.name.clone()),
            ..self.clone()
        }
    }

    /// For messages: `volume shop_data (shop/db)`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} ({})", self.kind.describe(&self.name), self.user)
    }

    /// Returns whether the record describes data of the transfer, on whichever node.
    #[must_use]
    pub fn is_moved_by(&self, transfer: &Transfer) -> bool {
        match self.kind {
            LocalKind::Named => transfer.includes(&self.name),
            LocalKind::Anonymous => transfer.prefixes.contains(&self.key),
            LocalKind::Memory | LocalKind::Bind => false,
        }
    }
}
