//! Keeps the lineages of the volume records in step with the copies that their nodes report.
//!
//! **Invariant:** a record never takes the lineage of an unverified copy, and takes that of an unrelated one only with a `warning`.
//! Out of scope: choosing among copies after a recovery (`reconcile`).
//!
//! # Example
//!
//! The record of `shop_data` names node alpha, and has the lineage at checkpoint 3. Alpha's next report, without a reboot, has:
//!
//! | Under that name | The record |
//! |---|---|
//! | the same copy at checkpoint 4 | takes that lineage |
//! | an unverified copy | is unchanged |
//! | a new volume, beside the former one as a deleted copy | takes the new lineage without a warning |
//! | a new volume, and no trace of the former one | takes the new lineage with a warning, and loses its backup status |
//! | nothing, in the first report since a recovery | becomes *missing*, so that replicas wait instead of starting empty |
//!
//! A record with a fault (`volume_faults`) keeps its lineage, which is how the right data is recognized when it returns.

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Node, NodeFacts, VolumeRecord};
use gantry_model::spec::{LocalKind, is_anonymous_volume};
use gantry_model::volume_copy::{CopyKind, Lineage, NAME_BYTES_MAX, VolumeCopy};
use gantry_model::{ObjectRef, Timestamp};

use crate::{Change, NewEvent, State};

/// Maximum number of lineages in one record. A node can invent any number of anonymous volumes for a slot, and each rewrites the record.
const LINEAGES_MAX: usize = 128;

impl State {
    /// The record of the volume with this name on a node, if the volume exists once in the cluster.
    #[must_use]
    pub fn record_of(&self, volume: &str) -> Option<&VolumeRecord> {
        if !is_anonymous_volume(volume) {
            return self.volume(volume).filter(|record| record.csi.is_none());
        }
        // The anonymous volumes of a slot share one record, whose key is their name up to the last dot.
        let last_dot = volume.rfind('.')?;
        self.volume(&volume[..=last_dot])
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
        node.facts
            .copies
            .range(record.key.clone()..)
            .take_while(|(name, _)| name.starts_with(&record.key) && record.covers(name))
            .filter(|(name, _)| name.len() <= NAME_BYTES_MAX)
            .take(LINEAGES_MAX)
            .map(|(name, copy)| (name.clone(), copy.lineage.clone()))
            .collect()
    }

    /// Updates the records from a node's report. To be called before `node` is stored.
    pub(crate) fn track_copies(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let Some(stored) = self.node(node.id) else {
            return;
        };
        let difference = Difference::between(&stored.facts, &node.facts);
        for name in difference.reclaimed {
            let message = format!("removed {name} before the end of its retention period, because of disk pressure");
            self.record(
                NewEvent::new(ObjectRef::node(&node.name), EventKind::Warning, message),
                at,
            );
        }
        for copy in difference.changed {
            self.follow_copy(node, copy, at, changes);
        }
        for name in difference.gone {
            let bound = self.bound_record(node, &name);
            let Some(mut record) = bound.filter(|record| record.lineages.contains_key(&name)).cloned() else {
                continue;
            };
            if difference.is_first_since_recovery {
                // The lost history may have moved it to a node that has yet to report.
                record.is_missing |= record.pinned && record.lost.is_none();
            } else if record.kind == LocalKind::Anonymous && record.fault.is_none() {
                // The slot's other volumes remain. `forget_deleted_volumes` deals with a named one.
                record.lineages.remove(&name);
            }
            self.store_volume(record, changes);
        }
    }

    /// Returns the record of a volume if it is bound to this node. During a rename, the name may not refer to the record's data.
    fn bound_record(&self, node: &Node, volume: &str) -> Option<&VolumeRecord> {
        self.record_of(volume)
            .filter(|record| record.node == node.id && record.renamed_from.is_none())
    }

    /// Gives the lineage of a changed, verified copy to the record that is bound to it.
    fn follow_copy(&mut self, node: &Node, copy: &VolumeCopy, at: Timestamp, changes: &mut Vec<Change>) {
        let bound = self
            .bound_record(node, &copy.volume)
            .filter(|record| has_room(&record.lineages, &copy.volume));
        let Some(mut record) = bound.filter(|record| record.fault.is_none()).cloned() else {
            return;
        };
        let lacks_data = record.lost.is_some() || record.is_missing;
        match record.lineages.insert(copy.volume.clone(), copy.lineage.clone()) {
            // The node reports the volume for the first time.
            None => {}
            // The record may have been created before the node has reported the deletion of the volume's predecessor.
            Some(former) if !lacks_data && has_deleted_copy(&node.facts, &former) => {}
            Some(former) if copy.lineage.includes(&former) => record.lost = None,
            // The record keeps describing the copy that it lacks, so the change is not stored.
            Some(_) if lacks_data => return,
            Some(_) => {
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
        }
        self.store_volume(record, changes);
    }
}

/// How a node's report differs from its stored facts. It borrows only from the report, so that the state can be changed meanwhile.
struct Difference<'a> {
    is_first_since_recovery: bool,
    /// The current copies that are new or have changed, without the unverified ones.
    changed: Vec<&'a VolumeCopy>,
    /// The names of the copies that the node no longer has.
    gone: Vec<String>,
    /// The names of the copies that it has removed early since its last report.
    reclaimed: Vec<&'a String>,
}

impl<'a> Difference<'a> {
    fn between(before: &NodeFacts, after: &'a NodeFacts) -> Self {
        let mut changed = Vec::new();
        for (name, copy) in &after.copies {
            if copy.kind == CopyKind::Current
                && before.copies.get(name) != Some(copy)
                && !after.unverified_copies.contains(name)
            {
                changed.push(copy);
            }
        }
        let gone = before.copies.keys().filter(|name| lacks(after, name));
        let reclaimed = after
            .reclaimed_copies
            .iter()
            .filter(|name| !before.reclaimed_copies.contains(name));
        Self {
            is_first_since_recovery: before.is_outdated && !after.is_outdated,
            changed,
            gone: gone.cloned().collect(),
            reclaimed: reclaimed.collect(),
        }
    }
}

/// Returns whether a record with these lineages may store that of the volume.
fn has_room(lineages: &BTreeMap<String, Lineage>, volume: &str) -> bool {
    lineages.contains_key(volume) || (lineages.len() < LINEAGES_MAX && volume.len() <= NAME_BYTES_MAX)
}

/// Returns whether the node has no copy of this name. A node with very many volumes does not report the copies of all.
fn lacks(facts: &NodeFacts, name: &str) -> bool {
    !facts.copies.contains_key(name) && !facts.volumes.contains_key(name)
}

/// Returns whether a user has deleted a copy on the node that has all writes of `lineage`.
fn has_deleted_copy(facts: &NodeFacts, lineage: &Lineage) -> bool {
    facts
        .copies
        .values()
        .any(|copy| copy.kind == CopyKind::Deleted && copy.lineage.includes(lineage))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_record_follows_only_the_volumes_that_it_has() {
        let lineage = Lineage::new(gantry_model::Uid(1));
        let full: BTreeMap<_, _> = (0..LINEAGES_MAX)
            .map(|number| (number.to_string(), lineage.clone()))
            .collect();
        assert!(has_room(&full, "0") && !has_room(&full, "new"));
        assert!(!has_room(&BTreeMap::new(), &"a".repeat(NAME_BYTES_MAX + 1)));
    }
}
