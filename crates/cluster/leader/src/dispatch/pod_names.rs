//! The names that a node needs for the kubelet's paths. They do not change while a replica runs, so they never cause an update.

use std::collections::BTreeMap;

use gantry_model::assignment::PodNames;
use gantry_model::claim_volumes::{provisioned_name, resource_of};
use gantry_model::object::Replica;
use gantry_model::spec::{PodNaming, ServiceSpec, object_uid};
use gantry_state::State;

/// Returns the names of a replica's pod, unless its node can derive them all.
pub(super) fn of(state: &State, replica: &Replica) -> Option<Box<PodNames>> {
    let spec = &state.revision_without_changes(replica)?.spec;
    let origin = replica.metadata().origin.as_ref();
    let uid = match (origin, &spec.template.identity.naming) {
        (Some(origin), _) => Some(origin.uid),
        (None, Some(PodNaming::Fixed(_))) => state.service(replica.service)?.metadata.managed_by,
        (None, _) => None,
    };
    let names = PodNames {
        name: origin.map(|origin| origin.name.to_string()).unwrap_or_default(),
        uid: uid.map(|uid| object_uid(uid.0, 0)).unwrap_or_default(),
        persistent_volumes: persistent_volumes(state, replica, spec),
    };
    (names != PodNames::default()).then(|| Box::new(names))
}

/// Returns whether [`of`] may return names. A replica with an ephemeral claim has a pod assignment in any case.
pub(super) fn are_needed(spec: &ServiceSpec, replica: &Replica) -> bool {
    matches!(spec.template.identity.naming, Some(PodNaming::Fixed(_)))
        || replica.metadata().origin.is_some()
        || spec.claimed_volumes(replica.slot).next().is_some()
}

fn persistent_volumes(state: &State, replica: &Replica, spec: &ServiceSpec) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    for volume in spec.claimed_volumes(replica.slot) {
        names.extend(persistent_volume(state, &volume).map(|name| (volume, name)));
    }
    for claim in spec.ephemeral_claims(replica.id, replica.slot) {
        names.extend(persistent_volume(state, &claim.volume).map(|name| (claim.placeholder.to_string(), name)));
    }
    names
}

fn persistent_volume(state: &State, volume: &str) -> Option<String> {
    match state.static_claim(volume) {
        Some(claim) => claim.volume.clone(),
        None => provisioned_name(state.resource(&resource_of(volume)?)?),
    }
}
