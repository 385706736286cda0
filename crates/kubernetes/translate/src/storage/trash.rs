//! Moves the CSI volume of a removed claim to the trash. `csi_volumes::trash` lists, recovers and expires it.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::volumes::deletion::users;
use gantry_model::Timestamp;
use gantry_model::claim_volumes::volume_of;
use gantry_model::resource::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::REPLICA;
use crate::input::amount;
use crate::{Write, document};

/// The annotation of a claim or a class that decides whether a volume goes to the trash.
pub(crate) const REQUESTED: &str = "gantry.io/trash";

/// The annotation of a volume in the trash. It has a [`Note`] as JSON.
pub(crate) const NOTE: &str = "gantry.io/deleted-claim";

/// How much of a claim's labels and annotations is kept. Escaped as JSON, it still fits into the 256 KiB of a volume's annotations.
const METADATA_BYTES_MAX: usize = 16 * 1024;

pub(crate) const LABELS: &str = "metadata.labels";
pub(crate) const VOLUME: KubeKind = KubeKind::PersistentVolume;
pub(crate) const ANNOTATIONS: &str = "metadata.annotations";
pub(crate) const POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// What a volume in the trash keeps of its claim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Note {
    pub(crate) uid: String,
    pub(crate) requested_bytes: u64,
    pub(crate) deleted_at: Timestamp,
    /// The former reclaim policy of the volume.
    pub(crate) policy: String,
    pub(crate) was_in_use: bool,
    pub(crate) is_orphaned: bool,
    /// The claim, reduced to its labels and annotations.
    pub(crate) claim: Value,
}

impl Note {
    /// Stores a PersistentVolume with this note and the policy `Retain`.
    pub(crate) fn store(&self, write: &mut Write<'_>, mut volume: Value) -> Result<(), Status> {
        volume.set(POLICY, "Retain");
        volume.at_mut(ANNOTATIONS)[NOTE] = json!(self).to_string().into();
        document::put(write, ResourceType::named(VOLUME), &volume)
    }
}

/// Returns what the annotation of a claim or a class specifies. Only `false` gives the data up.
pub(crate) fn is_requested(object: &Value) -> Option<bool> {
    object.at(ANNOTATIONS)[REQUESTED].as_str().map(|value| value != "false")
}

/// Moves the volume of a claim that this write has removed to the trash, if that is requested. So it does by default for a
/// claim from before a restore, which may have lost a change of the policy to `Retain`.
pub(crate) fn keep(write: &mut Write<'_>, claim: &Value, metadata: &ObjectMeta) -> Result<(), Status> {
    let state = write.state();
    let document = document::read(state, VOLUME, "", claim.text("spec.volumeName")).unwrap_or_default();
    let class =
        document::read(state, KubeKind::StorageClass, "", claim.text("spec.storageClassName")).unwrap_or_default();
    let is_bound = document.has("spec.csi") && document.at("spec.claimRef.uid") == claim.at("metadata.uid");
    if !is_bound {
        return Ok(());
    }
    let volume = volume_of(claim.text("metadata.namespace"), claim.text("metadata.name"));
    let requested_at = metadata.deleted_at;
    let is_restored =
        |at: &Timestamp| !claim.has(REPLICA) && state.recovery().is_some_and(|recovery| *at <= recovery.at);
    // A service from after the request, as after `down --volumes` and `up`, expects an empty volume.
    let was_in_use = users(state, &volume)
        .iter()
        .any(|user| !user.spec.class_volumes().is_empty() && requested_at.is_none_or(|at| user.created_at <= at));
    if !is_requested(claim)
        .or_else(|| is_requested(&class))
        .unwrap_or_else(|| was_in_use || is_restored(&metadata.created_at))
    {
        return Ok(());
    }
    // A restored deletion has already been carried out once, and may have been undone, so it must not expire.
    let deleted_at = requested_at.filter(is_restored).unwrap_or_else(|| write.env.now());
    let note = Note {
        uid: claim.text("metadata.uid").to_string(),
        requested_bytes: amount("storage", claim.at("spec.resources.requests.storage")).unwrap_or(0),
        deleted_at,
        policy: document.text(POLICY).to_string(),
        was_in_use,
        is_orphaned: false,
        claim: kept_metadata(claim),
    };
    note.store(write, document)
}

/// Returns the labels and annotations that a recovered claim gets. Its settings take precedence, and those of its binding are left out.
fn kept_metadata(claim: &Value) -> Value {
    let mut entries = Vec::new();
    for path in [LABELS, ANNOTATIONS] {
        entries.extend(
            claim
                .string_map(path)
                .into_iter()
                .map(|(key, value)| (path, key, value)),
        );
    }
    entries.sort_by_key(|(_, key, _)| !key.starts_with("gantry.io/"));
    let mut kept = json!({});
    let mut free_bytes = METADATA_BYTES_MAX;
    for (path, key, value) in entries {
        let is_of_binding = key.starts_with("pv.kubernetes.io/") || key.starts_with("volume.kubernetes.io/");
        if !is_of_binding && let Some(rest) = free_bytes.checked_sub(key.len() + value.len()) {
            free_bytes = rest;
            kept.at_mut(path)[key.as_str()] = value.into();
        }
    }
    kept
}
