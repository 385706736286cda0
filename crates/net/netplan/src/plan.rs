//! The desired network state of a node: gateway address, routes, packet rules and DNS names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_model::stable_address::StableAddress;
use gantry_model::{Encryption, KeyEpoch, ReplicaId, ServiceId, TunnelKey};
use imbl::OrdMap;

use crate::address_counts::AddressRefCounts;
use crate::gateways::GATEWAY_PORTS;
use crate::host::INGRESS_PORTS;
use crate::policy::PeerSets;
use crate::rules::Rules;
use crate::table::Family;
use crate::{AddressFamilies, DemandPlan, Gateway, HostListener, Key, NodeNetwork, Ruleset, SetKind, Warning, Zone};

/// The desired state of a node's network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Gateway and DNS server of the local replicas.
    pub gateway: Gateway,
    /// The pools of virtual IPs.
    pub service_pools: Vec<Ipv4Net>,
    /// The parts of those pools that are routed to the gateway's link, so that the node itself can use virtual IPs.
    pub vip_ranges: Vec<Ipv4Net>,
    /// The pools of the nodes' subnets.
    pub replica_pools: Vec<Ipv4Net>,
    /// The subnets of the other nodes, with their next hops.
    pub routes: BTreeMap<Ipv4Net, IpAddr>,
    /// Those of the subnets that the load balancer avoids.
    pub silent_peers: BTreeSet<Ipv4Net>,
    /// The node's address families.
    pub families: AddressFamilies,
    /// WireGuard keys for those subnets, where available.
    pub keys: BTreeMap<Ipv4Net, [Option<TunnelKey>; 2]>,
    /// The subnets of the nodes that have WireGuard in their kernel.
    pub kernel_wireguard: BTreeSet<Ipv4Net>,
    /// Which traffic to other nodes is encrypted.
    pub encryption: Encryption,
    /// The current key epoch.
    pub key_epoch: KeyEpoch,
    /// Virtual IPs outside `vip_ranges`, routed like those.
    pub fixed: BTreeSet<Ipv4Addr>,
    /// The floating addresses that the rules translate.
    pub floating: Vec<Arc<FloatingAddress>>,
    /// Addresses of the replicas that have a link on this node.
    pub replicas: BTreeMap<ReplicaId, Ipv4Addr>,
    /// The stable addresses of those that have any.
    pub(crate) stable_addresses: OrdMap<ReplicaId, Vec<StableAddress>>,
    /// Packet rules.
    pub ruleset: Ruleset,
    /// IPv6 packet rules, expressed in the corresponding IPv4 addresses. Empty if nothing has IPv6.
    pub ruleset_ipv6: Ruleset,
    /// Replicas that have IPv6.
    pub replicas_ipv6: BTreeSet<ReplicaId>,
    /// The DNS zone.
    pub zone: Zone,
    /// Whether a published port must be reachable at a loopback address, from the node itself.
    pub loopback_ports: bool,
    /// Listeners of host programs that keep their published port.
    pub host_listeners: BTreeSet<HostListener>,
    /// The TCP port of the gateway address to which the API address leads, if it leads there.
    pub api_relay_port: Option<u16>,
    /// The frontends that hold or count connections.
    pub demand: DemandPlan,
    /// The frontends that have roles or lost replicas, for the [`ResetSchedule`](crate::ResetSchedule).
    pub(crate) watched: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    /// Requested configuration that cannot be applied.
    pub warnings: Vec<Warning>,
    /// Address reference counts for incremental planning.
    pub(crate) address_ref_counts: AddressRefCounts,
    /// The peers of the policies in `ruleset` and in `ruleset_ipv6`, also for incremental planning.
    pub(crate) policy_peers: Arc<[PeerSets; 2]>,
}

/// The addresses and routes in a replica's network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaInterface {
    /// The address that the node routes to it.
    pub address: Ipv4Addr,
    /// The addresses that its interface has in place of `address`.
    pub stable_addresses: Vec<StableAddress>,
    /// Whether it is dual-stack.
    pub ipv6: bool,
    /// Whether it reaches the node's DNS server at [`DOCKER_DNS_ADDRESS`](crate::DOCKER_DNS_ADDRESS).
    pub has_docker_dns: bool,
}

