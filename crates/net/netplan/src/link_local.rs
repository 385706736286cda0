//! Rules that keep containers away from link-local addresses, where clouds serve a machine's credentials and provisioning data.
//!
//! **Invariant:** the rules see the destination after translation, so the API address is not affected. Neither is DNS, which some
//! clouds serve at the address of their metadata service.

use crate::isolation::{ADDRESSES, Table, all_members, workloads};
use crate::rules::Family;
use crate::{Key, NodeNetwork};

/// The chain for a container's new connections to [`DESTINATIONS_IPV4`] or [`DESTINATIONS_IPV6`].
pub(crate) const CHAIN: &str = "link_local";
/// The local replicas whose namespace allows those connections.
pub(crate) const CLIENTS: &str = "link_local_clients";

/// The link-local range (RFC 3927), and the metadata services of Alibaba Cloud, Azure (WireServer) and Oracle Cloud outside it.
const DESTINATIONS_IPV4: &str = "169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192";
/// The link-local range (RFC 4291), and the metadata services of AWS (instances and pods), Google Cloud, Oracle Cloud, Akamai and
/// Scaleway.
const DESTINATIONS_IPV6: &str =
    "fe80::/10, fd00:ec2::254, fd00:ec2::23, fd20:ce::254, fd00:c1::a9fe:a9fe, fd00:a9fe:a9fe::1, fd00:42::42";

/// Returns the rule that leads to [`CHAIN`].
pub(crate) fn jump(family: Family) -> String {
    let destinations = match family {
        Family::Ipv4 => DESTINATIONS_IPV4,
        Family::Ipv6 => DESTINATIONS_IPV6,
    };
    format!("ip daddr {{ {destinations} }} jump {CHAIN}")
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
