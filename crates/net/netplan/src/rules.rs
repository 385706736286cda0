//! The packet rules of a node: virtual IPs, published ports, masquerading and rejections.
//!
//! `pre_nat` and `out_nat` jump to `services`, which translates a new connection to a ready replica by its virtual IP
//! or published port ([`LbTable`](crate::LbTable)). A packet that is still addressed to a virtual IP afterwards has
//! no ready replica and is rejected in `forward` or `out`. A published port without a ready replica is rejected in
//! `in`. Those of a sleeping service wait instead (`demand`).
//!
//! **Invariant:** no rule depends on a service's endpoints, so moving its traffic changes only a few map elements. Only session
//! affinity has rules for each endpoint (`traffic.rs`).

mod base;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::NodeId;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::cluster_network::{API_ADDRESS, DNS_ADDRESS};
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::net::Ipv4Net;
use gantry_model::object::ServiceNetwork;
use gantry_model::pools;
use gantry_model::spec::{PortMapping, PortMode, PortSpec};
use imbl::OrdMap;

pub use self::base::RESET_LABEL;
use self::base::{base_chains, empty_sets};
use crate::demand::{self, Entrance, Entrances};
use crate::gateways::{self, FLOATING, GATEWAY_PORTS};
use crate::network::members;
use crate::policy::PeerSets;
use crate::table::{FIXED, Family, Table};
use crate::{Chain, Key, LbEntry, LbTable, MatchKey, NodeNetwork, Rule, Ruleset, Set, SetKind, Warning};
use crate::{isolation, link_local, stable, traffic};

/// Sets the conntrack label of the new connections that this table checks. The highest label is the least likely to be in use.
const SET_CHECKED: &str = "ct label set 127";
/// Matches a connection with that label.
pub(crate) const IS_CHECKED: &str = "ct label 127";

/// The hook of the chains that check a packet's source against its link. It precedes the reassembly of fragments, at priority -400. A
/// reassembled datagram has the link of its last fragment, so a later check would pass a forged fragment that an honest one completes.
pub const SOURCE_CHECK_HOOK: &str = "type filter hook prerouting priority -450";

/// The address of the DNS server in Docker's networks, which configuration files name (Docker's manual, "DNS services"). Replicas route it
/// to their node.
pub const DOCKER_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Published ports without a ready replica.
pub(crate) const CLOSED: &str = "closed";
/// The same for ports bound to an address.
const CLOSED_AT: &str = "closed_at";
/// The same for ports bound to an interface.
const CLOSED_BY: &str = "closed_by";
/// Ports that are published on every address, including loopback addresses.
const LOOPBACK: &str = "loopback";
/// Endpoints outside the cluster.
const EXTERNAL: &str = "external";
/// The ports of addresses that are routed to the nodes.
const ROUTED_PORTS: &str = "routed_ports";
/// Local replicas, each paired with itself.
const HAIRPIN: &str = "hairpin";

/// A ruleset under construction, with its by-products.
pub(crate) struct Rules {
    pub(crate) ruleset: Ruleset,
    pub(crate) loopback_ports: bool,
    pub(crate) warnings: Vec<Warning>,
    /// Virtual IPs outside `vip_ranges`.
    pub(crate) fixed: BTreeSet<Ipv4Addr>,
    pub(crate) floating: Vec<Arc<FloatingAddress>>,
    pub(crate) policy_peers: PeerSets,
    pub(crate) entrances: Entrances,
    family: Family,
    node: NodeId,
    vip_ranges: Vec<Ipv4Net>,
    /// The subnet of the local replicas.
    subnet: Ipv4Net,
    /// The subnets of the nodes in this node's zone.
    zone: BTreeSet<Ipv4Net>,
    silent_peers: BTreeSet<Ipv4Net>,
    /// The service that has claimed each port so far.
    owners: BTreeMap<Key, String>,
}

