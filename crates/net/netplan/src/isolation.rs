//! Network isolation: packet rules for network membership, external access and policies.
//!
//! A replica has one address regardless of its networks. In the kernel, a network is the set of its members' addresses.
//! A new connection between replicas is checked twice, on the source node (`egress`) and on the destination node
//! (`ingress`), each against the networks of its local replica. Both nodes check service policies (`policed`). Packets
//! of accepted connections pass.
//!
//! The source node rejects, so that the client fails fast. The destination node drops, because an unknown source may be
//! a replica that it is about to learn of, and the client will retransmit.
//!
//! **Invariant:** published ports are open to all clients and are checked on the node where the connection enters,
//! where policies see the client's address. Towards replicas on other nodes, such connections carry the entry node's
//! address. A replica that uses another node's published port has left the cluster network and counts as an external
//! client.
//!
//! **Invariant:** a host that is not a node reaches replicas only through published ports, whatever routes it has.
//!
//! **Invariant:** a local replica that is not in the plan can neither send nor receive traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use gantry_model::assignment::FrontendAssignment;
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule, Protocol};
use gantry_model::{Name, ServiceId};

use crate::network::LocalReplica;
use crate::{Command, Key, NodeNetwork, Plan, SetKind, host, render_commands, tunnel};

/// The number of services in a policy rule up to which each has a packet rule of its own.
const SEPARATE_PEERS_MAX: usize = 4;

/// Map from a local replica's address to its egress chain.
pub(crate) const FROM: &str = "from";
/// Map from a local replica's address to its ingress chain.
pub(crate) const TO: &str = "to";
/// Map from any replica's address to the policy chain of its service.
pub(crate) const POLICED: &str = "policed";
/// Map from a local pod's address to the chain of its egress policy.
const LIMITED: &str = "limited";
/// Addresses of the other nodes, used by their host processes and by connections to their published ports.
pub(crate) const NODES: &str = "nodes";
/// Local replicas that are only on internal networks.
pub(crate) const CONFINED: &str = "confined";
/// Virtual IPs outside the service pool.
pub(crate) const FIXED: &str = "fixed";

/// Maps 0.0.0.0 to the drop chain while the table is active. This is a verdict map because its elements disappear as
/// soon as the table is deleted, whereas a set keeps its elements until it is freed.
const DROPPING: &str = "dropping";
/// The same for the reject chain.
const REFUSING: &str = "refusing";

/// The ports by which an egress policy allows the API: those of its service and of a usual Kubernetes API server.
const API_PORTS: [u16; 2] = [443, 6443];

const ADDRESSES: SetKind = SetKind::Keys("ipv4_addr");
const CHAINS: SetKind = SetKind::Verdicts("ipv4_addr");

/// The sets that exist on every node.
pub(crate) const BASE_SETS: [(&str, SetKind); 9] = [
    (FROM, CHAINS),
    (TO, CHAINS),
    (POLICED, CHAINS),
    (LIMITED, CHAINS),
    (NODES, ADDRESSES),
    (CONFINED, ADDRESSES),
    (FIXED, ADDRESSES),
    (DROPPING, CHAINS),
    (REFUSING, CHAINS),
];

/// A sink for isolation sets and chains.
pub(crate) trait Table {
    fn set(&mut self, name: &str, kind: SetKind);
    fn element(&mut self, set: &str, key: Key, chain: Option<String>);
    fn chain(&mut self, name: String, rules: Vec<String>);
}

struct Isolation<'a, T> {
    network: &'a NodeNetwork,
    table: &'a mut T,
    /// The properties of each network, as declared by its attached services.
    facts: BTreeMap<&'a str, NetworkProperties<'a>>,
    /// The services by namespace and name. A one-off command is also listed under the name of its service.
    named: BTreeMap<(&'a Name, &'a Name), Vec<&'a FrontendAssignment>>,
    /// The sets of several services that have been added.
    shared_sets: BTreeSet<String>,
}

#[derive(Default)]
struct NetworkProperties<'a> {
    internal: bool,
    policy: Option<Vec<&'a PolicyRule>>,
}

/// The packet address that identifies the peer.
#[derive(Clone, Copy)]
enum Side {
    Source,
    Destination,
}

