//! Announces a new leader over UDP to agents that have not reconnected, because the previous leader may have failed
//! without closing their sessions.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use gantry_model::ApiError;
use gantry_rpc::udp_heartbeat::LEADER_ANNOUNCEMENT;

use crate::runner::{Activation, Next, Schedule, Task, Trigger};

/// Interval between announcements, which are repeated because datagrams can be lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);

/// Sends announcements until every node has reconnected or is marked down. It starts once the nodes have their leases.
#[derive(Default)]
pub struct AnnounceLeader;

#[tonic::async_trait]
impl Task for AnnounceLeader {
    fn schedule(&self) -> Schedule {
        Schedule::new("leader-announcement", Trigger::None)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let missing = activation.term.leases().missing();
        if missing.is_empty() {
            return Ok(Next::Idle);
        }
        let locals = [
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            (Ipv6Addr::UNSPECIFIED, 0).into(),
        ];
        let sockets: Vec<UdpSocket> = locals
            .into_iter()
            .filter_map(|local| UdpSocket::bind(local).ok())
            .collect();
        let state = activation.context.raft.state();
        let nodes = missing.into_iter().filter_map(|id| state.node(id));
        for address in nodes.filter_map(|node| node.address.parse::<SocketAddr>().ok()) {
            // One of the two sockets matches the address family. Failed sends are retried in the next round.
            let _ = sockets
                .iter()
                .any(|socket| socket.send_to(LEADER_ANNOUNCEMENT, address).is_ok());
        }
        Ok(Next::After(ANNOUNCE_INTERVAL))
    }
}
