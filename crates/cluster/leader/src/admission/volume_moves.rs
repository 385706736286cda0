//! Starts and cancels moves, promotions and restores of volumes. The controller takes all other steps.

use gantry_model::object::VolumeRecord;
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MOVE_REPORTS_MAX, MovePhase, Origin, VolumeMove};
use gantry_model::{ApiError, ByteSize, MoveId, NodeId, Timestamp};
use gantry_reconcile::copies::{self, Located};
use gantry_reconcile::moves::{MoveGroup, describe, is_evacuating};
use gantry_state::{State, Transaction};

use super::Decision;
use super::volume_adoption::{self, check_fenced, find_volume};
use crate::moves::{standby, writes};

/// Maximum number of unfinished moves off one node. It leaves room among the node's reports for incoming and ended moves.
const OUTGOING_MAX: usize = MOVE_REPORTS_MAX / 8;

/// A user's request to move a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveRequest {
    /// The key of the volume's record.
    pub key: String,
    /// The node that receives it.
    pub target: NodeId,
    /// Bytes per second while its users run; unlimited if absent.
    pub rate_limit: Option<ByteSize>,
}

/// Starts a move with this id. If the volume is already moving to the target, returns the id of that move and an empty transaction.
///
/// # Errors
/// Fails if the volume is unknown, cannot move or is moving elsewhere, or if either node is unsuitable.
pub fn start(state: &State, now: Timestamp, id: MoveId, request: &MoveRequest) -> Result<(MoveId, Decision), ApiError> {
    let missing = |object: String| ApiError::not_found(object, "not found");
    let volume = find_volume(state, &request.key)?;
    let target = state.node(request.target);
    let target = target.ok_or_else(|| missing(format!("node {}", request.target)))?;
    let conflict = |reason: String| ApiError::conflict(volume.describe(), reason);
    let refused = |reason: String| conflict(format!("cannot move: {reason}"));
    let group = MoveGroup::of(state, volume).map_err(refused)?;
    match group.current_move(state) {
        Some(current) if (current.transfer.origin, current.transfer.target) == (Origin::Source, target.id) => {
            return Ok((current.id(), Decision::from(Transaction::new(now, Vec::new()))));
        }
        Some(current) => {
            return Err(conflict(format!("is already part of the {}", describe(state, current)))
                .hint("wait for that move, or cancel it with `gantry volume move --cancel`"));
        }
        None => {}
    }
    check_source(state, group.source).map_err(refused)?;
    group.check_target(state, target).map_err(refused)?;
    let mut record = writes::new_move(state, now, id, (volume, group), target.id);
    record.rate_limit = request.rate_limit;
    let transaction = writes::create(state, record);
    Ok((id, Decision::from(transaction)))
}

fn check_source(state: &State, id: NodeId) -> Result<(), String> {
    let node = state.node(id).ok_or("its node was removed")?;
    let outgoing = state.volume_moves().filter(|volume_move| {
        volume_move.transfer.source == id && volume_move.phase.is_running() && !volume_move.transfer.is_failover()
    });
    let reason = if !state.is_ready(id) {
        "is down".to_string()
    } else if outgoing.count() >= OUTGOING_MAX {
        format!("is already the source of {OUTGOING_MAX} moves")
    } else {
        return Ok(());
    };
    Err(format!("node {} {reason}", node.name))
}

/// Starts to replace a volume and its group with their standby copy. `is_forced` asserts that an unreachable source is off. A
/// copy that no policy maintains is adopted, by a move with this id.
///
/// # Errors
/// Fails if there is no complete copy, the source is up and has the volumes, a user may still be running, or the copy's node cannot run
/// the users.
pub fn promote(
    state: &State,
    now: Timestamp,
    id: MoveId,
    key: &str,
    is_forced: bool,
) -> Result<(MoveId, Decision), ApiError> {
    let volume = find_volume(state, key)?;
    let refused = |reason: String| ApiError::conflict(volume.describe(), format!("cannot promote: {reason}"));
    if let Some(current) = state
        .move_of(key)
        .filter(|volume_move| !volume_move.phase.has_outcome())
    {
        return match current.transfer.origin {
            Origin::Standby => Ok((current.id(), Decision::from(Transaction::new(now, Vec::new())))),
            Origin::Source | Origin::Backup | Origin::Adopted => {
                Err(refused(format!("it is part of the {}", describe(state, current))))
            }
        };
    }
    let complete = state
        .standby_of(key)
        .filter(|standby| state.standby_taken_at(standby).is_some());
    let Some((record, target)) = complete.and_then(|standby| Some((standby, state.node(standby.transfer.target)?)))
    else {
        if let Some(adoption) = volume_adoption::promote_unowned(state, now, id, volume, is_forced) {
            return Ok((id, adoption?));
        }
        return Err(refused("it has no complete standby copy".to_string())
            .hint("`gantry volume ls` shows the copies that x-gantry.standby requests"));
    };
    if state.is_source_intact(record) {
        return Err(
            refused("its node is up, and has newer data than the standby copy".to_string())
                .hint(format!("run `gantry volume move {} {}`", volume.name, target.name)),
        );
    }
    standby::check_target(state, record, target).map_err(refused)?;
    let record = VolumeMove {
        is_forced,
        ..record.clone()
    };
    check_fenced(state, volume, &record)?;
    Ok((record.id(), Decision::from(standby::promote(state, now, record))))
}

/// A user's request to replace a volume with a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The key of the volume's record.
    pub key: String,
    /// The node to restore it on. By default its own, unless that is down or removed.
    pub target: Option<NodeId>,
    /// Asserts that an unreachable source is off.
    pub is_forced: bool,
}

