//! The packet rules of a node: virtual IPs, published ports, masquerading and rejections.
//!
//! `pre_nat` and `out_nat` jump to `services`, which translates a new connection to a ready replica by its virtual IP
//! or published port ([`LbTable`](crate::LbTable)). A packet that is still addressed to a virtual IP afterwards has
//! no ready replica and is rejected in `forward` or `out`. A published port without a ready replica is rejected in
//! `in`. Those of a sleeping service wait instead (`demand`).
//!
//! **Invariant:** no rule depends on a service's endpoints, so moving its traffic changes only a few map elements. Only session
//! affinity has rules for each endpoint (`traffic.rs`).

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
use gantry_model::spec::{PortMapping, PortMode, PortSpec, Protocol};
use imbl::OrdMap;

use crate::addresses::{any_of, published, unmarked};
use crate::demand::{self, COUNT_CHAIN, Entrance, Entrances, HELD_LABEL, UNQUEUED_CHAIN};
use crate::gateways::{self, FLOATING, GATEWAY_PORTS};
use crate::host::{self, HAS_SOCKET};
use crate::isolation::{self, BASE_SETS};
use crate::namespaces::{FROM_ISOLATED, TO_ISOLATED};
use crate::network::members;
use crate::policy::PeerSets;
use crate::table::{CONFINED, FIXED, Family, LIMITED, NODES, POLICED, Table};
use crate::{Chain, Key, LbEntry, LbTable, MatchKey, NodeNetwork, Rule, Ruleset, Set, SetKind, Warning};
use crate::{link_local, probes, traffic};

/// Sets the conntrack label of the new connections that this table checks. The highest label is the least likely to be in use.
const SET_CHECKED: &str = "ct label set 127";
/// Matches a connection with that label.
pub(crate) const IS_CHECKED: &str = "ct label 127";

