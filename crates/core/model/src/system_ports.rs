//! The ports that Gantry itself listens on. A published port must not take one: the cluster would lose contact with the node.

use crate::spec::Protocol;

/// Default port of a server: API, registry and Raft over TCP, heartbeats over UDP.
pub const SERVER_PORT: u16 = 7600;
/// Default port of an agent: its API over TCP, leader announcements over UDP.
pub const AGENT_PORT: u16 = 7601;
/// UDP port of the VXLAN tunnels.
pub const VXLAN_PORT: u16 = 7602;
/// UDP ports of the two WireGuard links.
pub const WIREGUARD_PORTS: [u16; 2] = [7603, 7604];
/// Default TCP port on which a server serves only the Kubernetes API, for pods.
pub const POD_PORT: u16 = pod_port(SERVER_PORT);
/// Default TCP port on which an agent serves the kubelet's metrics. It is not a control port: containers may connect to it.
pub const KUBELET_PORT: u16 = 10250;

/// Returns the port for pods of the server with this port. It is the first that follows the other ports of a default installation.
#[must_use]
pub const fn pod_port(server_port: u16) -> u16 {
    const OFFSET: u16 = 5;
    match server_port.checked_add(OFFSET) {
        Some(port) => port,
        None => server_port - OFFSET,
    }
}

/// What a server's port is used for, as shown in errors.
pub const SERVER_USE: &str = "servers";
/// What an agent's port is used for, as shown in errors.
pub const AGENT_USE: &str = "agents";

/// Returns the ports that are reserved in every cluster, each with what uses it. The defaults of servers and agents are reserved
/// even where other ports are configured, because the next machine that joins may use them.
#[must_use]
pub const fn fixed(protocol: Protocol) -> &'static [(u16, &'static str)] {
    match protocol {
        Protocol::Tcp => &[
            (SERVER_PORT, SERVER_USE),
            (AGENT_PORT, AGENT_USE),
            (POD_PORT, SERVER_USE),
        ],
        Protocol::Udp => &[
            (SERVER_PORT, SERVER_USE),
            (AGENT_PORT, AGENT_USE),
            (VXLAN_PORT, "VXLAN tunnels"),
            (WIREGUARD_PORTS[0], "WireGuard tunnels"),
            (WIREGUARD_PORTS[1], "WireGuard tunnels"),
        ],
    }
}

/// Returns the reason with which a published port is rejected.
#[must_use]
pub fn reason(port: u16, protocol: Protocol, user: &str) -> String {
    format!("port {port}/{protocol} is reserved for Gantry's {user}")
}

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Returns the address for pods of the server at `HOST:PORT`.
#[must_use]
pub fn pod_address(server: &str) -> Option<String> {
    let (host, port) = server.rsplit_once(':')?;
    Some(format!("{host}:{}", pod_port(port.parse().ok()?)))
}

/// Returns the port of `HOST:PORT`.
#[must_use]
pub fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}
