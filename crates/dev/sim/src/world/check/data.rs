//! A replica starts with its predecessor's data, unless the manifest or a node removal allows otherwise.
//!
//! The check uses the contents of the simulated disks, not the cluster's volume records. On its first start, every
//! replica writes its ID to its volumes and must find the ID of the previous writer there.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::assignment::ReplicaAssignment;
use gantry_model::object::{Replica, Slot};
use gantry_model::spec::{MountKind, ServiceSpec, VOLUME_SLOT, VolumeRule};
use gantry_model::{NodeId, ReplicaId, ServiceId};

use super::Checker;
use crate::world::node::Node;

/// The state of the data check. Indexes are log indexes.
#[derive(Default)]
pub(super) struct Writes {
    /// The last writer of each volume, and its node.
    last: BTreeMap<String, (ReplicaId, NodeId)>,
    /// When losing each volume was last allowed. Replicas placed before that no longer count.
    released: BTreeMap<String, usize>,
    /// When each node was last removed. Replicas placed on it until then no longer count.
    removed: BTreeMap<NodeId, usize>,
    started: BTreeSet<ReplicaId>,
}

impl Writes {
    pub(super) fn node_removed(&mut self, index: usize, node: NodeId) {
        self.removed.insert(node, index);
        self.last.retain(|_, (_, home)| *home != node);
    }
}

/// Returns the names, on a simulated disk, of the volumes that a slot mounts.
fn volumes(service: ServiceId, spec: &ServiceSpec, slot: Slot) -> Vec<String> {
    let mounts = spec.template.containers[0].spec.mounts.iter();
    let names = mounts.filter_map(|mount| match &mount.kind {
        MountKind::Volume { name: None, .. } => Some(format!("{service}/{slot}")),
        MountKind::Volume { node_name, .. } => {
            let name = node_name.as_deref().unwrap_or("shop_data");
            Some(name.replace(VOLUME_SLOT, &slot.to_string()))
        }
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    });
    names.collect()
}

impl Checker {
    pub(super) fn data_placed(&mut self, index: usize, replica: &Replica, node: NodeId) {
        // The placement raced with the removal.
        if self.state.node(node).is_none() {
            self.writes.node_removed(index, node);
        }
        let revision = self.state.revision_without_changes(replica);
        let Some(cache) = revision.filter(|revision| revision.spec.placement.volumes != VolumeRule::Stay) else {
            return;
        };
        for volume in volumes(replica.service, &cache.spec, replica.slot) {
            self.writes.last.remove(&volume);
            self.writes.released.insert(volume, index);
        }
    }

    /// On a replica's first start, checks its volumes and writes to them.
    pub(crate) fn data_mounted(&mut self, now: u64, node: &mut Node, item: &ReplicaAssignment) {
        if !self.writes.started.insert(item.id) {
            return;
        }
        let placed = self.placed_by.get(&item.id).copied();
        for volume in volumes(item.service, &item.spec, item.slot) {
            let contents = node.volumes.entry(volume.clone()).or_default();
            contents.push(item.id);
            let is_abandoned = placed <= self.writes.removed.get(&node.id).copied();
            if is_abandoned || placed < self.writes.released.get(&volume).copied() {
                continue;
            }
            let previous = self.writes.last.insert(volume.clone(), (item.id, node.id));
            if let Some((writer, home)) = previous.filter(|(writer, _)| !contents.contains(writer)) {
                let name = item.name();
                let id = item.id;
                let node = node.id;
                let message = format!(
                    "{name} ({id}) started on {node} without the data that {writer} wrote to volume {volume} on {home}"
                );
                self.violation(now, "data", message);
            }
        }
    }
}
