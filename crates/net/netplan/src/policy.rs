//! Packet rules for the network policies of replicas.
//!
//! A list of policy rules is one chain, with at most four packet rules for each, and is shared by all replicas that have the list. A
//! service adds only a short chain that leads to its lists. Shared chains are named after their content, and so never change.
//!
//! **Invariant:** a node has the chains of a policy only if it runs a selected replica, or publishes a port that leads to one.
//!
//! **Invariant:** other nodes are clients like any other, except for the [`NodeAccess`] of the service. A replica's own node is never
//! restricted. Since every node may connect to a published target, it applies the policy to its own processes, unless they use the
//! published port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gantry_model::assignment::{FrontendAssignment, NodeAccess, ReplicaPolicy};
use gantry_model::cluster_network::{DNS_NAMESPACE, DNS_PORT, DNS_SERVICE};
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol};
use gantry_model::{Name, ServiceId};
use sha2::{Digest, Sha256};

use crate::network::{all_members, workloads};
use crate::table::{ADDRESSES, INGRESS_NODES, LIMITED, NODES, POLICED, Table};
use crate::{Key, NodeNetwork, host};

/// The start of the names of all chains of this module.
pub(crate) const POLICY_CHAIN: &str = "policy_";
/// The start of the names of the chains that services share.
const SHARED_CHAIN: &str = "policy_shared_";
/// The start of the names of the sets with the addresses of a rule's peers.
pub(crate) const PEER_SET: &str = "peers_";

/// The ports by which an egress policy allows the API: those of its service and of a usual Kubernetes API server.
const API_PORTS: [u16; 2] = [443, 6443];

/// Matches a connection that this node has not translated. One from a node to a port published here may come from any of that node's
/// replicas.
pub(crate) const DIRECT: &str = "ct status & dnat == 0";

/// The packet address that identifies the peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Source,
    Destination,
}

impl Side {
    pub(crate) const fn field(self) -> &'static str {
        match self {
            Self::Source => "saddr",
            Self::Destination => "daddr",
        }
    }
}

/// The services on whose addresses the rules of policies depend, each with the sets that hold those addresses.
pub(crate) type PeerSets = BTreeMap<ServiceId, BTreeSet<String>>;

/// Builds the chains and sets of policies.
pub(crate) struct Policies<'a> {
    network: &'a NodeNetwork,
    /// The services by namespace and name. A one-off command is also listed under the name of its service.
    named: BTreeMap<(&'a Name, &'a Name), Vec<&'a FrontendAssignment>>,
    /// The services of each namespace.
    by_namespace: BTreeMap<&'a Name, Vec<&'a FrontendAssignment>>,
    /// The chain of each list of rules that has been added.
    lists: BTreeMap<(&'a [PolicyRule], Side), String>,
    /// The set of each list of peers that has been resolved; `None` if they have no address.
    sets: BTreeMap<Vec<&'a PolicyPeer>, Option<String>>,
    pub(crate) peers: PeerSets,
}

impl<'a> Policies<'a> {
    pub(crate) fn new(network: &'a NodeNetwork) -> Self {
        let mut named: BTreeMap<(&Name, &Name), Vec<&FrontendAssignment>> = BTreeMap::new();
        let mut by_namespace: BTreeMap<&Name, Vec<&FrontendAssignment>> = BTreeMap::new();
        for service in workloads(network) {
            by_namespace.entry(&service.namespace).or_default().push(service);
            for name in service.one_off_of.iter().chain([&service.name]) {
                named.entry((&service.namespace, name)).or_default().push(service);
            }
        }
        Self {
            network,
            named,
            by_namespace,
            lists: BTreeMap::new(),
            sets: BTreeMap::new(),
            peers: PeerSets::new(),
        }
    }

    /// Adds the policies of a service's replicas, as far as this node enforces them.
    pub(crate) fn add(&mut self, table: &mut impl Table, service: &'a FrontendAssignment) {
        if service.policies.is_empty() {
            return;
        }
        let access = &service.node_access;
        let endpoints = service.endpoints.iter().map(|endpoint| endpoint.address);
        let mut others: BTreeSet<Ipv4Addr> = all_members(service).into_iter().chain(endpoints).collect();
        // The first entry gets the addresses that remain.
        for (index, policy) in service.policies.iter().enumerate().rev() {
            let addresses: BTreeSet<Ipv4Addr> = match index {
                0 => std::mem::take(&mut others),
                _ => policy
                    .addresses
                    .iter()
                    .filter_map(|address| others.take(address))
                    .collect(),
            };
            if !policy.ingress.is_empty() {
                let chain = format!("{POLICY_CHAIN}to_{}_{index}", service.id);
                self.restrict_ingress(table, chain, (policy, access), &addresses);
            }
            if !policy.egress.is_empty() {
                let chain = format!("{POLICY_CHAIN}from_{}_{index}", service.id);
                self.restrict_egress(table, chain, &policy.egress, &addresses);
            }
        }
    }

