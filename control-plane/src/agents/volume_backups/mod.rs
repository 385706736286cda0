//! Calls agents to back volumes up and to find and check their snapshots, and describes how well a volume is protected.
//!
//! **Invariant:** a backup has no deadline. The keep-alive of its connection ends the call to a dead or hung agent.
//! Out of scope: when a backup is due (`gantry_leader::volumes::backups`).

mod credentials;

use std::error::Error;
use std::time::Duration;

use gantry_leader::admission::Decision;
use gantry_leader::admission::policy::check_repository;
use gantry_leader::volumes::backups::{self, Outcome};
use gantry_leader::volumes::csi_backups;
use gantry_model::claim_volumes::claim_of;
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{BackupObstacle, BackupSeries, Node, VolumeRecord};
use gantry_model::spec::{BackupPolicy, DataKind};
use gantry_model::{ApiError, ErrorCode, MoveId, Name, NodeId, ObjectRef, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{VolumeProtection, VolumeSnapshot};
use gantry_proto::internal::{
    BackUpVolumeReply, BackUpVolumeRequest, CancelBackupRequest, CheckBackupsRequest, PrepareRestoreRequest,
    RestoredVolume, SnapshotList, VolumeRepository,
};
use gantry_state::{NewEvent, Op, State, Transaction};
use tonic::{Response, Status};

use crate::agents::client::{self, agent, node_error};
use crate::context::Context;
use crate::context::current_call::Call;

/// Time for opening a repository and reading its snapshot files.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);

/// Timeout of the call that cancels a backup.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a backup is joined again after its connection broke. Connections are replaced when they or their certificates age.
const RECONNECTS_MAX: u32 = 3;

/// Delay before each of these attempts.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of an agent's warnings that become events.
const WARNINGS_MAX: usize = 4;

/// Returns the backup policy of a volume, and the namespace of its secret.
pub fn policy<'a>(state: &'a State, record: &'a VolumeRecord) -> Result<(&'a Name, &'a BackupPolicy), ApiError> {
    state.backup_policy(record).ok_or_else(|| {
        let hint = match claim_of(&record.name) {
            Some(_) => "annotate its claim with gantry.io/backup-to and gantry.io/backup-secret",
            None => "set x-gantry.backup on the volume, and apply the manifest",
        };
        ApiError::invalid(record.describe(), "has no backup policy").hint(hint)
    })
}

/// How a backup is made.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupOptions {
    /// Set for a scheduled backup. One that has started since then is joined instead.
    pub due_at: Option<Timestamp>,
    /// As in `VolumeBackupRequest`, like the following.
    pub new_volume: bool,
    pub new_repository: bool,
    pub verify: bool,
}

/// What an agent has been asked to do.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Backup(BackupOptions),
    /// `failed_at` is the time of the last failed backup when the check began.
    Check {
        failed_at: Option<Timestamp>,
    },
}

/// Returns where a volume's backups are, with the credentials.
pub fn repository(state: &State, record: &VolumeRecord) -> Result<VolumeRepository, ApiError> {
    repository_of(state, &series(state, record)?)
}

/// Returns the series that a volume's policy selects. Its repository is empty if none is known.
pub fn series(state: &State, record: &VolumeRecord) -> Result<BackupSeries, ApiError> {
    let (namespace, policy) = policy(state, record)?;
    let location = policy.location();
    Ok(BackupSeries {
        repository: state.repository_id(&location).unwrap_or_default().to_string(),
        location,
        volume: record.name.clone(),
        namespace: namespace.clone(),
        secret: policy.secret.clone(),
        node: record.node,
    })
}

