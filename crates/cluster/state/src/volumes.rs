//! Tracks where node-local data is stored. The records are derived from other operations, so that no writer can omit
//! them: a placement binds the replica's data to its node, and removing the node or deleting the volume there releases
//! it.
//!
//! **Invariant:** a placement that leaves recorded data behind records a `warning` event.
//! Out of scope: where a replica may be placed (`reconcile`).
//!
//! # Example
//!
//! The service `db` mounts `shop_data`, which does not exist yet.
//!
//! 1. Its replica is assigned to node alpha. That creates a record on alpha, which is not yet *used*.
//! 2. If the replica starts, the record becomes used. If it fails before alpha has created the volume, the record is deleted, so that
//!    the next replica may try another node.
//! 3. `db` is scaled to zero, and a user deletes the volume on alpha. The record is marked as *lost*, since `db` still mounts it.
//!    Without such a service it would be deleted. Removing alpha marks it as lost too.
//! 4. The next replica may be placed anywhere. That replaces the record, with a warning that the previous data is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use gantry_model::event::EventKind;
use gantry_model::object::{Node, Replica, Service, Slot, VolumeRecord};
use gantry_model::phase::Phase;
use gantry_model::spec::{
    Delivery, LocalKind, MountKind, ProjectMount, ServiceSpec, SubmittedVolume, VolumeRule, anonymous_prefix,
    anonymous_service_prefix,
};
use gantry_model::{Name, NodeId, ObjectRef, QualifiedName, ServiceId, Timestamp};

use crate::{Change, Key, NewEvent, Object, State};

/// Node-local data that the replicas of a slot use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClaim {
    /// See [`VolumeRecord::key`].
    pub key: String,
    /// The kind of data.
    pub kind: LocalKind,
    /// The volume name or host path; empty for anonymous volumes.
    pub name: String,
    /// Whether the slot waits for the node that has it.
    pub pinned: bool,
}

impl VolumeClaim {
    /// Whether it is a volume that exists once in the cluster, for all replicas that mount it.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.key == self.name
    }

    /// Returns the record of data that is in use on a node, and of which nothing else is known.
    #[must_use]
    pub fn into_record(self, node: NodeId, user: QualifiedName) -> VolumeRecord {
        VolumeRecord {
            key: self.key,
            kind: self.kind,
            name: self.name,
            node,
            user,
            pinned: self.pinned,
            used: true,
            lost: None,
            directory: None,
            deleted_at: None,
            backup: None,
            lineages: BTreeMap::new(),
            requested_size: None,
            is_missing: false,
            fault: None,
            is_policy_lost: false,
            renamed_from: None,
            created_at: None,
            document: Default::default(),
            csi: None,
        }
    }
}

impl State {
    /// The record with this [key](VolumeRecord::key).
    #[must_use]
    pub fn volume(&self, key: &str) -> Option<&VolumeRecord> {
        self.get(&Key::Volume(key.to_string()))?.object.as_volume()
    }

