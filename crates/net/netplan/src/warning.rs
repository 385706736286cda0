//! What a node reports about the parts of its assignments that it cannot apply.

use std::net::IpAddr;

use gantry_model::net::Ipv4Net;
use gantry_model::spec::PortSpec;
use gantry_model::{Name, NodeId};

/// Requested configuration that this node cannot apply. The rest of the plan is still valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Warning {
    /// Two services publish the same port.
    #[error(
        "published port {port} of service {namespace}/{service} is already taken by service {owner}: publish another port"
    )]
    PortTaken {
        /// The port.
        port: PortSpec,
        /// Namespace of the rejected service.
        namespace: Name,
        /// The rejected service.
        service: Name,
        /// The service that owns the port, as `namespace/name`.
        owner: String,
    },
    /// A service without IPv6 binds a port to an IPv6 address.
    #[error(
        "published port {port} of service {namespace}/{service} is bound to host address {address}, but the service \
         has no IPv6: attach it to a network with `enable_ipv6: true`"
    )]
    HostAddress {
        /// The port.
        port: PortSpec,
        /// Namespace of the service.
        namespace: Name,
        /// The service.
        service: Name,
        /// The address.
        address: IpAddr,
    },
    /// Two nodes have the same subnet.
    #[error("node {node} has the same subnet {subnet} as another node: its replicas are unreachable from this node")]
    SubnetTaken {
        /// The node that gets no route.
        node: NodeId,
        /// The subnet.
        subnet: Ipv4Net,
    },
}
