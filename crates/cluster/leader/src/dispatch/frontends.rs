//! Computes the assignment of a frontend, and whether every node needs it.
//!
//! **Invariant:** once its stop is requested, a replica is an endpoint only of the frontends that include unready replicas. An acknowledged
//! state revision therefore covers every other frontend of a draining replica, including one that it has just left because its labels or
//! the selector changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::assignment::{Endpoint, FrontendAssignment, LostReplica, ReplicaHost, ReplicaPolicy, RoleRoutes};
use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::member::MemberRole;
use gantry_model::object::{Node, Replica, Service};
use gantry_model::placeholder::Placeholders;
use gantry_model::spec::{EndpointMode, PortSpec, ServiceSpec};
use gantry_model::stable_address::StableReplica;
use gantry_model::version::ClusterVersion;
use gantry_model::{LONG_NAME_LENGTH_MAX, ServiceId};
use gantry_state::{Frontend, State};

use super::targets::{Target, mappings, targets};
use super::{addresses, demand, dual_stack, ingress, network_policy, node_access, splits};

/// Returns what a node's data path needs to know of a frontend, whose owner has `policies`.
pub fn assignment(state: &State, frontend: Frontend<'_>, policies: Vec<ReplicaPolicy>) -> FrontendAssignment {
    let owner = frontend.owner();
    let mut served = targets(state, frontend);
    let lost = lost(state, &served);
    // Only a service makes its other replicas known, because they are members of its networks.
    let known = served.iter().filter(|target| target.is_served || owner.is_some());
    let replicas: Vec<&Replica> = known.filter_map(|target| target.replica).collect();
    served.retain(|target| target.is_served);
    let endpoints = served.iter().map(|target| Endpoint {
        earlier_ports: owner
            .zip(target.replica)
            .and_then(|(service, replica)| earlier_ports(state, service, replica)),
        ..target.endpoint()
    });
    let endpoints: Vec<Endpoint> = endpoints.collect();
    let (vip_ports, target_overrides) = mappings(state, frontend, &served);
    let mut members = members(state, frontend, &replicas);
    let mut networks = frontend.networks.clone();
    if owner.is_none() {
        members.retain(|name, _| networks.contains_key(name));
        if networks.contains_key(POD_NETWORK) && !endpoints.is_empty() {
            // Pods on the host network and addresses outside the cluster are endpoints without being members.
            let addresses = members.entry(POD_NETWORK.to_string()).or_default();
            let is_outside =
                |target: &&Target<'_>| target.replica.and_then(|replica| replica.address) != Some(target.address);
            addresses.extend(served.iter().filter(is_outside).map(|target| target.address));
            addresses.sort_unstable();
            addresses.dedup();
        }
        members.retain(|_, addresses| !addresses.is_empty());
        for (name, network) in networks.iter_mut() {
            let mut services = replicas.iter().filter_map(|replica| state.service(replica.service));
            network.ipv6 = services.any(|service| service.networks.get(name).is_some_and(|attachment| attachment.ipv6));
        }
    }
    let roles = owner.and_then(|service| role_routes(state, service, &replicas));
    let mut assignment = FrontendAssignment {
        hosts: match owner {
            Some(service) => hosts(state, service, &replicas, roles.is_some().then_some(&endpoints)),
            None => served
                .iter()
                .filter_map(|target| named_host(frontend, target))
                .collect(),
        },
        ingress: ingress::of(state, frontend),
        id: frontend.id,
        namespace: frontend.namespace.clone(),
        name: frontend.name.clone(),
        endpoint_mode: frontend.endpoint_mode,
        balance: frontend.balance,
        traffic: frontend.traffic.clone().into(),
        networks,
        ports: frontend.published.to_vec(),
        endpoints,
        members,
        vip_ports,
        target_overrides,
        external_name: frontend.external_name.map(str::to_string),
        node_access: node_access::of(state, frontend, &policies),
        policies,
        has_selector: owner.is_none(),
        one_off_of: owner.and_then(|service| service.spec.one_off_of().cloned()),
        floating: None,
        lost,
        demand: demand::policy(state, frontend),
        trial_split: splits::of_trial(state, frontend),
        stable_replicas: owner.map_or_else(Vec::new, |service| stable_replicas(service, &replicas)),
        only_slot_address: owner.and_then(|service| only_slot_address(service, &replicas)),
        roles,
    };
    dual_stack::complete(state, frontend, &served, &mut assignment);
    addresses::complete(state, frontend, &mut assignment);
    assignment
}

