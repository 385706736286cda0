//! Binds claims to submitted PersistentVolumes and to released provisioned ones, as the PersistentVolume controller of Kubernetes does.
//!
//! **Invariant:** both objects of a binding are written in one transaction, a claim that has a provisioned volume is never bound to
//! another, and nothing here deletes data.

use gantry_kube_objects::json::format_time;
use gantry_kube_objects::selector::LabelSelector;
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::claim_volumes::{claim_key, volume_of};
use gantry_state::{Key, State};
use serde_json::{Value, json};

use super::{
    CLAIM, PROVISIONED_BY, PROVISIONER, VOLUME, VOLUME_FINALIZER, class_name, class_of, csi, mounts, pending, policies,
    provisioned, reclaim, records, resize, set_settings, static_of,
};
use crate::input::amount;
use crate::{DeleteOptions, ObjectKey, Write, document};

const ATTRIBUTES_CLASS: &str = "spec.volumeAttributesClassName";
pub(super) const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

/// Returns the submitted volumes and the available provisioned ones, the smallest first.
pub(crate) fn offered_volumes(state: &State) -> Vec<Value> {
    let mut volumes = document::read_all(state, VOLUME, None);
    volumes.extend(provisioned::available(state));
    volumes.sort_by_cached_key(capacity);
    volumes
}

/// Returns one of the [`offered_volumes`].
pub(super) fn offered_volume(state: &State, name: &str) -> Option<Value> {
    let mut available = provisioned::available(state);
    document::read(state, VOLUME, "", name).or_else(|| available.find(|volume| volume.text("metadata.name") == name))
}

fn is_provisioned(volume: &Value) -> bool {
    volume.text("spec.csi.driver") == provisioned::DRIVER
}

pub(super) fn capacity(volume: &Value) -> Option<u64> {
    amount("storage", volume.at("spec.capacity.storage"))
}

/// Returns whether the `claimRef` of a volume names a claim.
fn is_reserved_for(volume: &Value, claim: &Value) -> bool {
    let reference = volume.at("spec.claimRef");
    let is_same = |field: &str| reference.text(field) == claim.at("metadata").text(field);
    is_same("namespace") && is_same("name") && (reference.text("uid").is_empty() || is_same("uid"))
}

fn is_bound(volume: &Value, claim: &Value) -> bool {
    claim.text("spec.volumeName") == volume.text("metadata.name")
        && volume.text("spec.claimRef.uid") == claim.text("metadata.uid")
}

/// Returns the claim that a volume's `claimRef` names.
fn claim_of(state: &State, volume: &Value) -> Option<Value> {
    let reference = volume.at("spec.claimRef");
    let claim = document::read(state, CLAIM, reference.text("namespace"), reference.text("name"));
    claim.filter(|claim| is_reserved_for(volume, claim))
}

/// Returns whether a submitted volume is bound to a claim.
pub(crate) fn has_claim(state: &State, volume: &Value) -> bool {
    claim_of(state, volume).is_some_and(|claim| is_bound(volume, &claim))
}

/// Returns whether a stored claim is bound to a submitted volume, or has a provisioned one.
pub(crate) fn has_volume(state: &State, claim: &Value) -> bool {
    if static_of(claim).is_some() {
        return claim.text("status.phase") == "Bound";
    }
    let key = ObjectKey::of(claim);
    records(state, &volume_of(&key.namespace, &key.name)).next().is_some()
}

/// Applies the rules of `FindMatchingVolume` and `checkVolumeSatisfyClaim`.
pub(super) fn suits(volume: &Value, claim: &Value) -> bool {
    let wanted = claim.text("spec.volumeName");
    let modes = volume.strings("spec.accessModes");
    let is_selected = || {
        let selector = LabelSelector::from_json(claim.at("spec.selector"));
        !claim.has("spec.selector")
            || selector.is_ok_and(|selector| selector.matches(&volume.string_map("metadata.labels")))
    };
    let is_offered = match volume.has("spec.claimRef") {
        true => is_reserved_for(volume, claim),
        false => {
            class_name(volume).unwrap_or_default() == class_name(claim).unwrap_or_default()
                && (!wanted.is_empty() || is_selected())
        }
    };
    let is_usable = || match is_provisioned(volume) {
        true => provisioned::fits_name(volume.text("metadata.name"), claim),
        false => !policies::has_settings(claim) || (volume.has("spec.csi") && policies::suits_csi(claim)),
    };
    is_offered
        && (wanted.is_empty() || wanted == volume.text("metadata.name"))
        && !volume.has("metadata.deletionTimestamp")
        && is_usable()
        && volume.text(ATTRIBUTES_CLASS) == claim.text(ATTRIBUTES_CLASS)
        && (volume.text("spec.volumeMode") == "Block") == (claim.text("spec.volumeMode") == "Block")
        && capacity(volume) >= amount("storage", claim.at("spec.resources.requests.storage"))
        && claim
            .strings("spec.accessModes")
            .iter()
            .all(|mode| modes.contains(mode))
}

