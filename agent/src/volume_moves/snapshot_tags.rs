//! What Gantry stores in the tags of a snapshot. An editor may have written the repository, so no tag is trusted.

use gantry_model::volume_copy::Lineage;
use gantry_proto::api::VolumeSnapshot;
use gantry_volume_backup::Snapshot;

/// Tag with the space that the volume occupied, in bytes. The size of a snapshot includes holes.
pub(super) const TAG_ALLOCATED: &str = "gantry.allocated=";

/// Tag with one label of the volume, as `KEY=VALUE`.
pub(super) const TAG_LABEL: &str = "gantry.label=";

/// The prefix of the tag with the volume's identity.
pub(super) const TAG_IDENTITY: &str = "gantry.identity=";

/// The prefix of the tag with the step and the checkpoint of the volume's lineage, as `STEP:CHECKPOINT`.
pub(super) const TAG_CHECKPOINT: &str = "gantry.checkpoint=";

/// More than any identity that an agent generates.
const IDENTITY_BYTES_MAX: usize = 64;

/// Returns whether a snapshot was taken of later data than a volume with this lineage has.
pub(super) fn is_later(snapshot: &Snapshot, lineage: &Lineage) -> bool {
    let prefix = format!("{TAG_CHECKPOINT}{}:", lineage.step);
    let checkpoint = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(&prefix));
    checkpoint.and_then(|text| text.parse::<u64>().ok()) > Some(lineage.checkpoint)
}

/// Returns the identity of the volume that a snapshot is of, unless another program has made it.
pub(super) fn identity_of(snapshot: &Snapshot) -> Option<&str> {
    let identity = snapshot.tags.iter().find_map(|tag| tag.strip_prefix(TAG_IDENTITY))?;
    (identity.len() <= IDENTITY_BYTES_MAX).then_some(identity)
}

pub(super) fn to_proto(snapshot: &Snapshot) -> VolumeSnapshot {
    VolumeSnapshot {
        id: snapshot.id.clone(),
        volume: snapshot.series.clone(),
        taken_at_ms: snapshot.time,
        files: snapshot.files,
        size_bytes: snapshot.bytes,
        added_bytes: snapshot.added_bytes,
        volume_uid: identity_of(snapshot).unwrap_or_default().to_string(),
    }
}
