//! Renders the nftables rules of the local network. Performs no I/O.
//!
//! The chains depend only on the pool. Published ports are elements of two maps, so publishing a port is a one-line
//! transaction.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_netplan::{DOCKER_DNS_ADDRESS, HAS_SOCKET, HostListener, SOURCE_CHECK_HOOK};

/// A container port published on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalPort {
    /// Publish only on this address of the node.
    pub host_ip: Option<Ipv4Addr>,
    /// The host port.
    pub published: u16,
    /// The protocol.
    pub protocol: Protocol,
    /// The container's address.
    pub to: Ipv4Addr,
    /// The container port.
    pub target: u16,
}

impl LocalPort {
    pub(super) fn is_udp(&self) -> bool {
        self.protocol == Protocol::Udp
    }

    fn map(&self) -> &'static str {
        match self.host_ip {
            Some(_) => "ports_at",
            None => "ports",
        }
    }

    fn key(&self) -> String {
        match self.host_ip {
            Some(address) => format!("{address} . {} . {}", self.protocol, self.published),
            None => format!("{} . {}", self.protocol, self.published),
        }
    }
}

/// Renders a transaction that replaces the whole table.
///
/// The node's DNS servers stay reachable from containers if a container publishes port 53. This network's server is
/// exempted by destination address, and the cluster's server by input interface.
///
/// These published ports take precedence over those of cluster services (priority -100). A container cannot publish a
/// port that a service has, so if both have it, the container was first and keeps its clients.
///
/// Traffic for a part of the pool that the node has since routed elsewhere is masqueraded like any that leaves the pool.
///
/// A port that a host program listens on is not translated: see `gantry_netplan::Host`.
pub(super) fn render(table: &str, pool: Ipv4Net, ports: &BTreeSet<LocalPort>, host: &BTreeSet<HostListener>) -> String {
    let gateway = pool.address(1).unwrap_or_else(|| pool.base());
    let mut text = format!(
        r#"add table ip {table}
delete table ip {table}
table ip {table} {{
  map ports {{ type inet_proto . inet_service : ipv4_addr . inet_service; }}
  map ports_at {{ type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service; }}
  chain host {{ }}
  chain published {{
    jump host
    meta l4proto {{ tcp, udp }} th dport 53 ip daddr {gateway} return
    iifname "gv*" meta l4proto {{ tcp, udp }} th dport 53 return
    fib daddr type local dnat ip to ip daddr . meta l4proto . th dport map @ports_at
    fib daddr type local dnat ip to meta l4proto . th dport map @ports
  }}
  chain pre_nat {{ type nat hook prerouting priority -101; fib daddr type local {HAS_SOCKET} return; jump published; }}
  chain out_nat {{ type nat hook output priority -101; jump published; }}
  chain post_nat {{
    type nat hook postrouting priority 100;
    ip saddr 127.0.0.0/8 ip daddr {pool} masquerade
    ip saddr {pool} ip daddr {pool} ct status dnat masquerade
    ip saddr {pool} ip daddr != {pool} masquerade
    ip saddr {pool} oifname != "gl*" oifname != "lo" masquerade
  }}
  chain martians {{
    {SOURCE_CHECK_HOOK};
    iifname "gv*" ip daddr {DOCKER_DNS_ADDRESS} accept
    iifname != "lo" ip daddr 127.0.0.0/8 drop
    iifname "gl*" fib saddr . iif oif missing drop
  }}
  chain forward {{
    type filter hook forward priority -10;
    ip daddr {pool} ct state new ct status dnat accept
    iifname != "gl*" ip daddr {pool} ct state new,invalid,untracked drop
  }}
}}
"#
    );
    text.push_str(&elements("add", table, ports.iter()));
    text.push_str(&host_chain(table, host));
    text
}

/// Replaces the rules that exempt IPv4 listeners of host programs from translation.
pub(super) fn host_chain(table: &str, listeners: &BTreeSet<HostListener>) -> String {
    let mut text = format!("flush chain ip {table} host\n");
    for HostListener { protocol, address } in listeners {
        let destination = match address.ip() {
            ip if ip.is_unspecified() => String::new(),
            ip => format!("ip daddr {ip} "),
        };
        let port = address.port();
        let _ = writeln!(
            text,
            "add rule ip {table} host {destination}{protocol} dport {port} accept"
        );
    }
    text
}

pub(super) fn add(table: &str, ports: &[LocalPort]) -> String {
    elements("add", table, ports.iter())
}

pub(super) fn delete(table: &str, ports: &[LocalPort]) -> String {
    let mut text = String::new();
    for port in ports {
        let _ = writeln!(text, "delete element ip {table} {} {{ {} }}", port.map(), port.key());
    }
    text
}

fn elements<'a>(verb: &str, table: &str, ports: impl Iterator<Item = &'a LocalPort>) -> String {
    let mut text = String::new();
    for port in ports {
        let map = port.map();
        let key = port.key();
        let to = port.to;
        let target = port.target;
        let _ = writeln!(text, "{verb} element ip {table} {map} {{ {key} : {to} . {target} }}");
    }
    text
}
