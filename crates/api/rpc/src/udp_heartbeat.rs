//! Authenticated UDP heartbeats. A heartbeat over the session costs the leader about 40 µs, mostly for TLS and HTTP/2,
//! and an idle large cluster has no other traffic.
//!
//! A datagram holds the session number (8 bytes, big-endian), the send time on the agent's clock (8 bytes), and the
//! first 16 bytes of the HMAC-SHA-256 of both, under a key exchanged in the session.
//!
//! **Invariant:** UDP heartbeats are only an optimization. The server reports whether it receives them, and while it
//! does not, heartbeats are sent over the session.

use std::net::SocketAddr;

use gantry_proto::internal;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::net::{UdpSocket, lookup_host};

use crate::local_address::wildcard_like;

/// The datagram that a new leader sends to an agent that has not connected to it. It is unauthenticated, so the agent
/// only asks its current server whether it still leads, and disconnects if there is no response.
pub const LEADER_ANNOUNCEMENT: &[u8] = b"gantry: new leader";

/// Length of a key.
pub const KEY_BYTES: usize = 32;

/// Length of a datagram.
pub const DATAGRAM_BYTES: usize = CONTENT_BYTES + TAG_BYTES;

const CONTENT_BYTES: usize = 16;
const TAG_BYTES: usize = 16;

/// Signs and verifies one session's heartbeats. Does not use AWS-LC, whose key of over 1 KiB would be read for each
/// heartbeat.
#[derive(Debug, Clone)]
pub struct HeartbeatKey(Hmac<Sha256>);

impl HeartbeatKey {
    /// Creates a key from the server's random secret.
    ///
    /// # Panics
    /// Never, since HMAC accepts keys of any length.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(Hmac::new_from_slice(secret).expect("HMAC accepts keys of any length"))
    }

    /// Returns the signed datagram for a heartbeat.
    #[must_use]
    pub fn sign(&self, number: u64, sent_ms: u64) -> [u8; DATAGRAM_BYTES] {
        let mut datagram = [0; DATAGRAM_BYTES];
        datagram[..8].copy_from_slice(&number.to_be_bytes());
        datagram[8..CONTENT_BYTES].copy_from_slice(&sent_ms.to_be_bytes());
        let tag = self.0.clone().chain_update(&datagram[..CONTENT_BYTES]).finalize();
        datagram[CONTENT_BYTES..].copy_from_slice(&tag.into_bytes()[..TAG_BYTES]);
        datagram
    }

    /// Returns a datagram's send time on the agent's clock, or `None` if the signature is invalid.
    #[must_use]
    pub fn verify(&self, datagram: &[u8]) -> Option<u64> {
        let (content, tag) = datagram
            .split_at_checked(CONTENT_BYTES)
            .filter(|(_, tag)| tag.len() == TAG_BYTES)?;
        self.0.clone().chain_update(content).verify_truncated_left(tag).ok()?;
        Some(u64::from_be_bytes(content[8..].try_into().ok()?))
    }
}

/// Returns the unverified session number of a datagram.
#[must_use]
pub fn session_number(datagram: &[u8]) -> Option<u64> {
    let number = datagram.get(..8).filter(|_| datagram.len() == DATAGRAM_BYTES)?;
    Some(u64::from_be_bytes(number.try_into().ok()?))
}

/// The agent's UDP heartbeat sender.
#[derive(Debug)]
pub struct UdpHeartbeat {
    socket: UdpSocket,
    key: HeartbeatKey,
    number: u64,
    is_received: bool,
}

impl UdpHeartbeat {
    /// Opens a sender for the session with the server at `address`. Returns `None` if the server made no offer or the
    /// address does not resolve.
    pub async fn open(address: &str, offer: Option<&internal::UdpHeartbeatOffer>) -> Option<Self> {
        let offer = offer?;
        let server = lookup_host(address).await.ok()?.next()?;
        let own = wildcard_like(SocketAddr::new(server.ip(), 0));
        let socket = UdpSocket::bind(own).await.ok()?;
        socket.connect(server).await.ok()?;
        Some(Self {
            socket,
            key: HeartbeatKey::new(&offer.key),
            number: offer.number,
            is_received: false,
        })
    }

    /// Sends a heartbeat without blocking. Returns whether the server is receiving them; if not, the caller must also
    /// send it over the session.
    pub fn send(&self, sent_ms: u64) -> bool {
        // The server detects datagrams lost in transit, but a failure to send must be handled here.
        self.socket.try_send(&self.key.sign(self.number, sent_ms)).is_ok() && self.is_received
    }

    /// Records whether the server reports that it receives the heartbeats.
    pub fn set_received(&mut self, is_received: bool) {
        self.is_received = is_received;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_datagrams_signed_with_the_same_key_verify() {
        let key = HeartbeatKey::new(&[7; KEY_BYTES]);
        let datagram = key.sign(3, 1_000);
        // Computed with Python's `hmac`.
        assert_eq!(
            datagram[CONTENT_BYTES..],
            0x9eec95ac_e83383fc_bc6a6267_684e0161_u128.to_be_bytes()
        );
        assert_eq!(
            (session_number(&datagram), key.verify(&datagram)),
            (Some(3), Some(1_000))
        );
        assert_eq!(HeartbeatKey::new(&[8; KEY_BYTES]).verify(&datagram), None);
        for index in 0..DATAGRAM_BYTES {
            let mut changed = datagram;
            changed[index] ^= 1;
            assert_eq!(key.verify(&changed), None, "byte {index}");
        }
        for length in 0..DATAGRAM_BYTES {
            assert_eq!(session_number(&datagram[..length]), None);
            assert_eq!(key.verify(&datagram[..length]), None);
        }
        assert_eq!(session_number(&[0; DATAGRAM_BYTES + 1]), None);
    }
}
