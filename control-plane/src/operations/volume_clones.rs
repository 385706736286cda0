//! Replaces a volume with the current data or a snapshot of another. `gantry_leader::admission::volume_clones` decides whether the
//! volumes allow that, and this module whether the caller may.
//!
//! **Invariant:** a clone gives its caller no data that `exec` would not, and replaces none that an update of a service could not.
//!
//! # Example
//!
//! alice clones `shop/data` into `staging/data`. The access layer has checked `create replicas/exec` in `shop` and `update services` in
//! `staging`. If a service of `reports` also mounts the source, she needs `create replicas/exec` there too. The entry that starts the
//! clone has an audit record for `staging`, and one for `shop`, whose admins may not read the former.

use gantry_auth::Scope;
use gantry_auth::resource::{REPLICAS_EXEC, SERVICES};
use gantry_auth::verb::{CREATE, UPDATE};
use gantry_leader::admission::volume_clones::{self as admission, CloneRequest};
use gantry_model::audit::AuditRecord;
use gantry_model::object::BackupSeries;
use gantry_model::volume_move::CloneSource;
use gantry_model::{ApiError, MoveId, NodeId, Timestamp};
use gantry_proto::api;
use gantry_proto::internal::{RestoredVolume, VolumeRepository};
use gantry_state::{Op, State};

use super::volume_backups::{await_csi_records, find_series};
use super::volume_moves::{self, find_volume};
use crate::agents::volume_backups;
use crate::context::Context;
use crate::context::current_call::Call;

/// A clone that the caller may start.
#[derive(PartialEq)]
struct Plan {
    request: CloneRequest,
    /// The node that writes the clone.
    node: NodeId,
    /// Set if it reads a snapshot.
    series: Option<BackupSeries>,
}

/// Serves `Cluster.CloneVolume`.
pub async fn start(context: &Context, request: &api::CloneVolumeRequest) -> Result<api::RestoreVolumeReply, ApiError> {
    let call = Call::required()?;
    await_csi_records(context, &request.source_namespace, &request.source_volume).await;
    let state = context.raft.linearizable().await?;
    let plan = Plan::new(&state, &call, request)?;
    let node = volume_backups::ready_node(&state, plan.node)?.clone();
    let repository = plan
        .series
        .as_ref()
        .map(|series| volume_backups::repository_of(&state, series));
    drop(state);

    let id = MoveId(context.env.random_u64());
    let mut snapshots = Vec::new();
    if let Some(repository) = repository.transpose()? {
        let volume = RestoredVolume {
            repository: Some(VolumeRepository {
                is_for_clone: true,
                ..repository
            }),
            snapshot: request.snapshot.clone(),
        };
        snapshots = volume_backups::prepare_restore(context, &node, id, vec![volume]).await?;
    }
    let taken_at = snapshots.first().map(|snapshot| Timestamp(snapshot.taken_at_ms));
    let decide = |state: &State| {
        if Plan::new(state, &call, request)? != plan {
            let object = format!("volume {}", request.volume);
            return Err(ApiError::conflict(object, "changed during the request, or its source did").hint("try again"));
        }
        let mut decision = admission::start(state, context.env.now(), id, &plan.request, taken_at)?;
        decision.transaction.ops.extend(audit_read(&call, &plan.request.source));
        Ok(decision)
    };
    context.commit(decide).await?;
    Ok(api::RestoreVolumeReply {
        started: Some(volume_moves::get(context, id).await?),
        snapshots,
    })
}

impl Plan {
    fn new(state: &State, call: &Call, request: &api::CloneVolumeRequest) -> Result<Self, ApiError> {
        let target = find_volume(state, &request.namespace, &request.volume)?;
        require_for_users(state, call, &target.key, UPDATE, SERVICES)?;
        let (source, series) = find_source(state, call, request)?;
        let key = target.key.clone();
        let request = CloneRequest { key, source };
        let node = admission::check(state, &request)?;
        Ok(Self { request, node, series })
    }
}

/// Returns what the clone reads, with its series if that is a snapshot.
fn find_source(
    state: &State,
    call: &Call,
    request: &api::CloneVolumeRequest,
) -> Result<(CloneSource, Option<BackupSeries>), ApiError> {
    if request.snapshot.is_empty() {
        let volume = find_volume(state, &request.source_namespace, &request.source_volume)?;
        require_for_users(state, call, &volume.key, CREATE, REPLICAS_EXEC)?;
        return Ok((admission::current_data(state, volume)?, None));
    }
    let series = find_series(state, &request.source_namespace, &request.source_volume)?;
    require_for_users(state, call, &series.volume, CREATE, REPLICAS_EXEC)?;
    if !call.may(state, CREATE, REPLICAS_EXEC, Scope::of(series.namespace.as_str())) {
        let reason = "permission denied: its backups belong to another namespace";
        return Err(ApiError::denied(format!("volume {}", series.volume), reason).hint("ask a cluster admin"));
    }
    let source = CloneSource {
        namespace: series.namespace.clone(),
        volume: series.volume.clone(),
        node: None,
    };
    Ok((source, Some(series)))
}

/// Checks a permission in each namespace that mounts the volume with this key. If none does, only a cluster-wide one counts, because the
/// volume's last user may have had it on loan from an admin.
fn require_for_users(state: &State, call: &Call, key: &str, verb: &str, resource: &str) -> Result<(), ApiError> {
    let users = state
        .volume(key)
        .map(|volume| state.users_of(volume))
        .unwrap_or_default();
    let may = |scope| call.may(state, verb, resource, scope);
    let reason = if users.is_empty() && !may(Scope::Cluster) {
        format!("permission denied: no service mounts it, so this needs `{verb} {resource}` in the whole cluster")
    } else if !users.iter().all(|user| may(Scope::of(user.namespace.as_str()))) {
        format!("permission denied: this needs `{verb} {resource}` in every namespace that mounts it")
    } else {
        return Ok(());
    };
    Err(ApiError::denied(format!("volume {key}"), reason).hint("ask a cluster admin"))
}

/// Returns the audit record for the source's namespace.
fn audit_read(call: &Call, source: &CloneSource) -> Option<Op> {
    let record = AuditRecord {
        verb: CREATE.to_string(),
        resource: REPLICAS_EXEC.to_string(),
        namespace: source.namespace.to_string(),
        name: source.volume.clone(),
        ..call.audit.clone()?
    };
    Some(Op::Audit(Box::new(record.bounded())))
}