impl Rules {
    pub(crate) fn build(network: &NodeNetwork, family: Family) -> Self {
        let mut rules = Self {
            ruleset: Ruleset {
                sets: empty_sets(),
                chains: base_chains(network, family),
                lb_table: LbTable::new(),
            },
            loopback_ports: false,
            warnings: Vec::new(),
            fixed: BTreeSet::new(),
            floating: Vec::new(),
            policy_peers: PeerSets::new(),
            entrances: Entrances::new(),
            family,
            node: network.node,
            vip_ranges: network.vip_ranges(),
            subnet: network.subnet,
            zone: zone(network),
            silent_peers: network.silent_peers.clone(),
            owners: BTreeMap::new(),
        };
        for replica in network.replicas.values() {
            let pair = Key::Pair(replica.address, replica.address);
            rules.add_element(HAIRPIN, pair, None);
        }
        rules.policy_peers = isolation::isolate(network, &mut rules, family);
        stable::add_sources(network, &mut rules, family);
        link_local::add(network, &mut rules);
        demand::add_chains(network, &mut rules);
        network.host.add_sets(&mut rules, family);
        if family == Family::Ipv4 {
            rules.add_static_containers(network);
            // For their routes, which a node without a default route needs.
            if network.host.api_server.is_some() {
                rules.fixed.extend([API_ADDRESS, DNS_ADDRESS]);
            }
        }
        let all = network.services.values();
        for service in all.filter(|service| !service.traffic.has_other_proxy) {
            let service = &*gateways::localized(network, service);
            rules.add_virtual_addresses(service);
            rules.add_slot_addresses(service);
            rules.add_virtual_entrances(service);
            rules.add_external_addresses(service);
            for endpoint in service.endpoints.iter().filter(|endpoint| endpoint.is_external()) {
                rules.add_element(EXTERNAL, Key::Address(endpoint.address), None);
            }
            for port in &service.ports {
                rules.add_port(network, service, port);
            }
        }
        // Ports of outgoing revisions yield to current ports, which is not reported as a conflict.
        let warnings = rules.warnings.len();
        for service in network.services.values() {
            for port in service.retained_ports() {
                rules.add_port(network, service, port);
            }
        }
        rules.warnings.truncate(warnings);
        rules
    }

    /// Maps the static address of each standalone container to the container.
    fn add_static_containers(&mut self, network: &NodeNetwork) {
        let remote = network.peers.values().flat_map(|peer| &peer.attached);
        let all = remote.chain(&network.attached);
        let targets: BTreeMap<Ipv4Addr, Ipv4Addr> = all
            .filter_map(|member| Some((member.static_address?, member.address)))
            .collect();
        for (address, target) in targets {
            self.fixed.insert(address);
            self.add_element(FIXED, Key::Address(address), None);
            let entry = LbEntry::plain(vec![target]);
            self.ruleset.lb_table.insert(Key::Address(address), Arc::new(entry));
        }
        // On a local network, a container's connections also come from its static address.
        for member in &network.attached {
            if let (Some(local), Some(address)) = (network.local.get(&member.network), member.static_address)
                && let Some(chain) = self.ruleset.chains.get_mut("post_nat")
            {
                let source = member.address;
                let rules = local.subnets.iter().map(|subnet| {
                    Rule::Text(format!(
                        "ip saddr {source} ct original ip daddr {subnet} ip daddr {} snat to {address}",
                        network.subnet
                    ))
                });
                Arc::make_mut(chain).rules.extend(rules);
            }
        }
    }

    /// Maps the service's virtual IP on each network to the replicas on that network, usually all of them. With port mappings,
    /// other ports have no entry and are rejected.
    fn add_virtual_addresses(&mut self, service: &FrontendAssignment) {
        let all = match service.traffic.is_internal_local {
            true => self.local_addresses(service),
            // The connections to a service that wakes up wait until it is ready.
            false if service.endpoints.is_empty() && !demand::may_hold(service) => stable::targets(service, None),
            false => addresses(service),
        };
        let sticky = service.balance.sticky;
        for (name, attached) in &service.networks {
            let vips = self.virtual_addresses(attached);
            if vips.is_empty() {
                continue;
            }
            let members: BTreeSet<Ipv4Addr> = members(service, name).collect();
            let targets: Vec<Ipv4Addr> = all
                .iter()
                .copied()
                .filter(|address| members.contains(address))
                .collect();
            // Clients that share another network with the replicas of a selector are still served. Isolation rejects the rest.
            let targets = if targets.is_empty() { all.clone() } else { targets };
            if targets.is_empty() {
                continue;
            }
            if service.vip_ports.is_empty() {
                let mut entry = LbEntry {
                    sticky,
                    targets: self.preferred(service, targets),
                    port: None,
                    port_overrides: BTreeMap::new(),
                    own_chain: None,
                };
                entry.own_chain = traffic::add_chain(self, service, vips[0], &entry, None);
                let entry = Arc::new(entry);
                for vip in vips {
                    self.ruleset.lb_table.insert(vip, Arc::clone(&entry));
                }
            } else if let Some(vip) = attached.vip {
                for mapping in &service.vip_ports {
                    self.add_mapping(service, vip, mapping, &targets);
                }
            }
        }
    }

