//! Rules that keep containers away from link-local addresses, where clouds serve a machine's credentials and provisioning data.
//!
//! **Invariant:** the rules see the destination after translation, so the API address is not affected. Neither is DNS, which some
//! clouds serve at the address of their metadata service.

use std::net::IpAddr;

use gantry_model::net::METADATA_ADDRESSES;

use crate::network::{all_members, workloads};
use crate::table::{ADDRESSES, Family, Table};
use crate::{Key, NodeNetwork};

/// The chain for a container's new connections to link-local addresses and [`METADATA_ADDRESSES`].
pub(crate) const CHAIN: &str = "link_local";
/// The local replicas whose namespace allows those connections.
pub(crate) const CLIENTS: &str = "link_local_clients";

/// Returns the rule that leads to [`CHAIN`].
pub(crate) fn jump(family: Family) -> String {
    // RFC 3927 and RFC 4291.
    let link_local = match family {
        Family::Ipv4 => "169.254.0.0/16",
        Family::Ipv6 => "fe80::/10",
    };
    let is_in_family = |address: &&IpAddr| address.is_ipv6() == (family == Family::Ipv6);
    let metadata: Vec<String> = METADATA_ADDRESSES
        .iter()
        .filter(is_in_family)
        .map(ToString::to_string)
        .collect();
    format!("ip daddr {{ {link_local}, {} }} jump {CHAIN}", metadata.join(", "))
}

/// Adds [`CHAIN`] and [`CLIENTS`] to the table.
pub(crate) fn add(network: &NodeNetwork, table: &mut impl Table) {
    table.set(CLIENTS, ADDRESSES);
    let allowed = workloads(network).filter(|service| service.node_access.allows_link_local);
    for address in allowed
        .flat_map(all_members)
        .filter(|address| network.subnet.contains(*address))
    {
        table.element(CLIENTS, Key::Address(address), None);
    }
    let rules = vec![
        "meta l4proto { tcp, udp } th dport 53 return".to_string(),
        format!("ip saddr @{CLIENTS} return"),
        "goto refuse".to_string(),
    ];
    table.chain(CHAIN.to_string(), rules);
}
