//! Identifies the backups of a CSI volume in a repository.

use gantry_model::Uid;
use gantry_model::volume_copy::Lineage;
use gantry_proto::internal::VolumeRepository;
use sha2::{Digest, Sha256};

/// Returns the lineage of a CSI volume, which is the same on every node; `None` for a node-local one.
pub(super) fn lineage(target: &VolumeRepository) -> Option<Lineage> {
    if target.csi_volume.is_empty() {
        return None;
    }
    let digest = Sha256::digest(target.csi_volume.as_bytes());
    Some(Lineage::new(Uid(u64::from_be_bytes(digest[..8].try_into().ok()?))))
}