/// Returns where a series is, with the credentials.
pub fn repository_of(state: &State, series: &BackupSeries) -> Result<VolumeRepository, ApiError> {
    let has_host_access = Call::current().is_some_and(|call| call.has_host_access);
    check_repository(state, &series.namespace, &series.location, has_host_access)?;
    let secret_error = |code, reason: String| {
        ApiError::new(code, format!("secret {}/{}", series.namespace, series.secret), reason).hint(
            "backups need RESTIC_PASSWORD and, for S3, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, as its keys or as KEY='value' lines",
        )
    };
    let secret = state.data_named(DataKind::Secret, &series.namespace, &series.secret);
    let secret = secret.ok_or_else(|| secret_error(ErrorCode::NotFound, "not found".to_string()))?;
    let credentials = credentials::read(&secret.data, !series.location.starts_with('/'));
    let csi = state.volume(&series.volume).and_then(|record| record.csi.as_deref());
    Ok(VolumeRepository {
        csi_volume: csi.map(|source| source.id.to_string()).unwrap_or_default(),
        is_restored: csi.is_some_and(|source| source.is_restored),
        volume: series.volume.clone(),
        location: series.location.clone(),
        credentials: Some(credentials.map_err(|error| secret_error(ErrorCode::Invalid, error.to_string()))?),
        id: series.repository.clone(),
        namespace: series.namespace.to_string(),
        is_for_clone: false,
    })
}

/// Backs a volume up and records the outcome.
pub async fn back_up(context: &Context, key: &str, options: BackupOptions) -> Result<BackUpVolumeReply, ApiError> {
    // A deposed leader must not send outdated credentials or apply an outdated retention.
    let state = context.raft.linearizable().await?;
    let record = find(&state, key)?;
    if let Some(fault) = gantry_reconcile::copies::explain_fault(&state, record) {
        return Err(ApiError::conflict(record.describe(), fault.summary).hint(fault.hint));
    }
    let series = series(&state, record)?;
    let call = backup_call(&state, context.env.now(), record, options);
    drop(state);
    let result = match call {
        Ok((node, request)) => until_saved(context, &node, request).await,
        Err(error) => Err(error),
    };
    let recorded = store_result(context, &series, &result, Operation::Backup(options)).await;
    let mut reply = result?;
    if let Ok(obstacle) = BackupObstacle::from_proto(reply.obstacle) {
        let state = context.raft.state();
        return Err(backups::refusal(&state, find(&state, key)?, obstacle));
    }
    if reply.is_cancelled {
        let reason = "the backup was cancelled";
        return Err(ApiError::conflict(format!("volume {key}"), reason));
    }
    if let Err(error) = recorded {
        tracing::warn!(%error, volume = key, "failed to record the outcome of a backup");
        reply
            .warnings
            .push(format!("the time of the backup was not recorded: {error}"));
    }
    Ok(reply)
}

/// Checks the snapshots of a volume, and records the outcome.
pub async fn check(context: &Context, key: &str) -> Result<(), ApiError> {
    let state = context.raft.linearizable().await?;
    let record = find(&state, key)?;
    let series = series(&state, record)?;
    let node = ready_node(&state, record.node)?.clone();
    let request = repository_of(&state, &series).map(|repository| CheckBackupsRequest {
        repository: Some(repository),
        is_complete: record.backup.as_ref().is_some_and(|status| status.is_damaged),
    });
    let failed_at = backups::last_failure(record);
    drop(state);
    let result = match request {
        Ok(request) => {
            let reply = agent(context, &node).check_backups(request).await;
            let failed = |status| node_error(&status, &node);
            reply.map(Response::into_inner).map_err(failed)
        }
        Err(error) => Err(error),
    };
    store_result(context, &series, &result, Operation::Check { failed_at }).await
}

/// Cancels the backup of a volume on its node.
pub async fn cancel(context: &Context, node: &Node, volume: String) -> Result<(), ApiError> {
    let mut agent = agent(context, node);
    let reply = agent.cancel_backup(CancelBackupRequest { volume });
    client::call(node, CANCEL_TIMEOUT, reply).await.map(drop)
}

fn find<'a>(state: &'a State, key: &str) -> Result<&'a VolumeRecord, ApiError> {
    let missing = || ApiError::not_found(format!("volume {key}"), "not found");
    state.volume(key).ok_or_else(missing)
}

