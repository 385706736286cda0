//! What a service requests for a named volume beyond mounting it: a size limit, backups and a standby copy.
//!
//! The policies are not part of the mounts, so that changing a schedule replaces no replica.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::CronSchedule;
use crate::{ByteSize, DurationMs, Name};

/// The shortest interval between standby copies. Each freezes the replicas and is a log entry.
pub const STANDBY_INTERVAL_MIN: DurationMs = DurationMs::secs(5);

/// The policy of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumePolicy {
    /// The `name` of the volume in the service's mounts.
    pub volume: Name,
    /// Disk space that is reserved for the volume, and enforced where the file system has project quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<ByteSize>,
    /// Where and when the volume is backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupPolicy>,
    /// Keeps an asynchronous copy on another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyPolicy>,
    /// The storage class of the claims that are created for the volume. They request `size`, which no node reserves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Whether the data is disposable or has copies that Gantry does not make, so that `doctor` does not ask for one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_no_copy: bool,
}

/// The backups of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupPolicy {
    /// The restic repository: an absolute path on the node, or `s3:URL/BUCKET[/PREFIX]`.
    pub to: String,
    /// The secret of the service's namespace with `RESTIC_PASSWORD` and, for S3, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`.
    pub secret: Name,
    /// When backups start, in UTC; only on request if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<CronSchedule>,
    /// The snapshots that remain after a backup.
    #[serde(default)]
    pub keep: Retention,
    /// A command that runs before the backup in a container that mounts the volume. Its failure fails the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// A command that runs there afterwards, also if the backup or `before` has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
}

impl BackupPolicy {
    /// Returns the repository's path on the node, unless it is remote.
    #[must_use]
    pub fn directory(&self) -> Option<&str> {
        self.to.starts_with('/').then_some(self.to.as_str())
    }

    /// Returns `to` in a form that equivalent spellings share.
    #[must_use]
    pub fn location(&self) -> String {
        match self.directory() {
            Some(path) => Path::new(path).components().collect::<PathBuf>().display().to_string(),
            None => self.to.trim_end_matches('/').replacen("s3:https://", "s3:", 1),
        }
    }
}

/// How many snapshots to keep, as in `restic forget`. If all counts are 0, every snapshot is kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// The newest snapshots.
    pub last: u32,
    /// The newest snapshot of each of the last hours that have one.
    pub hourly: u32,
    /// Likewise for days.
    pub daily: u32,
    /// Likewise for weeks.
    pub weekly: u32,
    /// Likewise for months.
    pub monthly: u32,
    /// Likewise for years.
    pub yearly: u32,
}

/// The standby copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StandbyPolicy {
    /// The interval between copies.
    pub every: DurationMs,
    /// If set, the copy is promoted automatically, unless it was older than this when its source was declared down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promote_max_age: Option<DurationMs>,
}