    /// The records of node-local data whose keys start with `prefix`, in order of key.
    pub fn volumes<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
        self.records_with_prefix(prefix).filter(|record| record.csi.is_none())
    }

    /// All records, including those for the backups of CSI volumes.
    pub fn all_volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.records_with_prefix("")
    }

    fn records_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
        let from = Key::Volume(prefix.to_string());
        self.objects
            .range(from..)
            .map_while(move |(_, stored)| match stored.object.as_ref() {
                Object::Volume(record) if record.key.starts_with(prefix) => Some(record.as_ref()),
                _ => None,
            })
    }

    /// The records of deleted volumes whose data is still to be removed.
    pub fn deleted_volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.indexes.deleted_volumes.iter().filter_map(|key| self.volume(key))
    }

    /// The records of the volumes that are being renamed, and of the released ones that still have the names of their claims.
    pub fn renamable_volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.indexes.renamable_volumes.iter().filter_map(|key| self.volume(key))
    }

    /// The node that has the data; `None` if it was never placed or is lost.
    #[must_use]
    pub fn volume_node(&self, key: &str) -> Option<NodeId> {
        let record = self
            .volume(key)
            .filter(|record| record.lost.is_none() && record.csi.is_none())?;
        Some(record.node)
    }

    /// The services of all namespaces that mount a node-local volume, named as by [`ServiceSpec::local_volumes`]. Excludes services
    /// that are being deleted.
    pub fn volume_users<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Service> + use<'a> {
        let range = (name.to_string(), ServiceId(0))..=(name.to_string(), ServiceId(u64::MAX));
        let users = self.indexes.volume_users.range(range);
        users.filter_map(|(_, id)| self.service(*id).filter(|service| !service.deleting))
    }

    /// The services that mount a volume or a file share, or have a revision with data of its own, in order of id.
    pub fn services_with_data(&self) -> impl Iterator<Item = &Service> {
        let users = self.indexes.volume_users.iter().map(|(_, id)| *id);
        let of_revisions = self.indexes.revisions_with_data.iter().map(|(id, _)| *id);
        let ids: BTreeSet<ServiceId> = users.chain(of_revisions).collect();
        ids.into_iter().filter_map(|id| self.service(id))
    }

    /// The records of the host paths that hold writable directories of a project, including those of deleted services.
    pub fn project_directories<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = &'a VolumeRecord> {
        // The key of a host path starts with that path.
        let records = self
            .volumes("/")
            .filter(move |record| record.user.namespace == *namespace);
        records.filter(|record| record.directory.is_some() && record.lost.is_none())
    }

    /// The data that removing the node would abandon. Excludes caches and ephemeral volumes.
    pub fn volumes_pinned_to(&self, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
        self.volumes("").filter(move |record| {
            record.node == node
                && record.deleted_at.is_none()
                && record.lost.is_none()
                && self.claim_owner(&record.key).is_none()
                && self.is_needed(record)
        })
    }

    /// A service that can sleep and has its data in this record. Its next wake-up needs that, although no replica may mount it now.
    #[must_use]
    pub fn sleeping_user<'a>(&'a self, record: &'a VolumeRecord) -> Option<&'a Service> {
        let is_present = record.deleted_at.is_none() && record.lost.is_none();
        self.users_of(record)
            .into_iter()
            .find(|service| is_present && service.can_sleep())
    }

    /// Whether a service is pinned by the data, or the last one was and is gone.
    fn is_needed(&self, record: &VolumeRecord) -> bool {
        if record.kind == LocalKind::Memory {
            return false;
        }
        let users = self.users_of(record);
        if users.is_empty() {
            return record.pinned;
        }
        users
            .iter()
            .any(|service| service.spec.placement.volumes == VolumeRule::Stay)
    }

    /// The data that prevents the removal of a node. A Node that is being deleted keeps the host paths that no replica will need
    /// elsewhere: they cannot be moved, and remain on its machine.
    pub fn volumes_holding<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a VolumeRecord> {
        let is_being_deleted = node.metadata.deleted_at.is_some();
        self.volumes_pinned_to(node.id)
            .filter(move |record| !(is_being_deleted && self.is_host_path_of_node(record)))
    }

    /// Whether the data is a host path outside any project, which only services with a replica per node use.
    fn is_host_path_of_node(&self, record: &VolumeRecord) -> bool {
        record.kind == LocalKind::Bind
            && record.directory.is_none()
            && self
                .users_of(record)
                .iter()
                .all(|service| service.spec.mode.slots().is_none())
    }

    /// The data that a replica with `spec` uses in a slot of the service, each key once.
    #[must_use]
    pub fn volume_claims(&self, service: &Service, spec: &ServiceSpec, slot: Slot) -> Vec<VolumeClaim> {
        let mut claims = self.claims_with(service, spec, slot, &self.submitted_volumes(spec, slot));
        claims.retain(|claim| !spec.behavior.claimed_volumes() || self.static_claim(&claim.name).is_none());
        claims
    }

    /// Like [`Self::volume_claims`], for a replica with these submitted volumes.
    fn claims_with(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        slot: Slot,
        submitted: &[SubmittedVolume],
    ) -> Vec<VolumeClaim> {
        let spec = &*spec.with_submitted(submitted, slot);
        let rule = spec.placement.volumes;
        let has_own_copy =
            rule == VolumeRule::Ignore || (matches!(slot, Slot::Node(_)) && !spec.behavior.claimed_volumes());
        let mut claims = Vec::new();
        for (kind, template) in spec.local_data(&service.namespace) {
            let name = slot.volume_name(&template);
            let is_csi = submitted
                .iter()
                .any(|volume| volume.csi.is_some() && volume.replaces == name);
            if is_csi || is_located_by_affinity(submitted, &name) {
                continue;
            }
            let key = match kind {
                LocalKind::Anonymous => anonymous_prefix(service.id, slot),
                LocalKind::Named | LocalKind::Memory if !has_own_copy => name.clone(),
                LocalKind::Named | LocalKind::Memory | LocalKind::Bind => {
                    slot_key(&name, &self.data_user(service), slot)
                }
            };
            let pinned = rule == VolumeRule::Stay && kind != LocalKind::Memory;
            claims.push(VolumeClaim {
                key,
                kind,
                name,
                pinned,
            });
        }
        claims.sort_by(|claim, other| claim.key.cmp(&other.key));
        claims.dedup_by(|claim, other| claim.key == other.key);
        claims
    }

    /// The data that a replica uses.
    #[must_use]
    pub fn claims_of(&self, replica: &Replica) -> Vec<VolumeClaim> {
        let Some(revision) = self.revision_without_changes(replica) else {
            return Vec::new();
        };
        let submitted = &replica.extra.submitted_volumes;
        if !revision.spec.has_local_data() && submitted.is_empty() {
            return Vec::new();
        }
        let Some(service) = self.service(replica.service) else {
            return Vec::new();
        };
        // A placed replica keeps the submitted volumes that it was placed with, whatever its claims are bound to now.
        match replica.node {
            Some(_) => self.claims_with(service, &revision.spec, replica.slot, submitted),
            None => self.volume_claims(service, &revision.spec, replica.slot),
        }
    }

    /// Returns the innermost directory of the project that contains a host path of the replica.
    fn project_directory(&self, replica: &Replica, claim: &VolumeClaim) -> Option<ProjectMount> {
        let revision = self.revision_without_changes(replica)?;
        let containers = revision.spec.containers();
        let mounts = containers.flat_map(|container| container.project_mounts.iter());
        let containing = mounts.filter_map(|mount| match &mount.delivery {
            Delivery::Bind { path, .. } => Path::new(&claim.name).starts_with(path).then_some((path.len(), mount)),
            Delivery::Copy { .. } | Delivery::Seed { .. } => None,
        });
        let (_, innermost) = containing.max_by_key(|(length, _)| *length)?;
        Some(innermost.clone())
    }

    /// Returns the service recorded as the data's user. The runs of a cron job use the cron job's data, and a one-off command its
    /// service's.
    #[must_use]
    pub fn data_user(&self, service: &Service) -> QualifiedName {
        let owner = service.owner.and_then(|id| self.service(id)).unwrap_or(service);
        QualifiedName {
            namespace: owner.namespace.clone(),
            name: owner.spec.one_off_of().unwrap_or(&owner.name).clone(),
        }
    }

    /// The services that use the data, without those that are being deleted.
    #[must_use]
    pub fn users_of(&self, record: &VolumeRecord) -> Vec<&Service> {
        let last = self.service_named(&record.user.namespace, &record.user.name);
        let users = self.volume_users(&record.key).chain(last);
        // In another namespace, the name of a CSI volume denotes a local one, whose backup policy must not reach this data.
        let users = users.filter(|service| record.csi.is_none() || service.namespace == record.user.namespace);
        users.filter(|service| !service.deleting).collect()
    }

    /// Whether a replica that may run uses the data.
    #[must_use]
    pub fn is_mounted(&self, record: &VolumeRecord) -> bool {
        let mut running = self
            .replicas_on(record.node)
            .filter(|replica| replica.holds_resources());
        running.any(|replica| self.claims_of(replica).iter().any(|claim| claim.key == record.key))
    }

    /// Updates the records after a replica has entered a new phase.
    pub(crate) fn track_volumes(&mut self, replica: &Replica, at: Timestamp, changes: &mut Vec<Change>) {
        let revision = (replica.service, replica.revision);
        if !self.indexes.revisions_with_data.contains(&revision) {
            return;
        }
        if replica.observed.phase == Phase::Running {
            self.inherit_modified_files(replica, at, changes);
        }
        for claim in self.claims_of(replica) {
            let Some(node) = replica.node.filter(|node| self.node(*node).is_some()) else {
                return;
            };
            let Some(service) = self.service(replica.service) else {
                return;
            };
            let mut record = VolumeRecord {
                directory: self.project_directory(replica, &claim),
                used: replica.observed.started_at.is_some(),
                created_at: Some(at),
                ..claim.into_record(node, self.data_user(service))
            };
            record.lineages = self.current_lineages(&record);
            // `delete --volumes` has released the project directory; a late report must not pin it again.
            if service.deleting && record.directory.is_some() && self.volume(&record.key).is_none() {
                continue;
            }
            match replica.observed.phase {
                Phase::Assigned => self.bind(replica, record, at, changes),
                Phase::Running if self.volume(&record.key).is_none() => self.store_volume(record, changes),
                phase if record.used || phase.is_terminal() => self.confirm(&record, changes),
                _ => {}
            }
        }
    }

    /// Stores `record`, which describes the data of a replica that was just placed, in place of what was known about that data.
    fn bind(&mut self, replica: &Replica, mut record: VolumeRecord, at: Timestamp, changes: &mut Vec<Change>) {
        let previous = self.volume(&record.key).filter(|old| old.csi.is_none()).cloned();
        let superseded = self.under_other_rule(&record, replica.slot).cloned();
        let mut known = superseded.iter().chain(&previous);
        if let Some(warning) = known.find_map(|old| self.data_loss_warning(old, record.node)) {
            self.record(NewEvent::new(replica.reference(), EventKind::Warning, warning), at);
        }
        record.used = previous
            .iter()
            .chain(&superseded)
            .any(|old| old.used && old.lost.is_none());
        // Nothing of lost data applies to the volume that takes its place.
        if let Some(previous) = previous.filter(|previous| previous.lost.is_none()) {
            // A namespace that mounts the volume as external does not take it from another.
            if previous.user.namespace != record.user.namespace && self.mounts_as_external(replica, &record.key) {
                record.user = previous.user.clone();
            }
            carry_over(previous, &mut record);
        }
        if let Some(superseded) = superseded
            && !self.has_sharing_user(&superseded.key)
        {
            self.delete(&Key::Volume(superseded.key), changes);
        }
        self.store_volume(record, changes);
    }

    fn mounts_as_external(&self, replica: &Replica, volume: &str) -> bool {
        self.service(replica.service)
            .is_some_and(|service| service.spec.external_volumes.iter().any(|name| name == volume))
    }

    /// Whether a service still needs the shared record with this key, which one that ignores volumes does not.
    fn has_sharing_user(&self, key: &str) -> bool {
        self.volume_users(key)
            .any(|service| service.spec.placement.volumes != VolumeRule::Ignore)
    }

    /// The service's record for the same volume from before its rule changed to or from [`VolumeRule::Ignore`].
    fn under_other_rule(&self, record: &VolumeRecord, slot: Slot) -> Option<&VolumeRecord> {
        let keys = [record.name.clone(), slot_key(&record.name, &record.user, slot)];
        let other = keys.iter().find(|key| **key != record.key)?;
        self.volume(other).filter(|old| old.user == record.user)
    }

    /// The warning for a replica on `node`, if the data of `old` is not there.
    fn data_loss_warning(&self, old: &VolumeRecord, node: NodeId) -> Option<String> {
        let why = match &old.lost {
            Some(reason) => reason.clone(),
            None if old.node == node => return None,
            None => format!("the data is on node {}", self.node(old.node)?.name),
        };
        let node = self.node(node)?;
        let what = old.kind.describe(&old.name);
        let instead = match node.facts.volumes.contains_key(&old.name) {
            true => "; it uses the existing volume of that name on its node",
            false => "",
        };
        Some(format!(
            "starts on node {} without the previous data of {what}: {why}{instead}",
            node.name
        ))
    }

    /// Marks the data as used, or releases it if its only replica terminated without creating it, so that the next
    /// attempt may try another node.
    fn confirm(&mut self, seen: &VolumeRecord, changes: &mut Vec<Change>) {
        let Some(stored) = self.volume(&seen.key) else {
            return;
        };
        // A late report about an earlier placement proves nothing about the data on another node.
        if stored.node != seen.node || stored.used || stored.lost.is_some() {
            return;
        }
        let record = stored.clone();
        if seen.used {
            self.store_volume(VolumeRecord { used: true, ..record }, changes);
            return;
        }
        let exists = self
            .node(record.node)
            .is_some_and(|node| node.facts.volumes.contains_key(&record.name));
        if !exists && !self.is_mounted(&record) {
            self.delete(&Key::Volume(record.key), changes);
        }
    }

    /// Forgets the volumes that the node no longer reports. To be called before `node` is stored.
    pub(crate) fn forget_deleted_volumes(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        for record in self.records_deleted_from(node) {
            // The node has renamed it in a history that a recovery has lost.
            if record.is_released() && node.facts.volumes.contains_key(&record.key) {
                self.store_volume(record.renamed(&record.key), changes);
                continue;
            }
            let reason = format!("the volume was deleted from node {}", node.name);
            // After a recovery, the replica may have stopped and the volume moved in the lost history.
            let is_recovered = self.node(node.id).is_some_and(|old| old.facts.is_outdated);
            if self.is_mounted(&record) && !is_recovered {
                // The record stays, so that the replica is not separated from what it writes from now on.
                let message = format!("{} lost its data: {reason}", record.kind.describe(&record.name));
                let object = ObjectRef::service(&record.user.namespace, &record.user.name);
                self.record(NewEvent::new(object, EventKind::Warning, message), at);
            } else if self.users_of(&record).is_empty() {
                self.keep_recoverable(&record, at, changes);
                self.delete(&Key::Volume(record.key), changes);
            } else {
                self.mark_lost(record, reason, changes);
            }
        }
    }

    /// Returns the records of the volumes that the node has reported before, and that a user must have deleted since.
    fn records_deleted_from(&self, node: &Node) -> Vec<VolumeRecord> {
        let Some(stored) = self.node(node.id) else {
            return Vec::new();
        };
        let mut records = Vec::new();
        for name in stored.facts.volumes.keys() {
            if node.facts.volumes.contains_key(name) {
                continue;
            }
            for record in self.volumes(name) {
                if record.name == *name && record.node == node.id && !is_absence_explained(record) {
                    records.push(record.clone());
                }
            }
        }
        records
    }

    /// Forgets the data of a node or service that was deleted, and keeps the backup policy of a deleted volume.
    pub(crate) fn forget_volumes_of(&mut self, deleted: &Object, changes: &mut Vec<Change>) {
        if let Object::Volume(record) = deleted
            && let Some(at) = record.deleted_at
        {
            self.keep_recoverable(record, at, changes);
        }
        if let Object::Service(service) = deleted {
            self.forget_anonymous_volumes(service, changes);
        }
        if let Object::Node(node) = deleted {
            self.abandon_volumes_on(node, changes);
        }
    }

    /// Deletes the records of a deleted service's anonymous volumes, but not their data. One that is marked as deleted stays until its
    /// node has removed the data.
    fn forget_anonymous_volumes(&mut self, service: &Service, changes: &mut Vec<Change>) {
        self.keep_left_volumes(service, changes);
        let prefix = anonymous_service_prefix(service.id);
        let keys: Vec<String> = self
            .volumes(&prefix)
            .filter(|record| record.deleted_at.is_none())
            .map(|record| record.key.clone())
            .collect();
        for key in keys {
            self.delete(&Key::Volume(key), changes);
        }
    }

    /// Marks the data on a removed node as lost.
    fn abandon_volumes_on(&mut self, node: &Node, changes: &mut Vec<Change>) {
        let records: Vec<VolumeRecord> = self
            .volumes("")
            .filter(|record| record.node == node.id && record.lost.is_none())
            .cloned()
            .collect();
        for record in records {
            // The slot of a global service is the node itself, so it has no successor to warn about.
            if record.key.ends_with(&format!(".{}.", Slot::Node(node.id))) {
                self.delete(&Key::Volume(record.key), changes);
            } else {
                self.mark_lost(record, format!("node {} was removed", node.name), changes);
            }
        }
    }

    fn mark_lost(&mut self, mut record: VolumeRecord, reason: String, changes: &mut Vec<Change>) {
        record.lost = Some(reason);
        // A fault would keep replicas waiting for data that will not return.
        record.fault = None;
        self.store_volume(record, changes);
    }

    pub(crate) fn store_volume(&mut self, record: VolumeRecord, changes: &mut Vec<Change>) {
        if self.volume(&record.key) != Some(&record) {
            let key = Key::Volume(record.key.clone());
            self.store(key, Arc::new(Object::Volume(Box::new(record))), changes);
        }
    }
}

