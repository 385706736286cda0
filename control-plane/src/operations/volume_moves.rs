//! Starts, cancels, shows and previews moves of volumes. `gantry_leader::admission::volume_moves` decides whether one is allowed.

use std::collections::BTreeSet;

use gantry_leader::admission::Decision;
use gantry_leader::admission::volume_adoption::{self, AdoptRequest};
use gantry_leader::admission::volume_moves::{self, MoveRequest};
use gantry_model::object::VolumeRecord;
use gantry_model::spec::{LocalKind, MountKind};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{ApiError, ByteSize, MoveId, NodeId};
use gantry_proto::{Convert, api};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::volume_moves::{MoveGroup, describe, users_blocker, volumes_to_drain};
use gantry_state::{State, Transaction};

use super::explain::node_name;
use crate::context::Context;
use crate::context::lookup;

/// Maximum number of candidates in the error for an ambiguous name.
const CANDIDATES_MAX: usize = 10;

/// Serves `Cluster.MoveVolume`.
pub async fn start(context: &Context, request: &api::MoveVolumeRequest) -> Result<api::VolumeMoveReply, ApiError> {
    if request.rate_limit_bytes == Some(0) {
        let error = ApiError::invalid("rate limit", "must not be 0");
        return Err(error.hint("omit it to copy without a limit"));
    }
    let fresh = MoveId(context.env.random_u64());
    let decide = |state: &State| {
        let request = MoveRequest {
            key: find_volume(state, &request.namespace, &request.volume)?.key.clone(),
            target: lookup::node(state, &request.node)?.id,
            rate_limit: request.rate_limit_bytes.map(ByteSize),
        };
        volume_moves::start(state, context.env.now(), fresh, &request)
    };
    get(context, context.commit_returning(decide).await?).await
}

/// Serves `Cluster.CancelVolumeMove`.
pub async fn cancel(
    context: &Context,
    request: &api::CancelVolumeMoveRequest,
) -> Result<api::VolumeMoveReply, ApiError> {
    let decide = |state: &State| {
        let record = find_volume(state, &request.namespace, &request.volume)?;
        let unfinished = state
            .move_of(&record.key)
            .filter(|volume_move| !volume_move.phase.has_outcome());
        let idle = || ApiError::conflict(record.describe(), "is not moving");
        let id = unfinished.ok_or_else(idle)?.id();
        Ok((id, volume_moves::cancel(state, context.env.now(), id)?))
    };
    get(context, context.commit_returning(decide).await?).await
}

/// Serves `Cluster.AdoptVolume`.
pub async fn adopt(context: &Context, request: &api::AdoptVolumeRequest) -> Result<api::AdoptVolumeReply, ApiError> {
    let is_choice = !request.node.is_empty() || !request.copy.is_empty();
    if is_choice && request.empty {
        return Err(ApiError::invalid("empty", "cannot be combined with a node or a copy"));
    }
    let id = MoveId(context.env.random_u64());
    let mut reply = api::AdoptVolumeReply::default();
    let mut emptied = None;
    let decide = |state: &State| {
        let unconfirmed = find_unconfirmed(state, &request.namespace, &request.volume);
        let record = match &unconfirmed {
            Some(record) => record,
            None => find_volume(state, &request.namespace, &request.volume)
                .or_else(|error| find_successor(state, &request.namespace, &request.volume).ok_or(error))?,
        };
        let now = context.env.now();
        let summary = |located: &Located<'_>| api::CopySummary {
            name: located.name.to_string(),
            node: located.node.name.clone(),
            copy: Some(located.copy.to_proto()),
            used_at_ms: located.used_at().0,
            size_bytes: located.size().map(|size| size.0),
            is_bound: unconfirmed.is_none() && located.is_bound(record),
            is_unreachable: !state.is_ready(located.node.id),
        };
        reply.copies = copies::of(state, record).iter().map(summary).collect();
        reply.dispute = copies::dispute_and_copies(state, record).unwrap_or_default().0;
        reply.is_confirmed = unconfirmed.is_some() && (is_choice || request.empty);
        if reply.is_confirmed {
            if request.node.is_empty() || !request.copy.is_empty() {
                let reason = "no replica has created it, so only the volume on a node can be chosen";
                return Err(ApiError::invalid(record.describe(), reason)
                    .hint("pass only --node; to start empty, delete the volume with `gantry volume rm`"));
            }
            return volume_adoption::confirm(state, now, record, lookup::node(state, &request.node)?);
        }
        if request.empty {
            emptied = state.node(record.node).cloned().zip(Some(record.clone()));
            return volume_adoption::start_empty(state, now, &record.key);
        }
        if !is_choice {
            if unconfirmed.is_none() {
                volume_adoption::find_local(state, &record.key)?;
            }
            return Ok(Decision::from(Transaction::new(now, Vec::new())));
        }
        let node = (!request.node.is_empty()).then(|| lookup::node(state, &request.node));
        let choice = AdoptRequest {
            key: record.key.clone(),
            node: node.transpose()?.map(|node| node.id),
            copy: Some(request.copy.clone()).filter(|copy| !copy.is_empty()),
            is_forced: request.force,
        };
        volume_adoption::adopt(state, now, id, &choice)
    };
    context.commit(decide).await?;
    if let Some((node, record)) = emptied {
        crate::agents::node_volumes::give_up_missing(context, &node, &record).await?;
    }
    if is_choice && !reply.is_confirmed {
        reply.started = Some(get(context, id).await?);
        let state = context.raft.state();
        let following = state
            .volume_move(id)
            .and_then(|adoption| volume_adoption::following_move(&state, adoption));
        reply.following_move = following.unwrap_or_default();
    }
    Ok(reply)
}

