//! Maps the PersistentVolumeClaims of Kubernetes to node-local volumes, and holds back the pods whose claims do not exist.
//!
//! **Invariant:** the name of a claim alone decides its volume. Such a name has no `_` and no capitals, so no two claims share a volume.

use gantry_model::object::Service;
use gantry_model::resource::{GenericType, Kind, ResourceKey};
use gantry_model::spec::VOLUME_SLOT;
use gantry_state::State;

const PLURAL: &str = "persistentvolumeclaims";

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

/// The inverse of [`volume_of`]: returns the namespace and the claim; `None` for any other volume, and for a template.
#[must_use]
pub fn claim_of(volume: &str) -> Option<(&str, String)> {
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

/// Returns the volume of a resource if that is a claim.
#[must_use]
pub fn volume_of_resource(key: &ResourceKey) -> Option<String> {
    let generic = key.generic_type.as_ref()?;
    (generic.group.is_empty() && generic.kind.as_str() == PLURAL).then(|| volume_of(&key.namespace, &key.name))
}

/// Returns a claim that the pods of a service name and that does not exist.
pub(crate) fn missing(state: &State, service: &Service) -> Option<String> {
    service.spec.template.pod.as_ref()?;
    service.spec.local_volumes(&service.namespace).find_map(|volume| {
        let (namespace, claim) = claim_of(&volume)?;
        let generic = GenericType {
            group: "".into(),
            kind: PLURAL.into(),
        };
        let key = ResourceKey::new(Kind::Generic, namespace, &claim).with_type(Some(generic));
        state.resource(&key).is_none().then_some(claim)
    })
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
