//! Tunnels to other nodes, and the rules that preserve the client address of a published port on the way to a remote
//! replica.
//!
//! Replies to such a client must return through the entry node, which holds the NAT state. Both directions therefore
//! use a tunnel, and the replica's node records the entry node:
//! - *Forward path.* The entry node marks the connection and its packets with the other node's gateway address. Each
//!   mark selects a routing table that leads into the tunnel.
//! - *Return path.* In the tunnel, a sender's MAC address ends in its gateway address. The connection is marked with
//!   that address, and replies from the replica or the kernel follow the mark.
//! - *Ports.* A client may use the same source port towards several nodes. Incoming packets are separated by one
//!   conntrack zone per sender, while all replies share a zone, so the kernel remaps a port if two connections would
//!   look identical to the replica.
//!
//! The outer VXLAN packets are not tracked, because each connection would need a second or third conntrack entry. The same
//! table has the [`TunnelFilter`](crate::TunnelFilter), which decides who may send them.
//!
//! **Invariant:** only connections to nodes with a working tunnel are marked. Other connections are masqueraded to the
//! entry node's address, as are those of the nodes' own processes, whose address is not external to every node.
//!
//! **Invariant:** a connection keeps the path that it started on, even if the tunnel's status changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use gantry_model::net::Ipv4Net;
use gantry_model::pools;

use crate::addresses::{mark, marks};
use crate::{AddressFamilies, Plan, ipv6, mapped_ipv6};

/// The VXLAN UDP port on every node, next to the server (7600) and agent (7601) ports.
pub const VXLAN_PORT: u16 = gantry_model::system_ports::VXLAN_PORT;

/// The VXLAN network identifier, which distinguishes these tunnels from others on the same port.
pub const VXLAN_VNI: u32 = 7602;

/// Names of this node's tunnel links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelLinks {
    /// The VXLAN link.
    pub vxlan: String,
    /// The WireGuard links, one per key.
    pub wireguard: [String; 2],
}

/// The remote end of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TunnelEnd {
    /// The subnet of the peer's replicas.
    pub subnet: Ipv4Net,
    /// The peer's address in that subnet.
    pub gateway: Ipv4Addr,
    /// The peer's address on the underlay network.
    pub node: IpAddr,
}

impl TunnelEnd {
    /// Returns the mark of packets sent to this peer.
    #[must_use]
    pub fn mark(&self) -> u32 {
        mark(self.gateway)
    }

    /// Returns the address to which VXLAN packets for this peer are sent outside WireGuard, and from which its own come. The link speaks
    /// only IPv4, so a peer with an IPv6 address is reached at its gateway address, along the route to its replicas.
    #[must_use]
    pub const fn plain_endpoint(&self) -> Ipv4Addr {
        match self.node {
            IpAddr::V4(node) => node,
            IpAddr::V6(_) => self.gateway,
        }
    }

    /// Returns the routing table for that mark.
    #[must_use]
    pub fn table(&self) -> u32 {
        u32::from(self.gateway)
    }
}

impl Plan {
    /// Returns whether this node and the peer advertise addresses of one family.
    #[must_use]
    pub fn shares_family_with(&self, end: &TunnelEnd) -> bool {
        end.node.is_ipv6() == (self.families == AddressFamilies::AdvertisesIpv6)
    }

    /// Returns the peers that a tunnel can reach.
    #[must_use]
    pub fn tunnel_ends(&self) -> BTreeSet<TunnelEnd> {
        let ends = self.routes.iter().filter_map(|(subnet, node)| {
            Some(TunnelEnd {
                subnet: *subnet,
                gateway: subnet.address(1)?,
                node: *node,
            })
        });
        ends.collect()
    }
}

/// The rules that route each packet of a tunneled connection, for the marks of each pool.
pub(crate) struct MarkRules {
    pub(crate) requests: Vec<String>,
    pub(crate) replies: Vec<String>,
    /// Clears the mark, which would route the outer packet back into the tunnel.
    pub(crate) clear: Vec<String>,
}

impl MarkRules {
    /// `link` is the name of the VXLAN link.
    pub(crate) fn new(plan: &Plan, link: &str) -> Self {
        let rules = |rule: &dyn Fn(String) -> String| marks(&plan.replica_pools, "==").map(rule).collect();
        Self {
            requests: rules(&|ours| format!("ct status dnat ct direction original ct {ours} meta mark set ct mark")),
            // The entry node has DNAT state for the connection; the replica's node does not.
            replies: rules(&|ours| format!("ct status & dnat == 0 ct {ours} meta mark set ct mark")),
            clear: rules(&|ours| format!("oifname \"{link}\" meta {ours} meta mark set 0")),
        }
    }
}

