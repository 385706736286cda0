//! The sets and chains that every node has, whatever its services and replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::spec::Protocol;
use imbl::OrdMap;

use super::{
    CLOSED, CLOSED_AT, CLOSED_BY, DOCKER_DNS_ADDRESS, EXTERNAL, HAIRPIN, LOOPBACK, ROUTED_PORTS, SET_CHECKED,
    SOURCE_CHECK_HOOK,
};
use crate::addresses::{any_of, published, unmarked};
use crate::demand::{COUNT_CHAIN, HELD_LABEL, UNQUEUED_CHAIN};
use crate::gateways::{self, FLOATING, GATEWAY_PORTS};
use crate::host::{self, HAS_SOCKET};
use crate::isolation::{self, BASE_SETS};
use crate::namespaces::{FROM_ISOLATED, TO_ISOLATED};
use crate::table::{CONFINED, FIXED, Family, LIMITED, NODES, POLICED};
use crate::{Chain, MatchKey, NodeNetwork, Rule, Set, SetKind, link_local, probes, stable};

/// The conntrack label of a connection whose packets are answered with a reset.
pub const RESET_LABEL: u32 = 124;

pub(super) fn empty_sets() -> OrdMap<String, Arc<Set>> {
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
        (stable::SOURCE_CHAINS, SetKind::Verdicts("ipv4_addr")),
        (stable::TWINS, SetKind::Keys("ipv4_addr . ipv4_addr")),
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
pub(super) fn base_chains(network: &NodeNetwork, family: Family) -> OrdMap<String, Arc<Chain>> {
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
    let from_node = network.host.source_nat(gateway);
    let drop_unqueued = format!("ct label {HELD_LABEL} jump {UNQUEUED_CHAIN}");
    // The SYNs that provoke the answered segments pass, and so do the resets.
    let reset = format!("ct label {RESET_LABEL} tcp flags & (syn | rst) == 0 goto refuse");
    let mut chains = BTreeMap::from([
        chain(
            "pre_nat",
            Some("type nat hook prerouting priority -100"),
            &[
                format!("ip daddr {DOCKER_DNS_ADDRESS} meta l4proto {{ {tcp}, {udp} }} th dport 53 dnat to {gateway}"),
                format!("ip daddr {DOCKER_DNS_ADDRESS} drop"),
                host::skip_host_socket(),
                text("jump services"),
            ],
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
                format!("ip saddr 127.0.0.0/8 ip daddr {inside} {from_node}"),
                // Hairpin: a replica that connects to itself would otherwise see its own address and reply directly.
                text("ip saddr . ip daddr @hairpin masquerade"),
                // External client to a replica on another node: the reply must return through this node, which only a
                // tunnel guarantees otherwise.
                format!(
                    "{unmarked} ct status dnat ip saddr {outside} ip daddr {inside} ip daddr != {subnet} {from_node}"
                ),
                // Replica to a published port, which is open to all: the destination node cannot see that the port was
                // used.
                format!("{published} ip saddr {inside} ip daddr {inside} ip daddr != {subnet} {from_node}"),
                // The same for an endpoint on the host network of another node.
                format!("ct status dnat ip daddr {outside} ip daddr @{NODES} masquerade"),
                // And for one outside the cluster, which would reply to an external client directly.
                format!("ct status dnat ip daddr @{EXTERNAL} masquerade"),
                format!("ip saddr {subnet} ip daddr {outside} ip daddr != {vips} masquerade"),
                text("jump stable_source"),
            ],
        ),
        chain(
            "stable_source",
            None,
            &[
                format!("ip saddr . ip daddr @{} return", stable::TWINS),
                format!("ip daddr vmap @{}", stable::SOURCE_CHAINS),
            ],
        ),
        chain(
            "martians",
            Some(SOURCE_CHECK_HOOK),
            // `route_localnet`, needed for ports published on 127.0.0.1, would let other hosts reach the node's
            // loopback services.
            &[
                text("iifname != \"lo\" ip daddr 127.0.0.0/8 jump loopback"),
                // Anti-spoofing: a replica may use only the source address that is routed to its link.
                text("iifname \"gv*\" fib saddr . iif oif missing drop"),
                // Nor may another machine use the address of a local replica, which would open that replica's networks.
                format!("ip saddr {subnet} iifname != \"gv*\" iifname != \"lo\" drop"),
            ],
        ),
        chain(
            "loopback",
            None,
            &[
                format!("iifname \"gv*\" ip daddr {DOCKER_DNS_ADDRESS} return"),
                text("drop"),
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
                reset.clone(),
                // Invalid packets skip the translation.
                format!("iifname \"gv*\" ip daddr {DOCKER_DNS_ADDRESS} drop"),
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
                reset.clone(),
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
                reset.clone(),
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
