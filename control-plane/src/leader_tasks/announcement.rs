//! Announces a new leader over UDP to agents that have not reconnected, because the previous leader may have failed
//! without closing their sessions.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use gantry_rpc::udp_heartbeat::LEADER_ANNOUNCEMENT;

use crate::context::Context;
use crate::context::term::TermHandle;

/// Interval between announcements, which are repeated because datagrams can be lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Sends announcements until every node has reconnected or is marked down, or the term ends.
pub async fn announce_leader(context: Arc<Context>, term: Arc<TermHandle>) {
    let sockets = [
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        (Ipv6Addr::UNSPECIFIED, 0).into(),
    ];
    let sockets: Vec<UdpSocket> = sockets
        .into_iter()
        .filter_map(|local| UdpSocket::bind(local).ok())
        .collect();
    loop {
        let missing = term.leases().missing();
        if missing.is_empty() {
            return;
        }
        let state = context.raft.state();
        let nodes = missing.into_iter().filter_map(|id| state.node(id));
        for address in nodes.filter_map(|node| node.address.parse::<SocketAddr>().ok()) {
            // One of the two sockets matches the address family. Failed sends are retried in the next round.
            let _ = sockets
                .iter()
                .any(|socket| socket.send_to(LEADER_ANNOUNCEMENT, address).is_ok());
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}