fn backup_call(
    state: &State,
    now: Timestamp,
    record: &VolumeRecord,
    options: BackupOptions,
) -> Result<(Node, BackUpVolumeRequest), ApiError> {
    let (namespace, policy) = policy(state, record)?;
    if let Some(obstacle) = csi_backups::backup_obstacle(state, record) {
        return Err(ApiError::conflict(record.describe(), obstacle.to_string()));
    }
    let mut users = state.volume_policies(record);
    users.retain(|(service, own)| service.namespace == *namespace && own.backup.as_ref() == Some(policy));
    let mut repository = repository(state, record)?;
    if options.new_repository {
        repository.id.clear();
    }
    let request = BackUpVolumeRequest {
        repository: Some(repository),
        keep: Some(policy.keep.to_proto()),
        keep_since_ms: backups::keep_since(record, (namespace, policy), now).0,
        clock_ms: now.0,
        before: policy.before.clone(),
        after: policy.after.clone(),
        services: users.iter().map(|(service, _)| service.id.0).collect(),
        due_at_ms: options.due_at.map(|at| at.0),
        new_volume: options.new_volume,
        verify: options.verify,
    };
    Ok((ready_node(state, record.node)?.clone(), request))
}

async fn until_saved(
    context: &Context,
    node: &Node,
    mut request: BackUpVolumeRequest,
) -> Result<BackUpVolumeReply, ApiError> {
    let started_at = context.env.now();
    let mut reconnects = 0;
    loop {
        let status = match agent(context, node).back_up_volume(request.clone()).await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        // Only the status of a broken connection has a source.
        if status.source().is_none() || reconnects == RECONNECTS_MAX {
            return Err(node_error(&status, node));
        }
        reconnects += 1;
        request.due_at_ms.get_or_insert(started_at.0);
        tokio::time::sleep(RECONNECT_DELAY).await;
        ready_node(&context.raft.state(), node.id)?;
        request.clock_ms = context.env.now().0;
    }
}

/// Stores the result of a backup with these options, or else of a check: its status, its events, and the repository's identity.
async fn store_result(
    context: &Context,
    series: &BackupSeries,
    result: &Result<BackUpVolumeReply, ApiError>,
    operation: Operation,
) -> Result<(), ApiError> {
    let backup = match operation {
        Operation::Backup(options) => Some(options),
        Operation::Check { .. } => None,
    };
    let decide = |state: &State| {
        let now = context.env.now();
        let has_same_location = |record: &&VolumeRecord| {
            let policy = state.backup_policy(record);
            policy.is_some_and(|(_, policy)| policy.location() == series.location)
        };
        let record = state.volume(&series.volume).filter(has_same_location);
        let status = record.and_then(|record| match operation {
            Operation::Backup(_) => backups::record(state, now, record, outcome(result, backup)),
            Operation::Check { failed_at } => {
                backups::record_check(state, now, record, failed_at, outcome(result, backup))
            }
        });
        let mut transaction = status.unwrap_or_else(|| Transaction::new(now, Vec::new()));
        if let Ok(reply) = result {
            let may_replace = backup.is_some_and(|options| options.new_repository);
            transaction.ops.extend(other_writes(state, series, reply, may_replace));
        }
        Ok(Decision::from(transaction))
    };
    context.commit_unchecked(decide).await.map(drop)
}

fn outcome(result: &Result<BackUpVolumeReply, ApiError>, backup: Option<BackupOptions>) -> Outcome {
    let reply = match result {
        Ok(reply) => reply,
        Err(error) if backup.is_some_and(|options| options.verify) => {
            return Outcome::Unverified(error.to_string());
        }
        Err(error) => return Outcome::Failed(error.to_string()),
    };
    match (BackupObstacle::from_proto(reply.obstacle), backup, &reply.snapshot) {
        (Ok(obstacle), ..) => Outcome::Blocked(obstacle),
        _ if reply.is_cancelled => Outcome::Cancelled,
        (_, Some(options), Some(snapshot)) => Outcome::Saved {
            taken_at: Timestamp(snapshot.taken_at_ms),
            is_manual: options.due_at.is_none(),
        },
        (_, Some(_), None) => Outcome::Failed("the node reported no snapshot".to_string()),
        (_, None, _) if reply.damage.is_empty() => Outcome::Intact,
        (_, None, _) => Outcome::Damaged(reply.damage.clone()),
    }
}