    /// Maps the address of each slot of a stateful service to the slot's replica.
    fn add_slot_addresses(&mut self, service: &FrontendAssignment) {
        let replicas = service.stable_replicas.iter();
        for address in replicas.filter_map(|replica| replica.slot_address) {
            if pools::containing(&self.vip_ranges, address).is_none() {
                self.fixed.insert(address);
                self.add_element(FIXED, Key::Address(address), None);
            }
            let targets = stable::targets(service, Some(address));
            if !targets.is_empty() {
                let entry = Arc::new(LbEntry::plain(targets));
                self.ruleset.lb_table.insert(Key::Address(address), entry);
            }
        }
    }

    /// Makes the virtual IPs of a frontend that can sleep hold connections while it does.
    fn add_virtual_entrances(&mut self, service: &FrontendAssignment) {
        if !demand::may_hold(service) {
            return;
        }
        let entrance = |target_port| Entrance {
            frontend: service.id,
            target_port,
            is_published: false,
        };
        for (_, attached) in &service.networks {
            if service.vip_ports.is_empty() {
                for key in self.virtual_addresses(attached) {
                    self.add_entrance(service, key, entrance(None));
                }
            } else if let Some(vip) = attached.vip {
                for mapping in &service.vip_ports {
                    let key = Key::AddressPort(vip.into(), mapping.protocol, mapping.port);
                    self.add_entrance(service, key, entrance(Some(mapping.target)));
                }
            }
        }
    }

    /// Records a destination of a frontend that can sleep, and diverts it while the frontend holds connections. Its load-balancer entry,
    /// if any, must have been added.
    fn add_entrance(&mut self, service: &FrontendAssignment, key: Key, entrance: Entrance) {
        let Some(match_key) = MatchKey::of(key).filter(|_| demand::may_hold(service)) else {
            return;
        };
        self.entrances.insert(key, entrance);
        if !demand::holds(service) {
            return;
        }
        let own_chain = Some(entrance.chain().to_string());
        match self.ruleset.lb_table.get(key).map(|entry| LbEntry::clone(entry)) {
            Some(entry) => self
                .ruleset
                .lb_table
                .insert(key, Arc::new(LbEntry { own_chain, ..entry })),
            None => self.add_element(match_key.map(), key, own_chain),
        }
    }

    /// Maps one port of a virtual IP to those of the sorted `candidates` that have its target port.
    fn add_mapping(
        &mut self,
        service: &FrontendAssignment,
        vip: Ipv4Addr,
        mapping: &PortMapping,
        candidates: &[Ipv4Addr],
    ) {
        let backends = service
            .mapped_backends(mapping)
            .map(|(backend, port)| (backend.address, port));
        let mut ports: BTreeMap<Ipv4Addr, u16> = backends
            .filter(|(address, _)| candidates.binary_search(address).is_ok())
            .collect();
        if ports.is_empty() {
            return;
        }
        let targets = self.preferred(service, ports.keys().copied().collect());
        ports.retain(|_, port| *port != mapping.target);
        let mut entry = LbEntry {
            sticky: service.balance.sticky,
            targets,
            port: Some(mapping.target),
            port_overrides: ports,
            own_chain: None,
        };
        let key = Key::AddressPort(vip.into(), mapping.protocol, mapping.port);
        entry.own_chain = traffic::add_chain(self, service, key, &entry, None);
        self.ruleset.lb_table.insert(key, Arc::new(entry));
    }

