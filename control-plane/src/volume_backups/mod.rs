//! Calls agents to back volumes up and to find their snapshots, and describes how well a volume is protected.
//!
//! **Invariant:** a backup has no deadline. The keep-alive of its connection ends the call to a dead or hung agent.
//! Out of scope: when a backup is due (`gantry_leader::backups`).

mod credentials;

use std::error::Error;
use std::time::Duration;

use gantry_leader::admission::Decision;
use gantry_leader::backups;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::spec::{BackupPolicy, DataKind};
use gantry_model::{ApiError, ErrorCode, MoveId, Name, NodeId, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{VolumeProtection, VolumeSnapshot};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_proto::internal::{
    BackUpVolumeReply, BackUpVolumeRequest, PrepareRestoreRequest, RestoredVolume, SnapshotList, VolumeRepository,
};
use gantry_rpc::status::to_error;
use gantry_rpc::{Remote, WithLimits};
use gantry_state::{EVENT_WARNING, NewEvent, Op, State, Transaction};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::context::Context;
use crate::node_volumes;

/// Time for opening a repository and reading its snapshot files.
const LIST_TIMEOUT: Duration = Duration::from_secs(300);

/// How often a backup is joined again after its connection broke. Connections are replaced when they or their certificates age.
const RECONNECTS_MAX: u32 = 3;

/// Delay before each of these attempts.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of an agent's warnings that become events.
const WARNINGS_MAX: usize = 4;

/// Returns the backup policy of a volume, and the namespace of its secret.
pub fn policy<'a>(state: &'a State, record: &'a VolumeRecord) -> Result<(&'a Name, &'a BackupPolicy), ApiError> {
    state.backup_policy(record).ok_or_else(|| {
        ApiError::new(ErrorCode::Invalid, record.describe(), "has no backup policy")
            .hint("set x-gantry.backup on the volume, and apply the manifest")
    })
}

/// Returns where a volume's backups are, with the credentials.
pub fn repository(state: &State, record: &VolumeRecord) -> Result<VolumeRepository, ApiError> {
    let (namespace, policy) = policy(state, record)?;
    let problem = |code, reason: String| {
        ApiError::new(code, format!("secret {namespace}/{}", policy.secret), reason).hint(
            "backups need RESTIC_PASSWORD and, for S3, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, as its keys or as KEY='value' lines",
        )
    };
    let secret = state.data_named(DataKind::Secret, namespace, &policy.secret);
    let secret = secret.ok_or_else(|| problem(ErrorCode::NotFound, "not found".to_string()))?;
    let credentials = credentials::read(&secret.data, policy.directory().is_none());
    Ok(VolumeRepository {
        volume: record.name.clone(),
        location: policy.to.clone(),
        credentials: Some(credentials.map_err(|error| problem(ErrorCode::Invalid, error.to_string()))?),
    })
}

/// Backs a volume up and records the outcome. With `due_at`, a backup that has started since then is joined instead.
pub async fn back_up(context: &Context, key: &str, due_at: Option<Timestamp>) -> Result<BackUpVolumeReply, ApiError> {
    // A deposed leader must not send outdated credentials or apply an outdated retention.
    let state = context.raft.linearizable().await?;
    let missing = || ApiError::new(ErrorCode::NotFound, format!("volume {key}"), "not found");
    let call = backup_call(&state, state.volume(key).ok_or_else(missing)?, due_at);
    drop(state);
    let mut result = match call {
        Ok((node, request)) => until_saved(context, &node, request).await,
        Err(problem) => Err(problem),
    };
    let decide = |state: &State| {
        Ok(Decision {
            transaction: outcome(state, context.env.now(), key, &result),
            changes: Vec::new(),
        })
    };
    if let Err(problem) = context.commit_unchecked(decide).await {
        tracing::warn!(%problem, volume = key, "failed to record the outcome of a backup");
        if let Ok(reply) = &mut result {
            reply
                .warnings
                .push(format!("the time of the backup was not recorded: {problem}"));
        }
    }
    result
}

fn backup_call(
    state: &State,
    record: &VolumeRecord,
    due_at: Option<Timestamp>,
) -> Result<(Node, BackUpVolumeRequest), ApiError> {
    let (namespace, policy) = policy(state, record)?;
    let mut users = state.volume_policies(record);
    users.retain(|(service, own)| service.namespace == *namespace && own.backup.as_ref() == Some(policy));
    let request = BackUpVolumeRequest {
        repository: Some(repository(state, record)?),
        keep: Some(policy.keep.to_proto()),
        before: policy.before.clone(),
        after: policy.after.clone(),
        services: users.iter().map(|(service, _)| service.id.0).collect(),
        due_at_ms: due_at.map(|at| at.0),
    };
    Ok((ready_node(state, record.node)?.clone(), request))
}

