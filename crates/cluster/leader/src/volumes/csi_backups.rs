//! The records through which CSI volumes are backed up and restored.
//!
//! **Invariant:** such a record pins nothing, and `State::volumes` omits it, so nothing moves, deletes or misses its data.
//!
//! # Example
//!
//! `db` has a backup policy for `shop_PVC.data`. When that is attached to alpha, it gets a record on alpha, which makes the backups. After
//! a drain, the record follows the attachment to beta, with the outcomes of those backups. It is deleted after the claim.

use gantry_model::csi::{CsiAttachment, CsiBackupSource, CsiPhase, CsiVolume};
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::spec::LocalKind;
use gantry_model::{Name, NodeId, Timestamp};
use gantry_scheduler::{Tenant, eligible, satisfies_any};
use gantry_state::{Key, Object, Op, State, Transaction, VolumeClaim};

use crate::writes::unchanged;

/// Why a CSI volume cannot be backed up or restored now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Obstacle {
    #[error("its claim is no longer bound to it")]
    Unbound,
    #[error("it is a raw block device: use a VolumeSnapshot")]
    Block,
    #[error("it is changing its node: try again")]
    ChangingNode,
    #[error("a restore has replaced only some of its files: restore it again")]
    Incomplete,
    #[error("its PersistentVolume is read-only")]
    ReadOnly,
    #[error("another node has it: scale its services to 0, and wait until it is detached")]
    InUseElsewhere,
    #[error("its node is down or lacks the driver: start a replica that mounts it")]
    NoNode,
}

/// Returns the next write that creates, updates or deletes a record. `has_claim_policy` returns whether the claim of an attached volume has
/// a backup policy, which its users need not carry.
pub fn track(state: &State, now: Timestamp, has_claim_policy: &dyn Fn(&CsiAttachment) -> bool) -> Option<Transaction> {
    let mut records = state.all_volumes().filter(|record| record.csi.is_some());
    let update = records.find_map(|record| Some((record.key.clone(), follow(state, record)?)));
    let (key, op) = update.or_else(|| {
        state.csi_attachments().find_map(|attachment| {
            let record = new_record(state, now, attachment)?;
            let has_policy = state.backup_policy(&record).is_some() || has_claim_policy(attachment);
            has_policy.then(|| (record.key.clone(), Op::put(Object::Volume(Box::new(record)))))
        })
    })?;
    Some(Transaction::new(now, vec![op]).requiring(unchanged(state, Key::Volume(key))))
}

/// Returns whether [`track`] has yet to write a record in the selected namespaces. Policies that only a claim has are not considered.
pub fn is_outdated(state: &State, now: Timestamp, is_selected: &dyn Fn(&Name) -> bool) -> bool {
    let mut stored = state.all_volumes().filter(|record| record.csi.is_some());
    let mut missing = state
        .csi_attachments()
        .filter_map(|attachment| new_record(state, now, attachment));
    stored.any(|record| is_selected(&record.user.namespace) && follow(state, record).is_some())
        || missing.any(|record| is_selected(&record.user.namespace) && state.backup_policy(&record).is_some())
}

/// Returns the record for an attached volume that has none.
fn new_record(state: &State, now: Timestamp, attachment: &CsiAttachment) -> Option<VolumeRecord> {
    let CsiVolume { id, claim, .. } = &attachment.volume;
    let is_bound = state.csi_volume(claim).is_some_and(|volume| volume.id == *id);
    if attachment.phase != CsiPhase::Attached
        || !is_used(state, attachment)
        || !is_bound
        || state.volume(claim).is_some()
    {
        return None;
    }
    let user = state
        .csi_users(id)
        .filter(|replica| replica.csi_volumes().any(|volume| volume.claim == *claim))
        .filter_map(|replica| state.service(replica.service))
        .max_by_key(|service| service.spec.volume_policy(&service.namespace, claim).is_some())?;
    let data = VolumeClaim {
        key: claim.clone(),
        kind: LocalKind::Named,
        name: claim.clone(),
        pinned: false,
    };
    let source = CsiBackupSource {
        id: id.clone(),
        ..CsiBackupSource::default()
    };
    Some(VolumeRecord {
        csi: Some(Box::new(source)),
        created_at: Some(now),
        ..data.into_record(attachment.node, state.data_user(user))
    })
}

/// Whether an attachment entitles its node to the credentials of the backups. After a restore of the cluster, one without a replica
/// may rest on the node's word.
fn is_used(state: &State, attachment: &CsiAttachment) -> bool {
    state.recovery().is_none() || gantry_reconcile::attachments::users(state, attachment).next().is_some()
}

