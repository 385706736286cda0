//! Claims, their volumes and the built-in class. See `docs/kubernetes/storage.md`.
//!
//! **Invariant:** a new claim gets the data of an earlier one only if it names its volume. Out of scope: placement, which follows the native volume.

mod binding;
mod claims;
mod mounts;
mod policies;
mod reclaim;
mod settings;
pub(crate) mod stateful_sets;
mod volumes;

use gantry_kube_objects::defaults::STORAGE_CLASS;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::claim_volumes::volume_of_resource;
use gantry_model::object::VolumeRecord;
use gantry_model::resource::{Resource, StaticClaim};
use gantry_model::volume_move::MovePhase;
use gantry_state::State;
use serde_json::{Value, json};

use crate::built_in::WithBuiltIns;
use crate::document::entry;
use crate::{Object, document, uid};

pub(crate) use binding::{VOLUME_FINALIZER, has_claim, is_static, submitted_volumes, sync_claim, sync_volume};
pub(crate) use claims::{Claims, FINALIZER, check_templates};
pub(crate) use mounts::{mount_submitted, update_waiting};
pub(crate) use policies::{authorize, configure};
pub(crate) use reclaim::{DELETE, release_volumes, warn_of_namespace};
pub(crate) use stateful_sets::apply_retention_policy;
pub(crate) use volumes::Volumes;

/// The name of the built-in class.
const CLASS: &str = "standard";
const PROVISIONER: &str = "gantry.io/local";

/// The annotation of a volume that names its provisioner.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

pub(crate) static CLASSES: WithBuiltIns = WithBuiltIns {
    names: &[CLASS],
    constant: default_class,
    refusal: "it is built in",
    check: |_, resource, _, new| {
        policies::check_class(new).map_err(|error| Status::invalid(resource, new.text("metadata.name"), &[error]))
    },
};

fn default_class(state: &State, resource: &ResourceType, name: &str) -> Object {
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let metadata = json!({"name": name, "uid": uid::of_view(0, "StorageClass"), "annotations": annotations});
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

/// Returns the submitted class of a claim, or null.
fn class_of(state: &State, claim: &Value) -> Value {
    let annotated = claim.at("metadata.annotations")[STORAGE_CLASS].as_str();
    let class = annotated.unwrap_or_else(|| claim.text("spec.storageClassName"));
    document::read(state, "StorageClass", "", class).unwrap_or_default()
}

/// Returns whether a replica has the volume of a claim mounted, or a move has yet to decide which node has it.
pub(crate) fn is_in_use(state: &State, claim: &Resource) -> bool {
    let Some(volume) = volume_of_resource(&claim.key()) else {
        return false;
    };
    if let Some(namespace) = &claim.metadata.namespace
        && StaticClaim::of(claim).is_some()
        && mounts::is_mounted(state, namespace, claim.metadata.name.as_str())
    {
        return true;
    }
    records(state, &volume).any(|record| {
        let phase = state.move_of(&record.key).map(|volume_move| volume_move.phase);
        state.is_mounted(record) || matches!(phase, Some(MovePhase::Activating | MovePhase::Recovering))
    })
}
