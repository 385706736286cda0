//! Finds the ResourceQuotas of Kubernetes, which can limit reservations. Out of scope: enforcing them (`leader`).

use gantry_model::Name;
use gantry_model::resource::{GenericType, Kind, Resource, ResourceKey};
use gantry_state::State;

/// Iterates over the ResourceQuotas of a namespace that are not being deleted.
pub fn resource_quotas<'a>(state: &'a State, namespace: &Name) -> impl Iterator<Item = &'a Resource> + use<'a> {
    let generic = GenericType {
        group: "".into(),
        kind: "resourcequotas".into(),
    };
    let first = ResourceKey::new(Kind::Generic, namespace.as_str(), "").with_type(Some(generic));
    let keys = state.resources_from(first.clone()).map(|(key, _)| key);
    keys.take_while(move |key| key.namespace == first.namespace && key.generic_type == first.generic_type)
        .filter_map(|key| state.resource(key))
        .filter(|quota| quota.metadata.deleted_at.is_none())
}
