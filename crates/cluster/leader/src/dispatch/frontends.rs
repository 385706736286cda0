//! Computes the assignment of a frontend, and whether every node needs it.
//!
//! **Invariant:** a replica is an endpoint of all its frontends or of none, in any one state, except for frontends that include
//! unready replicas until their stop is requested. An acknowledged state revision therefore covers every frontend of a draining replica.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::assignment::{Endpoint, FrontendAssignment, PodPolicy, ReplicaHost};
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::object::{Node, Replica, Service};
use gantry_model::placeholder::Placeholders;
use gantry_model::spec::{PortSpec, ServiceSpec};
use gantry_model::{LONG_NAME_LENGTH_MAX, ServiceId};
use gantry_state::{Backend, Frontend, State};

use super::{ingress, network_policy, node_access, targets};

/// Returns what a node's data path needs to know of a frontend, whose owner has `pod_policies`.
pub fn assignment(state: &State, frontend: Frontend<'_>, pod_policies: Vec<PodPolicy>) -> FrontendAssignment {
    let replicas: Vec<&Replica> = match frontend.backend {
        Backend::Service(service) => state.replicas_of(service.id).collect(),
        Backend::Selector(_) => targets::selected_replicas(state, frontend, |replica| is_served(frontend, replica)),
    };
    let owner = frontend.owner();
    // Allocate exactly: this is retained until the frontend changes, for all nodes that route to it.
    let mut endpoints = Vec::with_capacity(replicas.iter().filter(|replica| replica.is_endpoint()).count());
    endpoints.extend(replicas.iter().filter_map(|replica| endpoint(state, frontend, replica)));
    let (vip_ports, target_overrides) = targets::mappings(state, frontend, &endpoints);
    let mut members = members(state, frontend, &replicas);
    let mut networks = frontend.networks.clone();
    if owner.is_none() {
        members.retain(|name, _| networks.contains_key(name));
        if let Some(addresses) = members.get_mut(POD_NETWORK) {
            // Pods on the host network are endpoints without being members.
            addresses.extend(endpoints.iter().map(|endpoint| endpoint.address));
            addresses.sort_unstable();
            addresses.dedup();
        }
        for (name, network) in networks.iter_mut() {
            let mut services = replicas.iter().filter_map(|replica| state.service(replica.service));
            network.ipv6 = services.any(|service| service.networks.get(name).is_some_and(|attachment| attachment.ipv6));
        }
    }
    FrontendAssignment {
        hosts: match owner {
            Some(service) => hosts(state, service, &replicas),
            None => targets::pod_hosts(state, frontend, &endpoints),
        },
        ingress: ingress::of(state, frontend, &vip_ports, &target_overrides),
        id: frontend.id,
        namespace: frontend.namespace.clone(),
        name: frontend.name.clone(),
        endpoint_mode: frontend.endpoint_mode,
        balance: frontend.balance,
        networks,
        ports: frontend.published.to_vec(),
        endpoints,
        members,
        policy: owner.and_then(|service| service.spec.policy.clone()),
        vip_ports,
        target_overrides,
        external_name: frontend.external_name.map(str::to_string),
        node_access: node_access::of(state, frontend, &pod_policies),
        pod_policies,
        has_selector: owner.is_none(),
        one_off_of: owner.and_then(|service| service.spec.one_off_of().cloned()),
    }
}

/// Returns the addresses of the non-terminated replicas, by network. While a rollout changes the networks of a service, all its replicas
/// are on the old and the new ones. Nodes derive the same for their own replicas (`NodeNetwork::add_replica`).
fn members(state: &State, frontend: Frontend<'_>, replicas: &[&Replica]) -> BTreeMap<String, Vec<Ipv4Addr>> {
    let mut by_revision: BTreeMap<(ServiceId, u32), Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| !replica.observed.phase.is_terminal()) {
        by_revision
            .entry((replica.service, replica.revision))
            .or_insert_with(|| Vec::with_capacity(replicas.len()))
            .extend(replica.address);
    }
    let mut members: BTreeMap<String, Vec<Ipv4Addr>> = BTreeMap::new();
    for ((service, revision), addresses) in by_revision {
        let record = state.revision_of(service, revision);
        let attachments = record.iter().flat_map(|record| &record.spec.networks);
        let mut names: BTreeSet<String> = attachments
            .map(|(key, attachment)| attachment.name_in(frontend.namespace, key))
            .collect();
        if frontend.owner().is_some() && !names.is_empty() {
            names.extend(frontend.networks.keys().cloned());
        }
        for name in names {
            members.entry(name).or_default().extend(&addresses);
        }
    }
    members.retain(|_, addresses| !addresses.is_empty());
    for addresses in members.values_mut() {
        addresses.sort_unstable();
        addresses.shrink_to_fit();
    }
    members
}

