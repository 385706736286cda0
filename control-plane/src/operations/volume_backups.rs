//! Backs volumes up, lists and restores their snapshots, and promotes standby copies. `gantry_leader::admission::volume_moves` decides
//! whether a restore or a promotion is allowed.

use std::sync::Arc;
use std::time::Duration;

use gantry_leader::admission::volume_moves::{self as admission, RestorePlan, RestoreRequest};
use gantry_leader::image_nodes::default_builder;
use gantry_leader::volumes::csi_backups;
use gantry_model::object::{BackupSeries, Node, VolumeRecord};
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, ErrorCode, MoveId, Name, Timestamp};
use gantry_proto::api;
use gantry_proto::internal::{RestoredVolume, VolumeRepository};
use gantry_reconcile::volume_moves::MoveGroup;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::task;
use gantry_scheduler::Tenant;
use gantry_state::State;
use tokio::task::JoinHandle;

use super::volume_moves::{self, find_volume};
use crate::agents::volume_backups;
use crate::agents::volume_backups::BackupOptions;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::lookup;

/// Selects the newest snapshot.
const LATEST: &str = "latest";

/// What a running backup counts as for its caller: its task and its connection to the node.
const BACKUP_BYTES: usize = 512 << 10;

/// Interval between checks for outdated records of CSI volumes.
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of those checks. They span three of the leader's passes, which are 2 s apart.
const RECORD_POLLS_MAX: usize = 24;

/// Waits until the records in the namespace of a volume have followed their attachments, so that a request right after a replica's start
/// finds the volume on its node.
pub(super) async fn await_csi_records(context: &Context, namespace: &str, volume: &str) {
    let (namespace, _) = lookup::qualify(namespace, volume);
    let is_selected = |other: &Name| lookup::is_within(other, namespace);
    for _ in 0..RECORD_POLLS_MAX {
        if !csi_backups::is_outdated(&context.raft.state(), context.env.now(), &is_selected) {
            return;
        }
        tokio::time::sleep(RECORD_POLL_INTERVAL).await;
    }
}

/// Serves `Cluster.BackUpVolume`. `limiter` has one permit for each volume.
pub async fn back_up(
    context: &Arc<Context>,
    limiter: &KeyedLimiter,
    request: &api::VolumeBackupRequest,
) -> Result<api::VolumeBackupReply, ApiError> {
    await_csi_records(context, &request.namespace, &request.volume).await;
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume)?;
    volume_backups::policy(&state, record)?;
    let phase = state.move_of(&record.key).map(|volume_move| volume_move.phase);
    if phase.is_some_and(|phase| !phase.has_outcome() && phase != MovePhase::Copying) {
        let error = ApiError::conflict(record.describe(), "is being moved or replaced");
        return Err(error.hint("try again when `gantry volume ls` shows it as bound"));
    }
    let context = context.clone();
    let key = record.key.clone();
    let object = record.describe();
    drop(state);
    let options = BackupOptions {
        due_at: None,
        new_volume: request.new_volume,
        new_repository: request.new_repository,
        verify: request.verify,
    };
    let volume = key.clone();
    let backup = async move { volume_backups::back_up(&context, &key, options).await };
    let task = start_in_turn(limiter, &volume, backup).await?;
    let interrupted = |_| ApiError::unavailable(object, "the server stopped waiting for the backup");
    let reply = task.await.map_err(interrupted)??;
    Ok(api::VolumeBackupReply {
        snapshot: reply.snapshot,
        warnings: reply.warnings,
        verification: reply.verification,
    })
}

/// Starts a backup after the volume's earlier ones. It continues if the caller disconnects, so that its outcome is recorded, and keeps
/// the turn and its part of the caller's share until it ends.
async fn start_in_turn<T: Send + 'static>(
    limiter: &KeyedLimiter,
    volume: &str,
    backup: impl Future<Output = T> + Send + 'static,
) -> Result<JoinHandle<T>, ApiError> {
    let turn = limiter.acquire(volume).await;
    let memory = Call::current_share().reserve(BACKUP_BYTES)?;
    Ok(task::spawn(async move {
        let _held = (turn, memory);
        backup.await
    }))
}