    fn restrict_ingress(
        &mut self,
        table: &mut impl Table,
        chain: String,
        (policy, access): (&'a ReplicaPolicy, &NodeAccess),
        addresses: &BTreeSet<Ipv4Addr>,
    ) {
        let is_published = !access.published_targets.is_empty();
        let is_enforced = |address: &&Ipv4Addr| is_published || self.network.subnet.contains(**address);
        let enforced: Vec<&Ipv4Addr> = addresses.iter().filter(is_enforced).collect();
        if enforced.is_empty() {
            return;
        }
        let published = port_matches(access.published_targets.iter()).into_iter();
        let mut rules: Vec<String> = published
            .map(|ports| format!("{DIRECT} ip saddr @{NODES} {ports}accept"))
            .collect();
        if access.is_routed {
            rules.push(format!("{DIRECT} ip saddr @{INGRESS_NODES} accept"));
        }
        let host = &self.network.host;
        if access.is_routed && is_published && (host.runs_ingress || host.is_ingress_draining) {
            rules.push("fib saddr type local accept".to_string());
        }
        let required = match policy.required_ingress.as_slice() {
            [] => BTreeSet::from([String::new()]),
            lists => self.matches(table, lists.iter().flatten(), Side::Source),
        };
        let union = self.union(table, &policy.ingress, Side::Source);
        rules.extend(required.iter().map(|required| format!("{required}jump {union}")));
        // The other node may know of a new route or published port before this one does. Its client will retransmit.
        rules.push(format!("{DIRECT} ip saddr @{NODES} goto ignore"));
        rules.push("goto forbid".to_string());
        for address in enforced {
            table.element(POLICED, Key::Address(*address), Some(chain.clone()));
        }
        table.chain(chain, rules);
    }

    fn restrict_egress(
        &mut self,
        table: &mut impl Table,
        chain: String,
        lists: &'a [Vec<PolicyRule>],
        addresses: &BTreeSet<Ipv4Addr>,
    ) {
        let is_local = |address: &&Ipv4Addr| self.network.subnet.contains(**address);
        let enforced: Vec<&Ipv4Addr> = addresses.iter().filter(is_local).collect();
        if enforced.is_empty() {
            return;
        }
        let rules = vec![
            format!("jump {}", self.union(table, lists, Side::Destination)),
            "goto forbid".to_string(),
        ];
        for address in enforced {
            table.element(LIMITED, Key::Address(*address), Some(chain.clone()));
        }
        table.chain(chain, rules);
    }

    /// Adds a chain that accepts what any of the lists allows, and returns its name.
    fn union(&mut self, table: &mut impl Table, lists: &'a [Vec<PolicyRule>], side: Side) -> String {
        let chains: BTreeSet<String> = lists.iter().map(|list| self.list(table, list, side)).collect();
        shared_chain(table, chains.iter().map(|chain| format!("jump {chain}")).collect())
    }

    /// Adds a chain that accepts what the rules allow, and returns its name.
    fn list(&mut self, table: &mut impl Table, list: &'a [PolicyRule], side: Side) -> String {
        if let Some(chain) = self.lists.get(&(list, side)) {
            return chain.clone();
        }
        let matches = self.matches(table, list, side).into_iter();
        let mut rules: Vec<String> = matches.map(|allowed| format!("{allowed}accept")).collect();
        if side == Side::Destination && self.network.host.api_server.is_some() && list.iter().any(allows_api) {
            rules.push(format!("{} accept", host::to_api()));
        }
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            if side == Side::Destination && list.iter().any(|rule| names_dns_server(rule, protocol)) {
                let gateway = self.network.gateway;
                rules.push(format!("ip daddr {gateway} {protocol} dport {DNS_PORT} accept"));
            }
        }
        let chain = shared_chain(table, rules);
        self.lists.insert((list, side), chain.clone());
        chain
    }

    /// Returns expressions that match the packets that the rules allow. Non-empty expressions end with a space.
    pub(crate) fn matches(
        &mut self,
        table: &mut impl Table,
        rules: impl IntoIterator<Item = &'a PolicyRule>,
        side: Side,
    ) -> BTreeSet<String> {
        let mut expressions = BTreeSet::new();
        for rule in rules {
            let peers = match rule.from.as_slice() {
                [] => vec![String::new()],
                from => self.peer_matches(table, from, side),
            };
            let ports = match rule.ports.as_slice() {
                [] => vec![String::new()],
                ports => port_matches(ports.iter()),
            };
            for peer in &peers {
                expressions.extend(ports.iter().map(|ports| format!("{peer}{ports}")));
            }
        }
        expressions
    }

    /// Returns an expression for the address ranges among the peers and one for the services, as far as they have addresses.
    fn peer_matches(&mut self, table: &mut impl Table, peers: &'a [PolicyPeer], side: Side) -> Vec<String> {
        let mut nets = Vec::new();
        let mut services = Vec::new();
        for peer in peers {
            match peer {
                PolicyPeer::Net(net) => nets.push(net.to_string()),
                PolicyPeer::Service(_) | PolicyPeer::Namespace(_) => services.push(peer),
            }
        }
        let set = self.peer_set(table, services).map(|set| format!("@{set}"));
        let sets = anonymous_set(&nets).into_iter().chain(set);
        sets.map(|set| format!("ip {} {set} ", side.field())).collect()
    }

