//! Reads what has become of the TCP connections that this node has passed to each replica. `gantry_netplan::render_flows` has the rules.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_netplan::{ACCEPTED_SET, OPENED_SET, RESET_SET, as_ipv4};
use rtnetlink::sys::Socket;

use crate::netfilter::Netfilter;
use crate::{netlink, set_counters};

/// Packets by the address of a replica. A count starts again after `gantry_model::trial::CONNECTION_GAP_MAX` without a packet.
pub type CountsByReplica = BTreeMap<Ipv4Addr, u64>;

/// One reading of the counters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectionCounts {
    /// Attempts to connect, including retransmissions.
    pub opened: CountsByReplica,
    /// Those that the replica has accepted.
    pub accepted: CountsByReplica,
    /// Those that the replica has refused, or has reset later.
    pub reset: CountsByReplica,
}

/// The counters of a node. The default has none.
#[derive(Clone, Default)]
pub struct ConnectionCounters(Option<(Arc<Netfilter>, String)>);

impl ConnectionCounters {
    pub(crate) const fn new(netfilter: Arc<Netfilter>, table: String) -> Self {
        Self(Some((netfilter, table)))
    }

    /// Reads the counters. They are empty if the kernel does not support their table.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub async fn read(&self) -> io::Result<ConnectionCounts> {
        let Some((netfilter, table)) = self.0.clone() else {
            return Ok(ConnectionCounts::default());
        };
        let read_all = move |socket: &mut Socket| {
            Ok(ConnectionCounts {
                opened: read_set(socket, &table, OPENED_SET)?,
                accepted: read_set(socket, &table, ACCEPTED_SET)?,
                reset: read_set(socket, &table, RESET_SET)?,
            })
        };
        netfilter.run(read_all).await
    }
}

/// Adds up the two address families of each replica.
fn read_set(socket: &Socket, table: &str, set: &str) -> io::Result<CountsByReplica> {
    let mut by_address = BTreeMap::new();
    // A dump may repeat an element.
    set_counters::read(socket, table, set, |key, packets| {
        by_address.extend(netlink::address(key).map(|address| (address, packets)));
    })?;
    let mut counts = CountsByReplica::new();
    for (address, packets) in by_address {
        if let Some(replica) = as_ipv4(address) {
            *counts.entry(replica).or_default() += packets;
        }
    }
    Ok(counts)
}
