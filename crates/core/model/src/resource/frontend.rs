//! Frontends and routes: how clients reach replicas.
//!
//! The frontend and route of a service follow its revisions, so they are stored in its record and only served as resources.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{CertificateStatus, ServiceNetwork, TrafficPolicy};
use crate::cluster_network::POD_NETWORK;
use crate::spec::{
    Balance, EndpointMode, IngressRule, Maintenance, NetworkAttachment, PortMapping, PortMode, PortSpec,
};
use crate::{BoxedOrDefault, Name, ReplicaId, SmallMap};

/// A name, virtual IPs and published ports for the ready replicas that a selector matches, and for the endpoints that a client lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendSpec {
    /// The labels that a replica of the same namespace must have. On the pod network it may be empty, and then selects nothing.
    pub selector: BTreeMap<String, String>,
    /// Endpoints in addition to the selected ones. Only a frontend on the pod network can have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<ListedEndpoint>,
    /// The networks on which the name resolves. A replica must be attached to one of them.
    pub networks: Vec<FrontendNetwork>,
    /// How the name resolves.
    #[serde(default)]
    pub endpoint_mode: EndpointMode,
    /// How connections are balanced across replicas.
    #[serde(default, skip_serializing_if = "Balance::is_default")]
    pub balance: Balance,
    /// Which connections the nodes accept, and which endpoints they choose from.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub traffic: BoxedOrDefault<TrafficPolicy>,
    /// The ports of the virtual IPs, to which routes refer too. If there are none, every port is forwarded unchanged.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortMapping>,
    /// The ports to publish on every node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<PortSpec>,
    /// Whether replicas are endpoints from their placement until they have exited, ready or not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub includes_unready: bool,
    /// If set, the name on the pod network is an alias (CNAME) of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_name: Option<String>,
    /// Set by the server.
    #[serde(default)]
    pub status: FrontendStatus,
}

/// An endpoint that a client has written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedEndpoint {
    /// The address of a replica, or one outside the cluster.
    pub address: Ipv4Addr,
    /// Its port for each port of the frontend that it serves, by the name of that port, which may be empty.
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
    /// Its DNS label below the name of the frontend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Set by the server if the address is in the subnet of a node: the replica that had it, or id 0 if none did. The endpoint ends
    /// with that replica, so it never leads to the next one that gets the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaId>,
}

impl ListedEndpoint {
    /// Returns its port for a port of the frontend.
    #[must_use]
    pub fn port(&self, mapping: &PortMapping) -> Option<u16> {
        self.ports.get(mapping.name.as_deref().unwrap_or_default()).copied()
    }
}

/// A network of a frontend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendNetwork {
    /// The network's name in the cluster, such as `shop_default`.
    pub name: String,
    /// Further DNS names of the frontend on this network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The virtual IP, instead of one that the server chooses. It must be in the service pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
}

/// What is allocated to a frontend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FrontendStatus {
    /// Virtual IPs and DNS names by network.
    #[serde(default)]
    pub networks: SmallMap<String, ServiceNetwork>,
    /// The published ports, with automatically allocated numbers filled in, followed by those of the floating address.
    #[serde(default)]
    pub published: Vec<PortSpec>,
    /// Those that a user with host access has published. They also answer on the nodes' loopback addresses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub loopback_ports: BTreeSet<u16>,
    /// Its address of the floating pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<Ipv4Addr>,
}

/// Rules that the ingress applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    /// The listeners that serve the rules. If there are none, the nodes' default HTTP and HTTPS listeners do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<Attachment>,
    /// The rules. Their backends name frontends, and their secrets resolve to the newest version.
    pub rules: Vec<IngressRule>,
    /// If set, the route has neither rules nor attachments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// The status of ACME orders for the hosts. Set by the server.
    #[serde(default)]
    pub certificates: CertificateStatus,
}

/// A listener that a route is attached to. The route is served there while the listener exists.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    /// The gateway's namespace. Only a [derived](super::Resource::is_derived) route can name another than its own.
    pub namespace: Name,
    /// The gateway's name.
    pub gateway: Name,
    /// The listener's name.
    pub listener: String,
}

impl fmt::Display for Attachment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}:{}", self.namespace, self.gateway, self.listener)
    }
}

impl FrontendSpec {
    /// Returns whether the frontend has a name on the pod network.
    #[must_use]
    pub fn is_on_pod_network(&self) -> bool {
        self.networks.iter().any(|network| network.name == POD_NETWORK)
    }
}

impl FrontendNetwork {
    /// Returns the equivalent attachment of a service.
    #[must_use]
    pub fn attachment(&self) -> NetworkAttachment {
        NetworkAttachment {
            network: self.name.clone(),
            aliases: self.aliases.clone(),
            ipv4_address: self.address,
            ..NetworkAttachment::default()
        }
    }
}

impl PortMapping {
    /// Returns the port that every node publishes for this mapping under `number`.
    #[must_use]
    pub fn published(&self, number: u16) -> PortSpec {
        PortSpec {
            target: self.target,
            published: Some(number),
            published_last: None,
            protocol: self.protocol,
            mode: PortMode::Ingress,
            host_ip: None,
            interface: None,
            name: self.name.clone(),
        }
    }
}