async fn until_saved(
    context: &Context,
    node: &Node,
    mut request: BackUpVolumeRequest,
) -> Result<BackUpVolumeReply, ApiError> {
    let (started_at, mut reconnects) = (context.env.now(), 0);
    loop {
        let status = match agent(context, node).back_up_volume(request.clone()).await {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        // Only the status of a broken connection has a source.
        if status.source().is_none() || reconnects == RECONNECTS_MAX {
            return Err(to_error(&status, &format!("node {}", node.name)));
        }
        reconnects += 1;
        request.due_at_ms.get_or_insert(started_at.0);
        tokio::time::sleep(RECONNECT_DELAY).await;
        ready_node(&context.raft.state(), node.id)?;
    }
}

/// Returns the writes for the result of a backup: its status, its event, and an event for each warning.
fn outcome(state: &State, now: Timestamp, key: &str, result: &Result<BackUpVolumeReply, ApiError>) -> Transaction {
    let taken_at = match result.as_ref().map(|reply| &reply.snapshot) {
        Ok(Some(snapshot)) => Ok(Timestamp(snapshot.taken_at_ms)),
        Ok(None) => Err("the node reported no snapshot".to_string()),
        Err(problem) => Err(problem.to_string()),
    };
    let mut transaction =
        backups::record(state, now, key, taken_at).unwrap_or_else(|| Transaction::new(now, Vec::new()));
    if let (Ok(reply), Some(record)) = (result, state.volume(key)) {
        for warning in reply.warnings.iter().take(WARNINGS_MAX) {
            let warning = truncate(warning, MESSAGE_BYTES_MAX);
            let object = format!("volume {}/{}", record.user.namespace, record.name);
            transaction
                .ops
                .push(Op::Record(NewEvent::new(object, EVENT_WARNING, warning)));
        }
    }
    transaction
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
    Ok(node_volumes::call(node, LIST_TIMEOUT, reply).await?.snapshots)
}

/// Returns a node, unless it is down or was removed.
pub fn ready_node(state: &State, id: NodeId) -> Result<&Node, ApiError> {
    let problem = |name: &str, reason| ApiError::new(ErrorCode::Conflict, format!("node {name}"), reason);
    match state.node(id) {
        Some(node) if state.is_ready(id) => Ok(node),
        Some(node) => Err(problem(&node.name, "is down")),
        None => Err(problem(&id.to_string(), "was removed")),
    }
}

fn agent(context: &Context, node: &Node) -> NodeAgentClient<Channel> {
    NodeAgentClient::new(context.channels.channel(&node.address, Remote::Agent(node.id))).with_limits()
}

/// Describes the backups and the standby copy of a volume, if it has a policy for either.
pub fn protection(state: &State, record: &VolumeRecord) -> Option<VolumeProtection> {
    let (has_backup_policy, policy) = (state.backup_policy(record).is_some(), state.standby_policy(record));
    if record.deleted_at.is_some() || (!has_backup_policy && policy.is_none()) {
        return None;
    }
    let status = record.backup.as_deref().filter(|_| has_backup_policy);
    let standby = state.standby_of(&record.key);
    let node = standby.and_then(|standby| state.node(standby.transfer.target));
    Some(VolumeProtection {
        has_backup_policy,
        has_standby_policy: policy.is_some(),
        backed_up_at_ms: status.and_then(|status| status.succeeded_at).map(|at| at.0),
        backup_failed_at_ms: status.and_then(|status| status.failed_at).map(|at| at.0),
        is_backup_overdue: status.is_some_and(|status| status.is_overdue),
        standby_node: node.map(|node| node.name.clone()).unwrap_or_default(),
        standby_taken_at_ms: standby
            .and_then(|standby| state.standby_taken_at(standby))
            .map(|at| at.0),
        standby_every_ms: policy.map_or(0, |policy| policy.every.0),
    })
}

/// Returns the volumes that have a backup policy or a standby policy, those with problems first.
pub fn protected(state: &State, now: Timestamp) -> Vec<(&VolumeRecord, VolumeProtection)> {
    let records = state.volumes("");
    let mut all: Vec<_> = records
        .filter_map(|record| Some((record, protection(state, record)?)))
        .collect();
    all.sort_by_cached_key(|(_, protection)| gantry_doctor::VolumeProblem::of(protection, now).next().is_none());
    all
}
