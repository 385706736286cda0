//! An operator's choice among the copies of a volume.

use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_copy::{CopyKind, RetiredName};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{ApiError, MoveId, NodeId, Timestamp};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::moves::{MoveGroup, describe, unfenced_user};
use gantry_state::{Key, Object, Op, State, Transaction};

use super::{Decision, unchanged};
use crate::moves::{adoption, writes};

/// A request to make a copy the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptRequest {
    /// The key of the volume's record.
    pub key: String,
    /// The node that has the copy; any if absent.
    pub node: Option<NodeId>,
    /// The name of the copy, or the id in that name; a current copy if absent.
    pub copy: Option<String>,
    /// Asserts that the volume's unreachable node is off.
    pub is_forced: bool,
}

/// Starts an adoption with this id. The copies that it replaces become old copies.
///
/// # Errors
/// Fails if the request does not select one copy of each volume on one node, that node is down, the volume is moving or deleted, a
/// user may still be running, or the users could run neither there nor after a move.
pub fn adopt(state: &State, now: Timestamp, id: MoveId, request: &AdoptRequest) -> Result<Decision, ApiError> {
    let record = find_volume(state, &request.key)?;
    let is_selected = |candidate: &Located<'_>| {
        let is_named = match (&request.copy, RetiredName::parse(candidate.name)) {
            (None, retired) => retired.is_none(),
            (Some(copy), retired) => copy == candidate.name || retired.is_some_and(|name| name.id.to_string() == *copy),
        };
        is_named && request.node.is_none_or(|node| node == candidate.node.id)
    };
    let mut chosen = copies::of(state, record);
    chosen.retain(is_selected);
    // The anonymous volumes of an earlier service are chosen by their names.
    if request.copy.is_none() && chosen.iter().any(|candidate| record.covers(candidate.name)) {
        chosen.retain(|candidate| record.covers(candidate.name) || candidate.is_unverified());
    }
    if chosen.is_empty() && request.copy.is_none() {
        return Err(refused(
            record,
            "that node has no volume of this name; select another kind of copy with --copy",
        ));
    }
    let started = new_adoption(state, now, id, record, &chosen)?;
    start(state, record, started, request.is_forced)
}

/// Starts to adopt the latest standby copy that no policy maintains, with the other volumes of the same replicas. `None` if there is none.
pub(super) fn promote_unowned(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    is_forced: bool,
) -> Option<Result<Decision, ApiError>> {
    let is_standby = |candidate: &Located<'_>| candidate.copy.kind == CopyKind::Standby && !candidate.is_in_move(state);
    let latest = copies::of(state, record).into_iter().find(is_standby)?;
    let batch = |candidate: &Located<'_>| {
        (
            candidate.node.id,
            RetiredName::parse(candidate.name).map(|name| name.id),
        )
    };
    let adopt = |record: &VolumeRecord| {
        let mut chosen = copies::of(state, record);
        let is_newer = |candidate: &Located<'_>| {
            candidate.copy.kind == CopyKind::Current
                && state.is_ready(candidate.node.id)
                && latest.is_covered_by(&candidate.copy.lineage)
        };
        if let Some(newer) = chosen.iter().find(|candidate| is_newer(candidate)) {
            return Err(refused(record, &format!("{newer} is newer than the standby copy")));
        }
        chosen.retain(|candidate| batch(candidate) == batch(&latest));
        new_adoption(state, now, id, record, &chosen)
    };
    let promote = || {
        let mut promotion = adopt(record)?;
        let group = MoveGroup::to_replace(state, record).map_err(|reason| refused(record, &reason))?;
        for other in group.keys.iter().filter(|key| **key != record.key) {
            let part = adopt(find_volume(state, other)?)?;
            promotion.keys.extend(part.keys);
            promotion.replaced.extend(part.replaced);
            promotion.transfer.names.extend(part.transfer.names);
            promotion.transfer.prefixes.extend(part.transfer.prefixes);
            promotion.transfer.adopted.extend(part.transfer.adopted);
        }
        start(state, record, promotion, is_forced)
    };
    Some(promote())
}

