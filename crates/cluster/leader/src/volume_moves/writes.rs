//! The transactions that create a move and change its phase.
//!
//! **Invariant:** each requires that the move and the volume records that it writes are unchanged. So of a cancellation and a change
//! of owner, or of two moves of one volume, only one commits.
//!
//! # Example
//!
//! `shop_data` is moving from node alpha to beta. Only two of these functions change the node in its record:
//!
//! | Function | The move | The volume |
//! |---|---|---|
//! | [`create`], [`enter`], [`update`] | continues | stays where it is bound |
//! | [`switch`] | continues | is bound to beta |
//! | [`abort`] | ends | stays where it is bound |
//! | [`fail`] | ends, but a promotion returns to `Standby` | stays where it is bound |
//! | [`revert`] | as for [`fail`] | is bound to alpha again, and is lost if alpha was removed |
//!
//! If a user cancels the move while the controller switches it, both transactions require the same version of the move. The second to
//! arrive is rejected, so the volume is never bound to beta by a move that is aborted.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::VolumeRecord;
use gantry_model::volume_copy::CopyKind;
use gantry_model::volume_move::{MovePhase, Origin, ReplacedCopy, Transfer, VolumeMove};
use gantry_model::{DurationMs, MoveId, NodeId, ObjectRef, Timestamp};
use gantry_reconcile::copies;
use gantry_reconcile::usable_copies::{MissingWrites, Original};
use gantry_reconcile::volume_moves::{MoveGroup, describe};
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
            clone_of: None,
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
    switched.failure = None;
    if gives_up_writes(record) {
        for volume in record.keys.iter().filter_map(|key| state.volume(key)) {
            switched.replaced.extend(replaced_copies(state, volume));
        }
    }
    store(state, switched, transaction)
}

/// Returns whether a user or a policy has chosen the target's data over writes that it may lack. A move from the source loses none, and
/// an automatic adoption, which is one without replaced copies, must not give any up.
fn gives_up_writes(record: &VolumeMove) -> bool {
    match record.transfer.origin {
        Origin::Source => false,
        Origin::Standby | Origin::Backup => true,
        Origin::Adopted => !record.replaced.is_empty(),
    }
}

/// Returns the bound copies of a record, and what remains of a lost history whose newest copy no node has reported.
fn replaced_copies(state: &State, record: &VolumeRecord) -> Vec<ReplacedCopy> {
    let mut replaced = Vec::new();
    // The record's node may be gone, and its report with it.
    for (volume, lineage) in &record.lineages {
        replaced.push(ReplacedCopy {
            volume: volume.clone(),
            lineage: lineage.clone(),
        });
    }
    for located in copies::of(state, record) {
        let is_from_lost_history = located.is_unverified() && located.copy.kind != CopyKind::Current;
        if located.is_bound(record) || is_from_lost_history {
            replaced.push(located.replaced_in(record));
        }
    }
    replaced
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
    let (_copied, size) = state.move_progress(record);
    VolumeMove {
        phase,
        phase_since: now,
        size,
        ..record.clone()
    }
}