impl Side {
    const fn field(self) -> &'static str {
        match self {
            Self::Source => "saddr",
            Self::Destination => "daddr",
        }
    }
}

/// Adds the isolation rules to the table.
pub(crate) fn isolate(network: &NodeNetwork, table: &mut impl Table) {
    let mut isolation = Isolation {
        network,
        facts: facts(network),
        named: by_name(network),
        shared_sets: BTreeSet::new(),
        table,
    };
    for (map, chain) in [(DROPPING, "vanish"), (REFUSING, "refuse")] {
        let any = Key::Address(Ipv4Addr::UNSPECIFIED);
        isolation.table.element(map, any, Some(chain.to_string()));
    }
    isolation.add_nodes();
    isolation.add_networks();
    for replica in network.replicas.values().filter(|replica| !replica.networks.is_empty()) {
        isolation.add_replica(replica);
    }
    for service in network.services.values() {
        isolation.add_policy(service);
    }
}

/// Returns the isolation chains that do not depend on replicas.
pub(crate) fn base_rules(network: &NodeNetwork) -> [(&'static str, Vec<String>); 7] {
    let (subnet, gateway) = (network.subnet, network.gateway);
    let (replicas, published) = (network.replica_pool, published(network));
    let egress = vec![
        format!("ip saddr vmap @{FROM}"),
        format!("ip saddr {subnet} goto ignore"),
    ];
    let ingress = vec![
        format!("ip daddr != {replicas} return"),
        format!("{published} return"),
        format!("ip saddr @{NODES} return"),
        format!("ip saddr != {replicas} {} return", tunnel::arrived_by_tunnel(network)),
        // Also towards other nodes, which trust what arrives through the tunnel or from a node's address.
        format!("ip saddr != {replicas} goto ignore"),
        format!("ip daddr != {subnet} return"),
        format!("ip daddr vmap @{TO}"),
        "goto ignore".to_string(),
    ];
    // On the node itself, confined replicas may use only the DNS server and ping.
    let confined = vec![
        "ct state established,related return".to_string(),
        format!("ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 return"),
        format!("ip daddr {gateway} icmp type echo-request return"),
        "goto refuse".to_string(),
    ];
    // A packet in flight while the table is replaced traverses the old rules but finds their maps empty. Accept it
    // here, and let the temporary table filter it.
    let unless_deleted = |map| vec![format!("ip saddr & 0.0.0.0 vmap @{map}"), "accept".to_string()];
    [
        ("egress_policy", vec![format!("ip saddr vmap @{LIMITED}")]),
        ("egress", egress),
        ("ingress", ingress),
        ("confine", confined),
        ("forbid", unless_deleted(REFUSING)),
        ("ignore", unless_deleted(DROPPING)),
        ("vanish", vec!["drop".to_string()]),
    ]
}

/// Returns an expression that matches connections to a replica through a published port of this node.
pub(crate) fn published(network: &NodeNetwork) -> String {
    let pool = network.service_pool;
    format!("ct status dnat ct original ip daddr != {pool} ct original ip daddr != @{FIXED}")
}

/// Returns the assignments that own their replicas. Selecting a replica never makes it a member of a network or a peer of a policy.
fn workloads(network: &NodeNetwork) -> impl Iterator<Item = &FrontendAssignment> {
    let all = network.services.values().map(Arc::as_ref);
    all.filter(|service| !service.has_selector)
}

fn by_name(network: &NodeNetwork) -> BTreeMap<(&Name, &Name), Vec<&FrontendAssignment>> {
    let mut named: BTreeMap<(&Name, &Name), Vec<&FrontendAssignment>> = BTreeMap::new();
    for service in workloads(network) {
        for name in service.one_off_of.iter().chain([&service.name]) {
            named.entry((&service.namespace, name)).or_default().push(service);
        }
    }
    named
}

fn facts(network: &NodeNetwork) -> BTreeMap<&str, NetworkProperties<'_>> {
    let mut facts: BTreeMap<&str, NetworkProperties<'_>> = BTreeMap::new();
    for service in network.services.values() {
        for (name, attached) in &service.networks {
            let known = facts.entry(name).or_default();
            known.internal |= attached.internal;
            if let Some(policy) = &attached.policy {
                known.policy.get_or_insert_default().extend(policy);
            }
        }
    }
    for name in &network.internal {
        facts.entry(name.as_str()).or_default().internal = true;
    }
    facts
}

