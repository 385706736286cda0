//! The rules for gateways and floating addresses.
//!
//! A gateway is a frontend whose endpoints are ingress nodes. Each of them listens at its address in its own subnet, on one target port
//! for each port of the gateway, so no host program is in the way. A floating address is not assigned to any link: every node translates
//! it, and the one that answers ARP for it receives the clients of the network.
//!
//! **Invariant:** a floating address leads only to the ports of its frontend, never to a host program or another published port.
//! **Invariant:** a host that is not a node reaches a target port only through translation, whatever routes it has.

use std::borrow::Cow;

use gantry_model::ReplicaId;
use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::object::Slot;
use gantry_model::spec::Protocol;

use crate::NodeNetwork;
use crate::addresses::{any_of, arrived_by_tunnel};
use crate::table::{CONFINED, INGRESS_NODES, NODES};

/// The floating addresses.
pub(crate) const FLOATING: &str = "floating";
/// The target ports of the gateways.
pub(crate) const GATEWAY_PORTS: &str = "gateway_ports";

/// Returns a frontend as this node serves it. An ingress node is the only endpoint of a gateway, and only such a node publishes the
/// gateway's ports on its own addresses. A port of the default listeners stays with them, since their rules come first.
pub(crate) fn localized<'a>(network: &NodeNetwork, frontend: &'a FrontendAssignment) -> Cow<'a, FrontendAssignment> {
    if !frontend.node_access.is_gateway {
        return Cow::Borrowed(frontend);
    }
    let host = &network.host;
    let mut gateway = frontend.clone();
    gateway.ports.retain(|port| {
        let is_default = port.protocol == Protocol::Tcp
            && port
                .published
                .is_some_and(|number| host.ingress_ports.contains(&number));
        port.host_ip.is_some() || (host.runs_ingress && !is_default)
    });
    if gateway.vip_ports.is_empty() {
        // A virtual IP without mappings forwards every port, here to the programs of a node.
        gateway.endpoints.clear();
    } else if host.runs_ingress {
        gateway.endpoints = vec![Endpoint {
            replica: ReplicaId(network.node.0),
            node: network.node,
            address: network.gateway,
            slot: Slot::Index(0),
            earlier_ports: None,
        }];
    }
    Cow::Owned(gateway)
}

/// Returns the rule that lets a local replica with external access use a gateway through another node.
pub(crate) fn allow_clients() -> String {
    format!(
        "ct status dnat ip daddr @{INGRESS_NODES} meta l4proto . th dport @{GATEWAY_PORTS} ip saddr != @{CONFINED} return"
    )
}

/// Returns the rules for new connections to this node's target ports.
pub(crate) fn target_rules(network: &NodeNetwork) -> Vec<String> {
    let vips = any_of(&network.vip_ranges());
    let mut rules = vec![
        // As for the virtual IPs of services.
        format!("iifname \"gl*\" ct original ip daddr {vips} goto refuse"),
        "ct status dnat return".to_string(),
        format!("ip saddr {} return", network.in_subnets()),
        format!("ip saddr @{NODES} return"),
    ];
    rules.extend(arrived_by_tunnel(network).map(|tunneled| format!("{tunneled} return")));
    rules.push("goto ignore".to_string());
    rules
}
