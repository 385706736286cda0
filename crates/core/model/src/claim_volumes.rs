//! The names of the volumes of Kubernetes' PersistentVolumeClaims.
//!
//! **Invariant:** the name of a claim alone decides that of its volume. It has no `_` and no capitals, so no two claims share a volume.
//! The record of a deleted claim's volume gets a [`released_key`], so that a later claim of that name does not find it.
//! A retained volume is renamed to that key when such a claim exists.

use std::collections::BTreeMap;
use std::hash::Hasher;

use crate::ReplicaId;
use crate::resource::{ClaimSettings, GenericType, Kind, Resource, ResourceKey, Spec};
use crate::slot::Slot;
use crate::spec::{MountKind, ServiceSpec, VOLUME_SLOT, VolumePolicy, object_uid};

const PLURAL: &str = "persistentvolumeclaims";

/// Separates the name of a volume from the id in a [`released_key`].
const RELEASED: &str = "@released-";

/// Begins the name of a provisioned PersistentVolume.
const PROVISIONED: &str = "pvc-";

/// Precedes the name of the pod's volume in that of an [`ephemeral_volume`].
const EPHEMERAL: &str = "EPH.";

/// The claim that one replica has for an ephemeral volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EphemeralClaim<'a> {
    /// The name of the volume in the pod.
    pub name: &'a str,
    /// The [`ephemeral_volume`] that the spec mounts.
    pub placeholder: &'a str,
    /// The volume of the claim `POD-NAME`.
    pub volume: String,
}

/// Returns what a spec mounts for an ephemeral volume. No such volume exists: each replica gets that of its own claim when it is placed.
#[must_use]
pub fn ephemeral_volume(namespace: &str, name: &str) -> String {
    format!("{namespace}_{EPHEMERAL}{name}")
}

/// The inverse of [`ephemeral_volume`].
fn ephemeral_of(volume: &str) -> Option<(&str, &str)> {
    let (namespace, key) = volume.rsplit_once('_')?;
    Some((namespace, key.strip_prefix(EPHEMERAL)?))
}

/// Returns the volume of a claim. That of `BASE-ORDINAL` is the one that a slot gets from [`slot_volumes`].
#[must_use]
pub fn volume_of(namespace: &str, claim: &str) -> String {
    match numbered(claim, '-').and_then(|(base, ordinal)| Some((base, ordinal.checked_add(1)?))) {
        Some((base, slot)) => format!("{namespace}_STS.{base}.{slot}"),
        None => format!("{namespace}_PVC.{claim}"),
    }
}

/// Returns the template of the volumes of the claims `BASE-0`, `BASE-1` and so on.
#[must_use]
pub fn slot_volumes(namespace: &str, base: &str) -> String {
    format!("{namespace}_STS.{base}.{VOLUME_SLOT}")
}

/// The inverse of [`volume_of`]: returns the namespace and the claim; `None` for any other volume, and for a template. A renamed volume
/// has the claim that it was released from.
#[must_use]
pub fn claim_of(volume: &str) -> Option<(&str, String)> {
    let volume = original_name(volume);
    let (namespace, key) = volume.rsplit_once('_')?;
    let claim = match key.split_once('.')? {
        ("PVC", claim) => claim.to_string(),
        ("STS", rest) => {
            numbered(rest, '.').and_then(|(base, slot)| Some(format!("{base}-{}", slot.checked_sub(1)?)))?
        }
        _ => return None,
    };
    (volume_of(namespace, &claim) == volume).then_some((namespace, claim))
}

/// Returns the namespace in the name or template of a claim's volume, or in an [`ephemeral_volume`]. It is not expanded, so one that
/// depends on the slot equals no namespace.
#[must_use]
pub fn claim_namespace(volume: &str) -> Option<&str> {
    let (namespace, key) = original_name(volume).rsplit_once('_')?;
    let is_claim = ["PVC.", "STS.", EPHEMERAL]
        .into_iter()
        .any(|prefix| key.starts_with(prefix));
    is_claim.then_some(namespace)
}

