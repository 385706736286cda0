//! The objects that the sidecars of a CSI driver read and write. See `docs/design/csi.md`.
//!
//! Out of scope: which node gets a volume and when it loses it, which the leader's attach controller decides.

pub(crate) mod attachments;
pub(crate) mod drivers;
pub(crate) mod nodes;

use gantry_kube_objects::Json;
use gantry_model::claim_volumes::volume_of;
use gantry_model::csi::{CsiAccessMode, CsiSecretRef, CsiVolume, CsiVolumeId};
use gantry_state::State;
use serde_json::Value;

use super::provisioned;

/// Returns the storage of a PersistentVolume, if a CSI driver provides it.
pub(super) fn volume_id(volume: &Value) -> Option<CsiVolumeId> {
    let driver = volume.at("spec.csi.driver").as_str()?;
    (driver != provisioned::DRIVER).then(|| CsiVolumeId {
        driver: driver.to_string(),
        handle: volume.text("spec.csi.volumeHandle").to_string(),
    })
}

/// Returns whether a node may have a PersistentVolume. The attacher needs that object to detach it.
pub(crate) fn has_attachments(state: &State, volume: &Value) -> bool {
    let Some(id) = volume_id(volume) else { return false };
    let mut attachments = state.csi_attachments_of(&id);
    attachments.any(|attachment| attachment.volume.name == volume.text("metadata.name"))
}

/// Translates the PersistentVolume that a claim is bound to, if a CSI driver provides it.
pub(super) fn bound_volume(claim: &Value, volume: &Value) -> Option<CsiVolume> {
    Some(CsiVolume {
        id: volume_id(volume)?,
        name: volume.text("metadata.name").to_string(),
        claim: volume_of(claim.text("metadata.namespace"), claim.text("metadata.name")),
        access_mode: access_modes(volume).next().unwrap_or_default(),
        is_multi_node: has_only_readers(claim) || has_many_writers(claim),
        is_block: volume.text("spec.volumeMode") == "Block",
        fs_type: volume.text("spec.csi.fsType").to_string(),
        mount_options: volume.strings("spec.mountOptions"),
        attributes: volume.string_map("spec.csi.volumeAttributes"),
        stage_secret: secret(volume.at("spec.csi.nodeStageSecretRef")),
        publish_secret: secret(volume.at("spec.csi.nodePublishSecretRef")),
        expand_secret: secret(volume.at("spec.csi.nodeExpandSecretRef")),
    })
}

/// Returns whether no pod may write to a CSI volume. A claim for readers must not give a single-writer volume a writer on each node.
pub(super) fn is_read_only(claim: &Value, volume: &Value) -> bool {
    volume.is_true("spec.csi.readOnly")
        || (volume.has("spec.csi") && has_only_readers(claim) && !has_many_writers(volume))
}

fn has_only_readers(object: &Value) -> bool {
    access_modes(object).all(|mode| mode == CsiAccessMode::MultiNodeReader)
}

fn has_many_writers(object: &Value) -> bool {
    access_modes(object).any(|mode| mode == CsiAccessMode::MultiNodeWriter)
}

fn access_modes(object: &Value) -> impl Iterator<Item = CsiAccessMode> {
    object.items("spec.accessModes").iter().map(|mode| match mode.text("") {
        "ReadWriteOncePod" => CsiAccessMode::SingleReplica,
        "ReadOnlyMany" => CsiAccessMode::MultiNodeReader,
        "ReadWriteMany" => CsiAccessMode::MultiNodeWriter,
        _ => CsiAccessMode::SingleNode,
    })
}

fn secret(reference: &Value) -> Option<CsiSecretRef> {
    reference.has("name").then(|| CsiSecretRef {
        namespace: reference.text("namespace").to_string(),
        name: reference.text("name").to_string(),
    })
}
