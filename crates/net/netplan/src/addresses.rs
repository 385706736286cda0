//! The addresses that the node treats as the cluster's, and the expressions that match them.
//!
//! **Invariant:** an address of a pool is the cluster's only if it is in the subnet of a node, in [`NodeNetwork::vip_ranges`], or a
//! virtual IP of a known frontend. Rules treat the rest like any address outside the cluster, where machines may use them.

use std::net::Ipv4Addr;

use gantry_model::net::Ipv4Net;
use gantry_model::pools;

use crate::NodeNetwork;
use crate::table::FIXED;

/// The first address of each [block](NodeNetwork::block_of) of the nodes' subnets.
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

    /// Returns the block that contains an address. Blocks have one size, and each subnet consists of whole blocks.
    pub(crate) fn block_of(&self, address: Ipv4Addr) -> Ipv4Net {
        Ipv4Net::new(address, self.subnet.prefix().max(pools::SUBNET_BLOCK_PREFIX))
    }

    /// Iterates over the blocks of a subnet.
    pub(crate) fn blocks(&self, subnet: Ipv4Net) -> impl Iterator<Item = Ipv4Net> + use<> {
        let prefix = self.block_of(subnet.base()).prefix();
        (0..=u64::MAX).map_while(move |index| subnet.subnet(prefix, index))
    }

    /// Returns what follows an address field, such as `ip daddr`, to match the addresses of replicas.
    pub(crate) fn in_subnets(&self) -> String {
        format!("& {} == @{SUBNETS}", self.block_of(self.gateway).netmask())
    }

    /// Returns the negation of [`Self::in_subnets`].
    pub(crate) fn outside_subnets(&self) -> String {
        format!("& {} != @{SUBNETS}", self.block_of(self.gateway).netmask())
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

/// The kernel stores marks in host byte order, and copies addresses into them in network byte order.
pub(crate) fn mark(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Returns, for each pool, the comparison of a mark with those of the tunnels to its subnets.
pub(crate) fn marks<'a>(pools: &'a [Ipv4Net], operator: &'a str) -> impl Iterator<Item = String> + 'a {
    pools.iter().map(move |pool| {
        let mask = mark(pool.netmask());
        format!("mark & {mask:#010x} {operator} {:#010x}", mark(pool.base()))
    })
}

/// Matches packets that are not being tunneled with the client's address.
pub(crate) fn unmarked(network: &NodeNetwork) -> String {
    let conditions = marks(&network.replica_pools, "!=").map(|foreign| format!("meta {foreign}"));
    conditions.collect::<Vec<_>>().join(" ")
}

/// Returns alternatives that match connections that another node translated and sent here through its tunnel, with the client's address.
pub(crate) fn arrived_by_tunnel(network: &NodeNetwork) -> impl Iterator<Item = String> + '_ {
    marks(&network.replica_pools, "==").map(|ours| format!("ct status & dnat == 0 ct {ours}"))
}

/// Returns an expression that matches connections to a replica through a published port of this node.
pub(crate) fn published(network: &NodeNetwork) -> String {
    let vips = any_of(&network.vip_ranges());
    format!("ct status dnat ct original ip daddr != {vips} ct original ip daddr != @{FIXED}")
}
