//! Starts and cancels moves, promotions and restores of volumes. The controller takes all other steps.
//!
//! **Invariant:** while a volume's node is up and has its data, no request here replaces that data from another node.
//!
//! # Example
//!
//! `shop_data` is on node alpha. It has a standby copy on beta, and a backup policy.
//!
//! | Request | Alpha is up | Alpha is down |
//! |---|---|---|
//! | [`start`] a move to beta | moves it with its group, and loses nothing | refused |
//! | [`promote`] | refused, unless alpha has lost the volume | replaces the group with beta's copy |
//! | [`restore`] | replaces this volume alone, on alpha | restores the group on another node, if each of its volumes has a backup policy |
//!
//! While alpha is down, its replicas may still be writing. Unless they hold a lease, the last two then need `--force`.

use std::fmt::Display;

use gantry_model::object::{Node, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MOVE_REPORTS_MAX, MovePhase, Origin, VolumeMove};
use gantry_model::{ApiError, ByteSize, MoveId, NodeId, Timestamp};
use gantry_reconcile::copies;
use gantry_reconcile::usable_copies::Original;
use gantry_reconcile::volume_moves::{MoveGroup, describe, is_evacuating};
use gantry_state::{State, Transaction};

use super::volume_adoption::{self, check_fenced, find_volume};
use crate::admission::Decision;
use crate::volume_moves::{standby, writes};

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
    let volume = find_volume(state, &request.key)?;
    let Some(target) = state.node(request.target) else {
        return Err(ApiError::not_found(format!("node {}", request.target), "not found"));
    };
    let group = MoveGroup::of(state, volume).map_err(|reason| cannot("move", volume, reason))?;
    if let Some(current) = group.current_move(state) {
        // A client repeats its request if it has lost the reply.
        if current.transfer.origin == Origin::Source && current.transfer.target == target.id {
            return Ok((current.id(), no_change(now)));
        }
        let reason = format!("is already part of the {}", describe(state, current));
        return Err(ApiError::conflict(volume.describe(), reason)
            .hint("wait for that move, or cancel it with `gantry volume move --cancel`"));
    }
    check_source(state, group.source).map_err(|reason| cannot("move", volume, reason))?;
    group
        .check_target(state, target)
        .map_err(|reason| cannot("move", volume, reason))?;
    let mut record = writes::new_move(state, now, id, (volume, group), target.id);
    record.rate_limit = request.rate_limit;
    let transaction = writes::create(state, record);
    Ok((id, Decision::from(transaction)))
}

/// Returns the error for a request that the volume's situation does not allow.
pub(super) fn cannot(verb: &str, volume: &VolumeRecord, reason: impl Display) -> ApiError {
    ApiError::conflict(volume.describe(), format!("cannot {verb}: {reason}"))
}

fn no_change(now: Timestamp) -> Decision {
    Decision::from(Transaction::new(now, Vec::new()))
}

/// Why a node cannot send volumes.
#[derive(Debug, thiserror::Error)]
enum SourceError {
    #[error("its node was removed")]
    Removed,
    #[error("node {node} is down")]
    Down { node: String },
    #[error("node {node} is already the source of {OUTGOING_MAX} moves")]
    TooManyMoves { node: String },
}

/// Checks that a node can send one more group of volumes.
fn check_source(state: &State, id: NodeId) -> Result<(), SourceError> {
    let node = state.node(id).ok_or(SourceError::Removed)?;
    if !state.is_ready(id) {
        return Err(SourceError::Down {
            node: node.name.clone(),
        });
    }
    // The source of a failover sends nothing.
    let outgoing = state.volume_moves().filter(|volume_move| {
        volume_move.transfer.source == id && volume_move.phase.is_running() && !volume_move.transfer.is_failover()
    });
    if outgoing.count() >= OUTGOING_MAX {
        return Err(SourceError::TooManyMoves {
            node: node.name.clone(),
        });
    }
    Ok(())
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
    if let Some(current) = state.move_of(key)
        && !current.phase.has_outcome()
    {
        // The promotion has already begun.
        if current.transfer.origin == Origin::Standby {
            return Ok((current.id(), no_change(now)));
        }
        let reason = format!("it is part of the {}", describe(state, current));
        return Err(cannot("promote", volume, reason));
    }
    if let Some(record) = state.standby_of(key)
        && state.standby_taken_at(record).is_some()
        && let Some(target) = state.node(record.transfer.target)
    {
        check_promotion(state, volume, record, target)?;
        let promotion = VolumeMove {
            is_forced,
            ..record.clone()
        };
        check_fenced(state, volume, &promotion)?;
        return Ok((
            record.id(),
            Decision::from(standby::promote_standby(state, now, promotion)),
        ));
    }
    // A node may still have a copy whose policy has ended, or whose record a recovery has lost.
    match volume_adoption::promote_unowned(state, now, id, volume, is_forced) {
        Some(adoption) => Ok((id, adoption?)),
        None => Err(cannot("promote", volume, "it has no complete standby copy")
            .hint("`gantry volume ls` shows the copies that x-gantry.standby requests")),
    }
}