/// Serves `Cluster.CancelVolumeBackup`.
pub async fn cancel(context: &Context, request: &api::VolumeBackupRequest) -> Result<api::Empty, ApiError> {
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume)?;
    let node = volume_backups::ready_node(&state, record.node)?.clone();
    let name = record.name.clone();
    drop(state);
    volume_backups::cancel(context, &node, name).await?;
    Ok(api::Empty {})
}

/// Serves `Cluster.ListVolumeSnapshots`.
pub async fn list(context: &Context, request: &api::VolumeBackupRequest) -> Result<api::VolumeSnapshots, ApiError> {
    await_csi_records(context, &request.namespace, &request.volume).await;
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume);
    let has_policy = record
        .as_ref()
        .is_ok_and(|record| state.backup_policy(record).is_some());
    let is_ambiguous = record.as_ref().is_err_and(|error| error.code != ErrorCode::NotFound);
    let former = former_series(&state, &request.namespace, &request.volume).filter(|_| !has_policy && !is_ambiguous);
    let (node, repository) = match former {
        Some(series) => (
            former_reader(&state, series)?.clone(),
            volume_backups::repository_of(&state, series)?,
        ),
        None => reader(&state, record?)?,
    };
    drop(state);
    let snapshots = volume_backups::list(context, &node, repository).await?;
    Ok(api::VolumeSnapshots { snapshots })
}

/// Returns the series of a volume's policy, or else the one that [`list`] shows for its name.
pub(super) fn find_series(state: &State, namespace: &str, name: &str) -> Result<BackupSeries, ApiError> {
    let record = match find_volume(state, namespace, name) {
        Err(ambiguous) if ambiguous.code != ErrorCode::NotFound => return Err(ambiguous),
        record => record,
    };
    let current = record.and_then(|record| volume_backups::series(state, record));
    current.or_else(|error| former_series(state, namespace, name).cloned().ok_or(error))
}

/// Returns where the snapshots of a volume with this name were last, even if it has been deleted.
fn former_series<'a>(state: &'a State, namespace: &str, name: &str) -> Option<&'a BackupSeries> {
    let (namespace, name) = lookup::qualify(namespace, name);
    let full_name = format!("{namespace}_{name}");
    state.find_backup_series(|series: &BackupSeries| {
        lookup::is_within(&series.namespace, namespace) && (series.volume == name || series.volume == full_name)
    })
}

/// Returns the node that lists the snapshots of a former volume, and so gets their credentials: the one that had the volume, unless the
/// namespace has lost it.
fn former_reader<'a>(state: &'a State, series: &BackupSeries) -> Result<&'a Node, ApiError> {
    let tenant = Tenant::of(state, &series.namespace);
    if state.node(series.node).is_none_or(|node| tenant.may_use(node)) {
        return volume_backups::ready_node(state, series.node);
    }
    default_builder(state, tenant).ok_or_else(|| tenant.no_ready_node("to list snapshots on"))
}

/// Returns a node that can list the snapshots of a volume, and their repository.
fn reader(state: &State, record: &VolumeRecord) -> Result<(Node, VolumeRepository), ApiError> {
    let repository = volume_backups::repository(state, record)?;
    // Only a node that may run the replicas gets their credentials.
    let group = MoveGroup::to_replace(state, record).ok();
    let is_eligible = |node: &&Node| {
        group
            .as_ref()
            .is_some_and(|candidate| candidate.check_eligible(state, node).is_ok())
    };
    let any = |error| {
        let mut ready = state.nodes().filter(|node| state.is_ready(node.id));
        ready.find(is_eligible).ok_or(error)
    };
    let node = volume_backups::ready_node(state, record.node).or_else(any)?;
    Ok((node.clone(), repository))
}