/// The hook of the chains that check a packet's source against its link. It precedes the reassembly of fragments, at priority -400. A
/// reassembled datagram has the link of its last fragment, so a later check would pass a forged fragment that an honest one completes.
pub const SOURCE_CHECK_HOOK: &str = "type filter hook prerouting priority -450";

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
            owners: BTreeMap::new(),
        };
        for replica in network.replicas.values() {
            let pair = Key::Pair(replica.address, replica.address);
            rules.add_element(HAIRPIN, pair, None);
        }
        rules.policy_peers = isolation::isolate(network, &mut rules, family);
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
            let entry = LbEntry {
                sticky: false,
                targets: vec![target],
                port: None,
                port_overrides: BTreeMap::new(),
                own_chain: None,
            };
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
                    targets: self.prefer_local(service, targets),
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
        let targets = self.prefer_local(service, ports.keys().copied().collect());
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
            Key::Address(_) | Key::Ipv6(_) | Key::Port(..) | Key::Pair(..) => CLOSED,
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
        let to = self.prefer_local(service, to);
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

    /// Narrows the targets to this node or its zone, if the service prefers that and such targets exist.
    fn prefer_local(&self, service: &FrontendAssignment, to: Vec<Ipv4Addr>) -> Vec<Ipv4Addr> {
        let among = |is_near: &dyn Fn(Ipv4Addr) -> bool| -> Option<Vec<Ipv4Addr>> {
            let prefer_local: Vec<Ipv4Addr> = to.iter().copied().filter(|address| is_near(*address)).collect();
            (!prefer_local.is_empty()).then_some(prefer_local)
        };
        let is_here = |address| self.subnet.contains(address);
        let is_in_zone = |address: Ipv4Addr| {
            let preceding = self.zone.range(..=Ipv4Net::new(address, 32)).next_back();
            preceding.is_some_and(|subnet| subnet.contains(address))
        };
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

fn empty_sets() -> OrdMap<String, Arc<Set>> {
    let declared = [
        (MatchKey::Address.map(), SetKind::Verdicts("ipv4_addr")),
        (MatchKey::Port.map(), SetKind::Verdicts("inet_proto . inet_service")),
        (
            MatchKey::AddressPort.map(),
            SetKind::Verdicts("ipv4_addr . inet_proto . inet_service"),
        ),
        (
            MatchKey::LinkPort.map(),
            SetKind::Verdicts("ifname . inet_proto . inet_service"),
        ),
        (CLOSED, SetKind::Keys("inet_proto . inet_service")),
        (CLOSED_AT, SetKind::Keys("ipv4_addr . inet_proto . inet_service")),
        (CLOSED_BY, SetKind::Keys("ifname . inet_proto . inet_service")),
        (LOOPBACK, SetKind::Keys("inet_proto . inet_service")),
        (EXTERNAL, SetKind::Keys("ipv4_addr")),
        (FLOATING, SetKind::Keys("ipv4_addr")),
        (GATEWAY_PORTS, SetKind::Keys("inet_proto . inet_service")),
        (ROUTED_PORTS, SetKind::Keys("ipv4_addr . inet_proto . inet_service")),
        (HAIRPIN, SetKind::Keys("ipv4_addr . ipv4_addr")),
    ];
    let targets = MatchKey::ALL.map(|by| (by.targets(), SetKind::Targets(by)));
    let set = |(name, kind): (&str, SetKind)| {
        let elements = OrdMap::new();
        (name.to_string(), Arc::new(Set { kind, elements }))
    };
    declared.into_iter().chain(targets).chain(BASE_SETS).map(set).collect()
}

/// Returns the chains that depend only on the pools.
fn base_chains(network: &NodeNetwork, family: Family) -> OrdMap<String, Arc<Chain>> {
    let subnet = network.subnet;
    let gateway = network.gateway;
    let inside = network.in_subnets();
    let outside = network.outside_subnets();
    let vips = any_of(&network.vip_ranges());
    let tcp = Protocol::Tcp;
    let udp = Protocol::Udp;
    let chain = |name: &str, hook: Option<&'static str>, rules: &[String]| {
        let rules = rules.iter().cloned().map(Rule::Text).collect();
        (name.to_string(), Arc::new(Chain { hook, rules }))
    };
    let text = |text: &str| text.to_string();
    let lookup = |by: MatchKey| format!("{} vmap @{}", by.expression(), by.map());
    let published = published(network);
    let unmarked = unmarked(network);
    let drop_unqueued = format!("ct label {HELD_LABEL} jump {UNQUEUED_CHAIN}");
    let mut chains = BTreeMap::from([
        chain(
            "pre_nat",
            Some("type nat hook prerouting priority -100"),
            &[host::skip_host_socket(), text("jump services")],
        ),
        chain(
            "out_nat",
            Some("type nat hook output priority -100"),
            &[text("jump services")],
        ),
        chain(
            "services",
            None,
            &[
                probes::translate_virtual_ip(network),
                lookup(MatchKey::Address),
                format!("ip daddr {vips} {}", lookup(MatchKey::AddressPort)),
                format!("ip daddr @{FIXED} {}", lookup(MatchKey::AddressPort)),
                format!("ip daddr @{FLOATING} goto floating_address"),
                // The DNS server stays reachable for replicas when a service publishes port 53.
                format!("ip daddr {gateway} meta l4proto {{ {tcp}, {udp} }} th dport 53 return"),
                host::skip_wildcard_listeners(),
                host::skip_bound_listeners(),
                format!("fib daddr type local {}", lookup(MatchKey::AddressPort)),
                // Local programs trust these addresses.
                format!("ip daddr 127.0.0.0/8 meta l4proto . th dport != @{LOOPBACK} return"),
                format!("fib daddr type local {}", lookup(MatchKey::LinkPort)),
                format!("fib daddr type local {}", lookup(MatchKey::Port)),
                format!("{} @{ROUTED_PORTS} goto routed", MatchKey::AddressPort.expression()),
                text("jump api"),
            ],
        ),
        chain("routed", None, &[lookup(MatchKey::AddressPort), lookup(MatchKey::Port)]),
        chain(
            "floating_address",
            None,
            &[
                lookup(MatchKey::AddressPort),
                format!("icmp type echo-request dnat to {gateway}"),
            ],
        ),
        chain("gateway_target", None, &gateways::target_rules(network)),
        chain(
            "post_nat",
            Some("type nat hook postrouting priority 100"),
            &[
                format!("jump {COUNT_CHAIN}"),
                // A port published on 127.0.0.1: the replica could not reply to that address.
                format!("ip saddr 127.0.0.0/8 ip daddr {inside} masquerade"),
                // Hairpin: a replica that connects to itself would otherwise see its own address and reply directly.
                text("ip saddr . ip daddr @hairpin masquerade"),
                // External client to a replica on another node: the reply must return through this node, which only a
                // tunnel guarantees otherwise.
                format!(
                    "{unmarked} ct status dnat ip saddr {outside} ip daddr {inside} ip daddr != {subnet} masquerade"
                ),
                // Replica to a published port, which is open to all: the destination node cannot see that the port was
                // used.
                format!("{published} ip saddr {inside} ip daddr {inside} ip daddr != {subnet} masquerade"),
                // The same for an endpoint on the host network of another node.
                format!("ct status dnat ip daddr {outside} ip daddr @{NODES} masquerade"),
                // And for one outside the cluster, which would reply to an external client directly.
                format!("ct status dnat ip daddr @{EXTERNAL} masquerade"),
                format!("ip saddr {subnet} ip daddr {outside} ip daddr != {vips} masquerade"),
            ],
        ),
        chain(
            "martians",
            Some(SOURCE_CHECK_HOOK),
            // `route_localnet`, needed for ports published on 127.0.0.1, would let other hosts reach the node's
            // loopback services.
            &[
                text("iifname != \"lo\" ip daddr 127.0.0.0/8 drop"),
                // Anti-spoofing: a replica may use only the source address that is routed to its link.
                text("iifname \"gv*\" fib saddr . iif oif missing drop"),
                // Nor may another machine use the address of a local replica, which would open that replica's networks.
                format!("ip saddr {subnet} iifname != \"gv*\" iifname != \"lo\" drop"),
            ],
        ),
        // Egress policies have base chains of their own, so that the other chains still check what they accept.
        chain(
            "in_egress_policy",
            Some("type filter hook input priority -11"),
            &[format!("ct state new iifname \"gv*\" ip saddr vmap @{LIMITED}")],
        ),
        chain(
            "forward_egress_policy",
            Some("type filter hook forward priority -11"),
            &[
                text("ct state established,related accept"),
                format!("ip saddr vmap @{LIMITED}"),
            ],
        ),
        chain(
            "in",
            Some("type filter hook input priority -10"),
            &[
                drop_unqueued.clone(),
                format!("ct state new iifname \"gv*\" {SET_CHECKED}"),
                format!("ct state new iifname \"gl*\" {SET_CHECKED}"),
                format!("ct state new iifname \"gv*\" jump {FROM_ISOLATED}"),
                format!("ip saddr @{CONFINED} goto confine"),
                text("ct state new iifname \"gv*\" jump control"),
                text("ct state new iifname \"gl*\" jump control"),
                format!("ct state new ip daddr {gateway} meta l4proto . th dport @{GATEWAY_PORTS} jump gateway_target"),
                text("ct state new ip daddr . meta l4proto . th dport @closed_at goto closed_port"),
                text("ct state new iifname . meta l4proto . th dport @closed_by goto closed_port"),
                text("ct state new meta l4proto . th dport @closed goto closed_port"),
            ],
        ),
        chain(
            "closed_port",
            None,
            &[format!("{HAS_SOCKET} accept"), text("goto refuse")],
        ),
        chain("api", None, &network.host.api_rules(gateway)),
        chain(
            "control",
            None,
            &[network.host.control_rules(), vec![link_local::jump(family)]].concat(),
        ),
        chain(
            "forward",
            Some("type filter hook forward priority -10"),
            &[
                drop_unqueued.clone(),
                format!("ip daddr {vips} goto refuse"),
                format!("ip daddr @{FIXED} goto refuse"),
                text("ct state established,related accept"),
                text(SET_CHECKED),
                format!("ip daddr @{FLOATING} goto refuse"),
                // Standalone containers that are only on the node-local network may use published ports, like any
                // external client.
                format!("iifname \"gl*\" ct original ip daddr {inside} goto refuse"),
                format!("iifname \"gl*\" ct original ip daddr {vips} goto refuse"),
                format!("iifname \"gl*\" ct original ip daddr @{FIXED} goto refuse"),
                // Containers may use the control port numbers among themselves.
                format!("iifname \"gv*\" oifname != \"gl*\" ip daddr {outside} jump control"),
                format!("iifname \"gl*\" oifname != \"gl*\" ip daddr {outside} jump control"),
                format!("jump {FROM_ISOLATED}"),
                format!("jump {TO_ISOLATED}"),
                text("jump egress"),
                text("jump ingress"),
                format!("ip daddr vmap @{POLICED}"),
            ],
        ),
        chain(
            "out",
            Some("type filter hook output priority -10"),
            &[
                drop_unqueued.clone(),
                format!("ip daddr {vips} goto refuse"),
                format!("ip daddr @{FIXED} goto refuse"),
                format!("ct state new ip daddr @{FLOATING} goto refuse"),
                // A published port may forward straight back out to another node. The client must not learn that
                // shortcut, which would bypass NAT.
                text("icmp type redirect ct status dnat drop"),
                // The DNS process is briefly down after a crash. A client that receives port-unreachable (for port 53
                // of the gateway in the quoted packet) fails immediately, while one that receives nothing retries.
                format!(
                    "ip saddr {gateway} icmp type destination-unreachable icmp code port-unreachable @th,192,32 {:#x} @th,240,16 53 drop",
                    u32::from(gateway)
                ),
                // Other nodes trust this one to have applied their policies to the connections to a published target.
                format!("ct state new {published} accept"),
                format!("ct state new ip daddr != {subnet} ip daddr vmap @{POLICED}"),
            ],
        ),
        chain(
            "refuse",
            None,
            &[
                text("meta l4proto tcp reject with tcp reset"),
                text("reject with icmp type port-unreachable"),
            ],
        ),
    ]);
    // The rules know a replica by its address in the pool, so another one would pass them. Neighbor discovery needs the link-local one.
    if let Some(martians) = chains.get_mut("martians").filter(|_| family == Family::Ipv6) {
        let rule = "iifname \"gv*\" ip saddr fe80::/10 meta l4proto != icmp drop";
        Arc::make_mut(martians).rules.push(Rule::Text(rule.to_string()));
    }
    for (name, rules) in isolation::base_rules(network) {
        let (name, chain) = chain(name, None, &rules);
        chains.insert(name, chain);
    }
    chains.into_iter().collect()
}
