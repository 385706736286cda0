//! Cluster networks. Only user-defined ones are stored; a network that services declare exists as long as they do.

use serde::{Deserialize, Serialize};

use crate::net::Ipv4Net;

/// A cluster network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterNetwork {
    /// Whether the network has no external connectivity; immutable.
    #[serde(default)]
    pub internal: bool,
    /// The subnet from which standalone containers may request static addresses; immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Ipv4Net>,
    /// Derived from the network's members whenever it is read; never stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<NetworkStatus>,
}

/// The members of a network, and the settings that follow from them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkStatus {
    /// Whether the network was created as a resource, as opposed to declared by services.
    pub user_defined: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// Whether the network is dual-stack.
    pub ipv6: bool,
    /// Attached services, as `NAMESPACE/NAME`.
    pub services: Vec<String>,
    /// Attached standalone containers, as `NODE/NAME`.
    pub containers: Vec<String>,
}
