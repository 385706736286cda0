//! When the backups of volumes are due, and how their outcomes are stored.
//!
//! **Invariant:** what is due is a function of the stored status, so a new leader neither skips nor repeats a backup.
//! Out of scope: calling the agent that makes the backup (`control-plane`).

use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{BackupStatus, VolumeRecord};
use gantry_model::spec::CronSpec;
use gantry_model::{DurationMs, Timestamp};
use gantry_reconcile::next_run;
use gantry_state::{EVENT_WARNING, Key, NewEvent, Object, Op, State, Transaction};

use crate::admission::unchanged;

/// The kind of the event for a successful backup.
const EVENT_BACKUP: &str = "backup";

/// Delay before a failed backup is repeated, unless the schedule has one sooner.
const RETRY_DELAY: DurationMs = DurationMs::secs(300);

/// How long after its scheduled time a backup that has not succeeded is overdue.
const OVERDUE_AFTER: DurationMs = DurationMs::secs(3600);

/// A scheduled backup that has not been made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueBackup {
    /// The key of the volume's record.
    pub key: String,
    /// The first scheduled time without a backup.
    pub due_at: Timestamp,
}

/// Returns the backups to make now, including those that are running. Reads every volume record that has had a backup policy.
#[must_use]
pub fn due(state: &State, now: Timestamp) -> Vec<DueBackup> {
    let due = |volume: &VolumeRecord| {
        let status = volume.backup.as_ref()?;
        let due_at = next_due(state, volume)?;
        let retry_at = status.failed_at.map(|at| {
            let latest = at.after(RETRY_DELAY);
            scheduled_after(state, volume, at).map_or(latest, |next| next.min(latest))
        });
        // The name of a moving volume may be missing on its node.
        let is_held = state.move_of(&volume.key).is_some_and(|one| state.holds_users(one))
            || gantry_reconcile::copies::dispute(state, volume).is_some();
        (now >= due_at.max(retry_at.unwrap_or_default()) && !is_held).then(|| DueBackup {
            key: volume.key.clone(),
            due_at,
        })
    };
    state.volumes("").filter_map(due).collect()
}

/// Stores the outcome of a backup: when its snapshot was taken, or why it failed. Returns `None` if the volume is unknown.
///
/// A repeated failure records no event.
#[must_use]
pub fn record(state: &State, now: Timestamp, key: &str, outcome: Result<Timestamp, String>) -> Option<Transaction> {
    let volume = state.volume(key)?;
    let mut status = volume.backup.as_deref().cloned().unwrap_or_else(|| first_status(now));
    let event = match outcome {
        Ok(taken_at) => {
            // By a node's clock that is behind, the backup would be due again.
            let satisfied = next_due(state, volume).filter(|due_at| *due_at <= now);
            status = BackupStatus {
                succeeded_at: Some(taken_at.min(now)).max(satisfied).max(status.succeeded_at),
                ..first_status(status.since)
            };
            Some((EVENT_BACKUP, "backed up".to_string()))
        }
        Err(reason) => {
            let reason = truncate(&reason, MESSAGE_BYTES_MAX).to_string();
            let event = (EVENT_WARNING, format!("backup failed: {reason}"));
            status.failed_at = Some(now);
            (status.failure.replace(reason) != status.failure).then_some(event)
        }
    };
    Some(store(state, now, volume, Some(status), event))
}

/// Starts or drops the status when the policy appears or disappears, and reports an overdue backup.
pub(crate) fn maintain(state: &State, now: Timestamp, volume: &VolumeRecord) -> Option<Transaction> {
    let has_policy = state.backup_policy(volume).is_some();
    let Some(status) = volume.backup.as_deref() else {
        return (has_policy && volume.used).then(|| store(state, now, volume, Some(first_status(now)), None));
    };
    if !has_policy {
        return Some(store(state, now, volume, None, None));
    }
    let late = next_due(state, volume).filter(|due_at| now.since(*due_at) > OVERDUE_AFTER);
    if late.is_some() == status.is_overdue {
        return None;
    }
    let message = |_| format!("backup overdue: none has succeeded within {OVERDUE_AFTER} of its scheduled time");
    let status = BackupStatus {
        is_overdue: late.is_some(),
        ..status.clone()
    };
    let event = late.map(message).map(|message| (EVENT_WARNING, message));
    Some(store(state, now, volume, Some(status), event))
}

fn first_status(since: Timestamp) -> BackupStatus {
    BackupStatus {
        since,
        ..BackupStatus::default()
    }
}

/// The first scheduled time after the last successful backup.
fn next_due(state: &State, volume: &VolumeRecord) -> Option<Timestamp> {
    let status = volume.backup.as_ref().filter(|_| volume.lost.is_none())?;
    scheduled_after(state, volume, status.succeeded_at.unwrap_or(status.since))
}

fn scheduled_after(state: &State, volume: &VolumeRecord, after: Timestamp) -> Option<Timestamp> {
    let (_, policy) = state.backup_policy(volume)?;
    next_run(&CronSpec::with_defaults(policy.schedule.clone()?), after)
}

fn store(
    state: &State,
    now: Timestamp,
    volume: &VolumeRecord,
    status: Option<BackupStatus>,
    event: Option<(&'static str, String)>,
) -> Transaction {
    let object = format!("volume {}/{}", volume.user.namespace, volume.name);
    let event = event.map(|(kind, message)| NewEvent::new(object, kind, truncate(&message, MESSAGE_BYTES_MAX)));
    let updated = VolumeRecord {
        backup: status.map(Box::new),
        ..volume.clone()
    };
    let mut ops = vec![Op::put(Object::Volume(Box::new(updated)))];
    ops.extend(event.map(Op::Record));
    Transaction::new(now, ops).requiring(unchanged(state, Key::Volume(volume.key.clone())))
}
