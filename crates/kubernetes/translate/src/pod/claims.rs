//! Persistent volume claims as node-local volumes. A pod runs on the node that has its volumes, and they outlive it.

use gantry_kube_objects::Json;
use gantry_model::Name;
use gantry_model::claim_volumes::{ephemeral_volume, slot_volumes, volume_of};
use gantry_model::spec::MountKind;

use super::Input;

/// Returns the volume of a claim, for the pod's volume `volume`.
pub(super) fn of_claim(input: &Input<'_>, volume: &Name, claim: &str) -> MountKind {
    named(volume, volume_of(input.namespace.as_str(), claim))
}

/// Returns the per-slot volume, if `volume` is the name of a claim template.
pub(super) fn of_template(input: &Input<'_>, volume: &Name) -> Option<MountKind> {
    let mut templates = input.claim_templates.iter();
    templates.find(|template| template.text("metadata.name") == volume.as_str())?;
    let base = format!("{volume}-{}", input.name);
    Some(named(volume, slot_volumes(input.namespace.as_str(), &base)))
}

/// Returns the placeholder for the claim that each pod gets for its volume `volume`.
pub(super) fn of_ephemeral(input: &Input<'_>, volume: &Name) -> MountKind {
    named(volume, ephemeral_volume(input.namespace.as_str(), volume.as_str()))
}

fn named(volume: &Name, node_name: String) -> MountKind {
    MountKind::Volume {
        name: Some(volume.clone()),
        node_name: Some(node_name),
        no_copy: true,
        subpath: None,
        device: None,
    }
}
