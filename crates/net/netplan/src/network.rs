//! A node's view of the network: itself, its peers, the services that it routes to, and its replicas.
//!
//! **Invariant:** all collections are keyed and sorted, so the order of insertion has no effect.
//!
//! **Invariant:** a standalone container attached to a network is a member like a replica. It has a name but no
//! service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::assignment::{FrontendAssignment, NodeAssignment, PeerAssignment, ReplicaAssignment};
use gantry_model::container::AttachedContainer;
use gantry_model::dns_rule::DnsRule;
use gantry_model::net::Ipv4Net;
use gantry_model::object::LABEL_ZONE;
use gantry_model::resource::IsolatedNamespaces;
use gantry_model::spec::{ContainerSpec, DnsPolicy, PortMode, PortSpec};
use gantry_model::stable_address::StableAddress;
use gantry_model::{Encryption, KeyEpoch, Name, NodeId, ReplicaId, ServiceId, TunnelKey};
use imbl::OrdMap;

use crate::Host;

/// Maximum number of DNS servers that a replica's queries are forwarded to. With more, each would get too little time to respond.
const DNS_SERVERS_MAX: usize = 16;

/// Input of a [`Plan`](crate::Plan).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeNetwork {
    /// This node.
    pub node: NodeId,
    /// Addresses of this node's replicas.
    pub subnet: Ipv4Net,
    /// The node's address in its subnet, which is the gateway and DNS server of its replicas.
    pub gateway: Ipv4Addr,
    /// The pools of the nodes' subnets.
    pub replica_pools: Vec<Ipv4Net>,
    /// The pools of virtual IPs.
    pub service_pools: Vec<Ipv4Net>,
    /// The cluster's DNS rewrites and stub zones.
    pub dns_rules: Vec<DnsRule>,
    /// Which traffic to other nodes is encrypted.
    pub encryption: Encryption,
    /// The current key epoch.
    pub key_epoch: KeyEpoch,
    /// The node's zone.
    pub zone: Option<String>,
    /// The other nodes.
    pub peers: OrdMap<NodeId, Peer>,
    /// The subnets of the peers that do not answer this node. Their replicas get new connections only if there are no others.
    pub silent_peers: BTreeSet<Ipv4Net>,
    /// Services this node can route to.
    pub services: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    /// Local replicas and attached standalone containers.
    pub replicas: OrdMap<ReplicaId, LocalReplica>,
    /// The networks that a local replica, given by its address, is on only while a rollout changes those of its service.
    pub transitional: BTreeMap<Ipv4Addr, BTreeSet<String>>,
    /// The host-mode ports that lead to a local replica whether or not it is ready, with its address.
    pub held_ports: BTreeMap<(ServiceId, PortSpec), Ipv4Addr>,
    /// The attached standalone containers, with their names.
    pub attached: BTreeSet<AttachedContainer>,
    /// User-defined networks that have standalone containers attached.
    pub user_defined: BTreeSet<Name>,
    /// The user-defined networks without external access.
    pub internal: BTreeSet<Name>,
    /// The networks that only this node has and that have containers attached. No cluster network has such a key.
    pub local: BTreeMap<String, LocalDomain>,
    /// The isolated namespaces.
    pub isolated: IsolatedNamespaces,
    /// Ports of host programs and of Gantry itself.
    pub host: Host,
}

/// The settings of a network that only this node has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalDomain {
    /// The suffix of its containers' qualified names.
    pub suffix: Name,
    /// Whether it has no external access.
    pub is_internal: bool,
    /// The subnets of its containers' static addresses.
    pub subnets: Vec<Ipv4Net>,
}

/// A peer node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Addresses of its replicas.
    pub subnet: Ipv4Net,
    /// Its address on the underlay network.
    pub address: IpAddr,
    /// Public keys of its WireGuard links, if any.
    pub keys: [Option<TunnelKey>; 2],
    /// Whether those links are the kernel's rather than userspace ones.
    pub has_kernel_wireguard: bool,
    /// Its zone.
    pub zone: Option<String>,
    /// Its standalone containers that are attached to a network.
    pub attached: Vec<AttachedContainer>,
    /// Whether it runs the ingress, if only to finish its requests.
    pub runs_ingress: bool,
}

impl Peer {
    /// Creates a peer without keys, zone or containers.
    #[must_use]
    pub const fn new(subnet: Ipv4Net, address: IpAddr) -> Self {
        Self {
            subnet,
            address,
            keys: [None; 2],
            has_kernel_wireguard: false,
            zone: None,
            attached: Vec::new(),
            runs_ingress: false,
        }
    }
}

