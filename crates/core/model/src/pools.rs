//! The cluster's address pools, and the parts of them that are allocated from.
//!
//! A pool is only a source of addresses. Nodes claim the subnets that have been allocated, the [`virtual_ip_block`] of each service pool
//! and the single virtual IPs outside it; other addresses of a pool are reached like any outside the cluster.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::net::Ipv4Net;

/// Maximum number of pools of each kind. Each replica pool adds packet rules.
pub const POOLS_MAX: usize = 8;

/// Maximum number of routed networks that a node reports.
pub const ROUTED_NETWORKS_MAX: usize = 256;

/// Subnets of nodes may differ in size only if none has a longer prefix. Packet rules look addresses up in blocks of this size.
pub const SUBNET_BLOCK_PREFIX: u8 = 24;

/// Prefix length of the part of a service pool that is used first. It is large enough for concurrent allocations to rarely collide.
const VIRTUAL_IP_BLOCK_PREFIX: u8 = 16;

/// A pool of which routed networks leave less than this fraction counts as covered by them.
const FREE_DIVISOR_MAX: u64 = 16;

/// Ranges whose addresses cannot be routed to a replica or a service (RFC 6890).
const RESERVED: [(Ipv4Net, &str); 5] = [
    (Ipv4Net::aligned(Ipv4Addr::UNSPECIFIED, 8), "unspecified"),
    (Ipv4Net::aligned(Ipv4Addr::new(127, 0, 0, 0), 8), "loopback"),
    (Ipv4Net::aligned(Ipv4Addr::new(169, 254, 0, 0), 16), "link-local"),
    (Ipv4Net::aligned(Ipv4Addr::new(224, 0, 0, 0), 4), "multicast"),
    (Ipv4Net::aligned(Ipv4Addr::BROADCAST, 32), "broadcast"),
];

/// The error for a pool that overlaps addresses with a special meaning.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("overlaps the {kind} range {range}")]
pub struct ReservedRange {
    range: Ipv4Net,
    kind: &'static str,
}

/// Checks that a pool has no address with a special meaning.
///
/// # Errors
/// Names the range that the pool overlaps.
pub fn check_unreserved(pool: Ipv4Net) -> Result<(), ReservedRange> {
    match RESERVED.iter().find(|(range, _)| range.overlaps(pool)) {
        Some(&(range, kind)) => Err(ReservedRange { range, kind }),
        None => Ok(()),
    }
}

/// Returns the pool that contains the address.
#[must_use]
pub fn containing(pools: &[Ipv4Net], address: Ipv4Addr) -> Option<Ipv4Net> {
    pools.iter().copied().find(|pool| pool.contains(address))
}

/// Formats networks as a list for messages.
#[must_use]
pub fn list(networks: &[Ipv4Net]) -> String {
    networks.iter().map(Ipv4Net::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the start of a service pool, from which virtual IPs are allocated while it has room.
#[must_use]
pub fn virtual_ip_block(pool: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new(pool.base(), pool.prefix().max(VIRTUAL_IP_BLOCK_PREFIX))
}

/// Returns the parts of the pools that are outside the nodes' `routed` networks, for allocations with the prefix length `prefix`.
///
/// If those cover every pool, returns the whole pools: a summary route such as 10.0.0.0/8, or the report of a single node, must not stop
/// the cluster from growing.
#[must_use]
pub fn allocatable<'a>(pools: &[Ipv4Net], routed: impl IntoIterator<Item = &'a Ipv4Net>, prefix: u8) -> Vec<Ipv4Net> {
    let is_relevant = |route: &Ipv4Net| pools.iter().any(|pool| pool.overlaps(*route));
    let routed: BTreeSet<Ipv4Net> = routed.into_iter().copied().filter(is_relevant).collect();
    let routed = Vec::from_iter(routed);
    let mut ranges = Vec::new();
    for pool in pools {
        let free = pool.without(&routed);
        if count(&free, prefix) * FREE_DIVISOR_MAX >= count(&[*pool], prefix) {
            ranges.extend(free);
        }
    }
    if ranges.is_empty() { pools.to_vec() } else { ranges }
}

/// Returns the number of subnets with the given prefix length in the ranges.
#[must_use]
pub fn count(ranges: &[Ipv4Net], prefix: u8) -> u64 {
    ranges.iter().map(|range| range.size() >> (32 - prefix.min(32))).sum()
}

/// Iterates over the subnets with the given prefix length in the ranges. Starts at number `start`, and wraps around.
pub fn subnets(ranges: &[Ipv4Net], prefix: u8, start: u64) -> impl Iterator<Item = Ipv4Net> + '_ {
    let total = count(ranges, prefix);
    (0..total).filter_map(move |offset| {
        let mut index = (start % total + offset) % total;
        for range in ranges {
            match index.checked_sub(count(&[*range], prefix)) {
                Some(rest) => index = rest,
                None => return range.subnet(prefix, index),
            }
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(text: &str) -> Vec<Ipv4Net> {
        text.split_whitespace()
            .map(|net| net.parse().expect("a network"))
            .collect()
    }

    #[test]
    fn routed_networks_are_excluded_unless_they_cover_every_pool() {
        for (pools, routed, expected) in [
            ("10.0.0.0/22", "192.168.0.0/24", "10.0.0.0/22"),
            ("10.0.0.0/22", "10.0.1.0/24", "10.0.0.0/24, 10.0.2.0/23"),
            ("10.0.0.0/22 172.16.0.0/24", "10.0.0.0/8", "172.16.0.0/24"),
            ("10.0.0.0/22", "10.0.0.0/8", "10.0.0.0/22"),
            (
                "10.0.0.0/22",
                "10.0.0.0/23 10.0.2.0/24 10.0.3.0/25 10.0.3.128/26 10.0.3.192/27",
                "10.0.0.0/22",
            ),
        ] {
            let ranges = allocatable(&networks(pools), &networks(routed), 32);
            assert_eq!(list(&ranges), expected, "{pools} without {routed}");
        }
    }

    #[test]
    fn small_routes_in_every_subnet_cover_the_pool() {
        let pool = networks("10.0.0.0/23");
        let ranges = allocatable(&pool, &networks("10.0.0.9/32 10.0.1.9/32"), 24);
        assert_eq!(ranges, pool);
    }

    #[test]
    fn subnets_wrap_around_and_skip_ranges_that_are_too_small() {
        let ranges = networks("10.0.0.0/24 10.0.1.128/25 10.0.2.0/23");
        let all: Vec<Ipv4Net> = subnets(&ranges, 24, 4).collect();
        assert_eq!(list(&all), "10.0.2.0/24, 10.0.3.0/24, 10.0.0.0/24");
        assert_eq!(subnets(&[], 24, 4).count(), 0);
    }
}
