//! Rules that protect the host: ports that host programs listen on, and Gantry's control ports.
//!
//! **Invariant:** a connection to a local address on which a host program listens is never translated or refused. The kernel looks
//! the socket up for each connection that arrives on an interface, so this holds as soon as the program listens, also without an
//! agent. It cannot do so for connections from the node itself, or while the program restarts: [`Host::listeners`] covers those.
//! **Invariant:** a container with a network namespace of its own cannot connect to a control port, except that a pod reaches a
//! server's port for pods through the API address.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use gantry_model::cluster_network::{API_ADDRESS, API_PORT, DNS_ADDRESS, DNS_PORT, POD_NETWORK};
use gantry_model::net::Ipv4Net;
use gantry_model::spec::Protocol;
use gantry_model::system_ports::{self, AGENT_PORT, SERVER_PORT};

use crate::table::{Family, Table, members_set};
use crate::{Key, SetKind};

/// Matches a packet for which the host has a socket, transparent or not.
pub const HAS_SOCKET: &str = "socket transparent <= 1";

/// Ports on which a host program listens on a wildcard address.
const HOST_PORTS: &str = "host_ports";
/// Ports on which a host program listens on a specific address.
const HOST_PORTS_AT: &str = "host_ports_at";
/// Ports on which the HTTP ingress listens.
pub(crate) const INGRESS_PORTS: &str = "ingress_ports";
/// Non-default control ports at every address of this node.
const CONTROL_PORTS: &str = "control_ports";
/// Non-default control ports at one address.
const CONTROL_PORTS_AT: &str = "control_ports_at";

const PORTS: SetKind = SetKind::Keys("inet_proto . inet_service");
const ADDRESS_PORTS: SetKind = SetKind::Keys("ipv4_addr . inet_proto . inet_service");

/// The inputs of a plan that the agent observes on its machine rather than receives from the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// Listeners of host programs on published ports.
    pub listeners: BTreeSet<HostListener>,
    /// TCP ports on which the HTTP ingress listens. It is not a host program: a published port takes precedence.
    pub ingress_ports: BTreeSet<u16>,
    /// Whether the node runs the ingress, and thus serves the gateways itself.
    pub runs_ingress: bool,
    /// Whether the node no longer does so, but finishes its requests.
    pub is_ingress_draining: bool,
    /// Addresses of servers and agents with a non-default port. An unspecified address stands for every address of this node.
    pub control: BTreeSet<SocketAddr>,
    /// Where the API address leads: a server's port for pods, or the agent's relay to it at the gateway address. `None` on a node that
    /// knows no address of a server.
    pub api_server: Option<SocketAddrV4>,
    /// The node's address families.
    pub families: AddressFamilies,
    /// The destinations of the machine's own routes.
    pub routed_networks: Vec<Ipv4Net>,
}

/// The address families of a node. Its replicas always have IPv4 within the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressFamilies {
    /// Its kernel has no IPv6, so neither have its replicas.
    Ipv4Only,
    /// Other nodes know it by an IPv4 address.
    #[default]
    AdvertisesIpv4,
    /// Other nodes know it by an IPv6 address, and its only IPv4 address that they accept is the gateway's.
    AdvertisesIpv6,
}

/// A listening socket in the host's network namespace. A dual-stack socket is two listeners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostListener {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The bound address; an unspecified address is every address of its family.
    pub address: SocketAddr,
}

impl Host {
    /// Returns whether containers are denied the port at every destination, so that it needs no entry in [`Host::control`].
    #[must_use]
    pub fn is_default_control_port(port: u16) -> bool {
        [SERVER_PORT, AGENT_PORT].contains(&port)
    }

    /// Returns the rules that translate the API address for pods and for processes of the node. It leads to the server's port for pods,
    /// which serves only the Kubernetes API. The address of `kube-dns` leads to the node's DNS server at `gateway`.
    pub(crate) fn api_rules(&self, gateway: Ipv4Addr) -> Vec<String> {
        let rules = |server: SocketAddrV4| {
            let sources = [
                format!("ip saddr @{}", members_set(POD_NETWORK)),
                "fib saddr type local".to_string(),
            ];
            sources.map(|source| format!("ip daddr {API_ADDRESS} tcp dport {API_PORT} {source} dnat to {server}"))
        };
        let dns = format!("ip daddr {DNS_ADDRESS} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} dnat to {gateway}");
        let dns = self.api_server.map(|_| dns);
        self.api_server.into_iter().flat_map(rules).chain(dns).collect()
    }

