//! Notices that a node has lost the data of a volume, or has returned with older data.
//!
//! Suppose that a node boots from a disk snapshot. It reports `shop_data` at checkpoint 3, while the record has checkpoint 7. The record
//! keeps its lineage and becomes [`VolumeFault::Outdated`], until the node reports a copy that includes that lineage.
//!
//! **Invariant:** a node flushes a volume and its lineage before it reports them, so a loss of power causes no fault.
//! Out of scope: copies that a recovery of the cluster has made unverified (`reconcile`).

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Node, NodeFacts, VolumeFault, VolumeRecord};
use gantry_model::spec::is_anonymous_volume;
use gantry_model::volume_copy::{CopyKind, Lineage};
use gantry_model::{NodeId, ObjectRef, Timestamp};

use crate::{Change, NewEvent, State};

impl State {
    /// The records on a node whose data is the volume with this name there.
    pub fn records_on<'a>(&'a self, node: NodeId, volume: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
        let prefix = match is_anonymous_volume(volume) {
            true => volume.rsplit_once('.').map_or(volume, |(slot, _)| slot),
            false => volume,
        };
        self.volumes(prefix)
            .filter(move |record| record.node == node && record.covers(volume))
    }

    /// Returns the records whose fault a node's report changes, with their new faults. `node` is not stored yet.
    #[must_use]
    pub fn changed_faults(&self, node: &Node) -> Vec<VolumeRecord> {
        let Some(before) = self.node(node.id).map(|known| &known.facts) else {
            return Vec::new();
        };
        let after = &node.facts;
        let copies = before.copies.keys().chain(after.copies.keys());
        let changed = copies.filter(|name| before.copies.get(*name) != after.copies.get(*name));
        let names = changed.chain(before.missing_volumes.union(&after.missing_volumes));
        let mut records = BTreeMap::new();
        for record in names.flat_map(|name| self.records_on(node.id, name)) {
            let has_left = !before.is_outdated && self.has_left_unrecorded(record, after);
            let fault = fault_of(record, before, after).or(has_left.then_some(VolumeFault::Missing));
            if fault != record.fault {
                records.insert(
                    &record.key,
                    VolumeRecord {
                        fault,
                        ..record.clone()
                    },
                );
            }
        }
        records.into_values().collect()
    }

    /// Returns whether a move that this state does not know has taken the volume from its node, as after a rollback of the only server.
    fn has_left_unrecorded(&self, record: &VolumeRecord, facts: &NodeFacts) -> bool {
        let is_settled = record.lost.is_none() && record.deleted_at.is_none() && record.renamed_from.is_none();
        if !is_settled || !record.pinned || record.is_missing || self.move_of(&record.key).is_some() {
            return false;
        }
        let mut lineages = record.lineages.iter();
        lineages.any(|(name, known)| has_only_old_copy(facts, name, known))
    }

    /// Stores the faults that a node's report shows or ends. To be called before `node` is stored.
    pub(crate) fn track_faults(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        for record in self.changed_faults(node) {
            let object = ObjectRef::volume(&record.user.namespace, record.key.trim_end_matches('.'));
            let event = match record.fault {
                Some(fault) => {
                    let reason = fault.describe(&node.name);
                    let message = format!("no replica starts on it: {reason}; `gantry doctor` has the remedy");
                    NewEvent::new(object, EventKind::Warning, message)
                }
                None => NewEvent::new(object, EventKind::ConditionCleared, "replicas can start on it again"),
            };
            self.record(event, at);
            self.store_volume(record, changes);
        }
    }
}

fn fault_of(record: &VolumeRecord, before: &NodeFacts, after: &NodeFacts) -> Option<VolumeFault> {
    if record.lost.is_some() || record.deleted_at.is_some() || record.renamed_from.is_some() {
        return None;
    }
    if after.missing_volumes.iter().any(|name| record.covers(name)) {
        return Some(VolumeFault::Missing);
    }
    // A cache may be older, and a recovered record may be the one that is outdated. A fault from before the backup still holds.
    if !record.pinned || record.is_missing || (before.is_outdated && record.fault.is_none()) {
        return None;
    }
    let mut lineages = record.lineages.iter();
    lineages.find_map(|(name, known)| compare(record, (name, known), before, after))
}

/// Compares what a node reports under a name with the lineage that the record knows.
fn compare(
    record: &VolumeRecord,
    (name, known): (&str, &Lineage),
    before: &NodeFacts,
    after: &NodeFacts,
) -> Option<VolumeFault> {
    if after.unverified_copies.contains(name) {
        return None;
    }
    let previous = before.copies.get(name);
    // A volume that a user has removed for good leaves no trace, but a disk is rolled back or replaced only with a reboot.
    let has_rebooted = before.instance != after.instance && previous.is_some();
    // A rollback may also bring back a retired copy, from which the one that has vanished was made.
    let has_vanished = has_rebooted
        && !after.copies.contains_key(name)
        && previous.is_some_and(|previous| !is_retired(after, &previous.lineage));
    if is_retired(after, known) && !has_vanished {
        return None;
    }
    let Some(copy) = after.copies.get(name) else {
        let is_given_up = before.missing_volumes.contains(name);
        let is_unexplained = has_rebooted || (record.fault.is_some() && !is_given_up);
        return (is_unexplained && !after.volumes.contains_key(name)).then_some(VolumeFault::Missing);
    };
    let is_outdated = match copy.lineage.uid == known.uid {
        true => copy.lineage.generation <= known.generation,
        false => has_rebooted || record.fault.is_some() || previous.is_some_and(|previous| previous.at == copy.at),
    };
    (is_outdated && !copy.lineage.includes(known)).then_some(VolumeFault::Outdated)
}

/// Returns whether a node lacks a volume, but has the copy that a move has left behind. A recovery deals with an unverified one.
fn has_only_old_copy(facts: &NodeFacts, name: &str, known: &Lineage) -> bool {
    if facts.copies.contains_key(name) || facts.volumes.contains_key(name) {
        return false;
    }
    let mut verified = facts
        .copies
        .iter()
        .filter(|(name, _)| !facts.unverified_copies.contains(*name));
    verified.any(|(_, copy)| copy.kind == CopyKind::Old && copy.lineage.includes(known))
}

/// Returns whether a user or a move has taken the volume's name from the copy with this lineage.
fn is_retired(facts: &NodeFacts, lineage: &Lineage) -> bool {
    let mut copies = facts.copies.values();
    copies.any(|copy| matches!(copy.kind, CopyKind::Deleted | CopyKind::Old) && copy.lineage.includes(lineage))
}
