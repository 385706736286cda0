//! The table that the modules with packet rules write to, and the sets that several of them refer to.

use crate::{Key, SetKind};

/// Map from a local replica's address to its egress chain.
pub(crate) const FROM: &str = "from";
/// Map from a local replica's address to its ingress chain.
pub(crate) const TO: &str = "to";
/// Map from the address of a local or published replica to the policy chain of its service.
pub(crate) const POLICED: &str = "policed";
/// Map from a local pod's address to the chain of its egress policy.
pub(crate) const LIMITED: &str = "limited";
/// Addresses of the other nodes, used by their host processes and by connections to their published ports.
pub(crate) const NODES: &str = "nodes";
/// Those of the nodes that run the ingress.
pub(crate) const INGRESS_NODES: &str = "ingress_nodes";
/// Local replicas that are only on internal networks.
pub(crate) const CONFINED: &str = "confined";
/// Virtual IPs outside [`NodeNetwork::vip_ranges`](crate::NodeNetwork::vip_ranges).
pub(crate) const FIXED: &str = "fixed";

pub(crate) const ADDRESSES: SetKind = SetKind::Keys("ipv4_addr");

/// The address family of a ruleset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

/// A sink for isolation sets and chains.
pub(crate) trait Table {
    fn set(&mut self, name: &str, kind: SetKind);
    fn element(&mut self, set: &str, key: Key, chain: Option<String>);
    fn chain(&mut self, name: String, rules: Vec<String>);
}

/// The start of the names of the sets with a network's addresses.
pub(crate) const MEMBERS_SET: &str = "net_";

/// Returns the name of the address set of a network.
pub(crate) fn members_set(network: &str) -> String {
    format!("{MEMBERS_SET}{network}")
}
