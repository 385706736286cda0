//! Cluster networks: their status, and the rules for creating and deleting user-defined ones.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use gantry_model::net::Ipv4Net;
use gantry_model::object::Service;
use gantry_model::resource::{ClusterNetwork, Kind, NetworkStatus, Resource, Spec};
use gantry_model::{ApiError, Name};
use gantry_state::State;

/// Returns the networks that exist only because they have members, without their status.
#[must_use]
pub fn declared(state: &State) -> Vec<Resource> {
    let attached = state.nodes().flat_map(|node| &node.facts.attached);
    let names: BTreeSet<&str> = state
        .declared_networks()
        .chain(attached.map(|container| container.network.as_str()))
        .collect();
    let unstored = names.into_iter().filter(|name| state.network(name).is_none());
    let resource = |name: Name| Resource::new(None, name, Spec::Network(ClusterNetwork::default()));
    unstored
        .filter_map(|name| Name::long(name).ok())
        .map(resource)
        .collect()
}

/// Returns a network with the status that its current members give it.
#[must_use]
pub fn with_status(state: &State, network: &Resource) -> Resource {
    let name = network.metadata.name.as_str();
    let user_defined = state.network(name).is_some();
    let mut internal = matches!(&network.spec, Spec::Network(stored) if stored.internal);
    let mut status = NetworkStatus {
        user_defined,
        attachable: user_defined,
        ipv6: false,
        services: services(state, name),
        containers: containers(state, name),
    };
    for attached in state
        .network_users(name)
        .filter_map(|service| service.networks.get(name))
    {
        internal |= attached.internal;
        status.attachable |= attached.attachable;
        status.ipv6 |= attached.ipv6;
    }
    status.ipv6 |= state.is_dual_stack() && !internal && !status.services.is_empty();
    let status = Some(status);
    let subnet = subnet_of(network);
    Resource {
        metadata: network.metadata.clone(),
        spec: Spec::Network(ClusterNetwork {
            internal,
            subnet,
            status,
        }),
    }
}

/// Returns the services, stored frontends and standalone containers on a network.
pub(crate) fn members(state: &State, name: &str) -> Vec<String> {
    let is_attached =
        |stored: &&Resource| matches!(&stored.spec, Spec::Frontend(spec) if spec.status.networks.contains_key(name));
    let frontends = state.resources(Kind::Frontend).filter(is_attached);
    let frontends = frontends.map(|stored| stored.key().to_string()).collect();
    [services(state, name), frontends, containers(state, name)].concat()
}

/// Checks that the subnet of a new network overlaps nothing that the cluster routes.
pub(crate) fn check_subnet(state: &State, network: &Resource) -> Result<(), ApiError> {
    let Some(subnet) = subnet_of(network) else {
        return Ok(());
    };
    let pools = state.cluster().into_iter().flat_map(|cluster| cluster.config.pools());
    let pools = pools.map(|(pool, kind)| (pool, format!("the {kind}")));
    let mut taken = pools.chain(subnets_and_nodes(state));
    let Some((other, owner)) = taken.find(|(other, _)| other.overlaps(subnet)) else {
        return Ok(());
    };
    let reason = format!("subnet {subnet} overlaps {other} of {owner}");
    Err(ApiError::conflict(network.key().to_string(), reason).hint("choose an unused subnet"))
}

/// Returns the subnets of the stored networks and the addresses of the nodes, each with its owner.
pub(crate) fn subnets_and_nodes(state: &State) -> impl Iterator<Item = (Ipv4Net, String)> + '_ {
    let networks = state.resources(Kind::Network);
    let networks = networks.filter_map(|network| Some((subnet_of(network)?, network.key().to_string())));
    let nodes = state.nodes().filter_map(|node| {
        let address: SocketAddrV4 = node.address.parse().ok()?;
        Some((Ipv4Net::new(*address.ip(), 32), format!("node {}", node.name)))
    });
    networks.chain(nodes)
}

fn subnet_of(resource: &Resource) -> Option<Ipv4Net> {
    let Spec::Network(network) = &resource.spec else {
        return None;
    };
    network.subnet
}

/// Returns the error for deleting a network that is not stored.
pub(crate) fn not_deletable(state: &State, name: &str) -> ApiError {
    let object = format!("network {name}");
    let services = services(state, name);
    if services.is_empty() {
        return ApiError::not_found(object, "not found").hint("run `gantry network ls` to list networks");
    }
    let reason = format!("is managed by its services: {}", services.join(", "));
    ApiError::conflict(object, reason).hint("delete the services to remove the network")
}

fn services(state: &State, name: &str) -> Vec<String> {
    let qualified = |service: &Service| format!("{}/{}", service.namespace, service.name);
    state.network_users(name).map(qualified).collect()
}

fn containers(state: &State, name: &str) -> Vec<String> {
    let mut containers = Vec::new();
    for node in state.nodes() {
        let attached = node
            .facts
            .attached
            .iter()
            .filter(|container| container.network.as_str() == name);
        containers.extend(attached.map(|container| format!("{}/{}", node.name, container.name)));
    }
    containers
}
