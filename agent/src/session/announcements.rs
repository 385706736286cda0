//! Receives UDP announcements of a new leader. Without them, an agent whose server hangs or is down could take a long
//! time to notice.

use std::net::SocketAddr;

use gantry_rpc::udp_heartbeat::LEADER_ANNOUNCEMENT;
use tokio::net::UdpSocket;

/// The listener for leader announcements.
pub(super) struct LeaderAnnouncements {
    /// `None` if the port is taken. A dead connection is then still detected within 30 seconds.
    socket: Option<UdpSocket>,
}

impl LeaderAnnouncements {
    /// Listens on the advertised address, or else on its port on all interfaces.
    pub(super) async fn listen(address: &str) -> Self {
        let Ok(address) = address.parse::<SocketAddr>() else {
            return Self { socket: None };
        };
        let anywhere = gantry_rpc::local_address::wildcard_like(address);
        let bound = UdpSocket::bind([address, anywhere].as_slice()).await;
        if let Err(error) = &bound {
            tracing::info!(%error, %address, "failed to bind the UDP port for leader announcements");
        }
        Self { socket: bound.ok() }
    }

    /// Discards pending announcements.
    pub(super) fn drain(&self) {
        let mut buffer = [0; LEADER_ANNOUNCEMENT.len()];
        while self
            .socket
            .as_ref()
            .is_some_and(|socket| socket.try_recv(&mut buffer).is_ok())
        {}
    }

    /// Waits for the next announcement.
    pub(super) async fn next(&self) {
        let Some(socket) = &self.socket else {
            return std::future::pending().await;
        };
        let mut buffer = [0; LEADER_ANNOUNCEMENT.len() + 1];
        loop {
            match socket.recv(&mut buffer).await {
                Ok(length) if buffer[..length] == *LEADER_ANNOUNCEMENT => return,
                Ok(_) => {}
                // The network may be temporarily down.
                Err(error) => {
                    tracing::debug!(%error, "failed to receive a leader announcement");
                    tokio::time::sleep(ERROR_BACKOFF).await;
                }
            }
        }
    }
}

/// Delay after a receive error, which may persist.
const ERROR_BACKOFF: std::time::Duration = std::time::Duration::from_secs(1);
