//! Chooses the ids of new replicas so that their generated names are unique in the namespace.

use std::collections::BTreeSet;

use gantry_model::object::{Service, Slot};
use gantry_model::resource::{GenericType, Kind, ResourceKey};
use gantry_model::spec::{Identity, generated_name};
use gantry_model::{Name, ReplicaId, ServiceId};
use gantry_state::State;

/// The names that one plan has given out.
#[derive(Default)]
pub(crate) struct NameAllocator {
    names: BTreeSet<String>,
    /// See [`crate::ServicePlan::namesakes`].
    pub(crate) namesakes: BTreeSet<ServiceId>,
}

impl NameAllocator {
    /// Returns the first id after `random` whose name is free; `random` itself if names are not generated.
    pub(crate) fn allocate(
        &mut self,
        state: &State,
        (service, identity): (&Service, &Identity),
        slot: Slot,
        random: ReplicaId,
    ) -> ReplicaId {
        if identity.generated_prefix().is_none() {
            return random;
        }
        let mut id = random;
        loop {
            id = generated_name::next_id(id);
            let name = identity.name(id, slot).unwrap_or_default();
            if state.replica(id).is_some() || is_taken(state, &service.namespace, &name) || self.names.contains(&name) {
                continue;
            }
            let services = state.services_generating(&service.namespace, &name);
            if services.len() > 1 {
                self.namesakes.extend(services);
            }
            self.names.insert(name);
            return id;
        }
    }
}

// The loop above ends, because a cluster cannot have that many replicas.
const _: () = assert!(gantry_model::limits::CLUSTER_REPLICAS_MAX < generated_name::SUFFIX_COUNT / 2);

/// Whether a pod has this name. One that ends with a number is left to the ordinals.
fn is_taken(state: &State, namespace: &Name, name: &str) -> bool {
    let pods = GenericType {
        group: "".into(),
        kind: "pods".into(),
    };
    let submitted = ResourceKey::new(Kind::Generic, namespace.as_str(), name).with_type(Some(pods));
    name.rsplit('-')
        .next()
        .is_some_and(|suffix| suffix.parse::<u32>().is_ok())
        || state.replica_generated_as(namespace, name).is_some()
        || state.resource(&submitted).is_some()
        || Name::long(name).is_ok_and(|name| state.replicas_adopted_as(namespace.clone(), name).next().is_some())
}
