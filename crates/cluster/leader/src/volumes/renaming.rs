//! Renames the retained volume of a deleted Kubernetes claim to its key, so that a new claim of the same name can use its node. Binding
//! the volume again renames it after its new claim.
//!
//! **Invariant:** the record has the new name before the node is called, and keeps the old one until the node has reported the rename.
//! Out of scope: calling the nodes (`control-plane`).

use gantry_model::Timestamp;
use gantry_model::claim_volumes::resource_of;
use gantry_model::object::{Node, VolumeRecord};
use gantry_model::volume_copy::NAME_BYTES_MAX;
use gantry_state::{Object, Op, State, Transaction};

use super::deletion::{has_namesake, is_name_mounted, replace};

/// The next step of a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The record must get the new name.
    Begin,
    /// The node must rename the volume.
    Rename,
    /// Only the record must change: the node has renamed the volume, or no longer has it.
    Finish,
}

/// Returns the step that is due for a record of [`State::renamable_volumes`].
#[must_use]
pub fn next_step(state: &State, record: &VolumeRecord) -> Option<Step> {
    let node = state.node(record.node).filter(|_| record.lost.is_none())?;
    if !state.is_ready(node.id) || node.facts.is_outdated || state.recovery_hold().is_some() {
        return None;
    }
    if record.renamed_from.is_some() {
        if is_rename_obsolete(node, record) {
            return Some(Step::Finish);
        }
        let has_name =
            |other: &VolumeRecord| other.node == node.id && other.lost.is_none() && other.name_on_node() == record.name;
        // The key of a volume that goes to a claim of another name no longer shows its name on the node.
        let mut others = state.volumes(&record.name).chain(state.renamable_volumes());
        return (!others.any(has_name)).then_some(Step::Rename);
    }
    state.resource(&resource_of(&record.name)?)?;
    let is_moving = state
        .move_of(&record.key)
        .is_some_and(|latest| latest.phase.is_running());
    let is_due = record.deleted_at.is_none()
        && record.key.len() <= NAME_BYTES_MAX
        && !is_moving
        && !is_name_mounted(state, record)
        && (is_renamed(state, record) || !has_namesake(node, record));
    is_due.then_some(Step::Begin)
}

/// Gives the record its key as its name. Does nothing if the record has changed since.
#[must_use]
pub fn begin(state: &State, now: Timestamp, record: &VolumeRecord) -> Transaction {
    let mut renamed = record.renamed(&record.key);
    renamed.renamed_from.take_if(|_| is_renamed(state, record));
    replace(state, now, record, vec![Op::put(Object::Volume(Box::new(renamed)))])
}

/// Ends a rename that the node has reported. Does nothing if the record has changed since.
#[must_use]
pub fn finish(state: &State, now: Timestamp, record: &VolumeRecord) -> Transaction {
    let renamed = VolumeRecord {
        renamed_from: None,
        ..record.clone()
    };
    replace(state, now, record, vec![Op::put(Object::Volume(Box::new(renamed)))])
}

/// Returns whether the node has renamed the volume in a history that a recovery has lost.
fn is_renamed(state: &State, record: &VolumeRecord) -> bool {
    state
        .node(record.node)
        .is_some_and(|node| node.facts.volumes.contains_key(&record.key))
}

/// Returns whether the record's volume has its new name, or another volume has its former name, as it may after a recovery.
fn is_rename_obsolete(node: &Node, record: &VolumeRecord) -> bool {
    let uid_of = |name: &str| node.facts.copies.get(name).map(|copy| copy.lineage.uid);
    record.lineages.get(&record.name).is_some_and(|known| {
        uid_of(&record.name) == Some(known.uid) || uid_of(record.name_on_node()).is_some_and(|uid| uid != known.uid)
    })
}