/// Returns the volume of a resource if that is a claim.
#[must_use]
pub fn volume_of_resource(key: &ResourceKey) -> Option<String> {
    let generic = key.generic_type.as_ref()?;
    (generic.group.is_empty() && generic.kind.as_str() == PLURAL).then(|| volume_of(&key.namespace, &key.name))
}

/// The inverse of [`volume_of_resource`].
#[must_use]
pub fn resource_of(volume: &str) -> Option<ResourceKey> {
    claim_of(volume).map(|(namespace, claim)| claim_key(namespace, &claim))
}

/// Returns the volume and the settings of a resource, if that is a claim that has any.
#[must_use]
pub fn settings_of(resource: &Resource) -> Option<(String, ClaimSettings)> {
    match &resource.spec {
        Spec::Generic(generic) if generic.generic_type.kind.as_str() == PLURAL => {
            volume_of_resource(&resource.key()).zip(generic.settings())
        }
        _ => None,
    }
}

impl ServiceSpec {
    /// Returns whether any of its named volumes can belong to a claim.
    #[must_use]
    pub fn may_have_claims(&self) -> bool {
        self.behavior.claimed_volumes() || !self.placement.attached_volumes.is_empty()
    }

    /// Returns the policies that have a class, by the name or per-slot template in the mounts of their volumes.
    #[must_use]
    pub fn class_volumes(&self) -> BTreeMap<&str, &VolumePolicy> {
        let mut volumes = BTreeMap::new();
        for policy in self.volume_policies.iter().filter(|policy| policy.class.is_some()) {
            for mount in self.containers().flat_map(|container| &container.mounts) {
                if matches!(&mount.kind, MountKind::Volume { name: Some(name), .. } if *name == policy.volume) {
                    volumes.insert(mount.kind.node_name().unwrap_or_default(), policy);
                }
            }
        }
        volumes
    }

    /// Iterates over the volumes that the numbered slots have for a name or per-slot template, each once.
    pub fn volume_instances(&self, pattern: &str) -> impl Iterator<Item = String> {
        let count = if pattern.contains(VOLUME_SLOT) { usize::MAX } else { 1 };
        self.numbered_slots()
            .take(count)
            .map(move |slot| slot.volume_name(pattern))
    }

    /// Iterates over the volumes of the claims that a slot mounts. May contain duplicates.
    pub fn claimed_volumes(&self, slot: Slot) -> impl Iterator<Item = String> {
        let containers = self.containers().filter(|_| self.may_have_claims());
        let mounts = containers.flat_map(|container| &container.mounts);
        let names = mounts.filter_map(|mount| mount.kind.node_name());
        let claimed = names.filter(|name| self.behavior.claimed_volumes() || self.is_attached_volume(name));
        let volumes = claimed.map(move |name| slot.volume_name(name));
        volumes.filter(|volume| claim_of(volume).is_some())
    }

    /// Like [`Self::claimed_volumes`], including those of a replica's [`Self::ephemeral_claims`].
    pub fn replica_volumes(&self, replica: ReplicaId, slot: Slot) -> impl Iterator<Item = String> {
        let own = self.ephemeral_claims(replica, slot).into_iter();
        self.claimed_volumes(slot).chain(own.map(|claim| claim.volume))
    }

    /// Returns whether the name in one of its mounts is an [`ephemeral_volume`].
    #[must_use]
    pub fn is_ephemeral_volume(&self, volume: &str) -> bool {
        self.behavior.claimed_volumes() && ephemeral_of(volume).is_some()
    }

    /// Returns whether a container mounts an [`ephemeral_volume`].
    #[must_use]
    pub fn has_ephemeral_volumes(&self) -> bool {
        self.placeholders().next().is_some()
    }

