//! Published ports, and the ports of virtual IPs.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::net::LinkName;

/// First port of the automatic allocation range, as in Swarm.
pub const PORT_AUTO_MIN: u16 = 30_000;
/// Last port of the automatic allocation range, as in Swarm.
pub const PORT_AUTO_MAX: u16 = 32_767;

/// One published port. A range in the manifest expands to one entry per port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortSpec {
    /// The port inside the container.
    pub target: u16,
    /// The host port; allocated from the automatic range when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<u16>,
    /// If set, the first free port from `published` to this one is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_last: Option<u16>,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Whether the port is published on every node or only where a replica runs.
    pub mode: PortMode,
    /// Restricts the port to this host address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// Restricts the port to traffic that arrives on this host interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<LinkName>,
    /// Display name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// A port of a virtual IP, and the container port that it forwards to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortMapping {
    /// The name in SRV records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port that clients connect to.
    pub port: u16,
    /// The port inside the container.
    pub target: u16,
    /// If set, the container port with this name in each replica is used instead of `target`, and a replica without one gets no
    /// connections. Published ports with the mapping's name and protocol follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target_name: Option<String>,
}

/// Transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// How a port is published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortMode {
    /// On every node, balanced over all ready replicas.
    #[default]
    Ingress,
    /// Only on the replica's node, forwarded directly to the replica.
    Host,
}

impl PortSpec {
    /// Returns whether `number` is the published port or is in the published range.
    #[must_use]
    pub fn may_publish(&self, number: u16) -> bool {
        self.published
            .is_some_and(|first| (first..=self.published_last.unwrap_or(first)).contains(&number))
    }

    /// Returns whether the requested port belongs to one service cluster-wide, because it is open on all nodes or the
    /// cluster allocates its number. Services that request the same host-mode port are placed on different nodes
    /// instead.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.mode == PortMode::Ingress || self.published.is_none()
    }

    /// Returns the target of the identically published port in `others`, if that target differs. Automatically
    /// allocated ports cannot be matched and return `None`.
    #[must_use]
    pub fn changed_target_in(&self, others: &[Self]) -> Option<u16> {
        self.published?;
        let as_published = |port: &Self| {
            let at = (port.published, port.published_last, port.host_ip, port.interface);
            (at, port.protocol, port.mode)
        };
        let same = others
            .iter()
            .find(|candidate| as_published(candidate) == as_published(self))?;
        (same.target != self.target).then_some(same.target)
    }
}

impl fmt::Display for PortSpec {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.published, self.published_last) {
            (Some(first), Some(last)) => write!(formatter, "{first}-{last}")?,
            (Some(published), None) => write!(formatter, "{published}")?,
            (None, _) => formatter.write_str("auto")?,
        }
        write!(formatter, "->{}/{}", self.target, self.protocol)
    }
}

/// A port that a container declares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerPort {
    /// The name that frontends refer to; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The port number.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

static_default!(Vec<ContainerPort>);
