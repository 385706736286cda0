//! The rules that admit only the packets of members to the cluster's network.
//!
//! VXLAN is not authenticated, and a frame may claim any source. For example, node 1 encrypts its traffic with node 2, but not with
//! node 3:
//! - It takes a frame from node 2 only out of WireGuard, from node 3 also in plain text, and from no other machine.
//! - It drops a plain packet from a replica of node 2, and one from node 2 itself to a replica, also inside a frame of node 3.
//! - Nodes 2 and 3 trust its addresses. So only its VXLAN link may send from them to the VXLAN port: no container behind a translation,
//!   and no proxy that relays what a container or a client has written.
//!
//! **Invariant:** no rule reads the payload of a datagram. With segmentation offload, the rules see only the first of several.
//!
//! **Invariant:** no rule depends on conntrack, whose entries on two nodes a client can bring out of step.
//!
//! The rules are part of the tunnel table and of the anchor. Release 0.1.0 replaces both, so a rollback leaves no stale list of nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use gantry_model::net::Ipv4Net;

use crate::{Plan, SOURCE_CHECK_HOOK, TunnelEnd, TunnelLinks, VXLAN_PORT, ipv6};

/// The ICMP echo identifier with which a node asks through WireGuard whether it may send in plain text. A reply means yes.
pub const PLAIN_QUERY_ID: [u8; 2] = *b"gp";

/// The set with the addresses of the nodes whose plain packets are refused.
pub const ENCRYPTED_NODES_SET: &str = "encrypted_nodes";

/// Marks a frame that has arrived in plain text, until the packet inside is checked. It is not the mark of a tunnel, whose last byte is
/// that of a gateway address, and thus odd.
const PLAIN_MARK: u16 = VXLAN_PORT;

/// Whose packets a node admits, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelFilter {
    links: TunnelLinks,
    /// The subnets of all nodes.
    subnets: Vec<Ipv4Net>,
    plain: BTreeSet<TunnelEnd>,
    encrypted: BTreeSet<TunnelEnd>,
}

/// A set of addresses or networks.
struct AddressSet {
    name: &'static str,
    flags: &'static str,
    elements: BTreeSet<String>,
}

impl TunnelFilter {
    /// Returns the filter that admits plain packets from the peers in `plain`, and only encrypted ones from the plan's other peers.
    #[must_use]
    pub fn new(plan: &Plan, links: &TunnelLinks, plain: BTreeSet<TunnelEnd>) -> Self {
        Self {
            links: links.clone(),
            subnets: plan.subnets(),
            encrypted: &plan.tunnel_ends() - &plain,
            plain,
        }
    }

    /// Renders the sets and chains for a new table, such as `ip gantry_tunnels`, of the family `ip` or `inet`.
    #[must_use]
    pub fn render(&self, table: &str) -> String {
        let sets = self.sets();
        let declarations: String = sets.iter().map(|set| set.declare(table)).collect();
        let elements: String = sets.iter().map(|set| set.fill(table)).collect();
        declarations + &elements + &self.render_sender_chains(table) + &self.render_receiver_chains(table)
    }

    /// Renders the commands that bring the sets of an existing table up to date.
    pub(crate) fn render_update(&self, table: &str) -> String {
        let refill = |set: &AddressSet| format!("flush set {table} {}\n{}", set.name, set.fill(table));
        self.sets().iter().map(refill).collect()
    }

    /// Renders the additions to the IPv6 tunnel table. Between nodes, IPv6 always travels in VXLAN, whose socket has only IPv4.
    #[must_use]
    pub fn render_ipv6(&self, table: &str) -> String {
        let table = format!("ip {table}");
        let vxlan = &self.links.vxlan;
        let encrypted = self.encrypted_subnets();
        let rules = [
            format!("iifname != {{ \"lo\", \"{vxlan}\" }} iifname != \"gv*\" ip saddr @subnets drop"),
            format!("{} ip saddr @encrypted_subnets drop", self.in_plain_frame()),
        ];
        let text = [
            encrypted.declare(&table),
            encrypted.fill(&table),
            chain(&table, "origin", Some(SOURCE_CHECK_HOOK), &rules),
            self.render_unmark_chain(&table),
        ];
        ipv6::translate(&text.concat())
    }

    fn sets(&self) -> [AddressSet; 5] {
        let gateway = |end: &TunnelEnd| IpAddr::V4(end.gateway);
        let encrypted = self.encrypted.iter().flat_map(|end| [end.node, gateway(end)]);
        [
            AddressSet::of_networks("node_subnets", &self.subnets),
            AddressSet::of_addresses("gateways", self.plain.union(&self.encrypted).map(gateway)),
            AddressSet::of_addresses("plain_nodes", self.plain.iter().map(|end| end.plain_endpoint().into())),
            AddressSet::of_addresses(ENCRYPTED_NODES_SET, encrypted),
            self.encrypted_subnets(),
        ]
    }

    fn encrypted_subnets(&self) -> AddressSet {
        let subnets = Ipv4Net::aggregate(self.encrypted.iter().map(|end| end.subnet));
        AddressSet::of_networks("encrypted_subnets", &subnets)
    }