/// Returns the networks without external access.
pub(crate) fn internal_networks(network: &NodeNetwork) -> BTreeSet<&str> {
    let facts = facts(network).into_iter();
    facts
        .filter(|(_, facts)| facts.internal)
        .map(|(name, _)| name)
        .collect()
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

fn all_members(service: &FrontendAssignment) -> BTreeSet<Ipv4Addr> {
    let networks: BTreeSet<&String> = service.networks.keys().chain(service.members.keys()).collect();
    networks
        .into_iter()
        .flat_map(|network| members(service, network))
        .collect()
}

impl<'a, T: Table> Isolation<'a, T> {
    fn add_nodes(&mut self) {
        for peer in self.network.peers.values() {
            if let IpAddr::V4(address) = peer.address {
                self.table.element(NODES, Key::Address(address), None);
            }
            if let Some(gateway) = peer.subnet.address(1) {
                self.table.element(NODES, Key::Address(gateway), None);
            }
        }
    }

    /// Adds a member set for every network that has a local replica.
    fn add_networks(&mut self) {
        let network = self.network;
        for replica in network.replicas.values() {
            for name in &replica.networks {
                let set = members_set(name);
                self.table.set(&set, ADDRESSES);
                self.table.element(&set, Key::Address(replica.address), None);
            }
        }
        let here: BTreeSet<&String> = network
            .replicas
            .values()
            .flat_map(|replica| &replica.networks)
            .collect();
        for service in workloads(network) {
            let networks: BTreeSet<&String> = service.networks.keys().chain(service.members.keys()).collect();
            for name in networks.intersection(&here) {
                let set = members_set(name);
                for address in members(service, name) {
                    self.table.element(&set, Key::Address(address), None);
                }
            }
        }
        for attached in network.peers.values().flat_map(|peer| &peer.attached) {
            if here.contains(&attached.network) {
                let set = members_set(&attached.network);
                self.table.element(&set, Key::Address(attached.address), None);
            }
        }
    }

    fn add_replica(&mut self, replica: &LocalReplica) {
        let host = u32::from(replica.address);
        let (from, to) = (format!("from_{host:08x}"), format!("to_{host:08x}"));
        let is_internal = |name: &String| self.facts.get(name.as_str()).is_some_and(|facts| facts.internal);
        let is_confined = replica.networks.iter().all(is_internal);
        let mut egress = Vec::new();
        if !is_confined {
            egress.push(format!("{} return", published(self.network)));
        }
        egress.extend(self.network_rules(replica, Side::Destination));
        egress.push(format!("ip daddr {} goto forbid", self.network.replica_pool));
        if is_confined {
            egress.push("goto forbid".to_string());
            self.table.element(CONFINED, Key::Address(replica.address), None);
        }
        let mut ingress = self.network_rules(replica, Side::Source);
        ingress.push("goto ignore".to_string());
        self.table.chain(from.clone(), egress);
        self.table.chain(to.clone(), ingress);
        self.table.element(FROM, Key::Address(replica.address), Some(from));
        self.table.element(TO, Key::Address(replica.address), Some(to));
    }

    /// Returns rules that accept members of the replica's networks, subject to each network's policy.
    fn network_rules(&mut self, replica: &LocalReplica, other: Side) -> Vec<String> {
        let field = other.field();
        let mut rules = Vec::new();
        for name in &replica.networks {
            let member = format!("ip {field} @{}", members_set(name));
            let policy = self.facts.get(name.as_str()).and_then(|facts| facts.policy.clone());
            match policy {
                None => rules.push(format!("{member} return")),
                Some(policy) => {
                    let matches = self.expand(&policy, Side::Source);
                    rules.extend(matches.into_iter().map(|one| format!("{member} {one}return")));
                }
            }
        }
        rules
    }

    fn add_policy(&mut self, service: &FrontendAssignment) {
        if service.policy.is_none() && service.pod_policies.is_empty() {
            return;
        }
        let endpoints = service.endpoints.iter().map(|endpoint| endpoint.address);
        let mut others: BTreeSet<Ipv4Addr> = all_members(service).into_iter().chain(endpoints).collect();
        if let Some(policy) = &service.policy {
            self.restrict_ingress(format!("pol_{}", service.id), policy, &others);
        }
        // The first entry gets the addresses that remain.
        for (index, policy) in service.pod_policies.iter().enumerate().rev() {
            let addresses: BTreeSet<Ipv4Addr> = match index {
                0 => std::mem::take(&mut others),
                _ => policy.addresses.iter().filter_map(|one| others.take(one)).collect(),
            };
            if let (Some(rules), None) = (&policy.ingress, &service.policy) {
                self.restrict_ingress(format!("pol_{}_{index}", service.id), rules, &addresses);
            }
            if let Some(rules) = &policy.egress {
                self.restrict_egress(format!("lim_{}_{index}", service.id), rules, &addresses);
            }
        }
    }

    fn restrict_ingress(&mut self, chain: String, policy: &[PolicyRule], addresses: &BTreeSet<Ipv4Addr>) {
        let rules: Vec<&PolicyRule> = policy.iter().collect();
        // A connection from a node to a port published here may come from any of that node's replicas.
        let mut lines = vec![format!("ct status & dnat == 0 ip saddr @{NODES} return")];
        lines.extend(
            self.expand(&rules, Side::Source)
                .into_iter()
                .map(|one| format!("{one}return")),
        );
        lines.push("goto forbid".to_string());
        self.table.chain(chain.clone(), lines);
        for address in addresses {
            self.table.element(POLICED, Key::Address(*address), Some(chain.clone()));
        }
    }

    /// The node's DNS server stays reachable, because it is no pod that a policy could select.
    fn restrict_egress(&mut self, chain: String, policy: &[PolicyRule], addresses: &BTreeSet<Ipv4Addr>) {
        let (gateway, subnet) = (self.network.gateway, self.network.subnet);
        let rules: Vec<&PolicyRule> = policy.iter().collect();
        let mut lines = vec![format!(
            "ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 return"
        )];
        let has_api_port = |ports: &PolicyPorts| {
            ports.protocol == Protocol::Tcp && API_PORTS.iter().any(|port| (ports.first..=ports.last).contains(port))
        };
        let is_everywhere = |peer: &PolicyPeer| matches!(peer, PolicyPeer::Net(net) if net.prefix() == 0);
        let allows_api = |rule: &PolicyRule| {
            (rule.from.is_empty() || rule.from.iter().any(is_everywhere)) && rule.ports.iter().any(has_api_port)
        };
        if self.network.host.api_server.is_some() && policy.iter().any(allows_api) {
            lines.push(format!("{} return", host::to_api()));
        }
        lines.extend(
            self.expand(&rules, Side::Destination)
                .into_iter()
                .map(|one| format!("{one}return")),
        );
        lines.push("goto forbid".to_string());
        self.table.chain(chain.clone(), lines);
        for address in addresses.iter().filter(|one| subnet.contains(**one)) {
            self.table.element(LIMITED, Key::Address(*address), Some(chain.clone()));
        }
    }

    /// Returns one match expression per combination of peer and ports. Non-empty expressions end with a space.
    fn expand(&mut self, policy: &[&PolicyRule], side: Side) -> BTreeSet<String> {
        let mut expressions = BTreeSet::new();
        for rule in policy {
            let peers: Vec<String> = match rule.from.as_slice() {
                [] => vec![String::new()],
                from => self.peers(from, side),
            };
            let port = |ports: &PolicyPorts| {
                let (protocol, first, last) = (ports.protocol, ports.first, ports.last);
                if first == last {
                    format!("{protocol} dport {first} ")
                } else {
                    format!("{protocol} dport {first}-{last} ")
                }
            };
            let ports: Vec<String> = match rule.ports.as_slice() {
                [] => vec![String::new()],
                ports => ports.iter().map(port).collect(),
            };
            let pairs = peers
                .iter()
                .flat_map(|peer| ports.iter().map(move |port| format!("{peer}{port}")));
            expressions.extend(pairs);
        }
        expressions
    }

    /// Returns the expressions that match the packets of a rule's peers. Many services share one set, so that a selector that
    /// matches all pods does not take a packet rule for each pair of services.
    fn peers(&mut self, peers: &[PolicyPeer], side: Side) -> Vec<String> {
        let (mut services, mut others): (Vec<&FrontendAssignment>, Vec<&PolicyPeer>) = (Vec::new(), Vec::new());
        for peer in peers {
            match peer {
                PolicyPeer::Service(name) => {
                    let known = self.named.get(&(&name.namespace, &name.name));
                    services.extend(known.into_iter().flatten().copied());
                }
                PolicyPeer::Net(_) | PolicyPeer::Namespace(_) => others.push(peer),
            }
        }
        if services.len() <= SEPARATE_PEERS_MAX {
            return peers.iter().flat_map(|peer| self.peer(peer, side)).collect();
        }
        let mut hasher = DefaultHasher::new();
        services.iter().for_each(|service| service.id.0.hash(&mut hasher));
        let set = format!("peer_all_{:016x}", hasher.finish());
        if self.shared_sets.insert(set.clone()) {
            for service in &services {
                // Incremental planning detects by its presence that a policy refers to the service.
                self.table.set(&peer_set(service.id), ADDRESSES);
            }
            add_peers(self.table, &set, side, services);
        }
        let shared = format!("ip {} @{set} ", side.field());
        let others = others.into_iter().flat_map(|peer| self.peer(peer, side));
        others.chain([shared]).collect()
    }

    /// Returns the expressions that match a peer's packets; none for a service that this node does not know.
    fn peer(&mut self, peer: &PolicyPeer, side: Side) -> Vec<String> {
        let (network, field) = (self.network, side.field());
        match peer {
            PolicyPeer::Net(net) => vec![format!("ip {field} {net} ")],
            PolicyPeer::Service(name) => {
                let mut matches = Vec::new();
                for service in self.named.get(&(&name.namespace, &name.name)).into_iter().flatten() {
                    matches.push(add_peers(self.table, &peer_set(service.id), side, [*service]));
                }
                matches
            }
            PolicyPeer::Namespace(namespace) => {
                let in_namespace = workloads(network).filter(|service| service.namespace == *namespace);
                vec![add_peers(self.table, &peers_set(namespace), side, in_namespace)]
            }
        }
    }
}

/// Adds a set with the addresses of the services, and returns an expression that matches their packets.
fn add_peers<'a>(
    table: &mut impl Table,
    set: &str,
    side: Side,
    services: impl IntoIterator<Item = &'a FrontendAssignment>,
) -> String {
    table.set(set, ADDRESSES);
    for address in services.into_iter().flat_map(all_members) {
        table.element(set, Key::Address(address), None);
    }
    format!("ip {} @{set} ", side.field())
}