fn new_adoption(
    state: &State,
    now: Timestamp,
    id: MoveId,
    record: &VolumeRecord,
    chosen: &[Located<'_>],
) -> Result<VolumeMove, ApiError> {
    check_idle(state, record)?;
    let Some(first) = chosen.first() else {
        return Err(refused(record, "it has no such copy"));
    };
    if chosen.iter().any(|candidate| candidate.is_in_move(state)) {
        return Err(refused(record, "that standby copy is in use").hint("run `gantry volume promote`"));
    }
    adoption::check_target(state, record, first.node).map_err(|reason| refused(record, &reason))?;
    check_constraints(state, record, first.node)?;
    let mut started = adoption::new_adoption(state, now, id, record, chosen);
    if started.transfer.adopted.len() != chosen.len()
        || chosen.iter().any(|candidate| candidate.node.id != first.node.id)
    {
        return Err(refused(
            record,
            &format!("several copies match: {}", copies::list(chosen)),
        ));
    }
    let retired = chosen
        .iter()
        .filter(|candidate| candidate.copy.kind != CopyKind::Current);
    started.taken_at = retired.map(Located::used_at).min();
    Ok(started)
}

/// Checks that the users can run on the node, or that the controller can move the volumes to one on which they can.
fn check_constraints(state: &State, record: &VolumeRecord, node: &Node) -> Result<(), ApiError> {
    let Some(reason) = adoption::exclusion(state, record, node) else {
        return Ok(());
    };
    let has_target = |group: MoveGroup| {
        let mut usable = state.nodes().filter(|other| other.is_schedulable());
        usable.any(|other| {
            group.check_eligible(state, other).is_ok() && adoption::exclusion(state, record, other).is_none()
        })
    };
    match record.pinned && MoveGroup::to_replace(state, record).is_ok_and(has_target) {
        true => Ok(()),
        false => Err(excluded(
            record,
            &format!("{reason}, and the copy cannot move to a node that can"),
        )),
    }
}

/// Explains that a started adoption is followed by a move, if it is.
#[must_use]
pub fn following_move(state: &State, adoption: &VolumeMove) -> Option<String> {
    let record = state.volume(adoption.keys.first()?)?;
    let reason = adoption::exclusion(state, record, state.node(adoption.transfer.target)?)?;
    Some(format!(
        "{reason}; the volume then moves to a node that can, and the replicas start there (see `gantry events`)"
    ))
}

fn excluded(record: &VolumeRecord, reason: &str) -> ApiError {
    ApiError::conflict(record.describe(), reason)
        .hint("change the service's constraints or the node's labels so that it can, and repeat the command")
}

fn start(state: &State, record: &VolumeRecord, mut started: VolumeMove, is_forced: bool) -> Result<Decision, ApiError> {
    started.is_forced = is_forced;
    check_fenced(state, record, &started)?;
    Ok(Decision::from(writes::create(state, started)))
}

/// Ends a dispute without a copy, so that the next replica creates the volume. The known copies are kept.
///
/// # Errors
/// Fails if the volume is not disputed, is moving, or exists on a node.
pub fn start_empty(state: &State, now: Timestamp, key: &str) -> Result<Decision, ApiError> {
    let record = find_volume(state, key)?;
    check_idle(state, record)?;
    let mut current = copies::of(state, record);
    current.retain(|candidate| {
        candidate.copy.kind == CopyKind::Current && (record.covers(candidate.name) || candidate.is_unverified())
    });
    if !current.is_empty() {
        return Err(refused(
            record,
            &format!(
                "to start empty, first delete {} with `gantry volume rm`",
                copies::list(&current)
            ),
        ));
    }
    if copies::dispute(state, record).is_none() {
        return Err(refused(record, "no replica waits for a choice"));
    }
    let mut emptied = record.clone();
    emptied.lost = Some("an operator has chosen to continue without it".to_string());
    emptied.lineages.clear();
    emptied.fault = None;
    let mut transaction = adoption::settle(state, now, emptied);
    if record.fault.is_some() {
        // Only a new placement binds the record to the new volume.
        let stops = adoption::stop_users(state, record, "its volume was given up");
        transaction.ops.extend(stops);
    }
    let event = adoption::warning(record, "continues empty, as an operator has chosen");
    transaction.ops.push(Op::Record(event));
    Ok(Decision::from(transaction))
}

/// Binds one of the [`gantry_reconcile::unconfirmed_volumes`] to a node, so that its replicas start there.
///
/// # Errors
/// Fails if the node does not report the volume, or cannot run its users.
pub fn confirm(state: &State, now: Timestamp, record: &VolumeRecord, node: &Node) -> Result<Decision, ApiError> {
    if !node.facts.volumes.contains_key(&record.name) {
        return Err(refused(
            record,
            &format!("node {} has no volume of this name", node.name),
        ));
    }
    if let Some(reason) = adoption::exclusion(state, record, node) {
        return Err(excluded(record, &reason));
    }
    let confirmed = VolumeRecord {
        node: node.id,
        ..record.clone()
    };
    let transaction = Transaction::new(now, vec![Op::put(Object::Volume(Box::new(confirmed)))]);
    let transaction = transaction.requiring(unchanged(state, Key::Volume(record.key.clone())));
    Ok(Decision::from(
        transaction.requiring(unchanged(state, Key::Node(node.id))),
    ))
}

fn check_idle(state: &State, record: &VolumeRecord) -> Result<(), ApiError> {
    if record.deleted_at.is_some() {
        return Err(refused(record, "it is being deleted"));
    }
    if record.renamed_from.is_some() && record.lost.is_none() {
        return Err(refused(record, "it is being renamed"));
    }
    if state.recovery_hold().is_some() {
        return Err(refused(record, "the cluster is paused").hint("see `gantry cluster status`"));
    }
    match state
        .move_of(&record.key)
        .filter(|current| !current.phase.has_outcome())
    {
        Some(current) => Err(refused(
            record,
            &format!("it is part of the {}", describe(state, current)),
        )),
        None => Ok(()),
    }
}

fn refused(record: &VolumeRecord, reason: &str) -> ApiError {
    ApiError::conflict(record.describe(), reason).hint(format!("`{}` lists the copies", copies::list_command(record)))
}

pub(super) fn check_fenced(state: &State, volume: &VolumeRecord, record: &VolumeMove) -> Result<(), ApiError> {
    let source = record.transfer.source;
    let running = unfenced_user(state, source, &record.keys).filter(|_| !record.is_forced);
    running.zip(state.node(source)).map_or(Ok(()), |(replica, node)| {
        let reason = format!(
            "{} may still be running on node {}, which is unreachable",
            replica.object(),
            node.name
        );
        Err(ApiError::conflict(volume.describe(), reason).hint("make sure that the machine is off, and add --force"))
    })
}

pub(super) fn find_volume<'a>(state: &'a State, key: &str) -> Result<&'a VolumeRecord, ApiError> {
    state
        .volume(key)
        .ok_or_else(|| ApiError::not_found(format!("volume {key}"), "not found"))
}
