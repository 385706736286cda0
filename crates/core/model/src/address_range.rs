//! Ranges of IPv4 and IPv6 addresses, as an admin or an ingress rule allows them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;

use crate::text_serde::serde_as_text;

/// One port of an address (`10.0.0.5:5000`), all of its ports (`10.0.0.5`), or all ports of a network (`10.0.0.0/24`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddressRange {
    pub(crate) network: IpNet,
    /// Set only if the network has one address.
    pub(crate) port: Option<u16>,
}

/// The error for an invalid range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid address '{text}': expected IP, IP:PORT or a CIDR with zero host bits, such as 10.0.0.5:5000 or 10.0.0.0/24"
)]
pub struct AddressRangeError {
    text: String,
}

impl AddressRange {
    /// Returns whether the range contains the address, which must not be IPv4-mapped.
    #[must_use]
    pub fn contains(&self, address: SocketAddr) -> bool {
        self.network.contains(&address.ip()) && self.port.is_none_or(|port| port == address.port())
    }
}

impl From<IpAddr> for AddressRange {
    fn from(address: IpAddr) -> Self {
        Self {
            network: address.to_canonical().into(),
            port: None,
        }
    }
}

impl FromStr for AddressRange {
    type Err = AddressRangeError;

    fn from_str(text: &str) -> Result<Self, AddressRangeError> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(address.into());
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(Self {
                port: Some(address.port()),
                ..Self::from(address.ip())
            });
        }
        match text.parse::<IpNet>() {
            Ok(network) if network == network.trunc() => Ok(Self { network, port: None }),
            Ok(_) | Err(_) => Err(AddressRangeError { text: text.to_string() }),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.network.addr();
        match self.port {
            Some(port) => write!(formatter, "{}", SocketAddr::new(address, port)),
            None if self.network == IpNet::from(address) => write!(formatter, "{address}"),
            None => write!(formatter, "{}", self.network),
        }
    }
}

/// An IPv4 or IPv6 network, such as `192.0.2.0/24`, or one address. Host bits are cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cidr(IpNet);

/// The error for an invalid network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid network '{text}': expected an IP address or a CIDR, such as 192.0.2.0/24")]
pub struct CidrError {
    text: String,
}

impl Cidr {
    /// Returns whether the network contains all of another.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.0.contains(&other.0)
    }

    /// Returns whether the network contains the address. An IPv4-mapped address counts as IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let single = text
            .parse::<IpAddr>()
            .map(|address| IpNet::from(address.to_canonical()));
        let network = single.ok().or_else(|| text.parse().ok());
        network
            .map(|network| Self(network.trunc()))
            .ok_or_else(|| CidrError { text: text.to_string() })
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

serde_as_text!(AddressRange, Cidr);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_contains_only_its_addresses_and_ports() {
        for (text, inside, outside) in [
            ("10.0.0.5:5000", "10.0.0.5:5000", "10.0.0.5:5001"),
            ("10.0.0.5", "10.0.0.5:1", "10.0.0.6:1"),
            ("10.0.0.0/24", "10.0.0.9:80", "10.0.1.9:80"),
            ("[::1]:80", "[::1]:80", "127.0.0.1:80"),
        ] {
            let range: AddressRange = text.parse().unwrap();
            assert_eq!(range.to_string(), text);
            assert!(range.contains(inside.parse().unwrap()), "{text}");
            assert!(!range.contains(outside.parse().unwrap()), "{text}");
        }
        for text in ["", "localhost:5000", "10.0.0.5/24", "10.0.0.0/24:80"] {
            assert!(text.parse::<AddressRange>().is_err(), "{text}");
        }
    }
}
