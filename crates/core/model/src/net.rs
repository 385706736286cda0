//! IPv4 networks (parsing, membership, address and subnet indexing) and network interface names.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::text_serde::serde_as_text;

pub use crate::address_range::{AddressRange, AddressRangeError, Cidr, CidrError};
pub use crate::mac_address::{MacAddress, MacAddressError};

/// The prefix of the IPv6 addresses of replicas and services, which their IPv4 address follows. It is never visible externally,
/// because outgoing traffic is masqueraded.
pub const MAPPED_IPV6_PREFIX: [u16; 6] = [0xfd67, 0x616e, 0x7472, 0x7900, 0, 0];

/// Length of the prefix of mapped addresses, in bits.
const MAPPED_PREFIX_BITS: u8 = 96;

/// Returns the mapped IPv6 address of an IPv4 address.
#[must_use]
pub fn mapped_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    let [a, b, c, d, e, f] = MAPPED_IPV6_PREFIX;
    let [high, low] = [u32::from(address) >> 16, u32::from(address) & 0xffff].map(|half| half as u16);
    Ipv6Addr::new(a, b, c, d, e, f, high, low)
}

/// Returns the IPv4 address of a mapped IPv6 address, or `None` for other addresses.
#[must_use]
pub fn unmapped_ipv4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    let segments = address.segments();
    let suffix = Ipv4Addr::from(u32::from(segments[6]) << 16 | u32::from(segments[7]));
    (mapped_ipv6(suffix) == address).then_some(suffix)
}

/// Returns the base address and prefix length of the mapped IPv6 network.
#[must_use]
pub fn mapped_ipv6_net(net: Ipv4Net) -> (Ipv6Addr, u8) {
    (mapped_ipv6(net.base()), MAPPED_PREFIX_BITS + net.prefix())
}

/// The addresses of cloud metadata services that are not link-local, from each provider's documentation.
pub const METADATA_ADDRESSES: [IpAddr; 9] = [
    // Alibaba Cloud
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    // Azure's WireServer
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    // Oracle Cloud
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)),
    // AWS, for instances and for pods
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23)),
    // Google Cloud
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    // Akamai
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)),
    // Scaleway
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)),
];

