//! Finds out whether a replica has used multicast or broadcast, from the counters that the kernel keeps for its network namespace.
//!
//! A replica has only a route to its node, and no segment that it shares with others, so all such packets are dropped. The sender gets no
//! error. The counters are read only on request, and cover the namespace's whole life.
//!
//! **Invariant:** what the kernel sends on its own account does not count.

use gantry_model::ReplicaId;

use super::NodeDatapath;
use crate::sockets::{read_statistics, table_counter};
use crate::{NetworkError, namespace};

/// The `ICMPv6` messages that the kernel sends to groups for every interface: neighbor discovery and MLD. It counts an MLD report that
/// failed as a discard.
const KERNEL_MULTICAST: [&str; 7] = [
    "Icmp6OutRouterSolicits",
    "Icmp6OutNeighborSolicits",
    "Icmp6OutNeighborAdvertisements",
    "Icmp6OutMLDv2Reports",
    "Icmp6OutGroupMembResponses",
    "Icmp6OutGroupMembReductions",
    "Ip6OutDiscards",
];

/// What the programs of a replica have tried.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MulticastUse {
    /// One has sent to a multicast group, or joined an IPv4 group.
    pub multicast: bool,
    /// One has sent to a broadcast address.
    pub broadcast: bool,
}

impl NodeDatapath {
    /// Returns whether a replica has used multicast or broadcast. One without a namespace on this node has used neither.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered.
    pub async fn multicast_use(&self, replica: ReplicaId) -> Result<MulticastUse, NetworkError> {
        let path = self.names.namespace(replica);
        if !namespace::exists(&path) {
            return Ok(MulticastUse::default());
        }
        let read = || Ok(MulticastUse::of(&read_statistics("netstat"), &read_statistics("snmp6")));
        namespace::inside(&path, read).await
    }
}

impl MulticastUse {
    /// Evaluates the contents of `netstat` and `snmp6` in `/proc/net`.
    fn of(netstat: &str, snmp6: &str) -> Self {
        let has_sent = |name| table_counter(netstat, "IpExt:", name).is_some_and(|count| count > 0);
        Self {
            // This includes IGMP, but the kernel reports only the groups that a program has joined, and which it then listens to in vain.
            multicast: has_sent("OutMcastPkts") || has_sent_ipv6_multicast(snmp6),
            broadcast: has_sent("OutBcastPkts"),
        }
    }
}

/// Whether more multicast packets were sent than the kernel's own messages account for.
fn has_sent_ipv6_multicast(snmp6: &str) -> bool {
    let counter = |name: &str| -> u64 {
        let mut rows = snmp6.lines().filter_map(|line| line.split_once(char::is_whitespace));
        let value = rows.find(|(title, _)| *title == name).map(|(_, value)| value.trim());
        value.and_then(|value| value.parse().ok()).unwrap_or_default()
    };
    // A solicitation that the link has dropped is counted only as multicast, so a program must have sent something too.
    let has_datagrams = counter("Udp6OutDatagrams") > 0 || counter("Icmp6OutEchos") > 0;
    has_datagrams && counter("Ip6OutMcastPkts") > KERNEL_MULTICAST.into_iter().map(counter).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_multicast_counts_only_beyond_neighbor_discovery_and_mld() {
        for (packets, datagrams, expected) in [(7, 0, false), (7, 3, false), (8, 0, false), (8, 1, true)] {
            let snmp6 = format!(
                "Ip6OutMcastPkts   \t{packets}\nIcmp6OutRouterSolicits \t1\nIcmp6OutNeighborSolicits \t2\n\
                 Icmp6OutMLDv2Reports \t4\nUdp6OutDatagrams \t{datagrams}\n"
            );
            assert_eq!(MulticastUse::of("", &snmp6).multicast, expected, "{snmp6}");
        }
    }
}
