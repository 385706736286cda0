//! The writes of attachments. Each requires that the attachment is unchanged, because the translator writes it too.

use std::collections::BTreeMap;

use gantry_model::claim_volumes::claim_of;
use gantry_model::csi::{CsiAttachment, CsiPhase, CsiVolume};
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::Node;
use gantry_model::{ByteSize, ObjectRef, Timestamp, Uid};
use gantry_state::{Key, NewEvent, Op, State, Transaction};

use crate::writes::unchanged;

/// Adds a new attachment.
pub(crate) fn create(state: &State, node: &Node, volume: &CsiVolume, uid: Uid, transaction: &mut Transaction) {
    store(state, requested(state, node, volume, uid, transaction.at), transaction);
}

/// Adds an attachment for a volume that a node merely claims to have. It keeps other nodes from the volume, and grants nothing.
pub(crate) fn create_unverified(
    state: &State,
    node: &Node,
    volume: &CsiVolume,
    uid: Uid,
    transaction: &mut Transaction,
) {
    let attachment = CsiAttachment {
        phase: CsiPhase::Releasing,
        expand_to: None,
        is_unverified: true,
        ..requested(state, node, volume, uid, transaction.at)
    };
    store(state, attachment, transaction);
}

/// Returns an attachment in its first phase. If `node` lacks the driver, its stored record provides the driver's ID of the node.
fn requested(state: &State, node: &Node, volume: &CsiVolume, uid: Uid, now: Timestamp) -> CsiAttachment {
    let mut records = std::iter::once(node).chain(state.node(node.id));
    let driver = records.find_map(|record| record.facts.csi.drivers.get(&volume.id.driver));
    let skips_attach = state.csi_driver(&volume.id.driver).skips_attach;
    CsiAttachment {
        uid,
        volume: volume.clone(),
        node: node.id,
        node_name: node.name.clone(),
        driver_node_id: driver.map(|driver| driver.node_id.clone()).unwrap_or_default(),
        skips_attach,
        phase: if skips_attach {
            CsiPhase::Attached
        } else {
            CsiPhase::Attaching
        },
        since: now,
        publish_context: BTreeMap::new(),
        expand_to: pending_expansion(state, volume),
        failure: None,
        is_unverified: false,
    }
}

/// Adds the change to a later phase.
pub(crate) fn enter(state: &State, attachment: &CsiAttachment, phase: CsiPhase, transaction: &mut Transaction) {
    let changed = CsiAttachment {
        phase,
        since: transaction.at,
        failure: None,
        ..attachment.clone()
    };
    store(state, changed, transaction);
}

/// Adds a detach that fails if the node returns first.
pub(super) fn force_detach(state: &State, attachment: &CsiAttachment, reason: &str, transaction: &mut Transaction) {
    transaction.require.push(unchanged(state, Key::Node(attachment.node)));
    let message = format!("detaching from node {}: {reason}", attachment.node_name);
    transaction
        .ops
        .push(record(&attachment.volume, EventKind::Warning, &message));
    enter(state, attachment, CsiPhase::Detaching, transaction);
}

/// Passes the pending expansion of the claim on to the node, if that has changed.
pub(super) fn copy_expansion(state: &State, attachment: &CsiAttachment, transaction: &mut Transaction) {
    let expand_to = pending_expansion(state, &attachment.volume);
    if attachment.phase <= CsiPhase::Attached && attachment.expand_to != expand_to {
        let changed = CsiAttachment {
            expand_to,
            ..attachment.clone()
        };
        store(state, changed, transaction);
    }
}

fn pending_expansion(state: &State, volume: &CsiVolume) -> Option<ByteSize> {
    let claim = state.static_claim(&volume.claim)?;
    let is_bound = claim.csi.as_ref()?.id == volume.id;
    claim.expand_to.filter(|_| is_bound)
}

/// Adds the write of an attachment, or its deletion if there is nothing to detach.
fn store(state: &State, attachment: CsiAttachment, transaction: &mut Transaction) {
    let key = Key::CsiAttachment(attachment.key());
    transaction.require.push(unchanged(state, key.clone()));
    let has_ended = attachment.skips_attach && attachment.phase == CsiPhase::Detaching;
    transaction.ops.push(if has_ended {
        Op::Delete(key)
    } else {
        Op::put(attachment)
    });
}

/// Returns the operation that records an event about a volume.
pub(super) fn record(volume: &CsiVolume, kind: EventKind, message: &str) -> Op {
    Op::Record(NewEvent::new(
        reference(volume),
        kind,
        truncate(message, MESSAGE_BYTES_MAX),
    ))
}

/// Refers to a volume in the namespace of its claim.
pub(super) fn reference(volume: &CsiVolume) -> ObjectRef {
    let namespace = claim_of(&volume.claim).map_or("", |(namespace, _)| namespace);
    ObjectRef::volume(namespace, &volume.claim)
}