    /// Returns the statement that makes a connection to a replica come from this node. Masquerading would take any IPv4 address of the
    /// machine if the outgoing link has none.
    pub(crate) fn source_nat(&self, gateway: Ipv4Addr) -> String {
        match self.families {
            AddressFamilies::Ipv4Only | AddressFamilies::AdvertisesIpv4 => "masquerade".to_string(),
            AddressFamilies::AdvertisesIpv6 => format!("snat to {gateway}"),
        }
    }

    /// Returns the rules that refuse a container's new connection to a control port.
    ///
    /// The default ports are refused whatever the destination: a server has more addresses than the one it advertises.
    pub(crate) fn control_rules(&self) -> Vec<String> {
        let refuse_defaults = |protocol| {
            let ports = system_ports::fixed(protocol).iter().map(|(port, _)| port.to_string());
            format!(
                "{protocol} dport {{ {} }} goto refuse",
                ports.collect::<Vec<_>>().join(", ")
            )
        };
        let api = self.api_server.map(|_| format!("{} return", to_api()));
        let refusals = [
            refuse_defaults(Protocol::Tcp),
            refuse_defaults(Protocol::Udp),
            format!("ip daddr . meta l4proto . th dport @{CONTROL_PORTS_AT} goto refuse"),
            format!("meta l4proto . th dport @{CONTROL_PORTS} fib daddr type local goto refuse"),
        ];
        api.into_iter().chain(refusals).collect()
    }

    /// Adds the sets that the rules of this module refer to.
    pub(crate) fn add_sets(&self, table: &mut impl Table, family: Family) {
        for name in [HOST_PORTS, INGRESS_PORTS, CONTROL_PORTS] {
            table.set(name, PORTS);
        }
        for name in [HOST_PORTS_AT, CONTROL_PORTS_AT] {
            table.set(name, ADDRESS_PORTS);
        }
        if self.api_server.is_some() {
            table.set(&members_set(POD_NETWORK), SetKind::Keys("ipv4_addr"));
        }
        let is_in_family = |address: SocketAddr| address.is_ipv6() == (family == Family::Ipv6);
        let mut add = |[everywhere, at]: [&str; 2], protocol, address: SocketAddr| {
            if address.ip().is_unspecified() {
                table.element(everywhere, Key::Port(protocol, address.port()), None);
            } else if is_in_family(address) {
                table.element(at, Key::AddressPort(address.ip(), protocol, address.port()), None);
            }
        };
        for listener in self.listeners.iter().filter(|listener| is_in_family(listener.address)) {
            add([HOST_PORTS, HOST_PORTS_AT], listener.protocol, listener.address);
        }
        for address in &self.control {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                add([CONTROL_PORTS, CONTROL_PORTS_AT], protocol, *address);
            }
        }
        for port in &self.ingress_ports {
            table.element(INGRESS_PORTS, Key::Port(Protocol::Tcp, *port), None);
        }
    }
}

/// Returns the prerouting rule that skips translation if a host program has a socket for the packet.
pub(crate) fn skip_host_socket() -> String {
    format!("fib daddr type local meta l4proto . th dport != @{INGRESS_PORTS} {HAS_SOCKET} return")
}

/// Returns the rule that skips translation for [`Host::listeners`] on a wildcard address.
pub(crate) fn skip_wildcard_listeners() -> String {
    format!("meta l4proto . th dport @{HOST_PORTS} return")
}

/// Returns the rule that skips translation for [`Host::listeners`] on a specific address.
pub(crate) fn skip_bound_listeners() -> String {
    format!("ip daddr . meta l4proto . th dport @{HOST_PORTS_AT} return")
}

/// Returns an expression that matches the connections that [`Host::api_rules`] has translated.
pub(crate) fn to_api() -> String {
    format!("ct status dnat ct original ip daddr {API_ADDRESS}")
}