/// Serves `Cluster.RestoreVolume`.
pub async fn restore(
    context: &Context,
    request: &api::RestoreVolumeRequest,
) -> Result<api::RestoreVolumeReply, ApiError> {
    await_csi_records(context, &request.namespace, &request.volume).await;
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume).map_err(|error| {
        let has_snapshots = former_series(&state, &request.namespace, &request.volume).is_some();
        match error.code == ErrorCode::NotFound && has_snapshots {
            true => error.hint("its snapshots remain: apply the manifest to create the volume, and restore it then"),
            false => error,
        }
    })?;
    let target = (!request.node.is_empty()).then(|| lookup::node(&state, &request.node));
    let restore = RestoreRequest {
        key: record.key.clone(),
        target: target.transpose()?.map(|node| node.id),
        is_forced: request.force,
    };
    let plan = admission::plan_restore(&state, &restore)?;
    let volumes = restored_volumes(&state, &plan, &request.snapshot)?;
    let node = volume_backups::ready_node(&state, plan.target)?.clone();
    let object = record.describe();
    drop(state);

    let id = MoveId(context.env.random_u64());
    let prepared = volume_backups::prepare_restore(context, &node, id, volumes).await;
    let snapshots =
        prepared.map_err(
            |error| match error.code == ErrorCode::NotFound && !request.snapshot.is_empty() {
                true => error.hint("for a snapshot of another volume, add `--from NAMESPACE/VOLUME`"),
                false => error,
            },
        )?;
    let oldest = snapshots.iter().map(|snapshot| Timestamp(snapshot.taken_at_ms)).min();
    let oldest = oldest.ok_or_else(|| ApiError::internal(&object, "the node selected no snapshot"))?;
    let decide = |state: &State| {
        if !is_same(&plan, &admission::plan_restore(state, &restore)?) {
            let error = ApiError::conflict(&object, "changed while its snapshot was looked up");
            return Err(error.hint("try again"));
        }
        admission::restore(state, context.env.now(), id, &restore, oldest).map(|(_, decision)| decision)
    };
    context.commit(decide).await?;
    Ok(api::RestoreVolumeReply {
        started: Some(volume_moves::get(context, id).await?),
        snapshots,
    })
}

/// `snapshot` applies to the requested volume only.
fn restored_volumes(state: &State, plan: &RestorePlan, snapshot: &str) -> Result<Vec<RestoredVolume>, ApiError> {
    let first = if snapshot.is_empty() { LATEST } else { snapshot };
    let selectors = std::iter::once(first).chain(std::iter::repeat(LATEST));
    let volumes = plan.volumes.iter().zip(selectors).map(|(record, selector)| {
        Ok(RestoredVolume {
            repository: Some(volume_backups::repository(state, record)?),
            snapshot: selector.to_string(),
        })
    });
    volumes.collect()
}

/// Returns whether a node that was prepared for one plan can carry out the other.
fn is_same(first: &RestorePlan, other: &RestorePlan) -> bool {
    let [one_volumes, other_volumes] =
        [first, other].map(|plan| plan.volumes.iter().map(|record| (&record.key, record.node)));
    first.target == other.target && one_volumes.eq(other_volumes)
}

/// Serves `Cluster.PromoteVolume`.
pub async fn promote(context: &Context, request: &api::PromoteVolumeRequest) -> Result<api::VolumeMoveReply, ApiError> {
    let id = MoveId(context.env.random_u64());
    let decide = |state: &State| {
        let record = find_volume(state, &request.namespace, &request.volume)?;
        admission::promote(state, context.env.now(), id, &record.key, request.force)
    };
    volume_moves::get(context, context.commit_returning(decide).await?).await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn cancelled_calls_leave_one_backup_per_volume() {
        let limiter = KeyedLimiter::per_key(1);
        let is_started = |volume: &str| {
            let starting = start_in_turn(&limiter, volume, std::future::pending::<()>());
            starting.now_or_never().is_some()
        };
        assert_eq!((0..100).filter(|_| is_started("stalled")).count(), 1);
        assert!(is_started("other"));
    }
}