/// Finds the anonymous volumes that have taken the place of this one, whose service was deleted and created again.
fn find_successor<'a>(state: &'a State, namespace: &str, name: &str) -> Option<&'a VolumeRecord> {
    let (namespace, name) = lookup::qualify(namespace, name);
    let user = &state.nodes().find_map(|node| node.facts.copies.get(name))?.user;
    state.volumes("").find(|record| {
        record.kind == LocalKind::Anonymous
            && record.deleted_at.is_none()
            && lookup::is_within(&record.user.namespace, namespace)
            && record.user.to_string() == *user
            && copies::of(state, record).iter().any(|located| located.name == name)
    })
}

/// Finds a volume, by its name on the nodes, whose replica waits for an operator to confirm its node.
fn find_unconfirmed(state: &State, namespace: &str, name: &str) -> Option<VolumeRecord> {
    let (namespace, name) = lookup::qualify(namespace, name);
    for service in lookup::services_within(state, namespace) {
        for replica in state.replicas_of(service.id) {
            let is_pending = replica.node.is_none() && replica.is_active();
            let Some(spec) = state.effective_spec(replica).filter(|_| is_pending) else {
                continue;
            };
            let records = gantry_reconcile::unconfirmed_volumes(state, service, &spec, replica.slot);
            if let Some(record) = records.into_iter().find(|record| record.name == name) {
                return Some(record);
            }
        }
    }
    None
}

/// Returns the progress of any move.
pub async fn get(context: &Context, id: MoveId) -> Result<api::VolumeMoveReply, ApiError> {
    get_within(context, id, "").await
}

/// Serves `Cluster.GetVolumeMove`. With a namespace it finds only clones into that, since other moves can span namespaces.
pub async fn get_within(context: &Context, id: MoveId, namespace: &str) -> Result<api::VolumeMoveReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let missing = || {
        ApiError::not_found(format!("volume move {id}"), "not found")
            .hint("a move is kept for an hour after its end; see `gantry events`")
    };
    let found = state.volume_move(id).filter(|record| {
        namespace.is_empty() || (record.transfer.clone_of.is_some() && record.namespace.as_str() == namespace)
    });
    Ok(reply(&state, found.ok_or_else(missing)?))
}

fn reply(state: &State, volume_move: &VolumeMove) -> api::VolumeMoveReply {
    let (copied, total) = state.move_progress(volume_move);
    let mut message: api::VolumeMove = volume_move.to_proto();
    message.taken_at_ms = volume_move
        .taken_at
        .or_else(|| state.standby_taken_at(volume_move))
        .map(|at| at.0);
    api::VolumeMoveReply {
        volume_move: Some(message),
        source: node_name(state, volume_move.transfer.source),
        target: node_name(state, volume_move.transfer.target),
        copied_bytes: copied.0,
        total_bytes: total.0,
        description: describe(state, volume_move),
    }
}