/// Iterates over the volumes that an unbound claim can get, the best first.
pub(super) fn candidates<'a>(volumes: &'a [Value], claim: &'a Value) -> impl Iterator<Item = &'a Value> {
    let reserved = volumes.iter().filter(|volume| volume.has("spec.claimRef"));
    let free = volumes.iter().filter(|volume| !volume.has("spec.claimRef"));
    reserved.chain(free).filter(move |volume| suits(volume, claim))
}

/// Returns whether a claim has or waits for a submitted volume, instead of getting a provisioned one.
pub(crate) fn is_static(state: &State, volumes: &[Value], claim: &Value) -> bool {
    let key = ObjectKey::of(claim);
    if !claim.text("spec.volumeName").is_empty() {
        return true;
    }
    if records(state, &volume_of(&key.namespace, &key.name)).next().is_some() {
        return false;
    }
    let class = class_of(state, claim);
    class.text("provisioner") != PROVISIONER
        || !pending::can_provision(&class, claim)
        || pending::provisioning_error(&class, claim).is_some()
        || (pending::selected_node(claim).is_none() && candidates(volumes, claim).next().is_some())
}

/// Binds a stored claim if it can be, and updates its phase. `volumes` may be older than the write's state.
pub(crate) fn sync_claim(write: &mut Write<'_>, volumes: &[Value], key: &ObjectKey) -> Result<(), Status> {
    let state = write.state().clone();
    let Some(old) = document::read(&state, CLAIM, &key.namespace, &key.name) else {
        return Ok(());
    };
    let mut claim = old.clone();
    let bound = static_of(&old).and_then(|known| document::read(&state, VOLUME, "", &known.volume?));
    let bound = bound.filter(|volume| is_bound(volume, &old));
    let is_delayed = bound.is_none() && pending::is_delayed(&class_of(&state, &old), &old);
    let offered = candidates(volumes, &old).filter(|volume| !is_delayed || volume.has("spec.claimRef"));
    let mut offered = offered.filter_map(|volume| offered_volume(&state, volume.text("metadata.name")));
    if !is_static(&state, volumes, &old) {
        set_settings(&state, &mut claim, None);
    } else if let Some(volume) = bound {
        // A claim that had lost its volume has no source.
        if old.text("status.phase") == "Lost" {
            set_settings(&state, &mut claim, Some(mounts::settings(&old, &volume)));
        }
        show_bound(&mut claim, &volume);
        resize::request(&state, &mut claim, &volume);
    } else if let Some(volume) = offered.find(|volume| suits(volume, &old) && !old.has("metadata.deletionTimestamp")) {
        bind(write, &mut claim, volume)?;
    } else {
        pending::show_unbound(&state, &mut claim);
    }
    if claim == old {
        return Ok(());
    }
    // A pod must not get a provisioned volume meanwhile.
    write.depend_on(Key::Volume(volume_of(&key.namespace, &key.name)));
    document::put(write, ResourceType::named(CLAIM), &claim)
}

/// Stores a volume as bound to a claim, and updates the claim for the caller to store.
pub(super) fn bind(write: &mut Write<'_>, claim: &mut Value, mut volume: Value) -> Result<(), Status> {
    if is_provisioned(&volume) {
        return provisioned::bind(write, claim, volume.text("metadata.name"));
    }
    for (object, field) in [(&mut *claim, "spec.volumeName"), (&mut volume, "spec.claimRef")] {
        if !object.has(field) {
            object.at_mut("metadata.annotations")[BOUND_BY_CONTROLLER] = "yes".into();
        }
    }
    let metadata = claim.at("metadata");
    let reference = json!({
        "kind": CLAIM, "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"], "apiVersion": "v1",
    });
    volume.set("spec.claimRef", reference);
    let mut finalizers = volume.strings("metadata.finalizers");
    if finalizers.iter().all(|finalizer| finalizer != VOLUME_FINALIZER) {
        finalizers.push(VOLUME_FINALIZER.to_string());
        volume.set("metadata.finalizers", finalizers);
    }
    set_phase(write, &mut volume, "Bound");
    claim.at_mut("metadata.annotations")[BIND_COMPLETED] = "yes".into();
    claim.set("spec.volumeName", volume.text("metadata.name"));
    let settings = mounts::settings(claim, &volume);
    set_settings(write.state(), claim, Some(settings));
    show_bound(claim, &volume);
    document::put(write, ResourceType::named(VOLUME), &volume)
}