/// Renders the whole table, replacing any existing table of that name. `reachable` holds the subnets of nodes with a
/// working tunnel.
#[must_use]
pub fn render_tunnels(plan: &Plan, table: &str, links: &TunnelLinks, reachable: &BTreeSet<Ipv4Net>) -> String {
    let TunnelLinks {
        vxlan: link,
        wireguard: [first, second],
    } = links;
    let gateway = plan.gateway.address;
    let MarkRules {
        requests,
        replies,
        clear,
    } = MarkRules::new(plan, link);
    // A rule derives the gateway from the destination, so each size of subnet needs its own.
    let own = plan.gateway.subnet;
    let mut reached = BTreeMap::from([(own.netmask(), ("reached".to_string(), Vec::new()))]);
    for subnet in reachable {
        let empty = || (format!("reached_{}", subnet.prefix()), Vec::new());
        reached.entry(subnet.netmask()).or_insert_with(empty).1.push(*subnet);
    }
    // Applies only to the first packet of a connection.
    let mark_first = reached.iter().map(|(mask, (set, _))| {
        format!(
            "ct status & (dnat | confirmed) == dnat ip daddr @{set} ip saddr != @subnets ip saddr != @nodes ct mark set @nh,128,32 & {:#010x} | 0x1",
            mask.to_bits()
        )
    });
    // The node itself sends in the name of a client when it resets a connection.
    let resets = requests.iter().map(|rule| format!("meta l4proto tcp {rule}"));
    let from_here = replies.iter().cloned().chain(resets).collect();
    let chains = [
        (
            "zones",
            "filter hook prerouting priority -300",
            vec![
                // The probes of a node that is not known yet get no zone. Its later ones would clash with that entry, for which the
                // kernel gives them the status `dnat`, and their replies would bypass the tunnel for ever.
                format!("iifname \"{link}\" ip daddr != {gateway} ip saddr != @subnets ct original zone set @ll,72,16"),
                format!("ip saddr @nodes udp dport {VXLAN_PORT} notrack"),
            ],
        ),
        (
            "vxlan_output",
            "filter hook output priority -300",
            vec![format!("ip daddr @nodes udp dport {VXLAN_PORT} notrack")],
        ),
        (
            "back",
            "filter hook prerouting priority -150",
            [
                vec![
                    format!("iifname \"{link}\" ip saddr != @subnets ct state new ct mark set @ll,64,32"),
                    // Probes from other nodes must test both directions of the tunnel.
                    format!("iifname \"{link}\" ip daddr {gateway} ct state new ct mark set @ll,64,32"),
                    // All probes of a node share one conntrack entry, which may be older than these rules and never expires.
                    format!("iifname \"{link}\" ip daddr {gateway} icmp type echo-request ct mark set @ll,64,32"),
                ],
                replies,
            ]
            .concat(),
        ),
        ("back_from_here", "route hook output priority -150", from_here),
        (
            "there",
            "filter hook prerouting priority -90",
            mark_first.chain(requests).collect(),
        ),
        (
            "wrap",
            "filter hook postrouting priority 110",
            [
                vec![format!(
                    "oifname {{ \"{link}\", \"{first}\", \"{second}\" }} tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"
                )],
                clear,
            ]
            .concat(),
        ),
    ];
    let mut text = format!("add table ip {table}\ndelete table ip {table}\nadd table ip {table}\n");
    let nodes = plan.routes.values().filter(|node| node.is_ipv4()).copied();
    // With WireGuard or IPv6, the VXLAN endpoints are the gateway addresses.
    let gateways = plan.tunnel_ends().into_iter().map(|end| IpAddr::V4(end.gateway));
    let nodes = nodes.chain(gateways).map(|address| address.to_string());
    let reached = reached
        .values()
        .map(|(set, subnets)| (set.as_str(), " flags interval;", pools::list(subnets)));
    for (name, flags, elements) in reached.chain([
        ("subnets", " flags interval;", pools::list(&plan.subnets())),
        ("nodes", "", join(nodes)),
    ]) {
        text.push_str(&format!("add set ip {table} {name} {{ type ipv4_addr;{flags} }}\n"));
        if !elements.is_empty() {
            text.push_str(&format!("add element ip {table} {name} {{ {elements} }}\n"));
        }
    }
    for (name, hook, rules) in chains {
        text.push_str(&format!(
            "add chain ip {table} {name} {{ type {hook}; policy accept; }}\n"
        ));
        for rule in rules {
            text.push_str(&format!("add rule ip {table} {name} {rule}\n"));
        }
    }
    text
}

/// Renders the tunnel table for IPv6.
///
/// Nodes do not know each other's IPv6 addresses, so the client may be the replica's own node. Its local routes would
/// then override the mark, so the reply is duplicated into the tunnel, bypassing them.
#[must_use]
pub fn render_tunnels_ipv6(plan: &Plan, table: &str, links: &TunnelLinks, reachable: &BTreeSet<Ipv4Net>) -> String {
    // The last four bytes of a destination are its IPv4 address.
    let mut text = ipv6::translate(&render_tunnels(plan, table, links, reachable)).replace("@nh,128,32", "@nh,288,32");
    let ends = plan.tunnel_ends().into_iter();
    let gateways = join(ends.map(|end| format!("{:#010x} : {}", end.mark(), mapped_ipv6(end.gateway))));
    if gateways.is_empty() {
        return text;
    }
    for ours in marks(&plan.replica_pools, "==") {
        text.push_str(&format!(
            "add rule ip6 {table} there ct direction reply ct status & dnat == 0 ct {ours} \
             fib daddr type local dup to ct mark map {{ {gateways} }} drop\n"
        ));
    }
    text
}

fn join(elements: impl Iterator<Item = String>) -> String {
    elements.collect::<Vec<_>>().join(", ")
}