/// Returns what a drain of the nodes would do with their data, and the keys of the records that would move.
pub fn preview(state: &State, nodes: &[NodeId]) -> (Vec<api::PlannedVolumeMove>, BTreeSet<String>) {
    let mut planned = Vec::new();
    let mut seen = BTreeSet::new();
    let mut moved = BTreeSet::new();
    for record in nodes.iter().flat_map(|node| volumes_to_drain(state, *node)) {
        if !seen.insert(record.key.clone()) {
            continue;
        }
        let mut entry = staying(state, record);
        let target = MoveGroup::of(state, record).and_then(|group| {
            let records = group.keys.iter().filter_map(|key| state.volume(key));
            entry.volumes = records.map(unique_name).collect();
            entry.size_bytes = group.size(state).0;
            seen.extend(group.keys.iter().cloned());
            let target = group.choose_target(state)?;
            moved.extend(group.keys.iter().cloned());
            entry.reason = users_blocker(state, record.node, &group.keys).unwrap_or_default();
            Ok(target)
        });
        match target {
            Ok(target) => entry.target = node_name(state, target),
            Err(error) => entry.reason = error.to_string(),
        }
        planned.push(entry);
    }
    (planned, moved)
}

/// Returns the entry of a plan for a volume that has no target.
pub fn staying(state: &State, record: &VolumeRecord) -> api::PlannedVolumeMove {
    api::PlannedVolumeMove {
        volumes: vec![unique_name(record)],
        source: node_name(state, record.node),
        size_bytes: state.volume_size(record).unwrap_or_default().0,
        ..api::PlannedVolumeMove::default()
    }
}

/// Returns the name of the volume's resource, or the host path.
fn unique_name(record: &VolumeRecord) -> String {
    let resource = record.to_resource();
    resource.map_or_else(|| record.name.clone(), |resource| resource.metadata.name.to_string())
}

/// Returns whether a service mounts the volume under this key, and its manifest gives it another `name`.
fn has_manifest_key(state: &State, record: &VolumeRecord, key: &str) -> bool {
    let containers = state.volume_users(&record.name).flat_map(|user| user.spec.containers());
    containers.flat_map(|container| &container.mounts).any(|mount| {
        matches!(&mount.kind, MountKind::Volume { name: Some(name), node_name: Some(on_node), .. }
            if name.as_str() == key && *on_node == record.name)
    })
}

/// Finds a volume by its name on the node, by its key in the manifest, or by the name of its resource.
pub fn find_volume<'a>(state: &'a State, namespace: &str, name: &str) -> Result<&'a VolumeRecord, ApiError> {
    let (namespace, name) = lookup::qualify(namespace, name);
    let is_named = |record: &&VolumeRecord| match record.kind {
        LocalKind::Bind => false,
        LocalKind::Anonymous => name.starts_with(&record.key) || record.key.strip_suffix('.') == Some(name),
        LocalKind::Named | LocalKind::Memory => {
            let short = record.name.strip_prefix(record.user.namespace.as_str());
            record.name == name
                || short.and_then(|rest| rest.strip_prefix('_')) == Some(name)
                || unique_name(record) == name
                || has_manifest_key(state, record, name)
                || (record.csi.is_some()
                    && gantry_model::claim_volumes::claim_of(&record.name).is_some_and(|(_, claim)| claim == name))
        }
    };
    let within = state
        .all_volumes()
        .filter(|record| lookup::is_within(&record.user.namespace, namespace));
    let mut found: Vec<&VolumeRecord> = within.filter(is_named).collect();
    // The volume of a deleted claim shares its name with that of the claim's successor.
    if found.iter().any(|record| !record.is_released()) {
        found.retain(|record| !record.is_released());
    }
    let object = match namespace {
        "" => format!("volume {name}"),
        _ => format!("volume {namespace}/{name}"),
    };
    match found[..] {
        [only] => Ok(only),
        [] => Err(
            ApiError::not_found(object, "not found among the volumes of services")
                .hint("use a name that `gantry volume ls` shows with a status; that of a slot or a claim differs from the manifest"),
        ),
        _ => {
            let describe = |record: &&VolumeRecord| {
                let namespace = &record.user.namespace;
                let node = node_name(state, record.node);
                format!("{namespace}/{} on node {node}", unique_name(record))
            };
            let candidates: Vec<String> = found.iter().take(CANDIDATES_MAX).map(describe).collect();
            let reason = format!("matches {} volumes: {}", found.len(), candidates.join(", "));
            Err(ApiError::invalid(object, reason).hint("use one of these names"))
        }
    }
}
