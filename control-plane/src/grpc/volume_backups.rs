//! Backs volumes up, lists and restores their snapshots, and promotes standby copies. `gantry_leader::admission::volume_moves` decides
//! whether a restore or a promotion is allowed.

use std::sync::Arc;

use gantry_leader::admission::volume_moves::{self as admission, RestorePlan, RestoreRequest};
use gantry_model::object::Node;
use gantry_model::volume_move::MovePhase;
use gantry_model::{ApiError, ErrorCode, MoveId, Timestamp};
use gantry_proto::api;
use gantry_proto::internal::RestoredVolume;
use gantry_reconcile::moves::MoveGroup;
use gantry_rpc::task;
use gantry_state::State;

use super::volume_moves::{self, find_volume};
use crate::context::Context;
use crate::{find, volume_backups};

/// Selects the newest snapshot.
const LATEST: &str = "latest";

/// Serves `Cluster.BackUpVolume`.
pub async fn back_up(
    context: &Arc<Context>,
    request: &api::VolumeBackupRequest,
) -> Result<api::VolumeBackupReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume)?;
    volume_backups::policy(&state, record)?;
    let phase = state.move_of(&record.key).map(|one| one.phase);
    if phase.is_some_and(|phase| !phase.has_outcome() && phase != MovePhase::Copying) {
        let problem = ApiError::new(ErrorCode::Conflict, record.describe(), "is being moved or replaced");
        return Err(problem.hint("try again when `gantry volume ls` shows it as bound"));
    }
    let (context, key, object) = (context.clone(), record.key.clone(), record.describe());
    drop(state);
    // The outcome is recorded even if the caller disconnects.
    let task = task::spawn(async move { volume_backups::back_up(&context, &key, None).await });
    let interrupted = |_| {
        ApiError::new(
            ErrorCode::Unavailable,
            object,
            "the server stopped waiting for the backup",
        )
    };
    let reply = task.await.map_err(interrupted)??;
    Ok(api::VolumeBackupReply {
        snapshot: reply.snapshot,
        warnings: reply.warnings,
    })
}

/// Serves `Cluster.ListVolumeSnapshots`.
pub async fn list(context: &Context, request: &api::VolumeBackupRequest) -> Result<api::VolumeSnapshots, ApiError> {
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume)?;
    let repository = volume_backups::repository(&state, record)?;
    // Only a node that may run the replicas gets their credentials.
    let group = MoveGroup::to_replace(&state, record).ok();
    let is_eligible = |node: &&Node| {
        group
            .as_ref()
            .is_some_and(|one| one.check_eligible(&state, node).is_ok())
    };
    let any = |problem| {
        state
            .nodes()
            .filter(|node| state.is_ready(node.id))
            .find(is_eligible)
            .ok_or(problem)
    };
    let node = volume_backups::ready_node(&state, record.node).or_else(any)?.clone();
    drop(state);
    let snapshots = volume_backups::list(context, &node, repository).await?;
    Ok(api::VolumeSnapshots { snapshots })
}

/// Serves `Cluster.RestoreVolume`.
pub async fn restore(
    context: &Context,
    request: &api::RestoreVolumeRequest,
) -> Result<api::RestoreVolumeReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let record = find_volume(&state, &request.namespace, &request.volume)?;
    let target = (!request.node.is_empty()).then(|| find::node(&state, &request.node));
    let restore = RestoreRequest {
        key: record.key.clone(),
        target: target.transpose()?.map(|node| node.id),
        is_forced: request.force,
    };
    let plan = admission::plan_restore(&state, &restore)?;
    let volumes = restored_volumes(&state, &plan, &request.snapshot)?;
    let (node, object) = (
        volume_backups::ready_node(&state, plan.target)?.clone(),
        record.describe(),
    );
    drop(state);

    let id = MoveId(context.env.random_u64());
    let snapshots = volume_backups::prepare_restore(context, &node, id, volumes).await?;
    let oldest = snapshots.iter().map(|snapshot| Timestamp(snapshot.taken_at_ms)).min();
    let oldest = oldest.ok_or_else(|| ApiError::new(ErrorCode::Internal, &object, "the node selected no snapshot"))?;
    let decide = |state: &State| {
        if !is_same(&plan, &admission::plan_restore(state, &restore)?) {
            let problem = ApiError::new(ErrorCode::Conflict, &object, "changed while its snapshot was looked up");
            return Err(problem.hint("try again"));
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
fn is_same(one: &RestorePlan, other: &RestorePlan) -> bool {
    let [one_volumes, other_volumes] =
        [one, other].map(|plan| plan.volumes.iter().map(|record| (&record.key, record.node)));
    one.target == other.target && one_volumes.eq(other_volumes)
}

/// Serves `Cluster.PromoteVolume`.
pub async fn promote(context: &Context, request: &api::PromoteVolumeRequest) -> Result<api::VolumeMoveReply, ApiError> {
    let mut id = MoveId(context.env.random_u64());
    let decide = |state: &State| {
        let record = find_volume(state, &request.namespace, &request.volume)?;
        let (promoted, decision) = admission::promote(state, context.env.now(), id, &record.key, request.force)?;
        id = promoted;
        Ok(decision)
    };
    context.commit(decide).await?;
    volume_moves::get(context, id).await
}
