//! Shipped files that a container has modified. A node reports the volume of such a file, and gets a record for it here.
//!
//! **Invariant:** a replica that starts without its slot's modified file records a `warning` event that names the volume.
//! **Invariant:** a modified file has a record for as long as its volume and its service exist, even if the slot has left it behind.
//! Only a modification pins: most writable shipped files are configuration, and their services must be able to fail over.

use gantry_model::event::EventKind;
use gantry_model::object::{Node, Replica, Service, Slot, VolumeRecord};
use gantry_model::spec::{
    LocalKind, Mode, ProjectMount, ServiceSpec, VolumeRule, anonymous_prefix, is_anonymous_volume,
};
use gantry_model::{NodeId, QualifiedName, ServiceId, Timestamp};

use crate::{Change, Key, NewEvent, State, VolumeClaim};

/// Separates the volume name from the file's path in the project in a record's key.
const SEPARATOR: char = '@';

/// Returns the volume name and the record key of a writable file, given the slot's prefix.
fn name_and_key(mount: &ProjectMount, prefix: &str) -> Option<(String, String)> {
    let name = mount.volume(prefix)?;
    let key = format!("{name}{SEPARATOR}{}", mount.source);
    Some((name, key))
}

/// Returns the key of a modified file that its slot has left behind. It names the node, since the slot may modify another copy.
fn abandoned_key(record: &VolumeRecord) -> String {
    format!("{}#{}", record.name, record.node)
}

/// Whether the record describes a modified file that its slot still uses.
fn is_modified_file(record: &VolumeRecord) -> bool {
    is_anonymous_volume(&record.name) && record.key != abandoned_key(record)
}

impl State {
    /// Whether data on the node pins an existing service to it. Excludes global services, which have a copy on every node.
    #[must_use]
    pub fn has_pinned_service(&self, node: NodeId) -> bool {
        let stays = |service: &Service| {
            service.spec.placement.volumes == VolumeRule::Stay
                && !matches!(service.spec.mode, Mode::Global | Mode::GlobalJob)
        };
        self.volumes_pinned_to(node).any(|record| {
            // The record of a shared volume reflects only the rule of the user that was placed last.
            let pins = record.pinned || is_modified_file(record);
            self.volume_users(&record.key).any(stays) || (pins && self.users_of(record).into_iter().any(stays))
        })
    }

    /// Returns the records of a slot's modified files, except those that it has left behind.
    #[must_use]
    pub fn modified_files(&self, service: ServiceId, slot: Slot) -> Vec<VolumeRecord> {
        let prefix = anonymous_prefix(service, slot);
        let records = self.volumes(&prefix).filter(|record| is_modified_file(record));
        records.cloned().collect()
    }

    /// Returns the modified files that pin a slot's replica with `spec`. They are not among its [`Self::volume_claims`], because
    /// a node's report creates their records, not a placement.
    #[must_use]
    pub fn file_claims(&self, service: ServiceId, spec: &ServiceSpec, slot: Slot) -> Vec<VolumeClaim> {
        if spec.placement.volumes != VolumeRule::Stay {
            return Vec::new();
        }
        let claims = spec.writable_copies().filter_map(|mount| {
            let (name, key) = name_and_key(mount, &anonymous_prefix(service, slot))?;
            let exists = self.volume_node(&key).is_some();
            exists.then_some(VolumeClaim {
                key,
                kind: LocalKind::Named,
                name,
                pinned: true,
            })
        });
        claims.collect()
    }

    /// Returns whether a modified file pins the replica.
    #[must_use]
    pub fn is_pinned_by_file(&self, replica: &Replica) -> bool {
        let revision = self.revision_without_changes(replica);
        revision.is_some_and(|revision| {
            !self
                .file_claims(replica.service, &revision.spec, replica.slot)
                .is_empty()
        })
    }