/// What a restore downloads, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The node that downloads the backups.
    pub target: NodeId,
    /// The requested volume, and on another node also the rest of its group. Each has a backup policy.
    pub volumes: Vec<VolumeRecord>,
}

/// Checks a restore, and chooses its node.
///
/// # Errors
/// As for [`restore`].
pub fn plan_restore(state: &State, request: &RestoreRequest) -> Result<RestorePlan, ApiError> {
    let record = new_restore(state, Timestamp::default(), MoveId(0), request)?;
    let volumes = record.transfer.names.iter().filter_map(|name| state.volume(name));
    let mut volumes: Vec<VolumeRecord> = volumes
        .filter(|volume| state.backup_policy(volume).is_some())
        .cloned()
        .collect();
    volumes.sort_by_key(|volume| volume.key != request.key);
    let target = record.transfer.target;
    Ok(RestorePlan { target, volumes })
}

/// Starts a restore with this id. `taken_at` is the time of the oldest snapshot.
///
/// # Errors
/// Fails if the volume is unknown, moving or without a backup policy, if data without a backup would be left behind, if a user may still
/// be running, or if the target is unsuitable.
pub fn restore(
    state: &State,
    now: Timestamp,
    id: MoveId,
    request: &RestoreRequest,
    taken_at: Timestamp,
) -> Result<(MoveId, Decision), ApiError> {
    let mut record = new_restore(state, now, id, request)?;
    record.taken_at = Some(taken_at);
    let transaction = writes::create(state, record);
    Ok((id, Decision::from(transaction)))
}

fn new_restore(state: &State, now: Timestamp, id: MoveId, request: &RestoreRequest) -> Result<VolumeMove, ApiError> {
    let volume = find_volume(state, &request.key)?;
    let refused = |reason: String| ApiError::conflict(volume.describe(), format!("cannot restore: {reason}"));
    if state.backup_policy(volume).is_none() {
        return Err(refused("it has no backup policy".to_string()).hint("set x-gantry.backup on the volume"));
    }
    let is_available =
        |located: &Located<'_>| located.copy.kind == CopyKind::Current && state.is_ready(located.node.id);
    let is_disputed = volume.fault.is_none() && copies::dispute(state, volume).is_some();
    if is_disputed && copies::of(state, volume).iter().any(is_available) {
        let reason = "it is disputed, and its copies may be newer than its snapshots";
        let hint = format!("first choose a copy with `{}`", copies::list_command(volume));
        return Err(refused(reason.to_string()).hint(hint));
    }
    let (group, target) = if state.is_ready(volume.node) {
        if request.target.is_some_and(|target| target != volume.node) {
            return Err(refused("its node is up, so it is restored there".to_string())
                .hint("omit --node, and then run `gantry volume move`"));
        }
        (MoveGroup::alone(volume), volume.node)
    } else {
        let group = MoveGroup::to_replace(state, volume).map_err(refused)?;
        check_backed_up(state, &group).map_err(|reason| {
            refused(reason).hint("to give that data up, run `gantry node rm --abandon-volumes NODE`, and restore again")
        })?;
        let target = match request.target.and_then(|id| state.node(id)) {
            Some(node) => group.check_target(state, node).map(|()| node.id),
            None => group.choose_target(state),
        };
        (group, target.map_err(refused)?)
    };
    if let Some(current) = group.current_move(state) {
        return Err(refused(format!("it is part of the {}", describe(state, current)))
            .hint("wait for its end, or cancel it with `gantry volume move --cancel`"));
    }
    let mut record = writes::new_move(state, now, id, (volume, group), target);
    record.transfer.origin = Origin::Backup;
    record.is_forced = request.is_forced;
    check_fenced(state, volume, &record).map(|()| record)
}

fn check_backed_up(state: &State, group: &MoveGroup) -> Result<(), String> {
    let mut volumes = group.keys.iter().filter_map(|key| state.volume(key));
    let has_data = |volume: &VolumeRecord| volume.kind != LocalKind::Memory && volume.lost.is_none();
    let missing = volumes.find(|volume| has_data(volume) && state.backup_policy(volume).is_none());
    missing.map_or(Ok(()), |volume| {
        Err(format!("its replicas also use {}, without a backup", volume.describe()))
    })
}

/// Aborts a move. Does nothing if it is already aborted.
///
/// # Errors
/// Fails if the move is unknown, the volumes no longer belong to the source, or a drain would start it again.
pub fn cancel(state: &State, now: Timestamp, id: MoveId) -> Result<Decision, ApiError> {
    let missing = || ApiError::not_found(format!("volume move {id}"), "not found");
    let record = state.volume_move(id).ok_or_else(missing)?;
    let conflict = |reason: String| ApiError::conflict(record.transfer.to_string(), reason);
    if record.phase == MovePhase::Aborted {
        return Ok(Decision::from(Transaction::new(now, Vec::new())));
    }
    if !record.phase.is_cancellable() {
        return Err(
            conflict(format!("the move is {} and cannot be cancelled", record.phase))
                .hint("wait for its end, then move the volume back"),
        );
    }
    let source = state.node(record.transfer.source);
    if let Some(node) = source.filter(|node| record.is_drain && is_evacuating(node)) {
        return Err(conflict(format!("is moved by the drain of node {}", node.name))
            .hint(format!("run `gantry node drain {} --keep-volumes`", node.name)));
    }
    Ok(Decision::from(writes::fail(state, now, record, "it was cancelled")))
}