impl ReplicaInterface {
    /// Returns the IPv6 addresses that it has if it is dual-stack: at least one, with the default source first.
    #[must_use]
    pub fn ipv6_addresses(&self) -> Vec<Ipv6Addr> {
        let all = self.stable_addresses.iter();
        let mut addresses: Vec<Ipv6Addr> = all.clone().filter_map(|stable| stable.ipv6).collect();
        let mapped = all.filter(|stable| stable.ipv6.is_none());
        addresses.extend(mapped.map(|stable| crate::mapped_ipv6(stable.address)));
        if addresses.is_empty() {
            addresses.push(crate::mapped_ipv6(self.address));
        }
        addresses
    }

    /// Creates an interface that has only this IPv4 address.
    #[must_use]
    pub const fn plain(address: Ipv4Addr) -> Self {
        Self {
            address,
            stable_addresses: Vec::new(),
            ipv6: false,
            has_docker_dns: false,
        }
    }
}

impl NodeNetwork {
    /// Computes the desired state.
    #[must_use]
    pub fn plan(&self) -> Plan {
        let (routes, mut warnings) = self.routes();
        let rules = Rules::build(self, Family::Ipv4);
        let rules_ipv6 = self.with_ipv6().map(|part| Rules::build(&part, Family::Ipv6));
        let (ruleset_ipv6, peers_ipv6, entrances_ipv6) = rules_ipv6
            .map(|rules| (rules.ruleset, rules.policy_peers, rules.entrances))
            .unwrap_or_default();
        let (replicas, replicas_ipv6) = self.addresses();
        let api_relay = self.host.api_server.filter(|server| *server.ip() == self.gateway);
        warnings.extend(rules.warnings);
        Plan {
            gateway: Gateway {
                address: self.gateway,
                subnet: self.subnet,
            },
            service_pools: self.service_pools.clone(),
            vip_ranges: self.vip_ranges(),
            replica_pools: self.replica_pools.clone(),
            silent_peers: self.silent_peers.clone(),
            families: self.host.families,
            keys: self.keys(&routes),
            kernel_wireguard: self
                .peers
                .values()
                .filter(|peer| peer.has_kernel_wireguard)
                .map(|peer| peer.subnet)
                .collect(),
            encryption: self.encryption,
            key_epoch: self.key_epoch,
            fixed: rules.fixed,
            floating: rules.floating,
            routes,
            replicas,
            stable_addresses: self
                .replicas
                .iter()
                .filter(|(_, replica)| !replica.stable_addresses.is_empty())
                .map(|(id, replica)| (*id, replica.stable_addresses.clone()))
                .collect(),
            ruleset: rules.ruleset,
            ruleset_ipv6,
            replicas_ipv6,
            zone: Zone::build(self),
            loopback_ports: rules.loopback_ports,
            host_listeners: self.host.listeners.clone(),
            api_relay_port: api_relay.map(|relay| relay.port()),
            demand: DemandPlan::new(self, [rules.entrances, entrances_ipv6]),
            watched: self
                .services
                .values()
                .filter(|service| service.can_cause_resets())
                .map(|service| (service.id, Arc::clone(service)))
                .collect(),
            warnings,
            address_ref_counts: AddressRefCounts::of(self.services.values()),
            policy_peers: Arc::new([rules.policy_peers, peers_ipv6]),
        }
    }

    /// Returns the addresses of the local replicas, and the replicas that also have IPv6.
    pub(crate) fn addresses(&self) -> (BTreeMap<ReplicaId, Ipv4Addr>, BTreeSet<ReplicaId>) {
        let replicas = self.replicas.iter();
        let supports_ipv6 = self.host.families != AddressFamilies::Ipv4Only;
        let ipv6 = replicas.clone().filter(|(_, replica)| replica.ipv6 && supports_ipv6);
        let ipv6 = ipv6.map(|(id, _)| *id).collect();
        (replicas.map(|(id, replica)| (*id, replica.address)).collect(), ipv6)
    }

    fn routes(&self) -> (BTreeMap<Ipv4Net, IpAddr>, Vec<Warning>) {
        let mut routes = BTreeMap::new();
        let mut warnings = Vec::new();
        for (node, peer) in &self.peers {
            if *node == self.node {
                continue;
            }
            let subnet = peer.subnet;
            if subnet == self.subnet || routes.contains_key(&subnet) {
                warnings.push(Warning::SubnetTaken { node: *node, subnet });
            } else {
                routes.insert(subnet, peer.address);
            }
        }
        (routes, warnings)
    }

