//! When the backups of volumes and the checks of their snapshots are due, and how policies and outcomes are stored.
//!
//! **Invariant:** what is due is a function of the stored status, so a new leader neither skips nor repeats a backup.
//! Out of scope: calling the agent that makes the backup (`control-plane`).

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{BackupObstacle, BackupSeries, BackupStatus, VolumeRecord};
use gantry_model::spec::{BackupPolicy, CronSpec};
use gantry_model::{ApiError, DurationMs, Name, ObjectRef, Timestamp};
use gantry_reconcile::{latest_run, next_run};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::writes::unchanged;

/// Delay before a failed backup is repeated, unless the schedule has one sooner, and before a check that read no data is repeated.
const RETRY_DELAY: DurationMs = DurationMs::secs(300);

/// How long after its scheduled time a backup that has not succeeded is overdue.
const OVERDUE_AFTER: DurationMs = DurationMs::secs(3600);

/// Interval between the checks of a volume's snapshots.
const CHECK_INTERVAL: DurationMs = DurationMs::secs(24 * 3600);

/// A scheduled backup that has not been made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueBackup {
    /// The key of the volume's record.
    pub key: String,
    /// The first scheduled time without a backup.
    pub due_at: Timestamp,
}

/// How a backup or a check has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// A backup has saved a snapshot.
    Saved {
        /// The time of the snapshot.
        taken_at: Timestamp,
        /// Whether a user has requested it.
        is_manual: bool,
    },
    /// A backup with a verification has failed for this reason, which may be damage.
    Unverified(String),
    /// A check has found nothing.
    Intact,
    /// A check has found this damage.
    Damaged(String),
    /// It needs a user's decision.
    Blocked(BackupObstacle),
    /// A user has cancelled it.
    Cancelled,
    /// It failed for this reason.
    Failed(String),
}

/// The kind and the message of an event.
type Event = (EventKind, String);

/// Returns the backups to make now, including those that are running. Reads every volume record.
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
        let is_held = state
            .move_of(&volume.key)
            .into_iter()
            .chain(state.standby_of(&volume.key))
            .any(|volume_move| state.holds_users(volume_move))
            || volume.renamed_from.is_some()
            || super::csi_backups::is_in_transit(state, volume)
            || gantry_reconcile::copies::dispute(state, volume).is_some();
        (now >= due_at.max(retry_at.unwrap_or_default()) && !is_held).then(|| DueBackup {
            key: volume.key.clone(),
            due_at,
        })
    };
    state.all_volumes().filter_map(due).collect()
}

/// Returns the keys of the volumes whose snapshots are to be checked now. The first check is at once, so that an obstacle is
/// reported before the first backup is due.
#[must_use]
pub fn due_checks(state: &State, now: Timestamp) -> Vec<String> {
    let is_due = |volume: &&VolumeRecord| {
        let Some(status) = &volume.backup else { return false };
        let is_retried = status.obstacle.is_some() || (status.check_failure.is_some() && !status.is_damaged);
        let interval = if is_retried { RETRY_DELAY } else { CHECK_INTERVAL };
        status.checked_at.is_none_or(|at| now.since(at) >= interval)
            && volume.lost.is_none()
            && volume.fault.is_none()
            && volume.renamed_from.is_none()
            && state.is_ready(volume.node)
            && state.backup_policy(volume).is_some()
            && state
                .move_of(&volume.key)
                .is_none_or(|volume_move| volume_move.phase.has_outcome())
    };
    let due = state.all_volumes().filter(is_due);
    due.map(|volume| volume.key.clone()).collect()
}

/// Stores the outcome of a backup. Returns `None` if the volume has no policy. A repeated failure records no event.
#[must_use]
pub fn record(state: &State, now: Timestamp, volume: &VolumeRecord, outcome: Outcome) -> Option<Transaction> {
    let mut status = with_policy(volume, state.backup_policy(volume)?, now);
    let event = match outcome {
        Outcome::Saved { taken_at, is_manual } => {
            // By a node's clock that is behind, the backup would be due again, once for each scheduled time in between.
            let satisfied = latest_due(&status, now);
            status.succeeded_at = Some(taken_at.min(now)).max(satisfied).max(status.succeeded_at);
            status.failed_at = None;
            status.failure = None;
            status.is_overdue = false;
            if status.obstacle.take().is_some() || (is_manual && status.check_failure.is_some()) {
                status.checked_at = None;
            }
            Some((EventKind::Backup, "backed up".to_string()))
        }
        Outcome::Cancelled => {
            status.since = now;
            status.failed_at = None;
            status.failure = None;
            Some((EventKind::Backup, "backup cancelled".to_string()))
        }
        Outcome::Blocked(obstacle) => {
            status.obstacle = Some(obstacle);
            status.failed_at = Some(now);
            let reason = refusal(state, volume, obstacle).to_string();
            note_failure(&mut status.failure, "backup", &reason)
        }
        Outcome::Unverified(reason) => {
            status.failed_at = Some(now);
            status.checked_at = None;
            note_failure(&mut status.failure, "backup", &reason)
        }
        Outcome::Failed(reason) => {
            status.failed_at = Some(now);
            note_failure(&mut status.failure, "backup", &reason)
        }
        Outcome::Intact | Outcome::Damaged(_) => return None,
    };
    Some(store(state, now, volume, Some(status), event))
}