/// Returns the record of the repository that a node has opened, and an event for each warning.
fn other_writes(state: &State, series: &BackupSeries, reply: &BackUpVolumeReply, may_replace: bool) -> Vec<Op> {
    let opened = (!reply.repository_id.is_empty()).then(|| BackupSeries {
        repository: truncate(&reply.repository_id, MESSAGE_BYTES_MAX).to_string(),
        ..series.clone()
    });
    let warnings = reply.warnings.iter().take(WARNINGS_MAX).map(|warning| {
        let object = ObjectRef::volume(&series.namespace, &series.volume);
        Op::Record(NewEvent::new(
            object,
            EventKind::Warning,
            truncate(warning, MESSAGE_BYTES_MAX),
        ))
    });
    let remembered = opened.and_then(|opened| backups::remember(state, opened, may_replace));
    remembered.into_iter().chain(warnings).collect()
}

/// Lists the snapshots that a node sees in a repository, oldest first.
pub async fn list(
    context: &Context,
    node: &Node,
    repository: VolumeRepository,
) -> Result<Vec<VolumeSnapshot>, ApiError> {
    snapshots(node, agent(context, node).list_snapshots(repository)).await
}

/// Gives the target of a restore the credentials, and returns the snapshots that it has selected.
pub async fn prepare_restore(
    context: &Context,
    node: &Node,
    id: MoveId,
    volumes: Vec<RestoredVolume>,
) -> Result<Vec<VolumeSnapshot>, ApiError> {
    let request = PrepareRestoreRequest { move_id: id.0, volumes };
    snapshots(node, agent(context, node).prepare_restore(request)).await
}

async fn snapshots(
    node: &Node,
    reply: impl Future<Output = Result<Response<SnapshotList>, Status>>,
) -> Result<Vec<VolumeSnapshot>, ApiError> {
    Ok(client::call(node, LIST_TIMEOUT, reply).await?.snapshots)
}

/// Returns a node, unless it is down or was removed.
pub fn ready_node(state: &State, id: NodeId) -> Result<&Node, ApiError> {
    let conflict = |name: &str, reason| ApiError::conflict(format!("node {name}"), reason);
    match state.node(id) {
        Some(node) if state.is_ready(id) => Ok(node),
        Some(node) => Err(conflict(&node.name, "is down")),
        None => Err(conflict(&id.to_string(), "was removed")),
    }
}

/// Describes the backups and the standby copy of a volume, if it has a policy for either.
pub fn protection(state: &State, record: &VolumeRecord) -> Option<VolumeProtection> {
    let has_backup_policy = state.backup_policy(record).is_some();
    let policy = state.standby_policy(record);
    if record.deleted_at.is_some() || (!has_backup_policy && policy.is_none()) {
        return None;
    }
    let status = record.backup.as_deref().filter(|_| has_backup_policy);
    let standby = state.standby_of(&record.key);
    let node = standby.and_then(|standby| state.node(standby.transfer.target));
    let running = state.node(record.node).filter(|node| state.is_ready(node.id));
    Some(VolumeProtection {
        has_backup_policy,
        has_standby_policy: policy.is_some(),
        backed_up_at_ms: status.and_then(|status| status.succeeded_at).map(|at| at.0),
        backup_failed_at_ms: status.and_then(|status| status.failed_at).map(|at| at.0),
        is_backup_overdue: status.is_some_and(|status| status.is_overdue),
        backup_obstacle: status
            .and_then(|status| status.obstacle)
            .map_or(0, |obstacle| obstacle.to_proto()),
        backup_started_at_ms: running
            .and_then(|node| node.facts.volume_backups.get(&record.name))
            .map(|at| at.0),
        checked_at_ms: status.and_then(|status| status.checked_at).map(|at| at.0),
        has_check_failed: status.is_some_and(|status| status.check_failure.is_some()),
        is_repository_damaged: status.is_some_and(|status| status.is_damaged),
        standby_node: node.map(|node| node.name.clone()).unwrap_or_default(),
        standby_taken_at_ms: standby
            .and_then(|standby| state.standby_taken_at(standby))
            .map(|at| at.0),
        standby_every_ms: policy.map_or(0, |policy| policy.every.0),
    })
}

/// Returns the volumes that have a backup policy or a standby policy, those with problems first.
pub fn protected(state: &State, now: Timestamp) -> Vec<(&VolumeRecord, VolumeProtection)> {
    let records = state.all_volumes();
    let mut all: Vec<_> = records
        .filter_map(|record| Some((record, protection(state, record)?)))
        .collect();
    all.sort_by_cached_key(|(_, protection)| gantry_doctor::VolumeProblem::of(protection, now).next().is_none());
    all
}