    fn keys(&self, routes: &BTreeMap<Ipv4Net, IpAddr>) -> BTreeMap<Ipv4Net, [Option<TunnelKey>; 2]> {
        let routed = self
            .peers
            .values()
            .filter(|peer| routes.get(&peer.subnet) == Some(&peer.address));
        let with_keys = routed.filter(|peer| peer.keys != [None; 2]);
        with_keys.map(|peer| (peer.subnet, peer.keys)).collect()
    }
}

impl Plan {
    /// Returns the interface of a local replica.
    #[must_use]
    pub fn interface(&self, replica: ReplicaId) -> Option<ReplicaInterface> {
        let address = *self.replicas.get(&replica)?;
        Some(ReplicaInterface {
            address,
            stable_addresses: self.stable_addresses.get(&replica).cloned().unwrap_or_default(),
            ipv6: self.replicas_ipv6.contains(&replica),
            // A pod may use all of its loopback addresses.
            has_docker_dns: !self.zone.is_pod(address),
        })
    }

    /// Returns whether the plan uses IPv6.
    #[must_use]
    pub fn has_ipv6(&self) -> bool {
        !self.ruleset_ipv6.chains.is_empty()
    }

    /// Returns the subnet of the other node that has an address.
    #[must_use]
    pub fn peer_of(&self, address: Ipv4Addr) -> Option<Ipv4Net> {
        let (subnet, _) = self.routes.range(..=Ipv4Net::new(address, 32)).next_back()?;
        subnet.contains(address).then_some(*subnet)
    }

    /// Returns whether the load balancer chooses between a replica on another node and any other.
    #[must_use]
    pub fn has_remote_choice(&self) -> bool {
        let is_remote = |target: &Ipv4Addr| !self.gateway.subnet.contains(*target);
        let mut entries = self.ruleset.lb_table.iter();
        entries.any(|(_, entry)| entry.targets.len() > 1 && entry.targets.iter().any(is_remote))
    }

    /// Returns whether the rules remember the endpoints of clients.
    #[must_use]
    pub fn has_affinity(&self) -> bool {
        let mut sets = self.ruleset.sets.values();
        sets.any(|set| matches!(set.kind, SetKind::Clients { .. }))
    }

    /// Returns every address that receives new connections.
    #[must_use]
    pub fn endpoints(&self) -> BTreeSet<Ipv4Addr> {
        self.ruleset.lb_table.targets().collect()
    }

    /// Returns the fewest networks that cover the subnets of all nodes.
    #[must_use]
    pub fn subnets(&self) -> Vec<Ipv4Net> {
        Ipv4Net::aggregate(self.routes.keys().copied().chain([self.gateway.subnet]))
    }

    /// Returns [`Host::ingress_ports`](crate::Host::ingress_ports).
    #[must_use]
    pub fn ingress_ports(&self) -> BTreeSet<u16> {
        self.ports_in(INGRESS_PORTS).map(|(_, port)| port).collect()
    }

    /// Returns the ports on which an ingress node listens for the gateways, at the address of [`Self::gateway`].
    #[must_use]
    pub fn gateway_ports(&self) -> BTreeSet<(Protocol, u16)> {
        self.ports_in(GATEWAY_PORTS).collect()
    }

    fn ports_in(&self, set: &'static str) -> impl Iterator<Item = (Protocol, u16)> + '_ {
        let keys = self
            .ruleset
            .sets
            .get(set)
            .into_iter()
            .flat_map(|set| set.elements.keys());
        keys.filter_map(|key| {
            if let Key::Port(protocol, port) = key {
                Some((*protocol, *port))
            } else {
                None
            }
        })
    }

    /// Returns the published ports that have a ready replica.
    #[must_use]
    pub fn published_ports(&self) -> BTreeSet<(Protocol, u16)> {
        let is_virtual = |address: IpAddr| match address {
            IpAddr::V4(address) => {
                self.fixed.contains(&address) || self.vip_ranges.iter().any(|range| range.contains(address))
            }
            IpAddr::V6(_) => false,
        };
        let ports = self.ruleset.lb_table.iter().filter_map(|(key, _)| match key {
            Key::Port(protocol, port) | Key::LinkPort(_, protocol, port) => Some((protocol, port)),
            Key::AddressPort(address, protocol, port) => (!is_virtual(address)).then_some((protocol, port)),
            Key::Address(_) | Key::Ipv6(_) | Key::Pair(..) | Key::Mapping(..) => None,
        });
        ports.collect()
    }
}