/// Returns whether a set is an allow list, so that adding addresses only accepts more traffic.
fn is_allow_list(name: &str) -> bool {
    name == NODES || ["net_", "peer_", "peers_"].iter().any(|kind| name.starts_with(kind))
}

/// Renders commands that add the plan's allow list entries to the active table.
///
/// During a full table replacement, both the old and the new table filter each connection. The old table would
/// otherwise reject replicas added since it was created, for example during an agent restart, although the new table
/// sends clients to them.
#[must_use]
pub fn render_allow_lists(plan: &Plan, table: &str) -> String {
    let sets = plan.ruleset.sets.iter().filter(|(name, _)| is_allow_list(name));
    let commands = sets.flat_map(|(name, set)| {
        let elements: Vec<_> = set.elements.iter().map(|(key, chain)| (*key, chain.clone())).collect();
        let add = (!elements.is_empty()).then(|| Command::AddElements(name.clone(), elements));
        std::iter::once(Command::AddSet(name.clone(), set.kind)).chain(add)
    });
    render_commands(&commands.collect::<Vec<_>>(), table)
}

/// Returns the name of the address set of a service that a policy refers to.
pub(crate) fn peer_set(service: ServiceId) -> String {
    format!("peer_{service}")
}

/// Returns the name of the address set of a namespace that a policy refers to.
pub(crate) fn peers_set(namespace: &Name) -> String {
    format!("peers_{namespace}")
}

/// Returns the name of the address set of a network.
pub(crate) fn members_set(network: &str) -> String {
    format!("net_{network}")
}
