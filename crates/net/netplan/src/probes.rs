//! The addresses of the probes that test a node's data path, and the rules that admit them.
//!
//! Each node has a probe client and a probe server, which are attached like replicas. They use the first and the last address of its
//! subnet, which are never allocated. The first address of the first service pool is a virtual IP of the local probe server.
//!
//! **Invariant:** no replica can reach a probe, and a probe client can reach no replica.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;

use crate::NodeNetwork;

/// The addresses of one node's probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeAddresses {
    /// Sends the probes.
    pub client: Ipv4Addr,
    /// Responds to the probes of all nodes.
    pub server: Ipv4Addr,
}

impl ProbeAddresses {
    /// Returns the addresses on the node with this subnet.
    #[must_use]
    pub fn of(subnet: Ipv4Net) -> Self {
        Self {
            client: subnet.base(),
            server: subnet.address(subnet.size() - 1).unwrap_or_else(|| subnet.base()),
        }
    }

    /// Returns the virtual IP that leads a probe client to the probe server of its node.
    #[must_use]
    pub fn virtual_ip(service_pools: &[Ipv4Net]) -> Ipv4Addr {
        service_pools.first().map_or(Ipv4Addr::UNSPECIFIED, |pool| pool.base())
    }
}

/// Returns the rule that translates the probes' virtual IP.
pub(crate) fn translate_virtual_ip(network: &NodeNetwork) -> String {
    let ProbeAddresses { client, server } = ProbeAddresses::of(network.subnet);
    let vip = ProbeAddresses::virtual_ip(&network.service_pools);
    format!("ip saddr {client} ip daddr {vip} dnat to {server}")
}

/// Returns the egress rule for the probe client. The ingress rules of replicas drop its packets, because it is on no network.
pub(crate) fn allow_client(network: &NodeNetwork) -> String {
    format!("ip saddr {} return", ProbeAddresses::of(network.subnet).client)
}

/// Returns the ingress rule for the probe server. The egress rules of replicas refuse its address, because it is on no network.
pub(crate) fn allow_server(network: &NodeNetwork) -> String {
    format!("ip daddr {} return", ProbeAddresses::of(network.subnet).server)
}
