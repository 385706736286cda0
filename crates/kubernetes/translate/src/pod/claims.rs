//! Persistent volume claims as node-local volumes. A pod runs on the node that has its volumes, and they outlive it.

use gantry_kube_objects::Json;
use gantry_model::Name;
use gantry_model::spec::{MountKind, PodNaming, VOLUME_SLOT};

use super::Input;

/// Returns the volume `NAMESPACE_CLAIM` for the pod's volume `volume`.
pub(super) fn of_claim(input: &Input<'_>, volume: &Name, claim: &str) -> MountKind {
    named(input, volume, claim, "")
}

/// Returns the per-slot volume `NAMESPACE_TEMPLATE-STATEFULSET.SLOT`, if `volume` is the name of a claim template.
pub(super) fn of_template(input: &Input<'_>, volume: &Name) -> Option<MountKind> {
    let mut templates = input.claim_templates.iter();
    templates.find(|template| template.text("metadata.name") == volume.as_str())?;
    let key = match &input.naming {
        // Slots count from the first ordinal, and a pod must not get the data of another when that changes.
        PodNaming::Ordinal { start, .. } if *start > 0 => format!("{volume}-{}.from-{start}", input.name),
        PodNaming::Ordinal { .. } | PodNaming::Generated { .. } | PodNaming::Fixed(_) => {
            format!("{volume}-{}", input.name)
        }
    };
    Some(named(input, volume, &key, &format!(".{VOLUME_SLOT}")))
}

fn named(input: &Input<'_>, volume: &Name, key: &str, suffix: &str) -> MountKind {
    MountKind::Volume {
        name: Some(Name::new(key).unwrap_or_else(|_| volume.clone())),
        node_name: Some(format!("{}_{key}{suffix}", input.namespace)),
        no_copy: true,
        subpath: None,
        device: None,
    }
}
