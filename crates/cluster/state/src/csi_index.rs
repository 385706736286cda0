//! The indexes of CSI volumes. They are empty in a cluster without any.

use gantry_model::csi::{CsiAttachment, CsiVolumeId};
use gantry_model::object::Replica;
use gantry_model::{NodeId, ReplicaId};
use imbl::OrdSet;

use crate::frontends::set;

/// Finds the attachments of a node and the users of a volume.
#[derive(Debug, Clone, Default)]
pub(crate) struct CsiIndex {
    /// The nodes that have a driver.
    pub(crate) nodes: OrdSet<NodeId>,
    /// The attachments by node.
    pub(crate) attachments: OrdSet<(NodeId, CsiVolumeId)>,
    /// The replicas that hold resources, by their volumes.
    pub(crate) users: OrdSet<(CsiVolumeId, ReplicaId)>,
}

impl CsiIndex {
    pub(crate) fn set_attachment(&mut self, attachment: &CsiAttachment, is_present: bool) {
        let entry = (attachment.node, attachment.volume.id.clone());
        set(&mut self.attachments, entry, is_present);
    }

    pub(crate) fn replace_replica(&mut self, before: Option<&Replica>, after: Option<&Replica>) {
        for (replica, is_present) in [(before, false), (after, true)] {
            let Some(replica) = replica.filter(|replica| replica.holds_resources()) else {
                continue;
            };
            for volume in replica.csi_volumes() {
                set(&mut self.users, (volume.id.clone(), replica.id), is_present);
            }
        }
    }
}
