//! The transactions that create a move and change its phase.
//!
//! **Invariant:** each requires that the move and the volume records that it writes are unchanged. So of a cancellation and a change
//! of owner, or of two moves of one volume, only one commits.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::VolumeRecord;
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MovePhase, Origin, ReplacedCopy, Transfer, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies;
use gantry_reconcile::moves::{MoveGroup, describe};
use gantry_state::{Key, NewEvent, Object, Op, State, Transaction};

use crate::writes::unchanged;

/// Returns the record of a new move of `volume` with its group, without a rate limit.
pub(crate) fn new_move(
    state: &State,
    now: Timestamp,
    id: MoveId,
    (volume, group): (&VolumeRecord, MoveGroup),
    target: NodeId,
) -> VolumeMove {
    VolumeMove {
        size: group.size(state),
        transfer: Transfer {
            id,
            source: group.source,
            target,
            origin: Origin::Source,
            names: group.names,
            prefixes: group.prefixes,
            adopted: BTreeMap::new(),
        },
        keys: group.keys,
        namespace: volume.user.namespace.clone(),
        phase: MovePhase::Copying,
        started_at: now,
        phase_since: now,
        is_drain: false,
        rate_limit: None,
        failure: None,
        interval: None,
        is_forced: false,
        taken_at: None,
        replaced: Vec::new(),
    }
}

/// Stores a new move. Its volume records are written back unchanged, which makes a concurrent start fail.
pub(crate) fn create(state: &State, record: VolumeMove) -> Transaction {
    let mut transaction = Transaction::new(record.started_at, Vec::new());
    for volume in record.keys.iter().filter_map(|key| state.volume(key)) {
        put_volume(state, volume.clone(), &mut transaction);
    }
    store(state, record, transaction)
}

/// Changes the phase, and nothing else.
pub(crate) fn enter(state: &State, now: Timestamp, record: &VolumeMove, phase: MovePhase) -> Transaction {
    store(
        state,
        in_phase(state, now, record, phase),
        Transaction::new(now, Vec::new()),
    )
}

/// Stores a changed record without changing its phase.
pub(crate) fn update(state: &State, now: Timestamp, record: VolumeMove) -> Transaction {
    store(state, record, Transaction::new(now, Vec::new()))
}

/// Gives the volumes to the target.
pub(crate) fn switch(state: &State, now: Timestamp, record: &VolumeMove, phase: MovePhase) -> Transaction {
    let transaction = rebind(state, now, record, record.transfer.target);
    let mut switched = in_phase(state, now, record, phase);
    let is_automatic = record.transfer.origin == Origin::Adopted && record.replaced.is_empty();
    if record.transfer.origin != Origin::Source && !is_automatic {
        let volumes = record.keys.iter().filter_map(|key| state.volume(key));
        switched
            .replaced
            .extend(volumes.flat_map(|volume| replaced_copies(state, volume)));
    }
    store(state, switched, transaction)
}

/// Returns the bound copies of a record, and what remains of a lost history whose newest copy no node has reported.
fn replaced_copies(state: &State, record: &VolumeRecord) -> Vec<ReplacedCopy> {
    let bound = record.lineages.iter().map(|(volume, lineage)| ReplacedCopy {
        volume: volume.clone(),
        lineage: lineage.clone(),
    });
    let others = copies::of(state, record).into_iter();
    let others = others.filter(|located| {
        located.is_bound(record) || (located.is_unverified() && located.copy.kind != CopyKind::Current)
    });
    bound.chain(others.map(|located| located.replaced_in(record))).collect()
}

/// Ends a move, and leaves the volumes where they are bound.
pub(crate) fn abort(state: &State, now: Timestamp, record: &VolumeMove, reason: &str) -> Transaction {
    store(
        state,
        aborted(state, now, record, reason),
        Transaction::new(now, Vec::new()),
    )
}

/// Like [`abort`], but a failed promotion keeps its standby copy.
pub(crate) fn fail(state: &State, now: Timestamp, record: &VolumeMove, reason: &str) -> Transaction {
    update(state, now, failed(state, now, record, reason))
}

/// Like [`fail`], and gives the volumes back to the source. The caller knows that no user has run on the target.
pub(crate) fn revert(state: &State, now: Timestamp, record: &VolumeMove, reason: &str) -> Transaction {
    let transaction = rebind(state, now, record, record.transfer.source);
    store(state, failed(state, now, record, reason), transaction)
}

fn failed(state: &State, now: Timestamp, record: &VolumeMove, reason: &str) -> VolumeMove {
    match record.transfer.origin {
        Origin::Source | Origin::Backup | Origin::Adopted => aborted(state, now, record, reason),
        Origin::Standby => VolumeMove {
            failure: Some(message(&format!("not promoted: {reason}"))),
            is_forced: false,
            taken_at: None,
            ..in_phase(state, now, record, MovePhase::Standby)
        },
    }
}

