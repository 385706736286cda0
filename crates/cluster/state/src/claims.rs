//! The PersistentVolumeClaims that have settings, and the replicas that mount claims. A claim is identified by the name of its volume.

use gantry_model::claim_volumes::{EphemeralClaim, resource_of};
use gantry_model::object::{Replica, Slot};
use gantry_model::resource::{ClaimSettings, StaticClaim};
use gantry_model::spec::{MountKind, ServiceSpec, SubmittedVolume, VOLUME_SLOT};
use gantry_model::{Name, NodeId, ReplicaId};

use crate::State;

impl State {
    /// The settings of a claim, if it has any.
    #[must_use]
    pub fn claim_settings(&self, volume: &str) -> Option<&ClaimSettings> {
        self.indexes.claim_settings.get(volume).map(AsRef::as_ref)
    }

    /// The volumes of the claims that have settings.
    pub fn claims_with_settings(&self) -> impl Iterator<Item = &str> {
        self.indexes.claim_settings.keys().map(String::as_str)
    }

    /// The state of a claim that gets no provisioned volume.
    #[must_use]
    pub fn static_claim(&self, volume: &str) -> Option<&StaticClaim> {
        self.claim_settings(volume)?.submitted.as_ref()
    }

    /// The submitted volumes that the claims of a slot are bound to.
    #[must_use]
    pub fn submitted_volumes(&self, spec: &ServiceSpec, slot: Slot) -> Vec<SubmittedVolume> {
        if self.indexes.claim_settings.is_empty() {
            return Vec::new();
        }
        let claimed = spec.claimed_volumes(slot);
        let mut volumes: Vec<SubmittedVolume> = claimed.filter_map(|volume| self.submitted_volume(volume)).collect();
        volumes.sort_by(|volume, other| volume.replaces.cmp(&other.replaces));
        volumes.dedup();
        volumes
    }

    fn submitted_volume(&self, replaces: String) -> Option<SubmittedVolume> {
        let claim = self.static_claim(&replaces)?;
        Some(SubmittedVolume {
            source: claim.source.clone()?,
            is_read_only: claim.is_read_only,
            has_node_affinity: !claim.nodes.is_empty(),
            applies_fs_group: claim.applies_fs_group,
            csi: claim.csi.clone(),
            replaces,
        })
    }

    /// Whether the name in a mount belongs among a spec's attached volumes. A template does if one of its claims has a CSI volume,
    /// and none has a volume of another type.
    #[must_use]
    pub fn needs_attachment(&self, spec: &ServiceSpec, name: &str) -> bool {
        if !name.contains(VOLUME_SLOT) {
            return self.csi_volume(name).is_some()
                && !self.claim_settings(name).is_some_and(ClaimSettings::is_file_share);
        }
        if self.indexes.claim_settings.is_empty() {
            return false;
        }
        let mut has_csi_volume = false;
        // The first slot counts also without replicas.
        for slot in std::iter::once(spec.first_slot()).chain(spec.numbered_slots().skip(1)) {
            let volume = slot.volume_name(name);
            let has_other_type = match self.static_claim(&volume) {
                Some(claim) => claim.source.is_some() && claim.csi.is_none(),
                None => resource_of(&volume).is_some_and(|key| self.resource(&key).is_some()),
            };
            if has_other_type {
                return false;
            }
            has_csi_volume |= self.csi_volume(&volume).is_some();
        }
        has_csi_volume
    }

    /// Whether a provisioner has a CSIDriver object, or is registered on a node.
    #[must_use]
    pub fn is_csi_driver(&self, name: &str) -> bool {
        self.resource(&Self::csi_driver_key(name)).is_some()
            || self.nodes().any(|node| node.facts.csi.drivers.contains_key(name))
    }

    /// The node that needs the CSI volume of a claim for an unfinished restore or a running backup.
    #[must_use]
    pub fn csi_maintenance_node(&self, claim: &str) -> Option<NodeId> {
        let node = self.node(self.volume(claim)?.node)?;
        let is_restoring = self.move_of(claim).is_some_and(|restore| !restore.phase.has_outcome());
        let is_backing_up = self.is_ready(node.id)
            && node.facts.volume_backups.contains_key(claim)
            && self.csi_attachment(&self.csi_volume(claim)?.id, node.id).is_some();
        (is_restoring || is_backing_up).then_some(node.id)
    }

    /// The replica that a claim was created for, if it is that of an ephemeral volume. The replica may be gone.
    #[must_use]
    pub fn claim_owner(&self, volume: &str) -> Option<ReplicaId> {
        self.claim_settings(volume)?.replica
    }

    /// What a replica mounts for an ephemeral volume. No successor needs to find a submitted one.
    fn ephemeral_source(&self, claim: EphemeralClaim<'_>) -> SubmittedVolume {
        let replaces = claim.placeholder.to_string();
        if let Some(submitted) = self.submitted_volume(claim.volume.clone()) {
            return SubmittedVolume {
                replaces,
                has_node_affinity: matches!(submitted.source, MountKind::Bind { .. }),
                ..submitted
            };
        }
        SubmittedVolume {
            replaces,
            source: MountKind::Volume {
                name: None,
                node_name: Some(claim.volume),
                no_copy: true,
                subpath: None,
                device: None,
            },
            is_read_only: false,
            has_node_affinity: false,
            applies_fs_group: false,
            csi: None,
        }
    }

    /// The submitted and ephemeral volumes that a replica gets if it is placed now.
    pub(crate) fn volumes_to_assign(&self, replica: &Replica) -> Vec<SubmittedVolume> {
        if self.indexes.claim_settings.is_empty() {
            return Vec::new();
        }
        let revision = self.revision_without_changes(replica);
        revision.map_or_else(Vec::new, |revision| {
            let mut volumes = self.submitted_volumes(&revision.spec, replica.slot);
            let own = revision.spec.ephemeral_claims(replica.id, replica.slot);
            volumes.extend(own.into_iter().map(|claim| self.ephemeral_source(claim)));
            volumes
        })
    }

    /// A replica that mounts a claim and may run. It reads all replicas of the namespace.
    #[must_use]
    pub fn claim_holder<'a>(&'a self, namespace: &'a Name, volume: &str) -> Option<&'a Replica> {
        let mounts = |replica: &&Replica| {
            let revision = self.revision_without_changes(replica);
            revision.is_some_and(|revision| {
                revision
                    .spec
                    .replica_volumes(replica.id, replica.slot)
                    .any(|name| name == volume)
            })
        };
        let replicas = self
            .services_in(namespace)
            .flat_map(|service| self.replicas_of(service.id));
        replicas.filter(|replica| replica.holds_resources()).find(mounts)
    }
}