    /// Lets the published ports of a frontend answer at its external and floating addresses, even if those are not the node's own, and
    /// opens the target ports of a gateway.
    fn add_external_addresses(&mut self, service: &FrontendAssignment) {
        if self.family == Family::Ipv6 {
            return;
        }
        if let Some(floating) = &service.floating {
            self.add_element(FLOATING, Key::Address(floating.address), None);
            self.floating.push(Arc::clone(floating));
        }
        for mapping in service.vip_ports.iter().filter(|_| service.node_access.is_gateway) {
            self.add_element(GATEWAY_PORTS, Key::Port(mapping.protocol, mapping.target), None);
        }
        for address in &service.traffic.external_addresses {
            for mapping in &service.vip_ports {
                let key = Key::AddressPort(IpAddr::V4(*address), mapping.protocol, mapping.port);
                self.add_element(ROUTED_PORTS, key, None);
            }
        }
    }

    /// Returns the sorted addresses of a service's ready replicas on this node.
    fn local_addresses(&self, service: &FrontendAssignment) -> Vec<Ipv4Addr> {
        let local = service.endpoints.iter().filter(|endpoint| endpoint.node == self.node);
        let addresses: BTreeSet<Ipv4Addr> = local.map(|endpoint| endpoint.address).collect();
        addresses.into_iter().collect()
    }

    /// Returns a service's virtual IPs on one network, and records those outside the ranges that the rules match.
    fn virtual_addresses(&mut self, attached: &ServiceNetwork) -> Vec<Key> {
        let static_vip = attached
            .vip
            .filter(|vip| pools::containing(&self.vip_ranges, *vip).is_none());
        self.fixed.extend(static_vip);
        let ipv6 = attached.vip_ipv6.filter(|_| self.family == Family::Ipv6);
        for key in static_vip.map(Key::Address).into_iter().chain(ipv6.map(Key::Ipv6)) {
            self.add_element(FIXED, key, None);
        }
        let vip = attached.vip.map(Key::Address);
        vip.into_iter().chain(ipv6.map(Key::Ipv6)).collect()
    }

    fn add_port(&mut self, network: &NodeNetwork, service: &FrontendAssignment, port: &PortSpec) {
        let Some(published) = port.published else {
            return;
        };
        let backends = service.backends(port);
        let policy = &service.traffic;
        let is_local_only = port.mode == PortMode::Host
            || (policy.is_external_local && backends.iter().any(|(backend, _)| backend.node == network.node));
        let reachable = backends
            .into_iter()
            .filter(|(backend, _)| !is_local_only || backend.node == network.node);
        let mut targets: BTreeMap<Ipv4Addr, u16> =
            reachable.map(|(backend, target)| (backend.address, target)).collect();
        if targets.is_empty() {
            let holder = network.held_ports.get(&(service.id, port.clone()));
            targets.extend(holder.map(|address| (*address, port.target)));
        }
        let to: Vec<Ipv4Addr> = targets.keys().copied().collect();
        // A host-mode port is claimed only on nodes with a replica, and is free on the others.
        if to.is_empty() && port.mode == PortMode::Host {
            return;
        }
        let Some(key) = self.claim(service, port, published) else {
            return;
        };
        let closed = match key {
            Key::AddressPort(..) => CLOSED_AT,
            Key::LinkPort(..) => CLOSED_BY,
            Key::Address(_) | Key::Ipv6(_) | Key::Port(..) | Key::Pair(..) | Key::Mapping(..) => CLOSED,
        };
        if matches!(key, Key::Port(..)) && service.node_access.loopback_ports.contains(&published) {
            self.add_element(LOOPBACK, key, None);
            self.loopback_ports = true;
        }
        self.loopback_ports |= matches!(key, Key::AddressPort(address, ..) if address.is_loopback());
        let entrance = Entrance {
            frontend: service.id,
            target_port: Some(port.target),
            is_published: true,
        };
        if to.is_empty() {
            self.add_element(closed, key, None);
            self.add_entrance(service, key, entrance);
            return;
        }
        let sticky = service.balance.sticky;
        let to = self.preferred(service, to);
        targets.retain(|_, target| *target != port.target);
        let mut entry = LbEntry {
            sticky,
            targets: to,
            port: Some(port.target),
            port_overrides: targets,
            own_chain: None,
        };
        let is_restricted = policy.restricted_ports.contains(&published);
        let allowed_clients = is_restricted.then_some(policy.allowed_clients.as_slice());
        entry.own_chain = traffic::add_chain(self, service, key, &entry, allowed_clients);
        self.ruleset.lb_table.insert(key, Arc::new(entry));
        self.add_entrance(service, key, entrance);
    }

