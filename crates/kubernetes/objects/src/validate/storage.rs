//! The checks of claims, volumes and storage classes that involve several fields.

use std::collections::BTreeSet;

use super::field::Field;
use crate::Json;
use crate::defaults::STORAGE_CLASS;
use crate::kind::KubeKind;
use crate::quantity::Quantity;

const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// The fields of a PersistentVolume's spec that are not a volume source.
const VOLUME_FIELDS: &str = "accessModes capacity claimRef mountOptions nodeAffinity persistentVolumeReclaimPolicy storageClassName \
    volumeAttributesClassName volumeMode";

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    match kind {
        KubeKind::PersistentVolumeClaim => claim_update(field),
        KubeKind::PersistentVolume => {
            volume(&field.get("spec"));
            if field.old.is_some_and(|old| old.has("spec.nodeAffinity")) {
                field
                    .get("spec.nodeAffinity")
                    .reported_at(&field.get("nodeAffinity"))
                    .immutable();
            }
        }
        KubeKind::StorageClass => class(field),
        KubeKind::CSIDriver => {
            // kube-apiserver misspells this path.
            let misspelled = field.get("spec.attachedRequired");
            field.get("spec.attachRequired").reported_at(&misspelled).immutable();
            let modes = field.get("spec.volumeLifecycleModes");
            for mode in modes.each("") {
                mode.reported_at(&modes).one_of(&["Ephemeral", "Persistent"]);
            }
        }
        KubeKind::CSINode => node_drivers(&field.get("spec.drivers")),
        _ => {}
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "AccessModes" => {
            field
                .each("")
                .for_each(|mode| mode.reported_at(field).one_of(&ACCESS_MODES));
            let is_exclusive = field.items("").iter().any(|mode| mode == "ReadWriteOncePod");
            field.forbidden_if(
                is_exclusive && field.items("").len() > 1,
                "ReadWriteOncePod excludes other modes",
            );
        }
        "ClaimSpec" => storage(
            &field
                .get("resources.requests")
                .reported_at(&field.get("resources"))
                .key("storage"),
        ),
        _ => {}
    }
}

fn node_drivers(drivers: &Field<'_>) {
    let registered = drivers.old.map(|old| old.items("")).unwrap_or_default();
    for driver in drivers.each("") {
        let is_changed = registered
            .iter()
            .any(|old| old["name"] == driver["name"] && old != driver.value);
        drivers.invalid_if(is_changed, "a registered driver is immutable");
        let mut keys = BTreeSet::new();
        for key in driver.items("topologyKeys") {
            driver.check_text("qualified", key.text(""));
            driver.invalid_if(!keys.insert(key.text("")), "must not repeat a topology key");
        }
    }
}

fn class(class: &Field<'_>) {
    class.fixed(&["parameters", "provisioner", "reclaimPolicy"]);
    let mut terms = BTreeSet::new();
    for term in class
        .each("allowedTopologies")
        .map(|term| term.get("matchLabelExpressions"))
    {
        if !terms.insert(term.to_string()) {
            term.duplicate();
        }
    }
}

fn storage(size: &Field<'_>) {
    match Quantity::from_json(size) {
        None => size.required(""),
        Some(bytes) => size.invalid_if(bytes.milli() <= 0, "must be greater than zero"),
    }
}

fn claim_update(claim: &Field<'_>) {
    let spec = claim.get("spec");
    let size = claim.get("spec.resources.requests.storage");
    let Some(old) = claim.old else { return };
    let annotations = claim.get("metadata.annotations");
    // The annotation may be replaced by the field.
    if old.at("metadata.annotations")[STORAGE_CLASS] != spec["storageClassName"] || !spec.has("storageClassName") {
        annotations
            .key(STORAGE_CLASS)
            .reported_at(&annotations.get(STORAGE_CLASS))
            .immutable();
    }
    let mut allowed = old["spec"].clone();
    for field in ["volumeName", "storageClassName"]
        .into_iter()
        .filter(|field| spec.has(field))
    {
        allowed.set_default(field, spec[field].clone());
    }
    if old.text("status.phase") == "Bound" {
        allowed.set("resources.requests.storage", size.value.clone());
    }
    spec.forbidden_if(
        allowed != *spec,
        "spec is immutable after creation except resources.requests for bound claims",
    );
    let is_smaller = Quantity::from_json(&size) < size.old.and_then(Quantity::from_json);
    let fits = old.has("status.capacity")
        && Quantity::from_json(&size) > Quantity::from_json(old.at("status.capacity.storage"));
    if is_smaller && !fits {
        size.forbidden("field can not be less than status.capacity");
    }
    spec.get("volumeMode").reported_at(&claim.get("volumeMode")).immutable();
}

fn volume(spec: &Field<'_>) {
    let keys = spec.as_object().into_iter().flat_map(|fields| fields.keys());
    let sources: Vec<&String> = keys
        .filter(|key| !VOLUME_FIELDS.split(' ').any(|known| known == *key))
        .collect();
    match sources[..] {
        [] => spec.required("must specify a volume type"),
        _ => spec.exactly_one(&sources),
    }
    if spec.has("capacity") {
        storage(&spec.get("capacity").key("storage"));
    }
    spec.get("nodeAffinity")
        .required_if(spec.has("local"), "a local volume requires node affinity");
    if spec.is_changed() && (sources.is_empty() || sources.iter().any(|source| spec.get(source).is_changed())) {
        spec.get("persistentvolumesource")
            .forbidden("the source is immutable after creation");
    }
}