    /// Renders the chains that keep all but the VXLAN link from sending to the VXLAN port of a machine. A node has more addresses than
    /// its peers know, so only containers are exempt as destinations.
    fn render_sender_chains(&self, table: &str) -> String {
        let vxlan = &self.links.vxlan;
        let to_port = to_port();
        let verdicts = [
            "oifname \"gv*\" accept".to_string(),
            "oifname \"gl*\" accept".to_string(),
            "ip daddr @node_subnets ip daddr != @gateways accept".to_string(),
            "drop".to_string(),
        ];
        // These links may carry any source, and in `sent` a packet from the VXLAN link looks like one that the link has made.
        let forwarded = ["gv*", "gl*", vxlan].map(|link| format!("{to_port} iifname \"{link}\" goto to_vxlan_port"));
        // In this hook, the input link of an outer packet is the link that has encapsulated it. Sources are already translated.
        let not_encapsulated = format!("iifname != \"{vxlan}\" fib saddr type local");
        let sent = [
            format!("{to_port} {not_encapsulated} goto to_vxlan_port"),
            // A peer of release 0.1.0 has none of these rules, and would send a container's reply to this node's VXLAN port.
            format!("ip daddr @plain_nodes udp sport {VXLAN_PORT} {not_encapsulated} drop"),
        ];
        [
            chain(table, "to_vxlan_port", None, &verdicts),
            // After the service table, which refuses a new connection so that the client fails fast.
            chain(
                table,
                "forwarded",
                Some("type filter hook forward priority -5"),
                &forwarded,
            ),
            chain(table, "sent", Some("type filter hook postrouting priority 120"), &sent),
        ]
        .concat()
    }

    /// Renders the chains that check the sender of a frame, and the source of each packet that has not come out of WireGuard.
    fn render_receiver_chains(&self, table: &str) -> String {
        let vxlan = &self.links.vxlan;
        let [first, second] = &self.links.wireguard;
        let wireguard = format!("iifname {{ \"{first}\", \"{second}\" }}");
        let own_links = format!("{{ \"lo\", \"{vxlan}\", \"{first}\", \"{second}\" }}");
        let senders = [
            format!("{wireguard} ip saddr @gateways accept"),
            format!("iifname {own_links} drop"),
            "iifname \"gv*\" drop".to_string(),
            "iifname \"gl*\" drop".to_string(),
            // A gateway address is easy to guess, but only a neighbor can send to this node's.
            "ip saddr @gateways ip daddr != @node_subnets drop".to_string(),
            format!("ip saddr @plain_nodes meta mark set {PLAIN_MARK} accept"),
            "drop".to_string(),
        ];
        let received = format!("{} goto from_vxlan_port", to_port());
        let plain = [
            "ip saddr @encrypted_subnets drop".to_string(),
            format!("ip saddr @{ENCRYPTED_NODES_SET} ip daddr @node_subnets drop"),
        ];
        let query = u16::from_be_bytes(PLAIN_QUERY_ID);
        let origins = [
            "iifname \"gv*\" accept".to_string(),
            format!("iifname != {own_links} goto plain"),
            format!("{} goto plain", self.in_plain_frame()),
            format!("icmp type echo-request icmp id {query} ip saddr @{ENCRYPTED_NODES_SET} drop"),
        ];
        [
            chain(table, "from_vxlan_port", None, &senders),
            // After the host's firewall, which may use marks of its own.
            chain(
                table,
                "received",
                Some("type filter hook input priority 200"),
                &[received],
            ),
            chain(table, "plain", None, &plain),
            chain(table, "origin", Some(SOURCE_CHECK_HOOK), &origins),
            self.render_unmark_chain(table),
        ]
        .concat()
    }

    /// The mark is cleared in a later chain, because several tables read it.
    fn render_unmark_chain(&self, table: &str) -> String {
        let rule = format!("{} meta mark set 0", self.in_plain_frame());
        chain(
            table,
            "unmark",
            Some("type filter hook prerouting priority -305"),
            &[rule],
        )
    }

    fn in_plain_frame(&self) -> String {
        format!("meta mark {PLAIN_MARK} iifname \"{}\"", self.links.vxlan)
    }
}

impl AddressSet {
    fn of_networks(name: &'static str, networks: &[Ipv4Net]) -> Self {
        Self {
            name,
            flags: " flags interval;",
            elements: networks.iter().map(Ipv4Net::to_string).collect(),
        }
    }

    /// Leaves out IPv6 addresses.
    fn of_addresses(name: &'static str, addresses: impl Iterator<Item = IpAddr>) -> Self {
        let addresses = addresses.filter(IpAddr::is_ipv4);
        Self {
            name,
            flags: "",
            elements: addresses.map(|address| address.to_string()).collect(),
        }
    }

    fn declare(&self, table: &str) -> String {
        format!("add set {table} {} {{ type ipv4_addr;{} }}\n", self.name, self.flags)
    }

    fn fill(&self, table: &str) -> String {
        if self.elements.is_empty() {
            return String::new();
        }
        let elements: Vec<&str> = self.elements.iter().map(String::as_str).collect();
        format!("add element {table} {} {{ {} }}\n", self.name, elements.join(", "))
    }
}

/// Matches IPv4 datagrams for the VXLAN port, also in a table of the family `inet`.
fn to_port() -> String {
    format!("ip protocol udp udp dport {VXLAN_PORT}")
}

fn chain(table: &str, name: &str, hook: Option<&str>, rules: &[String]) -> String {
    let hook = hook.map_or_else(String::new, |hook| format!(" {{ {hook}; }}"));
    let rules = rules.iter().map(|rule| format!("add rule {table} {name} {rule}\n"));
    std::iter::once(format!("add chain {table} {name}{hook}\n"))
        .chain(rules)
        .collect()
}