    /// Like [`Self::add_peer_set`], but only once for equal peers.
    fn peer_set(&mut self, table: &mut impl Table, peers: Vec<&'a PolicyPeer>) -> Option<String> {
        if let Some(set) = self.sets.get(&peers) {
            return set.clone();
        }
        let set = self.add_peer_set(table, &peers);
        self.sets.insert(peers, set.clone());
        set
    }

    /// Adds a set with the addresses of the peers' replicas, and returns its name; `None` if there is no address.
    pub(crate) fn add_peer_set(&mut self, table: &mut impl Table, peers: &[&PolicyPeer]) -> Option<String> {
        let mut services: Vec<&FrontendAssignment> = Vec::new();
        for peer in peers {
            match peer {
                PolicyPeer::Service(name) => {
                    let known = self.named.get(&(&name.namespace, &name.name));
                    services.extend(known.into_iter().flatten().copied());
                }
                PolicyPeer::Namespace(namespace) => {
                    services.extend(self.by_namespace.get(namespace).into_iter().flatten().copied());
                }
                PolicyPeer::Net(_) => {}
            }
        }
        let names: Vec<String> = peers.iter().map(ToString::to_string).collect();
        let name = format!("{PEER_SET}{}", fingerprint(&names));
        for service in &services {
            self.peers.entry(service.id).or_default().insert(name.clone());
        }
        let addresses: Vec<Ipv4Addr> = services.into_iter().flat_map(all_members).collect();
        let set = (!addresses.is_empty()).then_some(name);
        if let Some(set) = &set {
            table.set(set, ADDRESSES);
            for address in addresses {
                table.element(set, Key::Address(address), None);
            }
        }
        set
    }
}

/// Adds a chain under a name that its rules determine, and returns that name.
fn shared_chain(table: &mut impl Table, rules: Vec<String>) -> String {
    let chain = format!("{SHARED_CHAIN}{}", fingerprint(&rules));
    table.chain(chain.clone(), rules);
    chain
}

/// Returns 128 bits of a cryptographic hash, so that no namespace can give its own rules the name of another's.
pub(crate) fn fingerprint(lines: &[String]) -> String {
    let mut text = format!("{:x}", base16ct::HexDisplay(&Sha256::digest(lines.join("\n"))));
    text.truncate(32);
    text
}

/// Returns an expression, which ends with a space, for each protocol that has ports.
pub(crate) fn port_matches<'a>(ports: impl Iterator<Item = &'a PolicyPorts> + Clone) -> Vec<String> {
    let range = |ports: &PolicyPorts| match ports.first == ports.last {
        true => ports.first.to_string(),
        false => format!("{}-{}", ports.first, ports.last),
    };
    let of_protocol = |protocol: Protocol| {
        let ranges: Vec<String> = ports
            .clone()
            .filter(|ports| ports.protocol == protocol)
            .map(range)
            .collect();
        Some(format!("{protocol} dport {} ", anonymous_set(&ranges)?))
    };
    [Protocol::Tcp, Protocol::Udp]
        .into_iter()
        .filter_map(of_protocol)
        .collect()
}

/// Returns the operand that matches any of the elements, which may overlap; `None` if there is none.
pub(crate) fn anonymous_set(elements: &[String]) -> Option<String> {
    match elements {
        [] => None,
        [element] => Some(element.clone()),
        _ => Some(format!("{{ {} }}", elements.join(", "))),
    }
}

/// Returns whether an egress rule allows a port of the API at every address.
fn allows_api(rule: &PolicyRule) -> bool {
    let has_api_port = |ports: &PolicyPorts| {
        ports.protocol == Protocol::Tcp && API_PORTS.iter().any(|port| (ports.first..=ports.last).contains(port))
    };
    let is_everywhere = |peer: &PolicyPeer| matches!(peer, PolicyPeer::Net(net) if net.prefix() == 0);
    (rule.from.is_empty() || rule.from.iter().any(is_everywhere)) && rule.ports.iter().any(has_api_port)
}

/// Returns whether an egress rule allows the DNS server by its name in Kubernetes. Any other rule matches the server by its address.
pub(crate) fn names_dns_server(rule: &PolicyRule, protocol: Protocol) -> bool {
    let is_server = |peer: &PolicyPeer| match peer {
        PolicyPeer::Service(name) => name.namespace.as_str() == DNS_NAMESPACE && name.name.as_str() == DNS_SERVICE,
        PolicyPeer::Namespace(_) | PolicyPeer::Net(_) => false,
    };
    let is_port = |ports: &PolicyPorts| ports.protocol == protocol && (ports.first..=ports.last).contains(&DNS_PORT);
    rule.from.iter().any(is_server) && rule.ports.iter().any(is_port)
}