/// Returns the addresses of the replicas, by network. While a rollout changes the networks of a service, all its replicas
/// are on the old and the new ones. Nodes derive the same for their own replicas (`NodeNetwork::add_replica`).
fn members(state: &State, frontend: Frontend<'_>, replicas: &[&Replica]) -> BTreeMap<String, Vec<Ipv4Addr>> {
    let mut by_revision: BTreeMap<(ServiceId, u32), Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in replicas {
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

/// Returns the replicas that peers know by their stable addresses. One that has the virtual IP is known by its routed address again once
/// the service has more replicas, or another virtual IP.
fn stable_replicas(service: &Service, replicas: &[&Replica]) -> Vec<StableReplica> {
    let has_one_replica = service.spec.has_one_replica() && service.spec.endpoint_mode == EndpointMode::Vip;
    let stable = |replica: &&Replica| {
        let own = replica.extra.stable_addresses.first()?.address;
        let slot_address = service.slot_address(replica.slot).filter(|address| *address == own);
        let has_virtual_ip = has_one_replica && service.networks.values().any(|network| network.vip == Some(own));
        (slot_address.is_some() || has_virtual_ip).then_some(StableReplica {
            address: replica.address?,
            slot_address,
            is_held: replica.held,
        })
    };
    replicas.iter().filter_map(stable).collect()
}

/// Returns the address of a stateful service's only slot, unless a replica from before the slot got it may still serve.
fn only_slot_address(service: &Service, replicas: &[&Replica]) -> Option<Ipv4Addr> {
    let address = service.slot_address(service.spec.first_slot())?;
    let has_address = |replica: &&Replica| {
        let stable = replica.extra.stable_addresses.first();
        stable.is_some_and(|stable| stable.address == address)
    };
    let is_only =
        service.spec.has_slot_addresses() && service.spec.has_one_replica() && replicas.iter().all(has_address);
    is_only.then_some(address)
}

/// Returns the standbys of a service that is routed by role.
fn role_routes(state: &State, service: &Service, replicas: &[&Replica]) -> Option<Box<RoleRoutes>> {
    state.primary(service)?;
    // Connections must not wait for a primary that is not going to come.
    let is_wanted = service.suspension.is_none() && !service.deleting && service.spec.mode.slots() != Some(0);
    if !is_wanted && !replicas.iter().any(|replica| replica.is_active()) {
        return None;
    }
    let standbys = replicas
        .iter()
        .filter(|replica| replica.is_endpoint() && state.role_of(replica) == Some(MemberRole::Standby));
    Some(Box::new(RoleRoutes {
        standbys: standbys.map(|replica| replica.id).collect(),
    }))
}

/// Returns the placed replicas that are not endpoints or have a hostname. With roles, only those in `primary` are endpoints.
fn hosts(state: &State, service: &Service, replicas: &[&Replica], primary: Option<&[Endpoint]>) -> Vec<ReplicaHost> {
    // A one-off command has the hostname of its service, but must not receive that service's connections.
    let with_hostname = |spec: &&ServiceSpec| spec.template.first().spec.hostname.is_some() && !spec.is_one_off();
    let revisions = state.revisions_of(service.id);
    let named: BTreeMap<u32, &ServiceSpec> = revisions
        .filter_map(|revision| Some((revision.number, Some(&*revision.spec).filter(with_hostname)?)))
        .collect();
    let host = |replica: &&Replica| {
        let spec = named.get(&replica.revision);
        let is_endpoint = match primary {
            Some(endpoints) => endpoints.iter().any(|endpoint| endpoint.replica == replica.id),
            None => replica.is_endpoint(),
        };
        if !replica.is_active() || (spec.is_none() && is_endpoint) {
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

/// Returns the replicas among the targets whose nodes are down. The address of a pod on the host network is not its own, so it is left out.
fn lost(state: &State, targets: &[Target<'_>]) -> Vec<LostReplica> {
    if state.cluster_version() < Some(ClusterVersion::TRIALS) {
        return Vec::new();
    }
    let lost = |target: &Target<'_>| {
        let replica = target
            .replica
            .filter(|replica| replica.address == Some(target.address))?;
        let node = state.node(replica.node.filter(|node| !state.is_ready(*node))?)?;
        let revision = state.revision_without_changes(replica);
        let named = revision.filter(|revision| !revision.spec.is_one_off());
        Some(LostReplica {
            host: ReplicaHost {
                replica: replica.id,
                address: target.address,
                slot: replica.slot,
                hostname: named.and_then(|revision| hostname(&revision.spec, replica, node)),
            },
            is_replaced: !replica.is_active(),
        })
    };
    targets.iter().filter_map(lost).collect()
}

/// Returns an endpoint of a stored frontend if it has a name on the pod network.
fn named_host(frontend: Frontend<'_>, target: &Target<'_>) -> Option<ReplicaHost> {
    let hostname = target
        .hostname(frontend)
        .filter(|_| frontend.networks.contains_key(POD_NETWORK))?;
    let endpoint = target.endpoint();
    Some(ReplicaHost {
        replica: endpoint.replica,
        address: endpoint.address,
        slot: endpoint.slot,
        hostname: Some(hostname),
    })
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
    // As with kube-proxy, the processes of a node reach a cluster IP even if the node has no pod.
    let has_cluster_ip = frontend.owner().is_none()
        && frontend
            .networks
            .get(POD_NETWORK)
            .is_some_and(|network| network.vip.is_some());
    frontend.is_gateway
        || has_cluster_ip
        || publishes(frontend)
        || frontend.traffic.health_check_port.is_some()
        || ingress::has_rules(state, frontend)
        || frontend.owner().is_some_and(is_policed_everywhere)
}

/// Whether the service has a policy, or can get one without being changed.
pub(super) fn may_be_policed(service: &Service) -> bool {
    service.spec.policy.is_some() || network_policy::has_networks(service)
}

fn publishes(frontend: Frontend<'_>) -> bool {
    node_access::published_everywhere(frontend).next().is_some()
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
            let earlier = state.revision_without_changes(replica)?;
            earlier.spec.ports.iter().filter(is_open).cloned().collect()
        }
    };
    (ports != service.ports).then(|| ports.into())
}