/// Returns when the volume's last backup failed, unless it succeeded.
#[must_use]
pub fn last_failure(volume: &VolumeRecord) -> Option<Timestamp> {
    volume.backup.as_ref()?.failed_at
}

/// Like [`record`], for a check. `failed_at` is the [`last_failure`] when the check began. If that has changed, a backup may have seen
/// a later state of the repository, so nothing is stored and the check stays due.
#[must_use]
pub fn record_check(
    state: &State,
    now: Timestamp,
    volume: &VolumeRecord,
    failed_at: Option<Timestamp>,
    outcome: Outcome,
) -> Option<Transaction> {
    if failed_at != last_failure(volume) {
        return None;
    }
    let mut status = with_policy(volume, state.backup_policy(volume)?, now);
    status.checked_at = Some(now);
    let event = match outcome {
        Outcome::Intact => {
            remove_obstacle(&mut status);
            status.check_failure = None;
            status.is_damaged = false;
            None
        }
        Outcome::Damaged(reason) => {
            remove_obstacle(&mut status);
            status.is_damaged = true;
            note_failure(&mut status.check_failure, "check of the snapshots", &reason)
        }
        Outcome::Failed(reason) => note_failure(&mut status.check_failure, "check of the snapshots", &reason),
        Outcome::Blocked(obstacle) => {
            let message = format!("backups are blocked: {}", refusal(state, volume, obstacle));
            (status.obstacle.replace(obstacle) != Some(obstacle)).then_some((EventKind::Warning, message))
        }
        Outcome::Cancelled => None,
        Outcome::Saved { .. } | Outcome::Unverified(_) => return None,
    };
    Some(store(state, now, volume, Some(status), event))
}

/// Returns the write that records the repository of a series, unless it is stored. Only with `may_replace` does it change the
/// repository of a location.
#[must_use]
pub fn remember(state: &State, series: BackupSeries, may_replace: bool) -> Option<Op> {
    let known = state.repository_id(&series.location);
    let is_same = known == Some(series.repository.as_str());
    let is_accepted = is_same || known.is_none() || may_replace;
    let object = Object::BackupSeries(Box::new(series));
    let is_stored = is_same && state.get(&object.key()).is_some_and(|stored| *stored.object == object);
    (is_accepted && !is_stored).then(|| Op::put(object))
}

/// Explains an obstacle. The first remedy is the one that returns to the earlier state.
#[must_use]
pub fn refusal(state: &State, volume: &VolumeRecord, obstacle: BackupObstacle) -> ApiError {
    let name = format!("{}/{}", volume.user.namespace, volume.name);
    let location = state.backup_policy(volume).map_or("", |(_, policy)| &policy.to);
    let node = state.node(volume.node).map_or("", |node| &node.name);
    let replace = |state: &str| {
        let reason = format!("{location} {state}, as seen from node {node}");
        let hint = format!(
            "mount the share or put the repository back; only if it is gone for good, run `gantry volume backup {name} --new-repository`"
        );
        (reason, hint)
    };
    let (reason, hint) = match obstacle {
        BackupObstacle::NewVolume => (
            "is new, and its snapshots are of an earlier volume with this name".to_string(),
            format!(
                "run `gantry volume restore {name}` to get the earlier data back, \
                 or `gantry volume backup {name} --new-volume` to continue with the new data"
            ),
        ),
        BackupObstacle::MissingRepository => replace("no longer has a repository"),
        BackupObstacle::OtherRepository => replace("has another repository than before"),
    };
    ApiError::conflict(format!("volume {name}"), reason).hint(hint)
}

