//! Keeps the lineages of the volume records in step with the copies that their nodes report.
//!
//! **Invariant:** a record never takes the lineage of an unverified copy, and takes that of an unrelated one only with a `warning`.
//! Out of scope: choosing among copies after a recovery (`reconcile`).

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Node, NodeFacts, VolumeRecord};
use gantry_model::spec::{LocalKind, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::{ObjectRef, Timestamp};

use crate::{Change, NewEvent, State};

impl State {
    /// The record of the volume with this name on a node, if the volume exists once in the cluster.
    #[must_use]
    pub fn record_of(&self, volume: &str) -> Option<&VolumeRecord> {
        match is_anonymous_volume(volume) {
            true => self.volume(volume.get(..=volume.rfind('.')?)?),
            false => self.volume(volume),
        }
    }

    /// The nodes that have copies which a recovery has yet to reconcile.
    pub fn nodes_with_unverified_copies(&self) -> impl Iterator<Item = &Node> {
        self.indexes.nodes_unverified.iter().filter_map(|id| self.node(*id))
    }

    /// The lineages of the record's volumes on its node.
    pub(crate) fn current_lineages(&self, record: &VolumeRecord) -> BTreeMap<String, Lineage> {
        let Some(node) = self.node(record.node) else {
            return BTreeMap::new();
        };
        let copies = node.facts.copies.range(record.key.clone()..);
        let own = copies.take_while(|(name, _)| name.starts_with(&record.key) && record.covers(name));
        own.map(|(name, copy)| (name.clone(), copy.lineage.clone())).collect()
    }

    /// Updates the records from a node's report. To be called before `node` is stored.
    pub(crate) fn track_copies(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let Some(before) = self.node(node.id).map(|known| &known.facts) else {
            return;
        };
        let after = &node.facts;
        let is_first = before.is_outdated && !node.facts.is_outdated;
        let is_changed = |(name, copy): &(&String, &VolumeCopy)| {
            copy.kind == CopyKind::Current
                && before.copies.get(*name) != Some(*copy)
                && !after.unverified_copies.contains(*name)
        };
        let changed: Vec<_> = after.copies.iter().filter(is_changed).collect();
        let gone: Vec<String> = before
            .copies
            .keys()
            .filter(|name| lacks(after, name))
            .cloned()
            .collect();
        let reclaimed = after.reclaimed_copies.iter();
        let reclaimed: Vec<&String> = reclaimed
            .filter(|name| !before.reclaimed_copies.contains(name))
            .collect();
        for name in reclaimed {
            let message = format!("removed {name} before the end of its retention period, because of disk pressure");
            self.record(
                NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, message),
                at,
            );
        }
        for (_, copy) in changed {
            self.follow_copy(node, copy, at, changes);
        }
        for name in gone {
            let is_bound = |record: &&VolumeRecord| {
                record.node == node.id && record.renamed_from.is_none() && record.lineages.contains_key(&name)
            };
            let Some(mut record) = self.record_of(&name).filter(is_bound).cloned() else {
                continue;
            };
            if is_first {
                record.is_missing |= record.pinned && record.lost.is_none();
            } else if record.kind == LocalKind::Anonymous && record.fault.is_none() {
                record.lineages.remove(&name);
            }
            self.store_volume(record, changes);
        }
    }

    fn follow_copy(&mut self, node: &Node, copy: &VolumeCopy, at: Timestamp, changes: &mut Vec<Change>) {
        let here = self
            .record_of(&copy.volume)
            .filter(|record| record.node == node.id && record.renamed_from.is_none() && record.fault.is_none());
        let Some(mut record) = here.cloned() else { return };
        let former = record.lineages.insert(copy.volume.clone(), copy.lineage.clone());
        // The record may have been created before the node has reported the deletion of the volume's predecessor.
        let is_deleted = |lineage: &Lineage| {
            let mut copies = node.facts.copies.values();
            copies.any(|other| other.kind == CopyKind::Deleted && other.lineage.includes(lineage))
        };
        let former = former.filter(|former| record.lost.is_some() || record.is_missing || !is_deleted(former));
        match former.map(|former| copy.lineage.includes(&former)) {
            Some(true) => record.lost = None,
            // The record keeps describing the copy that it lacks.
            Some(false) if record.lost.is_some() || record.is_missing => return,
            Some(false) => {
                // Its backups were those of the former volume.
                record.backup = None;
                let message = format!(
                    "{} lost its data: node {} now has another volume of that name",
                    record.kind.describe(&record.name),
                    node.name
                );
                let object = ObjectRef::service(&record.user.namespace, &record.user.name);
                self.record(NewEvent::new(object, EventKind::Warning, message), at);
            }
            None => {}
        }
        self.store_volume(record, changes);
    }
}

/// A node with very many volumes does not report the copies of all.
fn lacks(facts: &NodeFacts, name: &str) -> bool {
    !facts.copies.contains_key(name) && !facts.volumes.contains_key(name)
}