    /// Narrows the targets to the nodes that answer, and then to this node or its zone if the service prefers that. A step that would
    /// leave no target is skipped.
    fn preferred(&self, service: &FrontendAssignment, mut to: Vec<Ipv4Addr>) -> Vec<Ipv4Addr> {
        let answers = |address: &Ipv4Addr| !is_within(&self.silent_peers, *address);
        if to.iter().any(answers) {
            to.retain(answers);
        }
        let among = |is_near: &dyn Fn(Ipv4Addr) -> bool| -> Option<Vec<Ipv4Addr>> {
            let prefer_local: Vec<Ipv4Addr> = to.iter().copied().filter(|address| is_near(*address)).collect();
            (!prefer_local.is_empty()).then_some(prefer_local)
        };
        let is_here = |address| self.subnet.contains(address);
        let is_in_zone = |address| is_within(&self.zone, address);
        let here = service.balance.near.then(|| among(&is_here)).flatten();
        let prefer_local = here.or_else(|| service.balance.near_zone.then(|| among(&is_in_zone)).flatten());
        prefer_local.unwrap_or(to)
    }

    /// Claims a published port and returns its key, or `None` if it cannot be published.
    fn claim(&mut self, service: &FrontendAssignment, port: &PortSpec, published: u16) -> Option<Key> {
        let namespace = service.namespace.clone();
        let name = service.name.clone();
        let is_own_family = |address: IpAddr| address.is_ipv6() == (self.family == Family::Ipv6);
        let key = match (port.interface, port.host_ip) {
            (Some(link), _) => Key::LinkPort(link, port.protocol, published),
            (None, None) => Key::Port(port.protocol, published),
            (None, Some(address)) if !is_own_family(address) => {
                // An address appears only in the rules of its own family.
                if address.is_ipv6() && !service.networks.values().any(|network| network.ipv6) {
                    self.warnings.push(Warning::HostAddress {
                        port: port.clone(),
                        namespace,
                        service: name,
                        address,
                    });
                }
                return None;
            }
            (None, Some(address)) if address.is_unspecified() => Key::Port(port.protocol, published),
            (None, Some(address)) => Key::AddressPort(address, port.protocol, published),
        };
        if let Some(owner) = self.owners.get(&key) {
            self.warnings.push(Warning::PortTaken {
                port: port.clone(),
                namespace,
                service: name,
                owner: owner.clone(),
            });
            return None;
        }
        self.owners.insert(key, format!("{namespace}/{name}"));
        Some(key)
    }

    fn add_element(&mut self, set: &str, key: Key, chain: Option<String>) {
        if let Some(set) = self.ruleset.sets.get_mut(set) {
            Arc::make_mut(set).elements.insert(key, chain);
        }
    }
}

impl Table for Rules {
    fn set(&mut self, name: &str, kind: SetKind) {
        if !self.ruleset.sets.contains_key(name) {
            let elements = OrdMap::new();
            let set = Arc::new(Set { kind, elements });
            self.ruleset.sets.insert(name.to_string(), set);
        }
    }

    fn element(&mut self, set: &str, key: Key, chain: Option<String>) {
        self.add_element(set, key, chain);
    }

    fn chain(&mut self, name: String, rules: Vec<String>) {
        let rules = rules.into_iter().map(Rule::Text).collect();
        self.ruleset.chains.insert(name, Arc::new(Chain { hook: None, rules }));
    }
}

/// Returns whether one of the disjoint subnets contains the address.
fn is_within(subnets: &BTreeSet<Ipv4Net>, address: Ipv4Addr) -> bool {
    let preceding = subnets.range(..=Ipv4Net::new(address, 32)).next_back();
    preceding.is_some_and(|subnet| subnet.contains(address))
}

/// Returns the subnets of the other nodes in this node's zone.
fn zone(network: &NodeNetwork) -> BTreeSet<Ipv4Net> {
    let peers = network.peers.values();
    let is_near = |zone: &Option<String>| zone.is_some() && *zone == network.zone;
    peers
        .filter(|peer| is_near(&peer.zone))
        .map(|peer| peer.subnet)
        .collect()
}

/// Returns the sorted addresses of a service's ready replicas.
fn addresses(service: &FrontendAssignment) -> Vec<Ipv4Addr> {
    let addresses: BTreeSet<Ipv4Addr> = service.endpoints.iter().map(|endpoint| endpoint.address).collect();
    addresses.into_iter().collect()
}