fn bound_volume<'a>(state: &'a State, record: &VolumeRecord) -> Option<&'a CsiVolume> {
    let source = record.csi.as_ref()?;
    state.csi_volume(&record.key).filter(|volume| volume.id == source.id)
}

fn is_attached(state: &State, volume: &CsiVolume, node: NodeId) -> bool {
    let attachment = state.csi_attachment(&volume.id, node);
    state.is_ready(node) && attachment.is_some_and(|attachment| attachment.phase == CsiPhase::Attached)
}

fn has_driver(state: &State, volume: &CsiVolume, node: NodeId) -> bool {
    state.is_ready(node)
        && state
            .node(node)
            .is_some_and(|node| node.facts.csi.drivers.contains_key(&volume.id.driver))
}

/// Deletes a record, or gives it to a node that has the volume. It does not change during a restore.
fn follow(state: &State, record: &VolumeRecord) -> Option<Op> {
    if state
        .move_of(&record.key)
        .is_some_and(|restore| !restore.phase.has_outcome())
    {
        return None;
    }
    let Some(volume) = bound_volume(state, record) else {
        return Some(Op::Delete(Key::Volume(record.key.clone())));
    };
    if is_attached(state, volume, record.node) {
        return None;
    }
    let used = state
        .csi_attachments_of(&volume.id)
        .filter(|attachment| is_used(state, attachment));
    let mut nodes = used.map(|attachment| attachment.node);
    let node = match nodes.find(|node| is_attached(state, volume, *node)) {
        Some(node) => node,
        None if has_driver(state, volume, record.node) => return None,
        None => {
            state
                .nodes()
                .find(|node| has_driver(state, volume, node.id) && suits_users(state, record, node))?
                .id
        }
    };
    Some(Op::put(Object::Volume(Box::new(VolumeRecord {
        node,
        ..record.clone()
    }))))
}

/// Only a node that may run the replicas gets the credentials of their backups.
fn suits_users(state: &State, record: &VolumeRecord, node: &Node) -> bool {
    let users = state.users_of(record);
    state
        .static_claim(&record.key)
        .is_some_and(|claim| satisfies_any(node, &claim.nodes))
        && users
            .iter()
            .any(|user| eligible(node, &user.spec, Tenant::of(state, &user.namespace), None).is_ok())
}

/// Whether the volume is on its way to or from a node, so that a scheduled backup waits.
pub(super) fn is_in_transit(state: &State, record: &VolumeRecord) -> bool {
    bound_volume(state, record)
        .is_some_and(|volume| !is_attached(state, volume, record.node) && state.csi_users(&volume.id).next().is_some())
}

/// Returns why the record's node cannot back up its CSI volume, which is attached if necessary. A node-local volume has no obstacle.
#[must_use]
pub fn backup_obstacle(state: &State, record: &VolumeRecord) -> Option<Obstacle> {
    let source = record.csi.as_ref()?;
    match bound_volume(state, record) {
        None => Some(Obstacle::Unbound),
        Some(volume) if volume.is_block => Some(Obstacle::Block),
        Some(_) if source.is_incomplete => Some(Obstacle::Incomplete),
        Some(volume) if is_attached(state, volume, record.node) => None,
        Some(volume) if is_needed_elsewhere(state, volume, record.node) => Some(Obstacle::ChangingNode),
        Some(volume) => (!has_driver(state, volume, record.node)).then_some(Obstacle::NoNode),
    }
}

fn is_needed_elsewhere(state: &State, volume: &CsiVolume, node: NodeId) -> bool {
    state
        .csi_attachments_of(&volume.id)
        .any(|attachment| attachment.node != node)
        || state.csi_users(&volume.id).any(|replica| replica.node != Some(node))
}

/// Like [`backup_obstacle`], for a restore.
#[must_use]
pub fn restore_obstacle(state: &State, record: &VolumeRecord) -> Option<Obstacle> {
    record.csi.as_ref()?;
    let Some(volume) = bound_volume(state, record) else {
        return Some(Obstacle::Unbound);
    };
    if volume.is_block {
        Some(Obstacle::Block)
    } else if state.static_claim(&record.key).is_some_and(|claim| claim.is_read_only) {
        Some(Obstacle::ReadOnly)
    } else if state
        .csi_attachments_of(&volume.id)
        .any(|attachment| attachment.node != record.node)
    {
        Some(Obstacle::InUseElsewhere)
    } else {
        (!has_driver(state, volume, record.node)).then_some(Obstacle::NoNode)
    }
}