    /// Returns the records that the replica's writable files get once they are modified.
    fn file_records(&self, replica: &Replica) -> Vec<VolumeRecord> {
        let revision = self.revision_without_changes(replica);
        let copies = revision
            .into_iter()
            .flat_map(|revision| revision.spec.writable_copies());
        let records = copies.filter_map(|mount| {
            let (name, key) = name_and_key(mount, &anonymous_prefix(replica.service, replica.slot))?;
            Some(VolumeRecord {
                key,
                kind: LocalKind::Named,
                name,
                node: replica.node?,
                user: QualifiedName {
                    namespace: replica.namespace.clone(),
                    name: replica.service_name.clone(),
                },
                pinned: false,
                used: true,
                lost: None,
                deleted_at: None,
                backup: None,
                directory: None,
                lineages: Default::default(),
                requested_size: None,
                is_missing: false,
                fault: None,
                is_policy_lost: false,
                renamed_from: None,
                created_at: None,
                document: Default::default(),
                csi: None,
            })
        });
        records.collect()
    }

    /// Records the modified files that the node reports for the first time. To be called before `node` is stored.
    pub(crate) fn track_modified_files(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let is_new = |name: &String| is_anonymous_volume(name) && !self.has_volume(node.id, name);
        let reported: Vec<&String> = node.facts.volumes.keys().filter(|name| is_new(name)).collect();
        if reported.is_empty() {
            return;
        }
        // Only the files of the node's own replicas count, so that a node cannot attract other replicas.
        let mut found = Vec::new();
        for replica in self.replicas_on(node.id) {
            let mut records = self.file_records(replica);
            records.retain(|record| reported.contains(&&record.name));
            found.extend(
                records
                    .into_iter()
                    .map(|record| (record, replica.service, replica.slot)),
            );
        }
        found.sort_by(|first, other| first.0.key.cmp(&other.0.key));
        found.dedup_by(|first, other| first.0.key == other.0.key);
        for (record, service, slot) in found {
            self.store_volume(record, changes);
            // The successor may have started before the report arrived.
            let started = self
                .replicas_of(service)
                .filter(|replica| replica.slot == slot && replica.observed.started_at.is_some());
            let latest = started.max_by_key(|replica| (replica.created_at, replica.id)).cloned();
            if let Some(latest) = latest {
                self.inherit_modified_files(&latest, at, changes);
            }
        }
    }

    /// Warns of the slot's modified files that a started replica does not have, and makes the records describe those that it has.
    pub(crate) fn inherit_modified_files(&mut self, replica: &Replica, at: Timestamp, changes: &mut Vec<Change>) {
        let own = self.file_records(replica);
        if own.is_empty() {
            return;
        }
        for old in self.modified_files(replica.service, replica.slot) {
            if !own.contains(&old) {
                let message = self.describe_loss(&old);
                self.record(NewEvent::new(replica.reference(), EventKind::Warning, message), at);
                let key = abandoned_key(&old);
                self.delete(&Key::Volume(old.key.clone()), changes);
                self.store_volume(VolumeRecord { key, ..old }, changes);
            }
        }
        let prefix = anonymous_prefix(replica.service, replica.slot);
        let lost = self
            .volumes(&prefix)
            .filter(|volume| volume.lost.is_some() && volume.key == abandoned_key(volume));
        for key in lost.map(|volume| volume.key.clone()).collect::<Vec<_>>() {
            self.delete(&Key::Volume(key), changes);
        }
        for record in own {
            if self.has_volume(record.node, &record.name) {
                self.delete(&Key::Volume(abandoned_key(&record)), changes);
                self.store_volume(record, changes);
            }
        }
    }

    fn has_volume(&self, node: NodeId, name: &str) -> bool {
        self.node(node)
            .is_some_and(|node| node.facts.volumes.contains_key(name))
    }

    fn describe_loss(&self, record: &VolumeRecord) -> String {
        let source = record
            .key
            .split_once(SEPARATOR)
            .map_or("a shipped file", |(_, source)| source);
        let node = self.node_name(record.node);
        let kept = || format!("the modified file is kept in volume {} on node {node}", record.name);
        let detail = record.lost.clone().unwrap_or_else(kept);
        format!("starts without the changes that its predecessor made to {source}: {detail}")
    }
}
