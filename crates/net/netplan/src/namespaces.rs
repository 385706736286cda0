//! Packet rules for the replicas of isolated namespaces.
//!
//! For example, `shop` is isolated and may connect to 10.0.0.5:5432. A new connection of one of its replicas passes if it leads to
//! another of them, to the node's DNS server, to the Kubernetes API, to that address or to the Internet. Networks and network policies
//! are checked as well, in chains of their own, so that neither can allow what these rules refuse.
//!
//! **Invariant:** the rules follow from a local replica's namespace, not from its service, so no replica with a link lacks them.
//! **Invariant:** they see the destination after translation. A published port thus leads to another namespace only if the address
//! that the replica has used is allowed.

use std::collections::BTreeSet;

use gantry_model::Name;
use gantry_model::net::{Ipv4Net, PRIVATE_NETWORKS};
use gantry_model::resource::Isolation;
use gantry_model::spec::PolicyPeer;

use crate::addresses::{any_of, published};
use crate::policy::{POLICY_CHAIN, Policies, anonymous_set, fingerprint};
use crate::table::{Family, NODES, Table};
use crate::{Key, NodeNetwork, SetKind, host};

/// The chain that checks the connections of isolated replicas, and its map from their addresses to the chain of their namespace.
pub(crate) const FROM_ISOLATED: &str = "from_isolated";
/// The same for the connections to them.
pub(crate) const TO_ISOLATED: &str = "to_isolated";

/// Adds the rules for the local replicas of isolated namespaces.
pub(crate) fn add(network: &NodeNetwork, table: &mut impl Table, policies: &mut Policies<'_>, family: Family) {
    for (name, field) in [(FROM_ISOLATED, "saddr"), (TO_ISOLATED, "daddr")] {
        table.set(name, SetKind::Verdicts("ipv4_addr"));
        table.chain(name.to_string(), vec![format!("ip {field} vmap @{name}")]);
    }
    let mut added = BTreeSet::new();
    for replica in network.replicas.values() {
        let namespace = &replica.namespace;
        let Some(isolation) = network.isolated.get(namespace) else {
            continue;
        };
        // With the prefix of policies, a change of a chain causes a full replan, which knows all peers.
        let hash = fingerprint(&[namespace.to_string()]);
        let [from, to] = [FROM_ISOLATED, TO_ISOLATED].map(|map| format!("{POLICY_CHAIN}{map}_{hash}"));
        if added.insert(namespace) {
            let peers = peers(namespace, isolation);
            let peers = policies.add_peer_set(table, &Vec::from_iter(&peers));
            table.chain(from.clone(), outbound(network, isolation, peers.as_deref(), family));
            table.chain(to.clone(), inbound(network, peers.as_deref()));
        }
        table.element(FROM_ISOLATED, Key::Address(replica.address), Some(from));
        table.element(TO_ISOLATED, Key::Address(replica.address), Some(to));
    }
}

fn peers(namespace: &Name, isolation: &Isolation) -> Vec<PolicyPeer> {
    let namespaces = std::iter::once(namespace).chain(&isolation.allowed_namespaces);
    namespaces.cloned().map(PolicyPeer::Namespace).collect()
}

/// `peers` is the set with the addresses of the replicas that the namespace may connect to, if there are any.
fn outbound(network: &NodeNetwork, isolation: &Isolation, peers: Option<&str>, family: Family) -> Vec<String> {
    let gateway = network.gateway;
    let mut rules = vec![format!(
        "ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport 53 return"
    )];
    rules.extend(peers.map(|set| format!("ip daddr @{set} return")));
    // The IPv6 networks of the other nodes are not known, so all are refused.
    if family == Family::Ipv6 {
        rules.push("goto forbid".to_string());
        return rules;
    }
    rules.extend(network.host.api_server.map(|_| format!("{} return", host::to_api())));
    for (allowed, port) in isolation.allowed_addresses.iter().filter_map(|range| range.ipv4()) {
        let port = port.map_or_else(String::new, |port| {
            format!("meta l4proto {{ tcp, udp }} ct original proto-dst {port} ")
        });
        // A range such as 10.0.0.0/8 contains the cluster's pools, which it is not meant to open.
        let pools = any_of(&[network.replica_pools.as_slice(), &network.service_pools].concat());
        rules.push(format!(
            "ct original ip daddr {allowed} ct original ip daddr != {pools} {port}return"
        ));
    }
    let mut internal = [
        PRIVATE_NETWORKS.as_slice(),
        &network.replica_pools,
        &network.host.routed_networks,
    ]
    .concat();
    internal.extend(network.host.api_server.map(|server| Ipv4Net::new(*server.ip(), 32)));
    rules.extend([
        "fib daddr type != unicast goto forbid".to_string(),
        format!("ip daddr @{NODES} goto forbid"),
    ]);
    rules.extend(set_of(internal).map(|set| format!("ip daddr {set} goto forbid")));
    rules
}

/// Published ports and the ingress are open to every client. The other checks decide about those.
fn inbound(network: &NodeNetwork, peers: Option<&str>) -> Vec<String> {
    let mut rules = vec![
        format!("{} return", published(network)),
        format!("ip saddr @{NODES} return"),
    ];
    rules.extend(peers.map(|set| format!("ip saddr @{set} return")));
    // The source may be a peer that this node is about to learn of, and will retransmit.
    rules.push(format!("ip saddr {} goto ignore", network.in_subnets()));
    rules
}

/// Returns the operand that matches any of the networks; `None` if there is none.
pub(crate) fn set_of(networks: Vec<Ipv4Net>) -> Option<String> {
    let networks: Vec<String> = Ipv4Net::aggregate(networks).iter().map(Ipv4Net::to_string).collect();
    anonymous_set(&networks)
}