/// Returns the placed replicas that are not endpoints or have a hostname.
fn hosts(state: &State, service: &Service, replicas: &[&Replica]) -> Vec<ReplicaHost> {
    // A one-off command has the hostname of its service, but must not receive that service's connections.
    let with_hostname = |spec: &&ServiceSpec| spec.template.first().spec.hostname.is_some() && !spec.is_one_off();
    let revisions = state.revisions_of(service.id);
    let named: BTreeMap<u32, &ServiceSpec> = revisions
        .filter_map(|revision| Some((revision.number, Some(&*revision.spec).filter(with_hostname)?)))
        .collect();
    let host = |replica: &&Replica| {
        let spec = named.get(&replica.revision);
        if !replica.is_active() || (spec.is_none() && replica.is_endpoint()) {
            return None;
        }
        let node = state.node(replica.node.filter(|node| state.is_ready(*node))?)?;
        Some(ReplicaHost {
            replica: replica.id,
            address: replica.address?,
            slot: replica.slot,
            hostname: spec.and_then(|spec| hostname(spec, replica, node)),
        })
    };
    let mut hosts: Vec<ReplicaHost> = replicas.iter().filter_map(host).collect();
    hosts.sort_unstable();
    hosts.shrink_to_fit();
    hosts
}

/// Returns the hostname that the replica's agent derives from the spec, if it can be a DNS name.
fn hostname(spec: &ServiceSpec, replica: &Replica, node: &Node) -> Option<String> {
    let values = Placeholders {
        service: replica.service,
        service_name: &replica.service_name,
        service_labels: &spec.labels,
        replica: replica.id,
        slot: replica.slot,
        node: node.id,
        node_name: &node.name,
        node_labels: &node.labels,
        architecture: &node.facts.arch,
    };
    let template = spec.template.first().spec.hostname.as_deref()?;
    let expanded = values.expand(template, "the hostname", &mut 0).ok();
    expanded.filter(|name| name.len() <= LONG_NAME_LENGTH_MAX)
}

/// Whether every node needs the frontend's assignment: because it can receive traffic for it, or because it must apply the policy of
/// the owning service to a port that another frontend publishes.
pub fn is_routed_everywhere(state: &State, frontend: Frontend<'_>) -> bool {
    let is_policed_everywhere =
        |service: &Service| may_be_policed(service) && state.frontends_selecting(service.id).into_iter().any(publishes);
    publishes(frontend) || ingress::has_rules(state, frontend) || frontend.owner().is_some_and(is_policed_everywhere)
}

/// Whether the service has a policy, or can get one without being changed.
pub(super) fn may_be_policed(service: &Service) -> bool {
    service.spec.policy.is_some() || network_policy::is_pod(service)
}

fn publishes(frontend: Frontend<'_>) -> bool {
    node_access::published_everywhere(frontend).next().is_some()
}

/// Whether the frontend sends traffic to a replica that it selects, provided that the replica's node is ready.
fn is_served(frontend: Frontend<'_>, replica: &Replica) -> bool {
    replica.is_endpoint() || (frontend.includes_unready && replica.is_active())
}

/// Returns the endpoint of a ready replica on a ready node. A node without a lease receives no traffic.
fn endpoint(state: &State, frontend: Frontend<'_>, replica: &Replica) -> Option<Endpoint> {
    let owner = frontend.owner();
    Some(Endpoint {
        replica: replica.id,
        node: replica
            .node
            .filter(|node| is_served(frontend, replica) && state.is_ready(*node))?,
        address: match owner {
            Some(_) => replica.address?,
            None => targets::endpoint_address(state, replica)?,
        },
        slot: replica.slot,
        earlier_ports: owner.and_then(|service| earlier_ports(state, service, replica)),
    })
}

/// The published ports of a replica of an earlier revision, if they differ from those of the service.
fn earlier_ports(state: &State, service: &Service, replica: &Replica) -> Option<Box<[PortSpec]>> {
    if service.revision == replica.revision {
        return None;
    }
    let ports = match service
        .retained()
        .iter()
        .find(|retained| retained.revision == replica.revision)
    {
        Some(retained) => retained.ports.clone(),
        // Its node was down until the rollout completed: ports that were closed then stay closed.
        None => {
            let is_open = |port: &&PortSpec| service.ports.iter().any(|current| current.published == port.published);
            let earlier = state.revision_of(service.id, replica.revision)?;
            earlier.spec.ports.iter().filter(is_open).cloned().collect()
        }
    };
    (ports != service.ports).then(|| ports.into())
}
