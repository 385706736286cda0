//! Claims, their volumes and the built-in class. See `docs/reference/kubernetes/storage.md`.
//!
//! **Invariant:** a new claim gets the data of an earlier one only after a client has changed the `claimRef` of its volume.
//! Out of scope: placement, which follows the native volume.

mod binding;
mod capacity;
mod claims;
mod classes;
pub(crate) mod csi;
mod first_consumers;
mod mounts;
mod pending;
mod policies;
mod provisioned;
mod reclaim;
pub(crate) mod resize;
mod settings;
pub(crate) mod stateful_sets;
pub(crate) mod trash;
mod volume_index;
mod volumes;

use gantry_kube_objects::defaults::STORAGE_CLASS;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_model::ReplicaId;
use gantry_model::claim_volumes::volume_of_resource;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{ClaimSettings, FIELD_SETTINGS, Resource, StaticClaim};
use gantry_model::volume_move::MovePhase;
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::document::entry;
use crate::{Object, document, uid};

pub(crate) use binding::{has_claim, has_volume, is_static, offered_volumes, sync_claim, sync_volume};
pub(crate) use claims::{Claims, FINALIZER, check_templates};
pub(crate) use classes::Classes;
pub(crate) use first_consumers::{bind_on_node, offers};
pub(crate) use mounts::{has_outdated_shares, mark_file_shares, update_shares};
pub(crate) use pending::SELECTED_NODE;
pub(crate) use pending::event_of;
pub(crate) use policies::{authorize, configure, has_settings};
pub use policies::{inherit_backup_policy, track_csi_backups};
pub(crate) use provisioned::{is_reassigned, take_from_claim};
pub(crate) use reclaim::{DELETE, release_volumes, warn_of_namespace};
pub(crate) use stateful_sets::apply_retention_policy;
pub(crate) use volume_index::{Offer, VolumeIndex};
pub(crate) use volumes::Volumes;

const CLAIM: KubeKind = KubeKind::PersistentVolumeClaim;
const VOLUME: KubeKind = KubeKind::PersistentVolume;

/// Keeps a deleted volume while it is bound.
pub(crate) const VOLUME_FINALIZER: &str = "kubernetes.io/pv-protection";

/// The name of the built-in class.
const CLASS: &str = "standard";
const PROVISIONER: &str = "gantry.io/local";

const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The annotation of a volume that names its provisioner.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

static CLASSES: WithBuiltIns = WithBuiltIns {
    names: &[CLASS],
    constant: default_class,
    refusal: "it is built in",
    check: |_, resource, _, new| {
        policies::check_class(new).map_err(|error| Status::invalid(resource, new.text("metadata.name"), &[error]))
    },
};

fn default_class(state: &State, resource: &ResourceType, name: &str) -> Object {
    let annotations = json!({DEFAULT_CLASS: "true"});
    let metadata = json!({"name": name, "uid": uid::of_storable_view(0, KubeKind::StorageClass.as_str()), "annotations": annotations});
    let mut object = Object::constant(state, resource, metadata);
    object.value.set("provisioner", PROVISIONER);
    object.value.set("reclaimPolicy", reclaim::DELETE);
    object.value.set("allowVolumeExpansion", true);
    object.value.set("volumeBindingMode", "WaitForFirstConsumer");
    object
}

/// Iterates over the records of the volume of a claim: one, or one per node if a DaemonSet mounts it.
fn records<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = &'a VolumeRecord> {
    let named = state.volumes(volume).filter(move |record| record.name == volume);
    named.filter(|record| !record.is_released())
}

/// Returns the class that a claim or a volume names, if any.
fn class_name(object: &Value) -> Option<&str> {
    let annotated = object.at("metadata.annotations")[STORAGE_CLASS].as_str();
    annotated.or_else(|| object.at("spec.storageClassName").as_str())
}

/// Returns the class of a claim that names none: the newest default, which a submitted one is.
fn default_class_name(state: &State) -> String {
    let mut classes = document::read_all(state, KubeKind::StorageClass, None);
    classes.retain(|class| {
        class.text("metadata.name") != CLASS && class.at("metadata.annotations")[DEFAULT_CLASS] == "true"
    });
    let created_at = |class: &&Value| class.text("metadata.creationTimestamp").to_string();
    let newest = classes.iter().rev().max_by_key(created_at);
    newest.map_or(CLASS, |class| class.text("metadata.name")).to_string()
}

/// Returns the class of a claim or a template, or null.
fn class_of(state: &State, claim: &Value) -> Value {
    let name = class_name(claim).map_or_else(|| default_class_name(state), String::from);
    match name == CLASS {
        true => default_class(state, ResourceType::named(KubeKind::StorageClass), CLASS).value,
        false => document::read(state, KubeKind::StorageClass, "", &name).unwrap_or_default(),
    }
}

/// Returns the state of a stored claim, unless its volume is provisioned.
pub(crate) fn static_of(claim: &Value) -> Option<StaticClaim> {
    serde_json::from_value(claim.at(FIELD_SETTINGS).get("submitted")?.clone()).ok()
}

/// The field of the settings with the replica that a claim was created for.
pub(crate) const REPLICA: &str = "settings.replica";

/// Returns the replica that a claim was created for, unless a client has removed the owner reference to its pod.
pub(crate) fn replica_of(claim: &Value) -> Option<ReplicaId> {
    let mut owners = claim.items("metadata.ownerReferences").iter();
    let is_owned = owners.any(|owner| owner.kind() == KubeKind::Pod && owner.is_true("controller"));
    serde_json::from_value(claim.at(REPLICA).clone())
        .ok()
        .filter(|_| is_owned)
}

/// Sets the settings of a claim that is about to be stored.
fn set_settings(state: &State, claim: &mut Value, submitted: Option<StaticClaim>) {
    let topologies = submitted.is_none().then(|| mounts::topologies(&class_of(state, claim)));
    let is_exclusive = claim
        .items("spec.accessModes")
        .iter()
        .any(|mode| mode == "ReadWriteOncePod");
    let settings = Some(ClaimSettings {
        replica: replica_of(claim),
        is_exclusive,
        topologies: topologies.flatten().unwrap_or_default(),
        submitted,
    })
    .filter(|settings| *settings != ClaimSettings::default());
    claim.set_or_omit(FIELD_SETTINGS, json!(settings));
}

/// Returns whether a replica has the volume of a claim mounted, or a move has yet to decide which node has it.
pub(crate) fn is_in_use(state: &State, claim: &Resource) -> bool {
    let Some(volume) = volume_of_resource(&claim.key()) else {
        return false;
    };
    // The successor of a pod on an unreachable node may need the name. The data stays until that node has stopped the pod.
    if let Some(owner) = state.claim_owner(&volume).and_then(|id| state.replica(id))
        && !owner.is_active()
        && owner.node.is_some_and(|node| !state.is_ready(node))
    {
        return false;
    }
    if let Some(namespace) = &claim.metadata.namespace
        && state.static_claim(&volume).is_some()
        && state.claim_holder(namespace, &volume).is_some()
    {
        return true;
    }
    records(state, &volume).any(|record| {
        let phase = state.move_of(&record.key).map(|volume_move| volume_move.phase);
        state.is_mounted(record) || matches!(phase, Some(MovePhase::Activating | MovePhase::Recovering))
    })
}