/// The key of data that belongs to one slot. It ends like an [`anonymous_prefix`].
fn slot_key(name: &str, user: &QualifiedName, slot: Slot) -> String {
    format!("{name}@{user}.{slot}.")
}

/// Copies what a placement does not determine from the previous record of the same data.
fn carry_over(previous: VolumeRecord, record: &mut VolumeRecord) {
    if previous.node == record.node {
        record.fault = previous.fault;
        // The new record has the lineages that the node reports, but those copies may be unverified, or missing.
        if !previous.lineages.is_empty() {
            record.lineages = previous.lineages;
            record.is_missing = previous.is_missing;
        }
    }
    record.created_at = previous.created_at.or(record.created_at);
    record.document = previous.document;
    record.is_policy_lost = previous.is_policy_lost;
    record.backup = previous.backup;
}

/// Whether the record already accounts for a node that does not report its volume.
fn is_absence_explained(record: &VolumeRecord) -> bool {
    record.lost.is_some() || record.is_missing || record.renamed_from.is_some() || record.fault.is_some()
}

/// Whether a host path is that of a submitted PersistentVolume with a node affinity. That locates the data, so it needs no record.
fn is_located_by_affinity(submitted: &[SubmittedVolume], path: &str) -> bool {
    submitted.iter().any(|volume| {
        volume.has_node_affinity && matches!(&volume.source, MountKind::Bind { source, .. } if source == path)
    })
}
