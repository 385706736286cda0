//! The addresses that the node treats as the cluster's, and the expressions that match them.
//!
//! **Invariant:** an address of a pool is the cluster's only if it is in the subnet of a node, in [`NodeNetwork::vip_ranges`], or a
//! virtual IP of a known frontend. Rules treat the rest like any address outside the cluster, where machines may use them.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::pools;

use crate::{NodeNetwork, Plan};

/// The first address of each node's subnet. All subnets have the same prefix length.
pub(crate) const SUBNETS: &str = "subnets";

impl NodeNetwork {
    /// Returns the ranges in which every address counts as a virtual IP, and is refused unless it has a target.
    pub(crate) fn vip_ranges(&self) -> Vec<Ipv4Net> {
        let blocks = self.service_pools.iter().copied().map(pools::virtual_ip_block);
        blocks
            .flat_map(|block| block.without(&self.host.routed_networks))
            .collect()
    }

    /// Iterates over the subnets of all nodes.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = Ipv4Net> + '_ {
        self.peers.values().map(|peer| peer.subnet).chain([self.subnet])
    }

    /// Returns what follows an address field, such as `ip daddr`, to match the addresses of replicas.
    pub(crate) fn in_subnets(&self) -> String {
        format!("& {} == @{SUBNETS}", self.subnet.netmask())
    }

    /// Returns the negation of [`Self::in_subnets`].
    pub(crate) fn outside_subnets(&self) -> String {
        format!("& {} != @{SUBNETS}", self.subnet.netmask())
    }
}

impl Plan {
    /// Returns the fewest networks that cover the subnets of all nodes.
    #[must_use]
    pub fn subnets(&self) -> Vec<Ipv4Net> {
        Ipv4Net::aggregate(self.routes.keys().copied().chain([self.gateway.subnet]))
    }
}

/// Returns an nft value that matches any of the networks.
pub(crate) fn any_of(networks: &[Ipv4Net]) -> String {
    match networks {
        // nft has no empty set. No packet is sent to this address.
        [] => Ipv4Addr::UNSPECIFIED.to_string(),
        [network] => network.to_string(),
        _ => format!("{{ {} }}", pools::list(networks)),
    }
}