/// The gateway of the local replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gateway {
    /// The gateway address.
    pub address: Ipv4Addr,
    /// The subnet of the local replicas.
    pub subnet: Ipv4Net,
}

/// A local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalReplica {
    /// Its address.
    pub address: Ipv4Addr,
    /// The addresses that its interface has in place of `address`.
    pub stable_addresses: Vec<StableAddress>,
    /// Its namespace. On a shared network, names in this namespace take precedence.
    pub namespace: Name,
    /// Networks whose names it may resolve.
    pub networks: BTreeSet<String>,
    /// Its link aliases, each with the name that it stands for.
    pub links: BTreeMap<Name, Name>,
    /// Whether one of its networks, and thus the replica, has IPv6.
    pub ipv6: bool,
    /// The servers that its queries for external names are forwarded to; empty for the node's resolvers.
    pub dns: Vec<IpAddr>,
}

impl NodeNetwork {
    /// Creates a network without peers or services.
    #[must_use]
    pub fn new(node: &NodeAssignment) -> Self {
        Self {
            node: node.id,
            subnet: node.subnet,
            gateway: node.subnet.address(1).unwrap_or_else(|| node.subnet.base()),
            replica_pools: node.replica_pools.clone(),
            service_pools: node.service_pools.clone(),
            dns_rules: node.dns_rules.clone(),
            encryption: node.encryption,
            key_epoch: node.key_epoch,
            zone: node.labels.get(LABEL_ZONE).cloned(),
            peers: OrdMap::new(),
            silent_peers: BTreeSet::new(),
            services: OrdMap::new(),
            replicas: OrdMap::new(),
            transitional: BTreeMap::new(),
            held_ports: BTreeMap::new(),
            attached: BTreeSet::new(),
            user_defined: node.user_defined.clone(),
            internal: node.internal.clone(),
            local: BTreeMap::new(),
            isolated: Arc::clone(&node.isolated),
            host: Host::default(),
        }
    }

    /// Adds a replica of this node. Services must be added first: unless the replica has no network, it is on all networks of its
    /// service, which during a rollout include those of other revisions.
    pub fn add_replica(&mut self, replica: &ReplicaAssignment) {
        let mut local = LocalReplica::from(replica);
        if let Some(service) = self.services.get(&replica.service)
            && !local.networks.is_empty()
        {
            for (name, network) in service.networks.iter() {
                local.ipv6 |= network.ipv6;
                if !local.networks.contains(name) {
                    local.networks.insert(name.clone());
                    self.transitional.entry(local.address).or_default().insert(name.clone());
                }
            }
        }
        if replica.spec.behavior.host_ports_ignore_readiness() {
            let ports = replica.spec.ports.iter().filter(|port| port.mode == PortMode::Host);
            self.held_ports
                .extend(ports.map(|port| ((replica.service, port.clone()), replica.address)));
        }
        self.replicas.insert(replica.id, local);
    }

    /// Removes a replica that [`add_replica`](Self::add_replica) has added, if any. The other replicas of its service must be added
    /// again, because one of them may take over its host-mode ports.
    pub fn remove_replica(&mut self, id: ReplicaId) {
        if let Some(replica) = self.replicas.remove(&id) {
            self.transitional.remove(&replica.address);
            self.held_ports.retain(|_, holder| *holder != replica.address);
        }
    }

    /// Returns the networks of the replica's own revision. Only those give it external access.
    pub(crate) fn own_networks<'a>(&'a self, replica: &'a LocalReplica) -> impl Iterator<Item = &'a String> {
        let transitional = self.transitional.get(&replica.address);
        let names = replica.networks.iter();
        names.filter(move |name| transitional.is_none_or(|transitional| !transitional.contains(*name)))
    }

    /// Adds or replaces a service.
    pub fn add_service(&mut self, service: impl Into<Arc<FrontendAssignment>>) {
        let service = service.into();
        self.services.insert(service.id, service);
    }

    /// Adds or replaces another node.
    pub fn add_peer(&mut self, peer: &PeerAssignment) {
        self.peers.insert(peer.id, Peer::from(peer));
    }

    /// Adds a local standalone container that is attached to a network. Services must be added first; the container is
    /// ignored if the network is unknown.
    pub fn add_attached(&mut self, id: ReplicaId, attached: &AttachedContainer) {
        let Some((namespace, ipv6)) = self.known_network(&attached.network) else {
            return;
        };
        let fresh = LocalReplica {
            address: attached.address,
            stable_addresses: Vec::new(),
            namespace: namespace.clone(),
            networks: BTreeSet::new(),
            links: BTreeMap::new(),
            ipv6: false,
            dns: Vec::new(),
        };
        // A container may be attached to several networks with the same address.
        let replica = self.replicas.entry(id).or_insert(fresh);
        replica.networks.insert(attached.network.clone());
        replica.ipv6 |= ipv6;
        self.attached.insert(attached.clone());
    }

