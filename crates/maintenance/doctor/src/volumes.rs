//! Checks the copies, the backups and the standby copies of volumes.

use gantry_model::notification::AlertKind;
use gantry_model::{DurationMs, Hint, Remedy, RemedyTarget, Timestamp, hint, plural};
use gantry_proto::Convert;
use gantry_proto::api::{BackupObstacle, VolumeDiagnosis, VolumeProtection};

use crate::age;
use crate::findings::{Check, Status};
use crate::survey::Survey;

/// A standby copy is stale when it is older than this many intervals plus [`STANDBY_GRACE`].
const STANDBY_INTERVALS_MAX: u64 = 3;

/// Allows for the duration of a copy and the delay of its report.
const STANDBY_GRACE: DurationMs = DurationMs::secs(60);

/// A way in which a volume is less protected than its policy requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeProblem {
    /// No backup is made until a user decides.
    BackupBlocked,
    /// The last backup failed.
    BackupFailed,
    /// A scheduled backup has not succeeded in time.
    BackupOverdue,
    /// The last check of the snapshots failed.
    CheckFailed,
    /// No node has a complete standby copy.
    StandbyMissing,
    /// The standby copy has missed several updates.
    StandbyStale,
}

impl VolumeProblem {
    /// All problems.
    pub const ALL: [Self; 6] = [
        Self::BackupBlocked,
        Self::BackupFailed,
        Self::BackupOverdue,
        Self::CheckFailed,
        Self::StandbyMissing,
        Self::StandbyStale,
    ];

    /// Returns the problems of a volume.
    pub fn of(volume: &VolumeProtection, now: Timestamp) -> impl Iterator<Item = Self> {
        let intervals_ms = volume.standby_every_ms.saturating_mul(STANDBY_INTERVALS_MAX);
        let is_stale = move |at| now.since(Timestamp(at)).0.saturating_sub(STANDBY_GRACE.0) > intervals_ms;
        Self::ALL.into_iter().filter(move |finding| match finding {
            Self::BackupBlocked => volume.backup_obstacle() != BackupObstacle::Unspecified,
            Self::CheckFailed => volume.has_check_failed,
            Self::BackupFailed => volume.backup_failed_at_ms.is_some(),
            Self::BackupOverdue => volume.is_backup_overdue,
            Self::StandbyMissing => volume.has_standby_policy && volume.standby_taken_at_ms.is_none(),
            Self::StandbyStale => volume.has_standby_policy && volume.standby_taken_at_ms.is_some_and(is_stale),
        })
    }

    /// Returns the value of the metric's label.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BackupBlocked => "backup_blocked",
            Self::CheckFailed => "check_failed",
            Self::BackupFailed => "backup_failed",
            Self::BackupOverdue => "backup_overdue",
            Self::StandbyMissing => "standby_missing",
            Self::StandbyStale => "standby_stale",
        }
    }
}

pub fn volumes(survey: &Survey) -> Check {
    let Some(best) = survey.best() else {
        return Check::new("volumes", None);
    };
    let report = best.reply.report.as_ref();
    let now = report.map_or(survey.now, |report| Timestamp(report.finished_at_ms));
    let count = plural(best.reply.volumes.len(), "volume");
    let mut check = Check::new("volumes", Some(format!("{count} with backups or a standby copy")));
    // These come first, so that many volumes without a copy do not hide a failing backup.
    for volume in &best.reply.volumes {
        add_findings(&mut check, volume, now);
    }
    for finding in &best.reply.volume_findings {
        let status = if finding.is_blocking {
            Status::Error
        } else {
            Status::Warning
        };
        let hint = Hint {
            text: finding.remedy.clone(),
            // The text still has the commands of remedies that only a newer server knows.
            remedies: Vec::from_proto(finding.remedies.clone()).unwrap_or_default(),
        };
        check.add(status, &finding.object, finding.reason.clone(), hint);
    }
    check
}