/// Binds the move's volumes to one of its nodes. Those that return to a node that no longer has them are lost.
fn rebind(state: &State, now: Timestamp, record: &VolumeMove, node: NodeId) -> Transaction {
    let transfer = &record.transfer;
    let is_gone = if transfer.is_failover() && node == transfer.source {
        // The loss of the data may be why the failover began.
        !state.has_data_of(node, transfer)
    } else {
        state.node(node).is_none()
    };
    let mut transaction = Transaction::new(now, Vec::new());
    for volume in record.keys.iter().filter_map(|key| state.volume(key)) {
        // A volume that has been bound to a third node since is no longer this move's.
        if transfer.role_of(volume.node).is_none() {
            continue;
        }
        let mut bound = VolumeRecord {
            node,
            lost: is_gone.then(|| "its node was removed or no longer has it".to_string()),
            renamed_from: None,
            // A fault describes the disk of one node.
            fault: volume.fault.filter(|_| node == volume.node),
            ..volume.clone()
        };
        // The adopted copy need not include the lost data, so its node's report must not be compared with that.
        if volume.lost.is_some() && transfer.origin == Origin::Adopted {
            bound.lineages.clear();
        }
        if let Some(source) = &mut bound.csi {
            // In place, only the phase distinguishes a switch from a revert.
            let is_switch = record.phase == MovePhase::Finalizing;
            source.is_incomplete = record.phase == MovePhase::Activating || (source.is_incomplete && !is_switch);
            source.is_restored |= is_switch;
            bound.lost = None;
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

/// Completes a transaction with the write of the move, and with its event if the phase has one.
fn store(state: &State, record: VolumeMove, mut transaction: Transaction) -> Transaction {
    if let Some(kind) = event_kind(state, &record) {
        let name = record.transfer.names.first().or(record.keys.first());
        let object = ObjectRef::volume(&record.namespace, name.map_or("", |name| name.trim_end_matches('.')));
        let message = if record.phase == MovePhase::Retiring {
            describe_replacement(state, &record)
        } else {
            describe(state, &record)
        };
        let event = NewEvent::new(object, kind, truncate(&message, MESSAGE_BYTES_MAX));
        transaction.ops.push(Op::Record(event));
    }
    transaction.require.push(unchanged(state, Key::VolumeMove(record.id())));
    transaction.ops.push(Op::put(Object::VolumeMove(Box::new(record))));
    transaction
}

fn event_kind(state: &State, record: &VolumeMove) -> Option<EventKind> {
    match record.phase {
        MovePhase::Copying | MovePhase::Done | MovePhase::Recovering => Some(EventKind::Move),
        MovePhase::Standby if record.failure.is_some() => Some(EventKind::Warning),
        MovePhase::Standby => Some(EventKind::Move),
        MovePhase::Aborted if has_lost_last_copy(state, record) => Some(EventKind::Warning),
        // This is how every standby copy ends that is never promoted.
        MovePhase::Aborted if record.transfer.origin == Origin::Standby => Some(EventKind::Move),
        MovePhase::Aborted => Some(EventKind::Warning),
        MovePhase::Retiring if has_every_write(state, record) => Some(EventKind::Move),
        // Writes after the copy was taken are gone.
        MovePhase::Retiring if record.transfer.origin != Origin::Source => Some(EventKind::Warning),
        MovePhase::Stopping | MovePhase::Finalizing | MovePhase::Activating | MovePhase::Retiring => None,
    }
}

/// Returns whether the node of a standby copy was removed while the original is not intact either.
fn has_lost_last_copy(state: &State, record: &VolumeMove) -> bool {
    state.node(record.transfer.target).is_none() && Original::of_move(state, record) != Original::Intact
}

/// Returns whether the move promotes the last copy of a shutdown.
fn has_every_write(state: &State, record: &VolumeMove) -> bool {
    record.transfer.origin == Origin::Standby && MissingWrites::of(state, record) == Some(MissingWrites::None)
}

/// Describes which data has replaced the volumes, with its age if it has one. An adopted current copy has none.
fn describe_replacement(state: &State, record: &VolumeMove) -> String {
    let transfer = &record.transfer;
    let target = name_or_empty(state, transfer.target);
    let source = name_or_empty(state, transfer.source);
    if let Some(cloned) = &transfer.clone_of {
        return format!("{transfer} replaced on node {target} by a clone of {cloned}");
    }
    if has_every_write(state, record) {
        return format!(
            "{transfer} replaced on node {target} by a standby copy with every write until the shutdown of node {source}"
        );
    }
    if let Some(taken_at) = record.taken_at {
        let age = DurationMs::secs(record.phase_since.since(taken_at).0 / 1000);
        let copy = match transfer.origin {
            Origin::Standby => "standby copy",
            Origin::Backup => "backup",
            Origin::Source | Origin::Adopted => "copy",
        };
        return format!(
            "{transfer} replaced on node {target} by a {copy} that is {age} old: any later writes are lost"
        );
    }
    let adopted = format!("adopted the copy of {transfer} on node {target}");
    if transfer.is_in_place() || source.is_empty() {
        return adopted;
    }
    format!("{adopted}; what node {source} has becomes an old copy")
}

fn name_or_empty(state: &State, node: NodeId) -> &str {
    state.node(node).map_or("", |node| node.name.as_str())
}
