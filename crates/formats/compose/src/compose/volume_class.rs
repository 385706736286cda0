//! `class` in the `x-gantry` of a top-level volume, whose mounts then refer to claims.

use std::collections::BTreeMap;

use gantry_model::Name;
use gantry_model::claim_volumes::{slot_volumes, volume_of};
use gantry_model::object::Slot;
use gantry_model::spec::{MountKind, ServiceSpec, VOLUME_SLOT};

use super::Context;
use crate::yaml::cursor::Cursor;

/// The keys of the volumes that have a class, by the names or per-slot templates of their claims' volumes.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<String, Name>);

impl Claims {
    /// Adds the volume `key`, and returns the name or template for its mounts. Errors are reported at `class`.
    pub(super) fn add(&mut self, class: &Cursor<'_>, key: &Name, context: &Context<'_>) -> Option<String> {
        let spec = context.volumes.get(key)?;
        let namespace = context.namespace.as_str();
        // `compose config` writes the default name.
        let is_renamed = spec
            .shared_name
            .as_ref()
            .is_some_and(|name| name.as_str() != format!("{namespace}_{key}"));
        if spec.external || is_renamed || spec.device.is_some() {
            class.error_with(
                "a volume with a class cannot have 'name', 'external' or 'driver_opts'",
                "remove these, or 'class'",
            );
        }
        let claim = key.as_str().to_ascii_lowercase().replace(['_', '.'], "-");
        let claim = claim.trim_matches('-');
        let volume = match spec.per_slot {
            true => slot_volumes(namespace, claim),
            false => volume_of(namespace, claim),
        };
        if let Some(other) = self.overlapping(&volume) {
            class.error_with(
                format!("volumes '{other}' and '{key}' would have the same claim"),
                "rename one of them",
            );
        }
        self.0.insert(volume.clone(), key.clone());
        Some(volume)
    }

    /// Returns a key that shares a claim with `volume`, as `data-0` does with the first slot of `data`.
    fn overlapping(&self, volume: &str) -> Option<&Name> {
        if let Some(prefix) = volume.strip_suffix(VOLUME_SLOT) {
            let (next, key) = self.0.range(prefix.to_string()..).next()?;
            return next.starts_with(prefix).then_some(key);
        }
        let (base, _) = volume.rsplit_once('.')?;
        self.0
            .get(volume)
            .or_else(|| self.0.get(&format!("{base}.{VOLUME_SLOT}")))
    }
}

/// Makes a service's mounts of the volume `key` refer to the result of [`Claims::add`].
pub(super) fn attach(spec: &mut ServiceSpec, key: &Name, volume: &str) {
    let mut attached = spec.placement.attached_volumes.clone();
    for mount in spec.containers_mut().flat_map(|container| &mut container.mounts) {
        if let MountKind::Volume {
            name: Some(name),
            node_name: Some(node_name),
            ..
        } = &mut mount.kind
            && *name == *key
        {
            // `volumes_from` has selected the first slot.
            *node_name = match node_name.contains(VOLUME_SLOT) {
                true => volume.to_string(),
                false => Slot::Index(1).volume_name(volume),
            };
            attached.push(node_name.clone());
        }
    }
    attached.sort_unstable();
    attached.dedup();
    spec.placement.attached_volumes = attached;
}
