//! Tracks where node-local data is stored. The records are derived from other operations, so that no writer can omit
//! them: a placement binds the replica's data to its node, and removing the node or deleting the volume there releases
//! it.
//!
//! **Invariant:** a placement that leaves recorded data behind records a `warning` event.
//! Out of scope: where a replica may be placed (`reconcile`).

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
        }
    }
}

impl State {
    /// The record with this [key](VolumeRecord::key).
    #[must_use]
    pub fn volume(&self, key: &str) -> Option<&VolumeRecord> {
        self.get(&Key::Volume(key.to_string()))?.object.as_volume()
    }

    /// The records whose keys start with `prefix`, in order of key.
    pub fn volumes<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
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
        let record = self.volume(key).filter(|record| record.lost.is_none())?;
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
        let is_needed = move |record: &&VolumeRecord| {
            let users = self.users_of(record);
            let stays = |service: &&Service| service.spec.placement.volumes == VolumeRule::Stay;
            record.kind != LocalKind::Memory && (users.iter().any(stays) || (users.is_empty() && record.pinned))
        };
        let here = move |record: &&VolumeRecord| record.node == node && record.lost.is_none();
        let kept = self.volumes("").filter(|record| record.deleted_at.is_none());
        let lasting = kept
            .filter(here)
            .filter(move |record| self.claim_owner(&record.key).is_none());
        lasting.filter(is_needed)
    }

    /// The data that prevents the removal of a node. A Node that is being deleted keeps the host paths that no replica will need
    /// elsewhere: they cannot be moved, and remain on its machine.
    pub fn volumes_holding<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a VolumeRecord> {
        let is_left_behind = move |record: &VolumeRecord| {
            let is_per_node = |service: &&Service| service.spec.mode.slots().is_none();
            node.metadata.deleted_at.is_some()
                && record.kind == LocalKind::Bind
                && record.directory.is_none()
                && self.users_of(record).iter().all(is_per_node)
        };
        self.volumes_pinned_to(node.id)
            .filter(move |record| !is_left_behind(record))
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
        let needs_record = |claim: &VolumeClaim| {
            let mut located = submitted.iter().filter(|volume| volume.has_node_affinity);
            !located.any(|volume| matches!(&volume.source, MountKind::Bind { source, .. } if *source == claim.name))
        };
        let claim = |(kind, name): (LocalKind, String)| {
            let name = slot.volume_name(&name);
            let key = match kind {
                LocalKind::Anonymous => anonymous_prefix(service.id, slot),
                LocalKind::Named | LocalKind::Memory if !has_own_copy => name.clone(),
                LocalKind::Named | LocalKind::Memory | LocalKind::Bind => {
                    slot_key(&name, &self.data_user(service), slot)
                }
            };
            let pinned = rule == VolumeRule::Stay && kind != LocalKind::Memory;
            VolumeClaim {
                key,
                kind,
                name,
                pinned,
            }
        };
        let mut claims: Vec<VolumeClaim> = spec
            .local_data(&service.namespace)
            .map(claim)
            .filter(needs_record)
            .collect();
        claims.sort_by(|claim, other| claim.key.cmp(&other.key));
        claims.dedup_by(|claim, other| claim.key == other.key);
        claims
    }

    /// The data that a replica uses.
    #[must_use]
    pub fn claims_of(&self, replica: &Replica) -> Vec<VolumeClaim> {
        let revision = self.revision_of(replica.service, replica.revision);
        let claims = |spec: &ServiceSpec| {
            let service = self.service(replica.service)?;
            Some(match replica.node {
                Some(_) => self.claims_with(service, spec, replica.slot, &replica.extra.submitted_volumes),
                None => self.volume_claims(service, spec, replica.slot),
            })
        };
        let spec = revision
            .map(|revision| &*revision.spec)
            .filter(|spec| spec.has_local_data() || !replica.extra.submitted_volumes.is_empty());
        spec.and_then(claims).unwrap_or_default()
    }

    /// Returns the innermost directory of the project that contains a host path of the replica.
    fn project_directory(&self, replica: &Replica, claim: &VolumeClaim) -> Option<ProjectMount> {
        let revision = self.revision_of(replica.service, replica.revision)?;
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
            let node = replica.node.filter(|node| self.node(*node).is_some());
            let (Some(node), Some(service)) = (node, self.service(replica.service)) else {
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

    fn bind(&mut self, replica: &Replica, mut record: VolumeRecord, at: Timestamp, changes: &mut Vec<Change>) {
        let previous = self.volume(&record.key).cloned();
        let superseded = self.under_other_rule(&record, replica.slot).cloned();
        let mut known = superseded.iter().chain(&previous);
        if let Some(warning) = known.find_map(|old| self.data_loss_warning(old, record.node)) {
            self.record(NewEvent::new(replica.reference(), EventKind::Warning, warning), at);
        }
        record.used = previous
            .iter()
            .chain(&superseded)
            .any(|old| old.used && old.lost.is_none());
        let kept = previous.filter(|old| old.lost.is_none());
        // The copies on the node may be unverified, or missing.
        if let Some(old) = kept
            .as_ref()
            .filter(|old| old.node == record.node && !old.lineages.is_empty())
        {
            record.lineages.clone_from(&old.lineages);
            record.is_missing = old.is_missing;
        }
        // A namespace that mounts the volume as external does not take it from another.
        let is_external = |service: &Service| service.spec.external_volumes.contains(&record.key);
        if let Some(old) = kept.as_ref().filter(|old| old.user.namespace != record.user.namespace)
            && self.service(replica.service).is_some_and(is_external)
        {
            record.user = old.user.clone();
        }
        if let Some(old) = &kept {
            record.created_at = old.created_at.or(record.created_at);
            record.document.clone_from(&old.document);
            record.is_policy_lost = old.is_policy_lost;
            record.fault = old.fault.filter(|_| old.node == record.node);
        }
        record.backup = kept.and_then(|old| old.backup);
        // Other services may still be pinned by a shared record.
        let is_needed = |old: &VolumeRecord| {
            let mut users = self.volume_users(&old.key);
            users.any(|service| service.spec.placement.volumes != VolumeRule::Ignore)
        };
        if let Some(old) = superseded.filter(|old| !is_needed(old)) {
            self.delete(&Key::Volume(old.key), changes);
        }
        self.store_volume(record, changes);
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
        let is_open = |record: &&VolumeRecord| record.node == seen.node && !record.used && record.lost.is_none();
        let Some(record) = self.volume(&seen.key).filter(is_open).cloned() else {
            return;
        };
        let exists = |node: &Node| node.facts.volumes.contains_key(&record.name);
        if seen.used {
            self.store_volume(VolumeRecord { used: true, ..record }, changes);
        } else if !self.node(record.node).is_some_and(exists) && !self.is_mounted(&record) {
            self.delete(&Key::Volume(record.key), changes);
        }
    }

    /// Releases the volumes that the node no longer reports. To be called before `node` is stored.
    pub(crate) fn release_deleted_volumes(&mut self, node: &Node, at: Timestamp, changes: &mut Vec<Change>) {
        let before = self.node(node.id).into_iter().flat_map(|old| old.facts.volumes.keys());
        let deleted = before.filter(|name| !node.facts.volumes.contains_key(*name));
        let records = deleted.flat_map(|name| self.volumes(name).filter(move |record| record.name == *name));
        let here = records.filter(|record| record.node == node.id && record.lost.is_none() && !record.is_missing);
        let settled = here.filter(|record| record.renamed_from.is_none() && record.fault.is_none());
        for record in settled.cloned().collect::<Vec<_>>() {
            // The node has renamed it in a history that a recovery has lost.
            if record.is_released() && node.facts.volumes.contains_key(&record.key) {
                self.store_volume(record.renamed(&record.key), changes);
                continue;
            }
            let reason = format!("the volume was deleted from node {}", node.name);
            // After a recovery, the replica may have stopped and the volume moved in the lost history.
            let is_recovered = self.node(node.id).is_some_and(|old| old.facts.is_outdated);
            if self.is_mounted(&record) && !is_recovered {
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

    /// Releases the data of a node or service that was deleted, and keeps the backup policy of a deleted volume.
    pub(crate) fn release_volumes_of(&mut self, deleted: &Object, changes: &mut Vec<Change>) {
        if let Object::Volume(record) = deleted
            && let Some(at) = record.deleted_at
        {
            self.keep_recoverable(record, at, changes);
        }
        if let Object::Service(service) = deleted {
            self.keep_left_volumes(service, changes);
            let prefix = anonymous_service_prefix(service.id);
            let released = self.volumes(&prefix).filter(|volume| volume.deleted_at.is_none());
            for key in released.map(|volume| volume.key.clone()).collect::<Vec<_>>() {
                self.delete(&Key::Volume(key), changes);
            }
        }
        let Object::Node(node) = deleted else { return };
        let here = self
            .volumes("")
            .filter(|volume| volume.node == node.id && volume.lost.is_none());
        for record in here.cloned().collect::<Vec<_>>() {
            // The slot of a global service is the node itself, so it has no successor to warn about.
            if record.key.ends_with(&format!(".{}.", Slot::Node(node.id))) {
                self.delete(&Key::Volume(record.key), changes);
            } else {
                self.mark_lost(record, format!("node {} was removed", node.name), changes);
            }
        }
    }

    fn mark_lost(&mut self, record: VolumeRecord, reason: String, changes: &mut Vec<Change>) {
        let lost = Some(reason);
        let fault = None;
        self.store_volume(VolumeRecord { lost, fault, ..record }, changes);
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