fn add_findings(check: &mut Check, volume: &VolumeDiagnosis, now: Timestamp) {
    const STANDBY_REMEDY: &str = "check that a second node is ready, has space and may run the service";
    let Some(protection) = &volume.protection else { return };
    let ago = |at: Option<u64>| at.map_or_else(|| "never".to_string(), |at| age::ago(now, Timestamp(at)));
    let name = &volume.name;
    let node = &protection.standby_node;
    let success = ago(protection.backed_up_at_ms);
    let failure = ago(protection.backup_failed_at_ms);
    let retry = || {
        hint!(
            "{} has the reason; after fixing it, run {}",
            Remedy::Events,
            back_up(name)
        )
    };
    let standby = |reason: String| (reason, hint!("{STANDBY_REMEDY}; see {}", Remedy::Events));
    let is_blocked = protection.backup_obstacle() != BackupObstacle::Unspecified;
    for finding in VolumeProblem::of(protection, now) {
        let (reason, remedy) = match finding {
            VolumeProblem::BackupBlocked => describe_obstacle(protection.backup_obstacle(), name),
            VolumeProblem::BackupFailed | VolumeProblem::BackupOverdue | VolumeProblem::CheckFailed if is_blocked => {
                continue;
            }
            VolumeProblem::BackupFailed => (format!("a backup failed {failure}; last success: {success}"), retry()),
            VolumeProblem::BackupOverdue => (format!("a backup is overdue; last success: {success}"), retry()),
            VolumeProblem::CheckFailed if protection.is_repository_damaged => (
                "its snapshots are damaged, and new ones may share the damaged data".to_string(),
                hint!(
                    "{} has the details; keep the repository, and set x-gantry.backup.to to a new location",
                    Remedy::Events
                ),
            ),
            VolumeProblem::CheckFailed => (
                "its snapshots could not be checked".to_string(),
                hint!(
                    "{} has the reason; the check is repeated every 5 minutes",
                    Remedy::Events
                ),
            ),
            VolumeProblem::StandbyMissing if node.is_empty() => standby("has no standby copy".to_string()),
            VolumeProblem::StandbyMissing if volume.has_standby_failure => {
                standby(format!("the first standby copy to node {node} is failing"))
            }
            VolumeProblem::StandbyMissing => (
                format!("the first standby copy to node {node} is not complete"),
                "wait until `gantry volume ls` shows its age".into(),
            ),
            VolumeProblem::StandbyStale => {
                let taken = ago(protection.standby_taken_at_ms);
                standby(format!("the standby copy on node {node} was taken {taken}"))
            }
        };
        let alert = match finding {
            VolumeProblem::BackupBlocked | VolumeProblem::BackupFailed | VolumeProblem::CheckFailed => {
                Some(AlertKind::BackupFailed)
            }
            VolumeProblem::BackupOverdue => Some(AlertKind::BackupOverdue),
            VolumeProblem::StandbyMissing | VolumeProblem::StandbyStale => None,
        };
        check.add_alerting(alert, Status::Warning, &format!("volume {name}"), reason, remedy);
    }
}

/// Returns the reason and the remedy. `--new-repository` is not offered, because it is wrong while a share is merely unmounted.
fn describe_obstacle(obstacle: BackupObstacle, name: &str) -> (String, Hint) {
    let remount = || hint!("mount the share or put the repository back, then run {}", back_up(name));
    let (reason, remedy) = match obstacle {
        BackupObstacle::NewVolume => (
            "is new and is not backed up: its snapshots are of an earlier volume with this name",
            hint!(
                "run {} to get the earlier data back (the new data remains for 24 hours), \
                 or {} to continue with the new data (the snapshots remain)",
                Remedy::RestoreVolume {
                    volume: target(name),
                    force: false
                },
                Remedy::BackUpVolume {
                    volume: target(name),
                    is_new: true
                }
            ),
        ),
        BackupObstacle::OtherRepository => ("is not backed up: its repository was replaced by another", remount()),
        BackupObstacle::MissingRepository | BackupObstacle::Unspecified => {
            ("is not backed up: its repository is missing", remount())
        }
    };
    (reason.to_string(), remedy)
}

fn back_up(name: &str) -> Remedy {
    Remedy::BackUpVolume {
        volume: target(name),
        is_new: false,
    }
}

/// Refers to the volume of a diagnosis, whose name is `NAMESPACE/NAME`.
fn target(qualified: &str) -> RemedyTarget {
    let (namespace, name) = qualified.split_once('/').unwrap_or(("", qualified));
    RemedyTarget::new(namespace, name)
}
