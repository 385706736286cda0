//! Network policies, which restrict connections to a service or over a network.
//!
//! A policy is a list of rules; a connection is allowed if any rule matches. Without a policy, any peer on a shared
//! network may connect; an empty policy denies all. Reply traffic is always allowed.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Protocol;
use crate::net::Ipv4Net;
use crate::text_serde::serde_as_text;
use crate::{Name, QualifiedName};

/// One rule of a policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyRule {
    /// Allowed peers; any peer when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<PolicyPeer>,
    /// Allowed container ports; all ports when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PolicyPorts>,
}

/// The source of a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PolicyPeer {
    /// Replicas of a service: `namespace/service`.
    Service(QualifiedName),
    /// Replicas of every service of a namespace: `namespace/*`.
    Namespace(Name),
    /// Addresses inside or outside the cluster: `192.0.2.0/24`, `192.0.2.7`.
    Net(Ipv4Net),
}

/// Ports of one protocol: `5432`, `8000-8010`, `53/udp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyPorts {
    /// First port of the range.
    pub first: u16,
    /// Last port of the range.
    pub last: u16,
    /// The protocol.
    pub protocol: Protocol,
}

/// The error for an invalid policy element.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// Invalid peer.
    #[error(
        "invalid policy peer '{text}': expected SERVICE, NAMESPACE/SERVICE, NAMESPACE/* or a CIDR such as 192.0.2.0/24"
    )]
    Peer {
        /// The input.
        text: String,
    },
    /// Invalid port or port range.
    #[error("invalid policy port '{text}': expected PORT or FIRST-LAST, with the suffix /udp for UDP")]
    Ports {
        /// The input.
        text: String,
    },
}

impl PolicyPeer {
    /// Parses a peer. An unqualified service belongs to `namespace`.
    ///
    /// # Errors
    /// Fails if the text is not a service, a namespace or an IPv4 network.
    pub fn parse(text: &str, namespace: &Name) -> Result<Self, PolicyError> {
        if let Ok(net) = text.parse() {
            return Ok(Self::Net(net));
        }
        if let Ok(address) = text.parse::<Ipv4Addr>() {
            return Ok(Self::Net(Ipv4Net::new(address, 32)));
        }
        let invalid = || PolicyError::Peer { text: text.to_string() };
        let (namespace, name) = match text.split_once('/') {
            Some((namespace, name)) => (Name::new(namespace).map_err(|_| invalid())?, name),
            None => (namespace.clone(), text),
        };
        if name == "*" {
            return Ok(Self::Namespace(namespace));
        }
        let name = Name::new(name).map_err(|_| invalid())?;
        Ok(Self::Service(QualifiedName { namespace, name }))
    }
}

impl fmt::Display for PolicyPeer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(formatter, "{name}"),
            Self::Namespace(namespace) => write!(formatter, "{namespace}/*"),
            Self::Net(net) => write!(formatter, "{net}"),
        }
    }
}

impl PolicyPorts {
    /// Returns whether the range has a port.
    #[must_use]
    pub fn contains(&self, protocol: Protocol, port: u16) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }
}

impl PolicyRule {
    /// Returns whether an egress rule allows a TCP connection to an address that belongs to no replica.
    #[must_use]
    pub fn allows_tcp(&self, address: std::net::SocketAddrV4) -> bool {
        let has_address = |peer: &PolicyPeer| matches!(peer, PolicyPeer::Net(net) if net.contains(*address.ip()));
        let has_port = |ports: &PolicyPorts| ports.contains(Protocol::Tcp, address.port());
        (self.from.is_empty() || self.from.iter().any(has_address))
            && (self.ports.is_empty() || self.ports.iter().any(has_port))
    }
}

impl fmt::Display for PolicyPorts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.first)?;
        if self.last != self.first {
            write!(formatter, "-{}", self.last)?;
        }
        write!(formatter, "/{}", self.protocol)
    }
}

impl FromStr for PolicyPorts {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let invalid = || PolicyError::Ports { text: text.to_string() };
        let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = match protocol {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            _ => return Err(invalid()),
        };
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(invalid);
        let first = port(first)?;
        let last = port(last)?;
        if first > last {
            return Err(invalid());
        }
        Ok(Self { first, last, protocol })
    }
}

impl Serialize for PolicyPeer {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PolicyPeer {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        // The serialized form always includes the namespace, so text without one is invalid here.
        let namespace = text.split_once('/').map_or("", |(namespace, _)| namespace);
        let namespace = Name::new(namespace).map_err(D::Error::custom)?;
        Self::parse(&text, &namespace).map_err(D::Error::custom)
    }
}

serde_as_text!(PolicyPorts);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_round_trip() {
        let own = Name::new("shop").expect("valid name");
        for (text, written) in [
            ("api", "shop/api"),
            ("bank/api", "bank/api"),
            ("bank/*", "bank/*"),
            ("*", "shop/*"),
            ("192.0.2.0/24", "192.0.2.0/24"),
            ("192.0.2.7", "192.0.2.7/32"),
        ] {
            let peer = PolicyPeer::parse(text, &own).expect(text);
            assert_eq!(peer.to_string(), written);
            let json = serde_json::to_string(&peer).expect("peer serializes");
            assert_eq!(serde_json::from_str::<PolicyPeer>(&json).ok(), Some(peer), "{json}");
        }
        for text in ["", "a/b/c", "/api", "bank/", "a b"] {
            assert!(PolicyPeer::parse(text, &own).is_err(), "{text}");
        }
    }

    #[test]
    fn ports_round_trip() {
        for (text, written) in [
            ("80", "80/tcp"),
            ("53/udp", "53/udp"),
            ("8000-8010", "8000-8010/tcp"),
            ("1-65535/udp", "1-65535/udp"),
        ] {
            let ports: PolicyPorts = text.parse().expect(text);
            assert_eq!(ports.to_string(), written);
            assert_eq!(written.parse(), Ok(ports));
        }
        for text in ["", "0", "65536", "9-8", "80/sctp", "http"] {
            assert!(text.parse::<PolicyPorts>().is_err(), "{text}");
        }
    }
}