/// Stores or removes the policy of a volume, unless it is stored. The policy of a service that declares the volume overrides it.
#[must_use]
pub fn set_policy(
    state: &State,
    now: Timestamp,
    volume: &VolumeRecord,
    policy: Option<(&Name, &BackupPolicy)>,
) -> Option<Transaction> {
    let stored = volume.backup.as_ref().map(|status| (&status.namespace, &status.policy));
    // A deleted volume keeps its policy, because the deletion may be undone.
    let is_outdated = stored != policy && volume.used && volume.deleted_at.is_none();
    let status = || policy.map(|policy| with_policy(volume, policy, now));
    is_outdated.then(|| store(state, now, volume, status(), None))
}

/// Copies the policy of the volume's users to its record, reconsiders an obstacle after a move, and reports an overdue backup.
pub(crate) fn maintain(state: &State, now: Timestamp, volume: &VolumeRecord) -> Option<Transaction> {
    if let Some(transaction) = set_policy(state, now, volume, state.backup_policy(volume)) {
        return Some(transaction);
    }
    let status = volume.backup.as_deref()?;
    let found_at = status.obstacle.and(status.checked_at.max(status.failed_at));
    let has_moved = |at: Timestamp| {
        let last = state.move_of(&volume.key);
        last.is_some_and(|volume_move| volume_move.phase.has_outcome() && (at..=now).contains(&volume_move.phase_since))
    };
    if found_at.is_some_and(has_moved) {
        let mut status = status.clone();
        remove_obstacle(&mut status);
        status.checked_at = None;
        return Some(store(state, now, volume, Some(status), None));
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
    let event = late.map(message).map(|message| (EventKind::Warning, message));
    Some(store(state, now, volume, Some(status), event))
}

/// Returns since when the `keep` of this policy has applied to the volume, which is `now` if it is not stored yet.
#[must_use]
pub fn keep_since(volume: &VolumeRecord, policy: (&Name, &BackupPolicy), now: Timestamp) -> Timestamp {
    with_policy(volume, policy, now).keep_since
}

/// Returns the volume's status with this policy. The outcomes at another location do not count.
fn with_policy(volume: &VolumeRecord, (namespace, policy): (&Name, &BackupPolicy), now: Timestamp) -> BackupStatus {
    let namespace = namespace.clone();
    let policy = policy.clone();
    match volume.backup.as_deref() {
        Some(status) if status.policy.location() == policy.location() => BackupStatus {
            keep_since: if status.policy.keep == policy.keep {
                status.keep_since
            } else {
                now
            },
            policy,
            namespace,
            ..status.clone()
        },
        Some(_) | None => BackupStatus::new(namespace, policy, now),
    }
}

/// Also forgets the failure that the obstacle has caused, so that a backup that is due starts at once.
fn remove_obstacle(status: &mut BackupStatus) {
    if status.obstacle.take().is_some() {
        status.failed_at = None;
        status.failure = None;
    }
}

/// Stores the reason of a failure, and returns an event unless it is the same as before.
fn note_failure(stored: &mut Option<String>, what: &str, reason: &str) -> Option<Event> {
    let reason = truncate(reason, MESSAGE_BYTES_MAX);
    let previous = stored.replace(reason.to_string());
    (previous.as_deref() != Some(reason)).then(|| (EventKind::Warning, format!("{what} failed: {reason}")))
}

/// The first scheduled time after the last successful or cancelled backup.
fn next_due(state: &State, volume: &VolumeRecord) -> Option<Timestamp> {
    let status = volume.backup.as_ref().filter(|_| volume.lost.is_none())?;
    scheduled_after(state, volume, status.since.max(status.succeeded_at.unwrap_or_default()))
}

/// The last scheduled time without a backup that is not after `now`.
fn latest_due(status: &BackupStatus, now: Timestamp) -> Option<Timestamp> {
    let since = status.since.max(status.succeeded_at.unwrap_or_default());
    latest_run(&CronSpec::with_defaults(status.policy.schedule.clone()?), since, now)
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
    event: Option<Event>,
) -> Transaction {
    let object = ObjectRef::volume(&volume.user.namespace, &volume.name);
    let event = event.map(|(kind, message)| NewEvent::new(object, kind, truncate(&message, MESSAGE_BYTES_MAX)));
    let updated = VolumeRecord {
        backup: status.map(Box::new),
        ..volume.clone()
    };
    let mut ops = vec![Op::put(Object::Volume(Box::new(updated)))];
    ops.extend(event.map(Op::Record));
    Transaction::new(now, ops).requiring(unchanged(state, Key::Volume(volume.key.clone())))
}