/// The networks that are not part of the Internet, from IANA's IPv4 Special-Purpose Address Registry and RFC 5771. It omits those for
/// documentation, and the link-local one, for which there is a setting of its own.
pub const PRIVATE_NETWORKS: [Ipv4Net; 7] = [
    Ipv4Net::aligned(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::aligned(Ipv4Addr::new(100, 64, 0, 0), 10),
    Ipv4Net::aligned(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::aligned(Ipv4Addr::new(192, 0, 0, 0), 24),
    Ipv4Net::aligned(Ipv4Addr::new(192, 168, 0, 0), 16),
    Ipv4Net::aligned(Ipv4Addr::new(198, 18, 0, 0), 15),
    Ipv4Net::aligned(Ipv4Addr::new(224, 0, 0, 0), 3),
];

/// A network such as `10.128.3.0/24`; the host bits are zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ipv4Net(ipnet::Ipv4Net);

const STANDALONE_BITS: u8 = 4;
/// Minimum size of the range for standalone containers; a smaller range would be of little use.
const STANDALONE_SIZE_MIN: u64 = 8;

/// The error for an invalid network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid IPv4 network '{text}': expected address/prefix with zero host bits, such as 10.128.0.0/10")]
pub struct NetError {
    text: String,
}

impl AddressRange {
    /// Returns the network and the port, if the range is IPv4.
    #[must_use]
    pub const fn ipv4(&self) -> Option<(Ipv4Net, Option<u16>)> {
        match self.network {
            ipnet::IpNet::V4(network) => Some((Ipv4Net(network), self.port)),
            ipnet::IpNet::V6(_) => None,
        }
    }
}

impl Ipv4Net {
    /// A network from its first address and its prefix length in bits (0 to 32); host bits are cleared.
    #[must_use]
    pub fn new(address: Ipv4Addr, prefix: u8) -> Self {
        Self(ipnet::Ipv4Net::new_assert(address, prefix.min(32)).trunc())
    }

    /// Returns whether the network has addresses for hosts, and none that the kernel treats specially.
    #[must_use]
    pub fn is_assignable(self) -> bool {
        let is_special = matches!(self.base().octets(), [0 | 127 | 224..=255, ..] | [169, 254, ..]);
        (8..=30).contains(&self.prefix()) && !is_special
    }

    /// A `const` constructor. The host bits must be zero and the prefix at most 32.
    #[must_use]
    pub const fn aligned(address: Ipv4Addr, prefix: u8) -> Self {
        Self(ipnet::Ipv4Net::new_assert(address, prefix))
    }

    /// The first address.
    #[must_use]
    pub fn base(self) -> Ipv4Addr {
        self.0.addr()
    }

    /// The prefix length in bits.
    #[must_use]
    pub const fn prefix(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the number of addresses.
    #[must_use]
    pub const fn size(self) -> u64 {
        1 << (32 - self.prefix())
    }

    /// Returns whether the network contains the address.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether the networks have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.base()) || other.contains(self.base())
    }

    /// Returns the fewest networks that cover this one except for `excluded`, in ascending order.
    #[must_use]
    pub fn without(self, excluded: &[Self]) -> Vec<Self> {
        let excluded: Vec<Self> = excluded.iter().copied().filter(|net| net.overlaps(self)).collect();
        if excluded.is_empty() {
            return vec![self];
        }
        if excluded.iter().any(|net| net.prefix() <= self.prefix()) {
            return Vec::new();
        }
        let halves = (0..2).filter_map(|index| self.subnet(self.prefix() + 1, index));
        halves.flat_map(|half| half.without(&excluded)).collect()
    }

    /// Returns the fewest networks that cover exactly the given ones, in ascending order.
    #[must_use]
    pub fn aggregate(networks: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let networks: Vec<ipnet::Ipv4Net> = networks.into_iter().map(|net| net.0).collect();
        ipnet::Ipv4Net::aggregate(&networks).into_iter().map(Self).collect()
    }

    /// Returns the netmask, such as 255.255.255.0.
    #[must_use]
    pub fn netmask(self) -> Ipv4Addr {
        self.0.netmask()
    }

    /// Returns the address at `index` (0 is the network address), or `None` if out of range.
    #[must_use]
    pub fn address(self, index: u64) -> Option<Ipv4Addr> {
        (index < self.size()).then(|| Ipv4Addr::from(self.base().to_bits() + index as u32))
    }

    /// Returns the last sixteenth of a node's subnet, reserved for standalone containers on cluster networks; the
    /// scheduler allocates the rest to replicas. Returns `None` if the subnet is so small that replicas need all of it.
    #[must_use]
    pub fn standalone_range(self) -> Option<Self> {
        let prefix = self.prefix() + STANDALONE_BITS;
        let part = self.subnet(prefix, (1 << STANDALONE_BITS) - 1)?;
        (part.size() >= STANDALONE_SIZE_MIN).then_some(part)
    }

    /// Returns how many addresses of a node's subnet are for replicas: all but the first, the gateway's, and those at the end, which are
    /// reserved for standalone containers and broadcast.
    #[must_use]
    pub fn replica_addresses(self) -> u64 {
        let at_end = self.standalone_range().map_or(1, Self::size);
        self.size().saturating_sub(2 + at_end)
    }

    /// Returns subnet number `index` of length `prefix`, or `None` if out of range.
    #[must_use]
    pub fn subnet(self, prefix: u8, index: u64) -> Option<Self> {
        if prefix < self.prefix() || prefix > 32 {
            return None;
        }
        let base = self.address(index.checked_mul(1 << (32 - prefix))?)?;
        Some(Self::aligned(base, prefix))
    }
}

impl fmt::Display for Ipv4Net {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

impl fmt::Debug for Ipv4Net {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

impl FromStr for Ipv4Net {
    type Err = NetError;

    fn from_str(text: &str) -> Result<Self, NetError> {
        let net = text.parse().ok().map(|net: ipnet::Ipv4Net| Self(net.trunc()));
        // Only the canonical form is accepted, which excludes host bits and leading zeros (octal to other parsers).
        net.filter(|net| net.to_string() == text)
            .ok_or_else(|| NetError { text: text.to_string() })
    }
}

serde_as_text!(Ipv4Net);

/// Longest name of a network interface in bytes (`IFNAMSIZ` without the final zero, linux/if.h).
const LINK_NAME_LENGTH_MAX: usize = 15;

/// Name of a network interface of a node, such as `eth0`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkName {
    /// Zero-padded.
    bytes: [u8; LINK_NAME_LENGTH_MAX],
}

/// The error for an invalid network interface name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid network interface name '{text}': expected 1 to {LINK_NAME_LENGTH_MAX} characters of a-z, A-Z, 0-9, \
     '_', '.' and '-', such as eth0"
)]
pub struct LinkNameError {
    text: String,
}

impl LinkName {
    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        let length = self.bytes.iter().take_while(|byte| **byte != 0).count();
        std::str::from_utf8(&self.bytes[..length]).expect("link names are ASCII")
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl fmt::Debug for LinkName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

impl FromStr for LinkName {
    type Err = LinkNameError;

    fn from_str(text: &str) -> Result<Self, LinkNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        let mut bytes = [0; LINK_NAME_LENGTH_MAX];
        match bytes.get_mut(..text.len()) {
            Some(place) if text.bytes().all(is_allowed) && !["", ".", ".."].contains(&text) => {
                place.copy_from_slice(text.as_bytes());
                Ok(Self { bytes })
            }
            Some(_) | None => Err(LinkNameError { text: text.to_string() }),
        }
    }
}

serde_as_text!(LinkName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_follow_kernel_rules() {
        for text in ["eth0", "enp0s31f6.100", "br-lan", "a12345678901234"] {
            let name: LinkName = text.parse().expect(text);
            assert_eq!(name.to_string(), text);
        }
        for text in ["", ".", "..", "a123456789012345", "eth 0", "eth0/1", "\"", "ethö"] {
            assert!(text.parse::<LinkName>().is_err(), "{text}");
        }
    }

    #[test]
    fn networks_split_into_subnets() {
        let pool: Ipv4Net = "10.128.0.0/10".parse().expect("a valid network");
        assert_eq!(
            pool.subnet(24, 1).map(|net| net.to_string()).as_deref(),
            Some("10.128.1.0/24")
        );
        assert_eq!(
            pool.subnet(24, 16_383).map(|net| net.to_string()).as_deref(),
            Some("10.191.255.0/24")
        );
        assert_eq!(pool.subnet(24, 16_384), None);
        assert_eq!(pool.address(5), Some(Ipv4Addr::new(10, 128, 0, 5)));
        assert!(pool.contains(Ipv4Addr::new(10, 191, 1, 1)) && !pool.contains(Ipv4Addr::new(10, 192, 0, 0)));
    }

    #[test]
    fn end_of_a_large_subnet_is_reserved_for_standalone_containers() {
        for (subnet, expected) in [
            ("10.128.3.0/24", Some("10.128.3.240/28")),
            ("10.128.4.0/22", Some("10.128.7.192/26")),
            ("10.128.3.128/26", None),
            ("10.128.3.8/30", None),
        ] {
            let subnet: Ipv4Net = subnet.parse().expect("a valid network");
            assert_eq!(
                subnet.standalone_range().map(|part| part.to_string()).as_deref(),
                expected,
                "{subnet}"
            );
        }
    }

    #[test]
    fn host_bits_are_rejected() {
        for text in ["10.0.0.1/24", "10.0.0.0", "10.0.0.0/33", "010.0.0.0/8", "x/8"] {
            assert!(text.parse::<Ipv4Net>().is_err(), "{text}");
        }
    }
}
