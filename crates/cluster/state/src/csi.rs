//! Read accessors for CSI drivers, volumes and attachments.

use gantry_model::csi::{CsiAttachment, CsiDriver, CsiVolume, CsiVolumeId};
use gantry_model::object::{Node, Replica};
use gantry_model::resource::{GenericType, Kind, ResourceKey, Spec};
use gantry_model::{NodeId, ReplicaId};

use crate::{Change, Key, Object, State, Stored, Table};

impl State {
    /// Returns the key of a driver's CSIDriver object.
    #[must_use]
    pub fn csi_driver_key(name: &str) -> ResourceKey {
        let generic = GenericType {
            group: "storage.k8s.io".into(),
            kind: "csidrivers".into(),
        };
        ResourceKey::new(Kind::Generic, "", name).with_type(Some(generic))
    }

    /// Parses the settings of a driver.
    #[must_use]
    pub fn csi_driver(&self, name: &str) -> CsiDriver {
        let stored = self.resource(&Self::csi_driver_key(name));
        let Some(Spec::Generic(generic)) = stored.map(|resource| &resource.spec) else {
            return CsiDriver::default();
        };
        generic.settings().unwrap_or_default()
    }

    /// The nodes that have a driver.
    pub fn csi_nodes(&self) -> impl Iterator<Item = &Node> {
        self.indexes.csi.nodes.iter().filter_map(|id| self.node(*id))
    }

    /// The CSI volume that a claim is bound to, given the name of the claim's volume.
    #[must_use]
    pub fn csi_volume(&self, claim: &str) -> Option<&CsiVolume> {
        self.static_claim(claim)?.csi.as_deref()
    }

    /// The CSI volumes of all bound claims.
    pub fn bound_csi_volumes(&self) -> impl Iterator<Item = &CsiVolume> {
        let claims = self.indexes.claim_settings.values();
        claims.filter_map(|settings| settings.submitted.as_ref()?.csi.as_deref())
    }

    /// The attachment of a volume to a node.
    #[must_use]
    pub fn csi_attachment(&self, volume: &CsiVolumeId, node: NodeId) -> Option<&CsiAttachment> {
        let key = Key::CsiAttachment(CsiAttachment::key_of(volume, node));
        self.objects.get(&key).and_then(attachment)
    }

    /// All attachments.
    pub fn csi_attachments(&self) -> impl Iterator<Item = &CsiAttachment> {
        self.objects.table(Table::CsiAttachment).filter_map(attachment)
    }

    /// The attachments of a volume.
    pub fn csi_attachments_of<'a>(&'a self, volume: &CsiVolumeId) -> impl Iterator<Item = &'a CsiAttachment> + use<'a> {
        // `!` is the character after the space that ends the ID in a key. A handle can contain spaces too.
        let keys = Key::CsiAttachment(format!("{volume} "))..Key::CsiAttachment(format!("{volume}!"));
        let volume = volume.clone();
        let candidates = self.objects.range(keys).filter_map(|(_, stored)| attachment(stored));
        candidates.filter(move |candidate| candidate.volume.id == volume)
    }

    /// The attachments of a node, which may have been removed.
    pub fn csi_attachments_on(&self, node: NodeId) -> impl Iterator<Item = &CsiAttachment> {
        let following = self.indexes.csi.attachments.range((node, CsiVolumeId::default())..);
        following
            .take_while(move |(other, _)| *other == node)
            .filter_map(move |(_, volume)| self.csi_attachment(volume, node))
    }

    /// The replicas that were placed with a volume, and are not known to have terminated.
    pub fn csi_users<'a>(&'a self, volume: &CsiVolumeId) -> impl Iterator<Item = &'a Replica> + use<'a> {
        let range = (volume.clone(), ReplicaId(0))..=(volume.clone(), ReplicaId(u64::MAX));
        let users = self.indexes.csi.users.range(range);
        users.filter_map(|(_, id)| self.replica(*id))
    }

    /// The volumes that have [users](Self::csi_users), in order and once per user.
    pub fn used_csi_volumes(&self) -> impl Iterator<Item = &CsiVolumeId> {
        self.indexes.csi.users.iter().map(|(volume, _)| volume)
    }
}

fn attachment(stored: &Stored) -> Option<&CsiAttachment> {
    let Object::CsiAttachment(attachment) = stored.object.as_ref() else {
        return None;
    };
    Some(attachment)
}

impl Change {
    /// The attachment before and after the change, if the object is one.
    #[must_use]
    pub fn csi_attachments(&self) -> [Option<&CsiAttachment>; 2] {
        [&self.before, &self.after].map(|side| match side.as_deref() {
            Some(Object::CsiAttachment(attachment)) => Some(&**attachment),
            _ => None,
        })
    }

    /// The name of the driver, if the object is a CSIDriver.
    #[must_use]
    pub fn csi_driver(&self) -> Option<&str> {
        let Key::Resource(key) = &self.key else { return None };
        let generic = key.generic_type.as_ref()?;
        (generic.kind.as_str() == "csidrivers" && generic.group.as_str() == "storage.k8s.io")
            .then_some(key.name.as_str())
    }
}
