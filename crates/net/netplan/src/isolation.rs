//! Network isolation: packet rules for network membership, external access and policies.
//!
//! A replica has one address regardless of its networks. In the kernel, a network is the set of its members' addresses.
//! A new connection between replicas is checked twice, on the source node (`egress`) and on the destination node
//! (`ingress`), each against the networks of its local replica. The destination node then checks the
//! [policies](crate::policy) of its replica (`policed`). Packets of accepted connections pass.
//!
//! Replicas on the same networks share their chains, so one more of them adds only elements. The datapath encodes the usual rules
//! of these chains itself; with any other kind of rule, the first replica waits for a run of `nft`.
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
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::spec::PolicyRule;

use crate::addresses::{SUBNETS, arrived_by_tunnel, published};
use crate::network::{LocalReplica, members, workloads};
use crate::policy::{DIRECT, PeerSets, Policies, Side, fingerprint};
use crate::table::{
    ADDRESSES, CONFINED, FIXED, FROM, Family, INGRESS_NODES, LIMITED, NODES, POLICED, TO, Table, members_set,
};
use crate::{Key, NodeNetwork, SetKind, gateways, namespaces, probes};

/// The start of the names of the chains that check the connections of local replicas.
pub const ISOLATION_CHAIN: &str = "isolate_";

/// Maps 0.0.0.0 to the drop chain while the table is active. This is a verdict map because its elements disappear as
/// soon as the table is deleted, whereas a set keeps its elements until it is freed.
const DROPPING: &str = "dropping";
/// The same for the reject chain.
const REFUSING: &str = "refusing";

const CHAINS: SetKind = SetKind::Verdicts("ipv4_addr");

/// The sets that exist on every node.
pub(crate) const BASE_SETS: [(&str, SetKind); 11] = [
    (FROM, CHAINS),
    (TO, CHAINS),
    (POLICED, CHAINS),
    (LIMITED, CHAINS),
    (SUBNETS, ADDRESSES),
    (NODES, ADDRESSES),
    (INGRESS_NODES, ADDRESSES),
    (CONFINED, ADDRESSES),
    (FIXED, ADDRESSES),
    (DROPPING, CHAINS),
    (REFUSING, CHAINS),
];

struct Isolation<'a, T> {
    network: &'a NodeNetwork,
    table: &'a mut T,
    /// The properties of each network, as declared by its attached services.
    facts: BTreeMap<&'a str, NetworkProperties<'a>>,
    policies: Policies<'a>,
    /// The egress and ingress chain of the replicas with these networks, and with or without confinement.
    chains: BTreeMap<(&'a BTreeSet<String>, bool), [String; 2]>,
}

#[derive(Default)]
struct NetworkProperties<'a> {
    internal: bool,
    policy: Option<Vec<&'a PolicyRule>>,
}

/// Adds the isolation rules to the table. Returns the services on whose addresses the rules of policies depend.
pub(crate) fn isolate(network: &NodeNetwork, table: &mut impl Table, family: Family) -> PeerSets {
    let mut isolation = Isolation {
        network,
        facts: facts(network),
        policies: Policies::new(network),
        chains: BTreeMap::new(),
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
        isolation.policies.add(&mut *isolation.table, service);
    }
    namespaces::add(network, &mut *isolation.table, &mut isolation.policies, family);
    isolation.policies.peers
}

