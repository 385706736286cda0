//! The addresses of the service pools that objects of the Kubernetes API withhold from allocation.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::resource::{GenericType, Kind, Resource, ResourceKey, Spec};
use gantry_state::State;

/// Returns the pools of the ServiceCIDRs that are being deleted, which wait for their last address.
pub(super) fn retired_pools(state: &State) -> Vec<Ipv4Net> {
    let deleted = objects(state, "servicecidrs").filter(|cidr| cidr.metadata.deleted_at.is_some());
    let pools = deleted.filter_map(|cidr| match &cidr.spec {
        Spec::Generic(generic) => generic.settings::<Vec<Ipv4Net>>(),
        _ => None,
    });
    pools.flatten().collect()
}

/// Returns whether an IPAddress reserves the address.
pub(super) fn is_reserved(state: &State, address: Ipv4Addr) -> bool {
    state.resource(&key("ipaddresses", &address.to_string())).is_some()
}

fn objects<'a>(state: &'a State, plural: &str) -> impl Iterator<Item = &'a Resource> + use<'a> {
    let first = key(plural, "");
    let keys = state.resources_from(first.clone()).map(|(key, _)| key);
    keys.take_while(move |key| key.namespace == first.namespace && key.generic_type == first.generic_type)
        .filter_map(|key| state.resource(key))
}

fn key(plural: &str, name: &str) -> ResourceKey {
    let generic = GenericType {
        group: "networking.k8s.io".into(),
        kind: plural.into(),
    };
    ResourceKey::new(Kind::Generic, "", name).with_type(Some(generic))
}