/// Shortens a reason to the size that is stored.
pub(super) fn message(reason: &str) -> String {
    truncate(reason, MESSAGE_BYTES_MAX).to_string()
}

fn aborted(state: &State, now: Timestamp, record: &VolumeMove, reason: &str) -> VolumeMove {
    VolumeMove {
        failure: Some(message(reason)),
        ..in_phase(state, now, record, MovePhase::Aborted)
    }
}

fn in_phase(state: &State, now: Timestamp, record: &VolumeMove, phase: MovePhase) -> VolumeMove {
    VolumeMove {
        phase,
        phase_since: now,
        size: state.move_progress(record).1,
        ..record.clone()
    }
}

/// Binds the move's volumes to one of its nodes. Those that return to a node that no longer has them are lost.
fn rebind(state: &State, now: Timestamp, record: &VolumeMove, node: NodeId) -> Transaction {
    let mut transaction = Transaction::new(now, Vec::new());
    let volumes = record.keys.iter().filter_map(|key| state.volume(key));
    let is_own = |volume: &&VolumeRecord| record.transfer.role_of(volume.node).is_some();
    for volume in volumes.filter(is_own) {
        let is_gone = match record.transfer.is_failover() && node == record.transfer.source {
            true => !state.has_data_of(node, &record.transfer),
            false => state.node(node).is_none(),
        };
        let mut bound = VolumeRecord {
            node,
            lost: is_gone.then(|| "its node was removed or no longer has it".to_string()),
            renamed_from: None,
            fault: volume.fault.filter(|_| node == volume.node),
            ..volume.clone()
        };
        if volume.lost.is_some() && record.transfer.origin == Origin::Adopted {
            bound.lineages.clear();
        }
        put_volume(state, bound, &mut transaction);
    }
    transaction
}

fn put_volume(state: &State, volume: VolumeRecord, transaction: &mut Transaction) {
    transaction
        .require
        .push(unchanged(state, Key::Volume(volume.key.clone())));
    transaction.ops.push(Op::put(Object::Volume(Box::new(volume))));
}

fn store(state: &State, record: VolumeMove, mut transaction: Transaction) -> Transaction {
    let kind = match record.phase {
        MovePhase::Copying | MovePhase::Done | MovePhase::Recovering => Some(EventKind::Move),
        MovePhase::Standby if record.failure.is_some() => Some(EventKind::Warning),
        MovePhase::Standby => Some(EventKind::Move),
        MovePhase::Aborted if record.transfer.origin == Origin::Standby => Some(EventKind::Move),
        MovePhase::Aborted => Some(EventKind::Warning),
        // Writes after the copy was taken are gone.
        MovePhase::Retiring if record.transfer.origin != Origin::Source => Some(EventKind::Warning),
        MovePhase::Stopping | MovePhase::Finalizing | MovePhase::Activating | MovePhase::Retiring => None,
    };
    if let Some(kind) = kind {
        let name = record.transfer.names.first().or(record.keys.first());
        let object = ObjectRef::volume(&record.namespace, name.map_or("", |name| name.trim_end_matches('.')));
        let message = match record.taken_at.filter(|_| record.phase == MovePhase::Retiring) {
            Some(taken_at) => {
                let age = DurationMs::secs(record.phase_since.since(taken_at).0 / 1000);
                let copy = match record.transfer.origin {
                    Origin::Standby => "standby copy",
                    Origin::Backup => "backup",
                    Origin::Source | Origin::Adopted => "copy",
                };
                let node = state.node(record.transfer.target).map_or("", |node| &node.name);
                format!(
                    "{} replaced on node {node} by a {copy} that is {age} old",
                    record.transfer
                )
            }
            None if record.phase == MovePhase::Retiring => {
                let name = |id| state.node(id).map_or("", |node| node.name.as_str());
                let source = name(record.transfer.source);
                let target = name(record.transfer.target);
                let other = match record.transfer.is_in_place() || source.is_empty() {
                    true => String::new(),
                    false => format!("; what node {source} has becomes an old copy"),
                };
                format!("adopted the copy of {} on node {target}{other}", record.transfer)
            }
            None => describe(state, &record),
        };
        let event = NewEvent::new(object, kind, truncate(&message, MESSAGE_BYTES_MAX));
        transaction.ops.push(Op::Record(event));
    }
    transaction.require.push(unchanged(state, Key::VolumeMove(record.id())));
    transaction.ops.push(Op::put(Object::VolumeMove(Box::new(record))));
    transaction
}
