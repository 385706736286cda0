//! The keys of sets and maps.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use gantry_model::net::LinkName;
use gantry_model::spec::Protocol;

/// Key of a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A destination address.
    Address(Ipv4Addr),
    /// A native IPv6 destination address, not mapped from IPv4.
    Ipv6(Ipv6Addr),
    /// A destination port.
    Port(Protocol, u16),
    /// A destination address and port.
    AddressPort(IpAddr, Protocol, u16),
    /// An input interface and destination port.
    LinkPort(LinkName, Protocol, u16),
    /// A source and a destination address.
    Pair(Ipv4Addr, Ipv4Addr),
    /// An element of a [map of addresses](crate::SetKind::Addresses), with its value.
    Mapping(Ipv4Addr, IpAddr),
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(formatter, "{address}"),
            Self::Ipv6(address) => write!(formatter, "{address}"),
            Self::Port(protocol, port) => write!(formatter, "{protocol} . {port}"),
            Self::AddressPort(address, protocol, port) => {
                write!(formatter, "{address} . {protocol} . {port}")
            }
            Self::LinkPort(link, protocol, port) => {
                write!(formatter, "\"{link}\" . {protocol} . {port}")
            }
            Self::Pair(source, destination) => write!(formatter, "{source} . {destination}"),
            Self::Mapping(from, to) => write!(formatter, "{from} : {to}"),
        }
    }
}
