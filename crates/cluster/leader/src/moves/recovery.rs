//! Finds the outcome of moves after a restore, when the nodes may be ahead of the state.
//!
//! **Invariant:** a node cannot take a volume by its own report. The source must have sealed or given up the data.

use gantry_model::event::EventKind;
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_move::{CopyState, MovePhase, MoveReport, Origin, Transfer, VolumeMove};
use gantry_model::{ByteSize, Name, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies;
use gantry_state::{NewEvent, Op, State, Transaction};

use super::{reclaim_policy, writes};
use crate::volumes::deletion;

const INTERRUPTED: &str = "it was interrupted by a recovery of the cluster";

/// Returns the operations that a restore adds to its first transaction: the lost history may have decided the unfinished moves and
/// deletions, and has outdated the nodes' reports.
#[must_use]
pub fn suspend_volumes(state: &State, now: Timestamp) -> Vec<Op> {
    let suspend = |record: &VolumeMove| match record.phase {
        // The source may have the newest copy again. If it does not, the lineage shows that.
        MovePhase::Retiring if record.transfer.is_failover() => {
            Some(writes::enter(state, now, record, MovePhase::Done))
        }
        phase if phase.has_outcome() => None,
        _ if record.transfer.origin == Origin::Adopted => Some(writes::abort(state, now, record, INTERRUPTED)),
        _ => Some(writes::enter(state, now, record, MovePhase::Recovering)),
    };
    let mut ops: Vec<Op> = state
        .volume_moves()
        .filter_map(suspend)
        .flat_map(|step| step.ops)
        .collect();
    // The lost history may have deleted such a volume and then created another of the same name.
    for record in state.deleted_volumes() {
        let message = format!("cancelled the pending deletion of {}", record.describe());
        ops.push(deletion::keep(record));
        ops.push(Op::Record(NewEvent::new(
            ObjectRef::cluster(),
            EventKind::Warning,
            message,
        )));
    }
    ops.extend(reclaim_policy::retain_all(state));
    for mut node in state.nodes().cloned() {
        node.facts.volume_moves.clear();
        node.facts.is_outdated = true;
        ops.push(Op::put(node));
    }
    ops
}

/// Stores a move that began in the lost history, if the node holds something for it that only the leader can release.
pub(super) fn adopt(state: &State, now: Timestamp, node: &Node) -> Option<Transaction> {
    state.cluster()?.recovery.as_ref()?;
    let is_orphan = |report: &&MoveReport| {
        let transfer = &report.transfer;
        let holder = match report.state {
            CopyState::Sealed => Some(transfer.source),
            CopyState::Staged | CopyState::Activating | CopyState::Activated => Some(transfer.target),
            CopyState::Idle | CopyState::Offered | CopyState::Copying | CopyState::Synced => None,
        };
        let is_move = transfer.origin == Origin::Source && !transfer.is_in_place();
        let is_released = report.state == CopyState::Sealed && transfer.is_failover() && is_settled(state, transfer);
        holder == Some(node.id) && (is_move || is_released) && state.volume_move(transfer.id).is_none()
    };
    let transfer = &node.facts.volume_moves.iter().find(is_orphan)?.transfer;
    let is_covered = |volume: &&VolumeRecord| volume.node == transfer.source && volume.is_moved_by(transfer);
    let volumes: Vec<&VolumeRecord> = state.volumes("").filter(is_covered).collect();
    let namespace = volumes.first().map(|volume| volume.user.namespace.clone());
    // The seal of a replaced source proves nothing about the target. The lineages have decided, so it is only removed.
    let is_over = transfer.is_failover();
    let record = VolumeMove {
        transfer: transfer.clone(),
        keys: volumes.iter().map(|volume| volume.key.clone()).collect(),
        namespace: namespace.or_else(|| Name::new("default").ok())?,
        phase: if is_over {
            MovePhase::Aborted
        } else {
            MovePhase::Recovering
        },
        started_at: now,
        phase_since: now,
        is_drain: false,
        rate_limit: None,
        size: ByteSize::ZERO,
        failure: is_over.then(|| INTERRUPTED.to_string()),
        interval: None,
        is_forced: false,
        taken_at: None,
        replaced: Vec::new(),
    };
    Some(writes::create(state, record))
}

/// Returns whether the transfer's volumes are reconciled, and neither disputed nor moving.
fn is_settled(state: &State, transfer: &Transfer) -> bool {
    let is_open = |volume: &VolumeRecord| {
        copies::dispute(state, volume).is_some()
            || state
                .move_of(&volume.key)
                .is_some_and(|volume_move| volume_move.phase.is_running())
    };
    let mut volumes = state.volumes("").filter(|volume| volume.is_moved_by(transfer));
    state.recovery().is_some_and(|recovery| recovery.is_reconciled) && !volumes.any(is_open)
}

/// Completes or aborts a move once its nodes have reported how far they got. A target that has not begun to activate discards its copy.
pub(super) fn resolve(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    let source = record.transfer.source;
    let target = record.transfer.target;
    let state_of = |node| match state.node(node) {
        Some(_) => reported(state, node, record),
        None => Some(CopyState::Idle),
    };
    let has_data = |node| state.has_data_of(node, &record.transfer);
    let revert = || Some(writes::revert(state, now, record, INTERRUPTED));
    let switch = |phase| Some(writes::switch(state, now, record, phase));
    if record.transfer.origin != Origin::Source {
        return match state_of(target)? {
            CopyState::Activated => switch(MovePhase::Retiring),
            CopyState::Idle if has_data(target) && source != target => switch(MovePhase::Retiring),
            CopyState::Idle => revert(),
            CopyState::Synced | CopyState::Staged if record.transfer.origin == Origin::Standby => revert(),
            _ => None,
        };
    }
    match (state_of(source)?, state_of(target)) {
        (CopyState::Idle, _) if has_data(source) => revert(),
        (CopyState::Idle | CopyState::Sealed, Some(CopyState::Activated)) => switch(MovePhase::Retiring),
        // Both nodes have finished the move and forgotten it.
        (CopyState::Idle, Some(CopyState::Idle)) if has_data(target) => switch(MovePhase::Done),
        (CopyState::Idle, Some(CopyState::Idle)) => Some(writes::abort(state, now, record, INTERRUPTED)),
        (CopyState::Sealed, Some(CopyState::Idle)) => revert(),
        _ => None,
    }
}

/// Returns the state that a node reports, unless its last action has failed. A node that holds nothing may never repeat that action.
pub(super) fn reported(state: &State, node: NodeId, record: &VolumeMove) -> Option<CopyState> {
    let report = state.move_report(node, record.id())?;
    (report.error.is_none() || report.state == CopyState::Idle).then_some(report.state)
}