/// Returns the isolation chains that do not depend on replicas.
pub(crate) fn base_rules(network: &NodeNetwork) -> [(&'static str, Vec<String>); 6] {
    let subnet = network.subnet;
    let gateway = network.gateway;
    let outside = network.outside_subnets();
    let published = published(network);
    let egress = vec![
        gateways::allow_clients(),
        format!("ip saddr vmap @{FROM}"),
        probes::allow_client(network),
        format!("ip saddr {subnet} goto ignore"),
    ];
    let mut ingress = vec![
        format!("ip daddr {outside} return"),
        format!("{published} return"),
        // A node translates virtual IPs itself. If this one did it, the replica would take the connection for this node's.
        format!("{DIRECT} ip saddr @{NODES} return"),
    ];
    let tunneled = arrived_by_tunnel(network);
    ingress.extend(tunneled.map(|tunneled| format!("ip saddr {outside} {tunneled} return")));
    ingress.extend([
        // Also towards other nodes, which trust what arrives through the tunnel or from a node's address.
        format!("ip saddr {outside} goto ignore"),
        format!("ip daddr != {subnet} return"),
        format!("ip daddr vmap @{TO}"),
        probes::allow_server(network),
        "goto ignore".to_string(),
    ]);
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
        ("egress", egress),
        ("ingress", ingress),
        ("confine", confined),
        ("forbid", unless_deleted(REFUSING)),
        ("ignore", unless_deleted(DROPPING)),
        ("vanish", vec!["drop".to_string()]),
    ]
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
    for (key, local) in &network.local {
        facts.entry(key).or_default().internal = local.is_internal;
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

impl<'a, T: Table> Isolation<'a, T> {
    fn add_nodes(&mut self) {
        let network = self.network;
        for block in network.subnets().flat_map(|subnet| network.blocks(subnet)) {
            self.table.element(SUBNETS, Key::Address(block.base()), None);
        }
        for peer in self.network.peers.values() {
            let underlay = match peer.address {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            };
            for address in underlay.into_iter().chain(peer.subnet.address(1)) {
                self.table.element(NODES, Key::Address(address), None);
                if peer.runs_ingress {
                    self.table.element(INGRESS_NODES, Key::Address(address), None);
                }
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

    fn add_replica(&mut self, replica: &'a LocalReplica) {
        let is_internal = |name: &String| self.facts.get(name.as_str()).is_some_and(|facts| facts.internal);
        let is_confined = self.network.own_networks(replica).all(is_internal);
        let key = Key::Address(replica.address);
        if is_confined {
            self.table.element(CONFINED, key, None);
        }
        let [from, to] = match self.chains.get(&(&replica.networks, is_confined)).cloned() {
            Some(chains) => chains,
            None => self.add_chains(&replica.networks, is_confined),
        };
        self.table.element(FROM, key, Some(from));
        self.table.element(TO, key, Some(to));
    }

    /// Adds the egress and the ingress chain for replicas on these networks, and returns their names.
    fn add_chains(&mut self, networks: &'a BTreeSet<String>, is_confined: bool) -> [String; 2] {
        let mut egress = Vec::new();
        if !is_confined {
            egress.push(format!("{} return", published(self.network)));
        }
        egress.extend(self.network_rules(networks, Side::Destination));
        egress.push(format!("ip daddr {} goto forbid", self.network.in_subnets()));
        if is_confined {
            egress.push("goto forbid".to_string());
        }
        let mut ingress = self.network_rules(networks, Side::Source);
        ingress.push("goto ignore".to_string());
        let identity: Vec<String> = std::iter::once(is_confined.to_string())
            .chain(networks.iter().cloned())
            .collect();
        let hash = fingerprint(&identity);
        let names = ["from", "to"].map(|direction| format!("{ISOLATION_CHAIN}{direction}_{hash}"));
        for (name, rules) in names.iter().zip([egress, ingress]) {
            self.table.chain(name.clone(), rules);
        }
        self.chains.insert((networks, is_confined), names.clone());
        names
    }

    /// Returns rules that accept members of the networks, subject to each network's policy.
    fn network_rules(&mut self, networks: &BTreeSet<String>, other: Side) -> Vec<String> {
        let field = other.field();
        let mut rules = Vec::new();
        for name in networks {
            let member = format!("ip {field} @{}", members_set(name));
            let policy = self.facts.get(name.as_str()).and_then(|facts| facts.policy.clone());
            match policy {
                None => rules.push(format!("{member} return")),
                Some(policy) => {
                    let matches = self.policies.matches(&mut *self.table, policy, Side::Source);
                    rules.extend(matches.into_iter().map(|allowed| format!("{member} {allowed}return")));
                }
            }
        }
        rules
    }
}