    /// Returns the claims that a replica has for its ephemeral volumes, each once.
    #[must_use]
    pub fn ephemeral_claims(&self, replica: ReplicaId, slot: Slot) -> Vec<EphemeralClaim<'_>> {
        let claims = self.placeholders().filter_map(|placeholder| {
            let (namespace, name) = ephemeral_of(placeholder)?;
            let pod = self.template.identity.name(replica, slot);
            let pod = pod.unwrap_or_else(|| replica.to_string());
            Some(EphemeralClaim {
                name,
                placeholder,
                volume: volume_of(namespace, &format!("{pod}-{name}")),
            })
        });
        let mut claims: Vec<EphemeralClaim<'_>> = claims.collect();
        claims.sort_unstable();
        claims.dedup();
        claims
    }

    fn placeholders(&self) -> impl Iterator<Item = &str> {
        let mounts = self.containers().flat_map(|container| &container.mounts);
        let names = mounts.filter_map(|mount| mount.kind.node_name());
        names.filter(|name| self.is_ephemeral_volume(name))
    }
}

/// Returns the key of a claim.
#[must_use]
pub fn claim_key(namespace: &str, claim: &str) -> ResourceKey {
    let generic = GenericType {
        group: "".into(),
        kind: PLURAL.into(),
    };
    ResourceKey::new(Kind::Generic, namespace, claim).with_type(Some(generic))
}

/// Returns the key of a volume's record once its claim is gone. `id` distinguishes the successive volumes of one name.
#[must_use]
pub fn released_key(volume: &str, id: &str) -> String {
    format!("{volume}{RELEASED}{id}")
}

/// Returns the name that a volume had before it was renamed to its [`released_key`]; that of any other volume unchanged.
#[must_use]
pub fn original_name(volume: &str) -> &str {
    volume.split_once(RELEASED).map_or(volume, |(name, _)| name)
}

/// Returns the name of the PersistentVolume whose record has, or will have, this [`released_key`].
#[must_use]
pub fn name_of_key(key: &str) -> String {
    if let Some((_, name)) = key.split_once(RELEASED).filter(|(_, id)| id.starts_with(PROVISIONED)) {
        return name.to_string();
    }
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(&[0; 8]);
    hasher.write(key.as_bytes());
    format!("{PROVISIONED}{}", object_uid(hasher.finish(), 1))
}

/// Returns the name of the PersistentVolume that is provisioned for a claim, or that the claim has taken over from another.
#[must_use]
pub fn provisioned_name(claim: &Resource) -> Option<String> {
    let Spec::Generic(generic) = &claim.spec else {
        return None;
    };
    let body: serde_json::Value = serde_json::from_slice(&generic.body.0).ok()?;
    let uid = object_uid(claim.metadata.uid.0, 0);
    let id = body["status"]["volumeId"].as_str().unwrap_or(&uid);
    Some(name_of_key(&released_key(&volume_of_resource(&claim.key())?, id)))
}

/// Splits off a number without leading zeros.
fn numbered(text: &str, separator: char) -> Option<(&str, u32)> {
    let (base, digits) = text.rsplit_once(separator)?;
    let number: u32 = digits.parse().ok()?;
    (number.to_string() == digits).then_some((base, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_claim_has_its_own_volume_and_no_other_volume_has_a_claim() {
        for claim in ["data", "data-0", "data.1", "data-00", "data-db-12", "data-4294967295"] {
            assert_eq!(
                claim_of(&volume_of("shop_eu", claim)),
                Some(("shop_eu", claim.to_string()))
            );
        }
        let template = slot_volumes("shop", "data-db");
        assert_eq!(template.replace(VOLUME_SLOT, "1"), volume_of("shop", "data-db-0"));
        for other in [
            "shop_data",
            "shop_data.1",
            "shop_PVC.data-0",
            "shop_STS.data.0",
            &template,
        ] {
            assert_eq!(claim_of(other), None, "{other}");
        }
    }
}
