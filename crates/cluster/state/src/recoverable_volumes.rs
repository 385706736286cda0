//! Keeps the backup policy of a deleted volume, and puts it in force again when the volume is recovered.
//!
//! **Invariant:** only a node that reports a volume with the uid of the deleted one gets its record.

use std::sync::Arc;

use gantry_model::Timestamp;
use gantry_model::object::{Node, NodeFacts, VolumeRecord};
use gantry_model::volume_copy::{COPY_RETENTION, VolumeCopy};

use crate::{Change, Key, Object, State, Table};

impl State {
    /// Keeps the record of a volume that was deleted at `at`, if it has a backup policy.
    pub(crate) fn keep_recoverable(&mut self, record: &VolumeRecord, at: Timestamp, changes: &mut Vec<Change>) {
        let Some(lineage) = record.lineages.get(&record.name).filter(|_| record.backup.is_some()) else {
            return;
        };
        let kept = Object::RecoverableVolume(Box::new(VolumeRecord {
            key: lineage.uid.to_string(),
            deleted_at: Some(at),
            ..record.clone()
        }));
        self.store(kept.key(), Arc::new(kept), changes);
    }

    /// Restores the records of the volumes that a node has recovered, and forgets those that are gone for good. To be called before
    /// `node` is stored.
    pub(crate) fn track_recoverable(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let stored = self.objects.range(Table::RecoverableVolume.keys());
        let records = stored.filter_map(|(_, stored)| match stored.object.as_ref() {
            Object::RecoverableVolume(record) => Some(VolumeRecord::clone(record)),
            _ => None,
        });
        for record in records.collect::<Vec<_>>() {
            let key = Key::RecoverableVolume(record.key.clone());
            let was_present = self
                .node(node.id)
                .is_some_and(|before| find_volume(&before.facts, &record).is_some());
            if let Some(copy) = find_volume(&node.facts, &record).filter(|_| !was_present) {
                self.delete(&key, changes);
                if self.volume(&record.name).is_none() {
                    self.store_volume(recovered(record, node, copy, at), changes);
                }
            } else if self.has_expired(&record, at) {
                self.delete(&key, changes);
            }
        }
    }

    /// The retention period begins when the node carries the deletion out, so its report decides.
    fn has_expired(&self, record: &VolumeRecord, at: Timestamp) -> bool {
        let mut copies = self
            .node(record.node)
            .into_iter()
            .flat_map(|node| node.facts.copies.values());
        record
            .deleted_at
            .is_none_or(|deleted_at| at.since(deleted_at) > COPY_RETENTION)
            && !copies.any(|copy| is_copy_of(record, copy))
    }
}

fn is_copy_of(record: &VolumeRecord, copy: &VolumeCopy) -> bool {
    record.lineages.values().any(|lineage| lineage.uid == copy.lineage.uid)
}

/// Returns the copy that has the record's name and uid. After a recovery of the cluster, `reconcile` decides on an unverified one.
fn find_volume<'a>(facts: &'a NodeFacts, record: &VolumeRecord) -> Option<&'a VolumeCopy> {
    let name = &record.name;
    let is_usable = facts.volumes.contains_key(name) && !facts.unverified_copies.contains(name);
    facts
        .copies
        .get(name)
        .filter(|copy| is_usable && is_copy_of(record, copy))
}

fn recovered(mut record: VolumeRecord, node: &Node, copy: &VolumeCopy, at: Timestamp) -> VolumeRecord {
    record.key.clone_from(&record.name);
    record.node = node.id;
    record.deleted_at = None;
    record.lost = None;
    record.fault = None;
    record.lineages.insert(record.name.clone(), copy.lineage.clone());
    if let Some(status) = &mut record.backup {
        status.since = at;
        status.checked_at = None;
    }
    record
}
