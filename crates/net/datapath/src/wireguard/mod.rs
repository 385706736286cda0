//! WireGuard links. Uses the kernel implementation, or if that is missing, a TUN link served by a userspace *tunnel
//! daemon*. Both use the same protocol, so peers cannot distinguish them.
//!
//! All functions here block and operate in the calling thread's network namespace.

mod daemon;
mod kernel;
mod key_file;
mod sessions;
mod userspace;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use gantry_model::TunnelKey;
use gantry_model::net::Ipv4Net;
use serde::{Deserialize, Serialize};

pub use daemon::run_tunnel_daemon;
pub(crate) use key_file::KeyFile;
pub(crate) use userspace::UserspaceLink;

/// Keepalives show that an unused link works. The interval is shorter than any firewall's state timeout (`man wg`).
const KEEPALIVE_SECONDS: u16 = 25;

/// A WireGuard peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The peer's public key.
    pub(crate) key: TunnelKey,
    /// The peer's UDP endpoint.
    pub(crate) endpoint: SocketAddr,
    /// The peer's allowed IPs.
    pub(crate) subnet: Ipv4Net,
}

/// A kernel or userspace WireGuard device.
pub(crate) enum Device {
    Kernel { link: String, port: u16 },
    Userspace(UserspaceLink),
}

impl Device {
    /// Gives the device the private key from `file` unless it has one. Returns the public key.
    pub(crate) fn ensure_key(&self, file: &KeyFile) -> io::Result<TunnelKey> {
        match self {
            Self::Kernel { link, port } => kernel::ensure_key(link, file.load(), *port),
            Self::Userspace(carried) => carried.ensure_key(file.load()),
        }
    }

    /// Generates a new private key, stores it in `file` and removes all peers. Returns the public key.
    pub(crate) fn rotate_key(&self, file: &KeyFile) -> io::Result<TunnelKey> {
        match self {
            Self::Kernel { link, .. } => kernel::rotate_key(link, file.replace()),
            Self::Userspace(carried) => carried.rotate_key(file.replace()),
        }
    }

    /// Replaces the peer list. Remaining peers keep their sessions.
    pub(crate) fn set_peers(&self, peers: &BTreeSet<Peer>) -> io::Result<()> {
        match self {
            Self::Kernel { link, .. } => kernel::set_peers(link, peers),
            Self::Userspace(carried) => carried.set_peers(peers),
        }
    }

    /// Returns the keys of the peers that have completed a handshake since they were added.
    pub(crate) fn handshaken_peers(&self) -> io::Result<BTreeSet<TunnelKey>> {
        match self {
            Self::Kernel { link, .. } => kernel::handshaken_peers(link),
            Self::Userspace(carried) => carried.handshaken_peers(),
        }
    }
}
