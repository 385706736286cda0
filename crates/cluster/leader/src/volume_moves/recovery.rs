//! Finds the outcome of moves after a restore, when the nodes may be ahead of the state.
//!
//! **Invariant:** a node cannot take a volume by its own report. The source must have sealed or given up the data.
//!
//! # Example
//!
//! A backup is taken while `shop_data` is being copied from node alpha to beta. When it is restored, [`suspend_volumes`] puts the move
//! in the phase `Recovering`, and [`resolve`] waits for what the nodes report:
//!
//! | Alpha | Beta | Result |
//! |---|---|---|
//! | idle, and has the volume | anything, even no report | aborted: the volume stays on alpha |
//! | sealed | has activated its copy | the volume belongs to beta, and alpha retires its copy |
//! | sealed | idle, having discarded its copy | aborted: alpha removes its seal |
//! | sealed | down | waits, because beta may have activated its copy and written to it |
//! | no report | has activated its copy | waits, by the invariant |
//!
//! If the backup is older than the move, the state does not know it. Alpha's seal would then stay for ever, so [`store_lost_move`] stores the move
//! from alpha's report.

use gantry_model::csi::TAINT_OUT_OF_SERVICE;
use gantry_model::event::EventKind;
use gantry_model::object::{LABEL_TAINT, Node, VolumeRecord};
use gantry_model::volume_move::{CopyState, MOVE_REPORTS_MAX, MovePhase, MoveReport, Origin, Transfer, VolumeMove};
use gantry_model::{ByteSize, Name, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies;
use gantry_state::{NewEvent, Op, State, Transaction};

use super::{reclaim_policy, writes};
use crate::volumes::deletion;

const INTERRUPTED: &str = "it was interrupted by a recovery of the cluster";

/// A node with this many running moves has no further one adopted. The other node of each move must report it, and needs room for its own.
const RUNNING_MAX: usize = MOVE_REPORTS_MAX / 4;

/// The same for all stored moves of a node, which include standby copies and the moves that have ended.
const STORED_MAX: usize = super::ENDED_MAX + MOVE_REPORTS_MAX;

/// Returns the operations that a restore adds to its first transaction: the lost history may have decided the unfinished moves and
/// deletions, and has outdated the nodes' reports.
#[must_use]
pub fn suspend_volumes(state: &State, now: Timestamp) -> Vec<Op> {
    let mut ops = Vec::new();
    for record in state.volume_moves() {
        if let Some(transaction) = suspend_move(state, now, record) {
            ops.extend(transaction.ops);
        }
    }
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
    let out_of_service = format!("{LABEL_TAINT}{TAINT_OUT_OF_SERVICE}");
    for mut node in state.nodes().cloned() {
        node.facts.volume_moves.clear();
        node.facts.is_outdated = true;
        // The machine may have been started again.
        node.labels.retain(|key, _| !key.starts_with(&out_of_service));
        ops.push(Op::put(node));
    }
    ops
}

/// Keeps a restored move from continuing where the backup has left it. `None` if it may.
fn suspend_move(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    // The source is not asked to seal its copy, which may be the newest again. If it is not, the lineage shows that.
    if record.phase == MovePhase::Retiring && record.transfer.is_failover() {
        return Some(writes::enter(state, now, record, MovePhase::Done));
    }
    if record.phase.has_outcome() {
        return None;
    }
    // The choice of the copy may be outdated. If the adoption has happened, the lineage shows that too.
    if record.transfer.origin == Origin::Adopted {
        return Some(writes::abort(state, now, record, INTERRUPTED));
    }
    Some(writes::enter(state, now, record, MovePhase::Recovering))
}

/// Stores a move that began in the lost history, if the node holds something for it that only the leader can release.
pub(super) fn store_lost_move(state: &State, now: Timestamp, node: &Node) -> Option<Transaction> {
    let was_recovered = state.recovery().is_some();
    if !was_recovered {
        return None;
    }
    let mut reports = node.facts.volume_moves.iter();
    let orphan = reports.find(|report| is_orphan(state, node.id, report))?;
    if !has_room(state, node.id) {
        return None;
    }
    let record = record_of_orphan(state, now, &orphan.transfer)?;
    Some(writes::create(state, record))
}

/// Returns whether another move of the node may be adopted. A compromised node can invent new ones with every report.
fn has_room(state: &State, node: NodeId) -> bool {
    let own: Vec<&VolumeMove> = state
        .volume_moves()
        .filter(|record| record.transfer.role_of(node).is_some())
        .collect();
    own.len() < STORED_MAX && own.iter().filter(|record| record.phase.is_running()).count() < RUNNING_MAX
}

/// Returns whether the node's report is of a move that the state lacks, and that must be stored for the node to get rid of it.
fn is_orphan(state: &State, node: NodeId, report: &MoveReport) -> bool {
    let transfer = &report.transfer;
    // A node gives up the other states by itself when the move is not among its assignments.
    let holder = match report.state {
        CopyState::Sealed => transfer.source,
        CopyState::Staged | CopyState::Activating | CopyState::Activated => transfer.target,
        CopyState::Idle | CopyState::Offered | CopyState::Copying | CopyState::Synced => return false,
    };
    if holder != node || state.volume_move(transfer.id).is_some() {
        return false;
    }
    // Only here does the source confirm what the target reports.
    let is_plain_move = transfer.origin == Origin::Source && !transfer.is_in_place();
    let is_seal_of_replaced_source = report.state == CopyState::Sealed && transfer.is_failover();
    is_plain_move || (is_seal_of_replaced_source && is_settled(state, transfer))
}

/// Rebuilds the record of a move from the transfer that a node has reported.
fn record_of_orphan(state: &State, now: Timestamp, transfer: &Transfer) -> Option<VolumeMove> {
    // Only the source's volumes: a report must not name those of a third node.
    let volumes: Vec<&VolumeRecord> = state
        .volumes("")
        .filter(|volume| volume.node == transfer.source && volume.is_moved_by(transfer))
        .collect();
    let namespace = match volumes.first() {
        Some(volume) => volume.user.namespace.clone(),
        None => Name::new("default").ok()?,
    };
    let mut record = VolumeMove {
        transfer: transfer.clone(),
        keys: volumes.iter().map(|volume| volume.key.clone()).collect(),
        namespace,
        phase: MovePhase::Recovering,
        started_at: now,
        phase_since: now,
        is_drain: false,
        rate_limit: None,
        size: ByteSize::ZERO,
        failure: None,
        interval: None,
        is_forced: false,
        taken_at: None,
        replaced: Vec::new(),
    };
    // The seal of a replaced source proves nothing about the target. The lineages have decided, so it is only removed.
    if transfer.is_failover() {
        record.phase = MovePhase::Aborted;
        record.failure = Some(INTERRUPTED.to_string());
    }
    Some(record)
}

/// Returns whether the transfer's volumes are reconciled, and neither disputed nor moving.
fn is_settled(state: &State, transfer: &Transfer) -> bool {
    state.recovery().is_some_and(|recovery| recovery.is_reconciled)
        && !state
            .volumes("")
            .any(|volume| volume.is_moved_by(transfer) && is_disputed_or_moving(state, volume))
}

fn is_disputed_or_moving(state: &State, volume: &VolumeRecord) -> bool {
    copies::dispute(state, volume).is_some()
        || state
            .move_of(&volume.key)
            .is_some_and(|volume_move| volume_move.phase.is_running())
}

/// How far the lost history has taken a move.
enum Outcome {
    /// The target has the volumes, and the source has yet to retire its copies.
    Activated,
    /// Both nodes have finished the move and forgotten it.
    Finished,
    /// No user can have run on the target, so the volumes belong to the source.
    NotActivated,
    /// Neither node has the volumes, so the records keep their node.
    Gone,
}

/// Completes or aborts a move once its nodes have reported how far they got. A target that has not begun to activate discards its copy.
pub(super) fn resolve(state: &State, now: Timestamp, record: &VolumeMove) -> Option<Transaction> {
    let outcome = match record.transfer.origin {
        Origin::Source => outcome_of_move(state, record)?,
        Origin::Standby | Origin::Backup | Origin::Adopted => outcome_of_replacement(state, record)?,
    };
    Some(match outcome {
        Outcome::Activated => writes::switch(state, now, record, MovePhase::Retiring),
        Outcome::Finished => writes::switch(state, now, record, MovePhase::Done),
        Outcome::NotActivated => writes::revert(state, now, record, INTERRUPTED),
        Outcome::Gone => writes::abort(state, now, record, INTERRUPTED),
    })
}

/// Returns the outcome of a move from its source; `None` while the reports leave it open.
fn outcome_of_move(state: &State, record: &VolumeMove) -> Option<Outcome> {
    let transfer = &record.transfer;
    let on_source = recovered_state(state, transfer.source, record)?;
    // The source has neither sealed nor retired the volumes, so nothing that the target reports counts.
    if on_source == CopyState::Idle && state.has_data_of(transfer.source, transfer) {
        return Some(Outcome::NotActivated);
    }
    let on_target = recovered_state(state, transfer.target, record)?;
    match (on_source, on_target) {
        (CopyState::Idle | CopyState::Sealed, CopyState::Activated) => Some(Outcome::Activated),
        (CopyState::Idle, CopyState::Idle) if state.has_data_of(transfer.target, transfer) => Some(Outcome::Finished),
        (CopyState::Idle, CopyState::Idle) => Some(Outcome::Gone),
        (CopyState::Sealed, CopyState::Idle) => Some(Outcome::NotActivated),
        // A node is still activating or discarding its copy.
        _ => None,
    }
}

/// Like [`outcome_of_move`], for a promotion or a restore. Its source may be down for good, so only the target is asked.
fn outcome_of_replacement(state: &State, record: &VolumeMove) -> Option<Outcome> {
    let transfer = &record.transfer;
    match recovered_state(state, transfer.target, record)? {
        CopyState::Activated => Some(Outcome::Activated),
        // The target has forgotten the move. In place, it would have the volumes in either case.
        CopyState::Idle if state.has_data_of(transfer.target, transfer) && !transfer.is_in_place() => {
            Some(Outcome::Activated)
        }
        CopyState::Idle => Some(Outcome::NotActivated),
        // A standby copy is not discarded, since it may be the only one left.
        CopyState::Synced | CopyState::Staged if transfer.origin == Origin::Standby => Some(Outcome::NotActivated),
        CopyState::Synced
        | CopyState::Staged
        | CopyState::Offered
        | CopyState::Sealed
        | CopyState::Copying
        | CopyState::Activating => None,
    }
}

/// Like [`reported`], but a node that was removed counts as idle, since it will never report.
fn recovered_state(state: &State, node: NodeId, record: &VolumeMove) -> Option<CopyState> {
    match state.node(node) {
        Some(_) => reported(state, node, record),
        None => Some(CopyState::Idle),
    }
}

/// Returns the state that a node reports, unless its last action has failed. A node that holds nothing may never repeat that action.
pub(super) fn reported(state: &State, node: NodeId, record: &VolumeMove) -> Option<CopyState> {
    let report = state.move_report(node, record.id())?;
    (report.error.is_none() || report.state == CopyState::Idle).then_some(report.state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_a_bounded_number_of_adopted_moves() {
        let mut state = State::default();
        for id in 1..=RUNNING_MAX as u64 {
            assert!(has_room(&state, NodeId(1)));
            let transfer = Transfer {
                id: gantry_model::MoveId(id),
                source: NodeId(1),
                target: NodeId(2),
                origin: Origin::Source,
                names: [format!("data{id}")].into(),
                prefixes: Default::default(),
                adopted: Default::default(),
                clone_of: None,
            };
            let record = record_of_orphan(&state, Timestamp(1), &transfer).unwrap();
            let transaction = writes::create(&state, record);
            state.apply(id, 1, &transaction);
        }
        assert!(!has_room(&state, NodeId(1)) && has_room(&state, NodeId(3)));
    }
}