    /// Returns the namespace that owns a network (or else the first one that shares it), and whether the network has
    /// IPv6. A user-defined network without services is its own namespace.
    pub(crate) fn known_network(&self, name: &str) -> Option<(&Name, bool)> {
        if let Some(local) = self.local.get(name) {
            return Some((&local.suffix, false));
        }
        let attached_services = || {
            self.services
                .values()
                .filter(|service| service.networks.contains_key(name))
        };
        let is_own = |service: &&Arc<FrontendAssignment>| {
            let rest = name.strip_prefix(service.namespace.as_str());
            rest.is_some_and(|rest| rest.starts_with('_'))
        };
        let Some(first) = attached_services().find(is_own).or_else(|| attached_services().next()) else {
            let user_defined = self
                .user_defined
                .iter()
                .find(|user_defined| user_defined.as_str() == name)?;
            return Some((user_defined, false));
        };
        let ipv6 = attached_services().any(|service| service.networks.get(name).is_some_and(|network| network.ipv6));
        Some((&first.namespace, ipv6))
    }
}

impl From<&PeerAssignment> for Peer {
    fn from(peer: &PeerAssignment) -> Self {
        Self {
            subnet: peer.subnet,
            address: peer.address,
            keys: [peer.tunnel_key, peer.second_tunnel_key],
            has_kernel_wireguard: peer.has_kernel_wireguard,
            zone: peer.zone.clone(),
            attached: peer.attached.clone(),
            runs_ingress: peer.runs_ingress || peer.is_ingress_draining,
        }
    }
}

impl From<&ReplicaAssignment> for LocalReplica {
    fn from(replica: &ReplicaAssignment) -> Self {
        let networks = replica.spec.networks.iter();
        let names = networks.map(|(key, attachment)| attachment.name_in(&replica.namespace, key));
        let template = &replica.spec.template;
        // The containers share an address, so the first one that has servers decides. With another policy, it queries them itself.
        let containers = template.containers.iter().chain(&template.init_containers);
        let forwarded = containers.filter(|container| container.spec.dns_policy == DnsPolicy::Inherit);
        let mut servers = forwarded.map(|container| dns_servers(&container.spec));
        let dns = servers.find(|servers| !servers.is_empty());
        Self {
            dns: dns.unwrap_or_default(),
            address: replica.address,
            stable_addresses: replica.stable_addresses.clone(),
            namespace: replica.namespace.clone(),
            networks: names.collect(),
            links: replica
                .spec
                .networks
                .values()
                .flat_map(|attachment| attachment.links.clone())
                .collect(),
            ipv6: replica.spec.networks.values().any(|attachment| attachment.ipv6),
        }
    }
}

/// Returns the servers of a container's `dns` that its queries are forwarded to.
#[must_use]
pub fn dns_servers(container: &ContainerSpec) -> Vec<IpAddr> {
    let addresses = container.dns.iter().filter_map(|address| address.parse().ok());
    addresses.take(DNS_SERVERS_MAX).collect()
}

/// Returns the assignments that own their replicas. Selecting a replica never makes it a member of a network or a peer of a policy.
pub(crate) fn workloads(network: &NodeNetwork) -> impl Iterator<Item = &FrontendAssignment> {
    let all = network.services.values().map(Arc::as_ref);
    all.filter(|service| !service.has_selector)
}

/// Returns a service's addresses on a network. Falls back to its endpoints if the assignment lists no members.
pub(crate) fn members<'a>(service: &'a FrontendAssignment, network: &str) -> impl Iterator<Item = Ipv4Addr> + 'a {
    let declared = service.members.get(network).map_or(&[][..], Vec::as_slice);
    let endpoints = if service.members.is_empty() && service.networks.contains_key(network) {
        service.endpoints.as_slice()
    } else {
        &[]
    };
    declared
        .iter()
        .copied()
        .chain(endpoints.iter().map(|endpoint| endpoint.address))
}

/// Returns a service's addresses on all networks.
pub(crate) fn all_members(service: &FrontendAssignment) -> BTreeSet<Ipv4Addr> {
    let networks: BTreeSet<&String> = service.networks.keys().chain(service.members.keys()).collect();
    networks
        .into_iter()
        .flat_map(|network| members(service, network))
        .collect()
}
