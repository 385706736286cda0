//! Starts and cancels moves of volumes. The controller takes all other steps.

use gantry_model::version::Feature;
use gantry_model::volume_move::{MOVE_REPORTS_MAX, MovePhase};
use gantry_model::{ApiError, ByteSize, ErrorCode, MoveId, NodeId, Timestamp};
use gantry_reconcile::moves::{MoveGroup, describe, is_evacuating};
use gantry_state::{State, Transaction};

use super::Decision;
use crate::moves::writes;

/// Maximum number of unfinished moves off one node. It leaves room among the node's reports for incoming and ended moves.
const OUTGOING_MAX: usize = MOVE_REPORTS_MAX / 4;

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
    let missing = |object: String| ApiError::new(ErrorCode::NotFound, object, "not found");
    let volume = state.volume(&request.key);
    let volume = volume.ok_or_else(|| missing(format!("volume {}", request.key)))?;
    let target = state.node(request.target);
    let target = target.ok_or_else(|| missing(format!("node {}", request.target)))?;
    let conflict = |reason: String| ApiError::new(ErrorCode::Conflict, volume.describe(), reason);
    let refused = |reason: String| conflict(format!("cannot move: {reason}"));
    let group = MoveGroup::of(state, volume).map_err(refused)?;
    match group.current_move(state) {
        Some(current) if current.transfer.target == target.id => {
            return Ok((current.id(), decision(Transaction::new(now, Vec::new()))));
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
    state.check_features(&transaction)?;
    Ok((id, decision(transaction)))
}

fn check_source(state: &State, id: NodeId) -> Result<(), String> {
    let node = state.node(id).ok_or("its node was removed")?;
    let outgoing = state
        .volume_moves()
        .filter(|one| one.transfer.source == id && !one.phase.has_ended());
    let problem = if !state.is_ready(id) {
        "is down".to_string()
    } else if !node.facts.cluster_versions.supports(Feature::VolumeMoves) {
        "has an agent that is too old to move volumes".to_string()
    } else if outgoing.count() >= OUTGOING_MAX {
        format!("is already the source of {OUTGOING_MAX} moves")
    } else {
        return Ok(());
    };
    Err(format!("node {} {problem}", node.name))
}

/// Aborts a move. Does nothing if it is already aborted.
///
/// # Errors
/// Fails if the move is unknown, the volumes no longer belong to the source, or a drain would start it again.
pub fn cancel(state: &State, now: Timestamp, id: MoveId) -> Result<Decision, ApiError> {
    let missing = || ApiError::new(ErrorCode::NotFound, format!("volume move {id}"), "not found");
    let record = state.volume_move(id).ok_or_else(missing)?;
    let conflict = |reason: String| ApiError::new(ErrorCode::Conflict, record.transfer.to_string(), reason);
    if record.phase == MovePhase::Aborted {
        return Ok(decision(Transaction::new(now, Vec::new())));
    }
    if !record.phase.is_cancellable() {
        return Err(
            conflict(format!("the move is {} and cannot be cancelled", record.phase))
                .hint("wait for its end, then move the volume back"),
        );
    }
    let source = state.node(record.transfer.source);
    if let Some(node) = source.filter(|node| record.is_drain && is_evacuating(state, node)) {
        return Err(conflict(format!("is moved by the drain of node {}", node.name))
            .hint(format!("run `gantry node drain {} --keep-volumes`", node.name)));
    }
    Ok(decision(writes::abort(state, now, record, "it was cancelled")))
}

const fn decision(transaction: Transaction) -> Decision {
    Decision {
        transaction,
        changes: Vec::new(),
    }
}
