//! Records which node holds each piece of node-local data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::claim_volumes::released_key;
use crate::spec::{LocalKind, ProjectMount};
use crate::volume_copy::Lineage;
use crate::{NodeId, QualifiedName, Timestamp};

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
    /// The outcome of its backups, once it has had a backup policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupStatus>>,
    /// The copy that each volume name refers to, once its node has reported it. Only anonymous volumes have several names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lineages: BTreeMap<String, Lineage>,
    /// Whether the node lacked such a copy after a recovery of the cluster. Its users wait until it is found or given up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
}

/// The outcome of a volume's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupStatus {
    /// When the leader first saw the policy. The first backup is the one that the schedule has after this.
    pub since: Timestamp,
    /// When the last successful backup started.
    pub succeeded_at: Option<Timestamp>,
    /// When the last backup failed, unless it succeeded.
    pub failed_at: Option<Timestamp>,
    /// Why it failed.
    pub failure: Option<String>,
    /// Whether an event has reported that the next backup is overdue.
    pub is_overdue: bool,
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
        self.key != self.name && self.key.starts_with(&released_key(&self.name, ""))
    }

    /// For messages: `volume shop_data (shop/db)`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} ({})", self.kind.describe(&self.name), self.user)
    }
}
