//! Selects the transport to the replicas of a peer node.

use gantry_model::Encryption;

/// The transport to a peer node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerTransport {
    /// Direct routing over the underlay network, without overhead.
    Direct,
    /// VXLAN encapsulation, for networks that cannot route replica addresses.
    Vxlan,
    /// VXLAN over WireGuard.
    WireGuard,
    /// No transport: encryption is required but unavailable.
    Blocked,
}

/// The properties of the path between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerPath {
    /// There is no router between the nodes.
    pub is_same_subnet: bool,
    /// The path drops packets with replica addresses but delivers VXLAN packets.
    pub drops_direct: bool,
    /// Both nodes have a WireGuard key.
    pub can_encrypt: bool,
    /// Both nodes have WireGuard in their kernel.
    pub is_in_kernel: bool,
    /// Both nodes advertise IPv4 addresses. Otherwise VXLAN gets no further than the replicas' own packets.
    pub supports_vxlan: bool,
}

impl PeerTransport {
    /// Returns the cheapest working transport that the encryption setting allows. WireGuard is the only tunnel over IPv6, so it
    /// is used there even if nothing has to be encrypted.
    #[must_use]
    pub fn choose(encryption: Encryption, path: PeerPath) -> Self {
        let needs_tunnel = path.drops_direct || !path.is_same_subnet;
        if needs_tunnel && !path.supports_vxlan && path.can_encrypt {
            return Self::WireGuard;
        }
        let wants_encryption = match encryption {
            Encryption::Auto => (path.is_in_kernel || !path.is_same_subnet) && path.can_encrypt,
            Encryption::CrossSubnet => !path.is_same_subnet && path.can_encrypt,
            Encryption::Always => true,
            Encryption::Never => false,
        };
        if wants_encryption {
            return if path.can_encrypt {
                Self::WireGuard
            } else {
                Self::Blocked
            };
        }
        if needs_tunnel && path.supports_vxlan {
            Self::Vxlan
        } else {
            Self::Direct
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_cheapest_allowed_transport() {
        use Encryption::{Always, Auto, CrossSubnet, Never};
        let path = |is_same_subnet, drops_direct, can_encrypt, supports_vxlan| PeerPath {
            is_same_subnet,
            drops_direct,
            can_encrypt,
            is_in_kernel: false,
            supports_vxlan,
        };
        let same_subnet = path(true, false, true, true);
        let lossy = path(true, true, true, true);
        let cross_subnet = path(false, false, true, true);
        let without_keys = path(false, false, false, true);
        let ipv6_only = path(false, false, false, false);
        for (case, path, expected) in [
            (
                "same subnet",
                same_subnet,
                [PeerTransport::Direct, PeerTransport::WireGuard, PeerTransport::Direct],
            ),
            (
                "direct packets are dropped",
                lossy,
                [PeerTransport::Vxlan, PeerTransport::WireGuard, PeerTransport::Vxlan],
            ),
            (
                "cross-subnet",
                cross_subnet,
                [PeerTransport::WireGuard, PeerTransport::WireGuard, PeerTransport::Vxlan],
            ),
            (
                "cross-subnet, without keys",
                without_keys,
                [PeerTransport::Vxlan, PeerTransport::Blocked, PeerTransport::Vxlan],
            ),
            (
                "same subnet, IPv6 only",
                path(true, false, true, false),
                [PeerTransport::Direct, PeerTransport::WireGuard, PeerTransport::Direct],
            ),
            (
                "cross-subnet, IPv6 only",
                path(false, false, true, false),
                [PeerTransport::WireGuard; 3],
            ),
            (
                "cross-subnet, IPv6 only, without keys",
                ipv6_only,
                [PeerTransport::Direct, PeerTransport::Blocked, PeerTransport::Direct],
            ),
        ] {
            let chosen = [CrossSubnet, Always, Never].map(|encryption| PeerTransport::choose(encryption, path));
            assert_eq!(chosen, expected, "{case}");
            assert_eq!(PeerTransport::choose(Auto, path), expected[0], "{case}, in userspace");
            let in_kernel = PeerTransport::choose(
                Auto,
                PeerPath {
                    is_in_kernel: true,
                    ..path
                },
            );
            assert_eq!(
                in_kernel,
                expected[usize::from(path.can_encrypt)],
                "{case}, in the kernel"
            );
        }
    }
}
