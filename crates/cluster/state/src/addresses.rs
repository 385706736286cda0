//! The addresses of gateways, and the owners of floating addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gantry_model::ServiceId;
use gantry_model::object::{Node, NodeStatus};

use crate::{Claimant, State};

/// Maximum number of node addresses that are listed for a gateway. Its status in the Gateway API has room for 16 addresses.
const NODE_ADDRESSES_MAX: usize = 15;

impl State {
    /// Returns whether the cluster's settings give IPv6 to the networks that do not ask for it.
    #[must_use]
    pub fn is_dual_stack(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.config.dual_stack)
    }

    /// The ready nodes that run the ingress, and thus serve the gateways.
    pub fn gateway_nodes(&self) -> impl Iterator<Item = &Node> {
        let selection = self
            .cluster()
            .map(|cluster| cluster.config.ingress_nodes)
            .unwrap_or_default();
        self.nodes().filter(move |node| {
            node.status == NodeStatus::Ready && !node.facts.ingress.is_empty() && selection.includes(node)
        })
    }

    /// The addresses of a gateway: its floating address, or else those of the nodes if it has ports there, and last its virtual IP.
    #[must_use]
    pub fn gateway_addresses(&self, id: ServiceId) -> Vec<IpAddr> {
        let Some(frontend) = self.frontend(id) else {
            return Vec::new();
        };
        let mut addresses = Vec::from_iter(frontend.floating_address.map(IpAddr::V4));
        if addresses.is_empty() && !frontend.published.is_empty() {
            let nodes = self
                .gateway_nodes()
                .filter_map(|node| node.address.parse::<SocketAddr>().ok());
            addresses.extend(nodes.map(|address| address.ip()).take(NODE_ADDRESSES_MAX));
        }
        addresses.extend(
            frontend
                .networks
                .values()
                .filter_map(|network| network.vip.map(IpAddr::V4)),
        );
        addresses
    }

    /// The floating addresses that are allocated, in ascending order, each with its frontend or gateway.
    pub fn floating_addresses(&self) -> impl Iterator<Item = (Ipv4Addr, Claimant<'_>)> {
        let pool = self
            .cluster()
            .into_iter()
            .flat_map(|cluster| &cluster.config.floating_pool);
        pool.filter_map(move |address| Some((*address, self.claimants_of_vip((*address).into()).next()?)))
    }
}
