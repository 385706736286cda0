//! Volumes as resources: views of [`VolumeRecord`]s, which placement creates.

use std::hash::Hasher;

use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

use super::{ObjectMeta, Resource, Spec};
use crate::limits::truncate;
use crate::object::VolumeRecord;
use crate::spec::LocalKind;
use crate::{LONG_NAME_LENGTH_MAX, Name, NodeId, Timestamp, Uid};

/// Data on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterVolume {
    /// The name on the node; empty for the anonymous volumes of a slot.
    pub name_on_node: String,
    /// The binding.
    pub status: VolumeStatus,
}

/// The binding of a volume to its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeStatus {
    /// The node that has the data.
    pub node: NodeId,
    /// The service whose replica was last placed on it.
    pub service: Name,
    /// Whether that service waits for the node.
    pub pinned: bool,
    /// Whether a replica is known to have started on it.
    pub used: bool,
    /// Why the data is gone.
    pub lost: Option<String>,
}

impl VolumeRecord {
    /// Returns the volume as a resource of its last user's namespace; `None` for a host path. A volume that exists once in the
    /// cluster has its own name, and the copy of one slot is `VOLUME.NAMESPACE.SERVICE.SLOT`.
    #[must_use]
    pub fn to_resource(&self) -> Option<Resource> {
        if self.kind == LocalKind::Bind {
            return None;
        }
        let name = self.key.replace(['@', '/'], ".");
        let name = Name::long(truncate(name.trim_end_matches('.'), LONG_NAME_LENGTH_MAX)).ok()?;
        let mut uid = FnvHasher::with_key(self.node.0);
        uid.write(self.key.as_bytes());
        let namespace = Some(self.user.namespace.clone());
        let volume = ClusterVolume {
            name_on_node: self.name.clone(),
            status: VolumeStatus {
                node: self.node,
                service: self.user.name.clone(),
                pinned: self.pinned,
                used: self.used,
                lost: self.lost.clone(),
            },
        };
        Some(Resource {
            metadata: ObjectMeta {
                deleted_at: self.deleted_at,
                ..ObjectMeta::derived(Uid(uid.finish()), namespace, name, Timestamp(0))
            },
            spec: Spec::Volume(volume),
        })
    }
}