fn show_bound(claim: &mut Value, volume: &Value) {
    let was_bound = claim.text("status.phase") == "Bound";
    claim.set("status.phase", "Bound");
    claim.set("status.accessModes", volume.at("spec.accessModes").clone());
    // Afterwards, they change when a resizer or a node has carried out a change of the volume.
    if !was_bound {
        claim.set_or_omit("status.currentVolumeAttributesClassName", volume.text(ATTRIBUTES_CLASS));
        claim.set("status.capacity", volume.at("spec.capacity").clone());
    }
}

fn set_phase(write: &Write<'_>, volume: &mut Value, phase: &str) {
    let status = json!({"phase": phase, "lastPhaseTransitionTime": format_time(write.env.now().0)});
    volume.set("status", status);
}

/// Returns the phase that a stored volume shows. A new one is available without a further write.
pub(super) fn shown_phase(volume: &Value) -> &str {
    match volume.text("status.phase") {
        "" | "Pending" => "Available",
        phase => phase,
    }
}

/// Updates the phase of a submitted volume.
pub(crate) fn sync_volume(write: &mut Write<'_>, name: &str) -> Result<(), Status> {
    let Some(mut volume) = document::read(write.state(), VOLUME, "", name) else {
        return Ok(());
    };
    let (phase, reclaim) = match claim_of(write.state(), &volume) {
        Some(claim) if is_bound(&volume, &claim) => ("Bound", Reclaim::Keep),
        // A provisioner deletes a released volume, which a node may still have staged.
        None if csi::has_attachments(write.state(), &volume) => return Ok(()),
        None if !volume.text("spec.claimRef.uid").is_empty() => match reclaim_of(&volume) {
            Reclaim::Fail(why) => ("Failed", Reclaim::Fail(why)),
            other @ (Reclaim::Keep | Reclaim::Delete) => ("Released", other),
        },
        Some(_) | None => ("Available", Reclaim::Keep),
    };
    let is_deleted = reclaim == Reclaim::Delete && !volume.has("metadata.deletionTimestamp");
    if phase == shown_phase(&volume) && !is_deleted {
        return Ok(());
    }
    set_phase(write, &mut volume, phase);
    if let Reclaim::Fail(why) = reclaim {
        volume.set(
            "status.message",
            format!("{why}; remove the data yourself, then delete the volume or its claimRef"),
        );
    }
    let reference = volume.at("spec.claimRef");
    write.depend_on(Key::Resource(claim_key(
        reference.text("namespace"),
        reference.text("name"),
    )));
    let resource = ResourceType::named(VOLUME);
    document::put(write, resource, &volume)?;
    match is_deleted {
        true => document::delete(write, resource, &volume, &DeleteOptions::default()),
        false => Ok(()),
    }
}

/// What happens to a submitted volume whose claim is gone.
#[derive(PartialEq, Eq)]
enum Reclaim {
    Keep,
    /// The object is deleted. Kubernetes also removes the path where its controller manager runs, which need not be a node.
    Delete,
    Fail(String),
}

/// Follows the volume plugins of Kubernetes, except that nothing is recycled.
fn reclaim_of(volume: &Value) -> Reclaim {
    let provisioner = volume.at("metadata.annotations")[PROVISIONED_BY].text("");
    let is_external = volume.has("spec.csi") || (!provisioner.is_empty() && !provisioner.starts_with("kubernetes.io/"));
    match (
        volume.text(reclaim::VOLUME_POLICY),
        volume.at("spec.hostPath.path").as_str(),
    ) {
        (reclaim::RETAIN, _) => Reclaim::Keep,
        (reclaim::DELETE, _) if is_external => Reclaim::Keep,
        (reclaim::DELETE, Some(path)) if path.split_once("/tmp/").is_some_and(|(_, rest)| !rest.is_empty()) => {
            Reclaim::Delete
        }
        (reclaim::DELETE, Some(path)) => Reclaim::Fail(format!("host_path deleter only supports /tmp/.+, not {path}")),
        (reclaim::DELETE, None) => Reclaim::Fail("no deletable volume plugin matched".to_string()),
        _ => Reclaim::Fail("Gantry recycles no volume".to_string()),
    }
}