/// Checks that the standby copy of `record` is the best data left, and that its node can run the users.
fn check_promotion(state: &State, volume: &VolumeRecord, record: &VolumeMove, target: &Node) -> Result<(), ApiError> {
    if Original::of_move(state, record) == Original::Intact {
        let reason = "its node is up, and has newer data than the standby copy";
        let hint = format!("run `gantry volume move {} {}`", volume.name, target.name);
        return Err(cannot("promote", volume, reason).hint(hint));
    }
    standby::check_target(state, record, target).map_err(|reason| cannot("promote", volume, reason))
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
    let mut volumes: Vec<VolumeRecord> = record
        .transfer
        .names
        .iter()
        .filter_map(|name| state.volume(name))
        .filter(|volume| state.backup_policy(volume).is_some())
        .cloned()
        .collect();
    // The requested volume comes first.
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
    if state.backup_policy(volume).is_none() {
        return Err(cannot("restore", volume, "it has no backup policy").hint("set x-gantry.backup on the volume"));
    }
    if let Some(obstacle) = crate::volumes::csi_backups::restore_obstacle(state, volume) {
        return Err(cannot("restore", volume, obstacle));
    }
    check_no_copy_to_choose(state, volume)?;
    let (group, target) = if state.is_ready(volume.node) {
        if request.target.is_some_and(|target| target != volume.node) {
            return Err(cannot("restore", volume, "its node is up, so it is restored there")
                .hint("omit --node, and then run `gantry volume move`"));
        }
        (MoveGroup::alone(volume), volume.node)
    } else {
        restore_elsewhere(state, volume, request.target)?
    };
    check_not_moving(state, volume, &group)?;
    let mut record = writes::new_move(state, now, id, (volume, group), target);
    record.transfer.origin = Origin::Backup;
    record.is_forced = request.is_forced;
    check_fenced(state, volume, &record)?;
    Ok(record)
}

/// Checks that no other move has any of the data that a restore of `volume` replaces.
pub(super) fn check_not_moving(state: &State, volume: &VolumeRecord, group: &MoveGroup) -> Result<(), ApiError> {
    let Some(current) = group.current_move(state) else {
        return Ok(());
    };
    let reason = format!("it is part of the {}", describe(state, current));
    Err(cannot("restore", volume, reason).hint("wait for its end, or cancel it with `gantry volume move --cancel`"))
}

/// Checks that a restore does not settle a dispute that a user should.
pub(super) fn check_no_copy_to_choose(state: &State, volume: &VolumeRecord) -> Result<(), ApiError> {
    if !has_copy_to_choose(state, volume) {
        return Ok(());
    }
    let reason = "it is disputed, and its copies may be newer than its snapshots";
    let hint = format!("first choose a copy with `{}`", copies::list_command(volume));
    Err(cannot("restore", volume, reason).hint(hint))
}

/// Returns whether a recovery has left the volume disputed, and a node that is up has a current copy of it.
fn has_copy_to_choose(state: &State, volume: &VolumeRecord) -> bool {
    // A fault counts as a dispute, but a restore is its remedy.
    let is_disputed = volume.fault.is_none() && copies::dispute(state, volume).is_some();
    is_disputed
        && copies::of(state, volume)
            .iter()
            .any(|located| located.copy.kind == CopyKind::Current && state.is_ready(located.node.id))
}

/// Returns the volumes to restore and their new node, when the volume's own is down or removed. The whole group goes, since its
/// replicas cannot use data on two nodes.
fn restore_elsewhere(
    state: &State,
    volume: &VolumeRecord,
    requested: Option<NodeId>,
) -> Result<(MoveGroup, NodeId), ApiError> {
    let group = MoveGroup::to_replace(state, volume).map_err(|reason| cannot("restore", volume, reason))?;
    if let Some(other) = without_backup(state, &group) {
        let reason = format!("its replicas also use {}, without a backup", other.describe());
        return Err(cannot("restore", volume, reason)
            .hint("to give that data up, run `gantry node rm --abandon-volumes NODE`, and restore again"));
    }
    let choice = match requested.and_then(|id| state.node(id)) {
        Some(node) => group.check_target(state, node).map(|()| node.id),
        None => group.choose_target(state),
    };
    let target = choice.map_err(|reason| cannot("restore", volume, reason))?;
    Ok((group, target))
}

/// Returns a volume of the group whose data a restore on another node would leave behind.
fn without_backup<'a>(state: &'a State, group: &MoveGroup) -> Option<&'a VolumeRecord> {
    group
        .keys
        .iter()
        .filter_map(|key| state.volume(key))
        .filter(|volume| volume.kind != LocalKind::Memory && volume.lost.is_none())
        .find(|volume| state.backup_policy(volume).is_none())
}

/// Aborts a move. Does nothing if it is already aborted.
///
/// # Errors
/// Fails if the move is unknown, the volumes no longer belong to the source, or a drain would start it again.
pub fn cancel(state: &State, now: Timestamp, id: MoveId) -> Result<Decision, ApiError> {
    let Some(record) = state.volume_move(id) else {
        return Err(ApiError::not_found(format!("volume move {id}"), "not found"));
    };
    if record.phase == MovePhase::Aborted {
        return Ok(no_change(now));
    }
    if !record.phase.is_cancellable() {
        let reason = format!("the move is {} and cannot be cancelled", record.phase);
        return Err(
            ApiError::conflict(record.transfer.to_string(), reason).hint("wait for its end, then move the volume back")
        );
    }
    if record.is_drain
        && let Some(source) = state.node(record.transfer.source)
        && is_evacuating(source)
    {
        let reason = format!("is moved by the drain of node {}", source.name);
        return Err(ApiError::conflict(record.transfer.to_string(), reason)
            .hint(format!("run `gantry node drain {} --keep-volumes`", source.name)));
    }
    Ok(Decision::from(writes::fail(state, now, record, "it was cancelled")))
}
