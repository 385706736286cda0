//! The settings of a stored frontend that decide which connections a node accepts, and which endpoints it chooses from.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::DurationMs;
use crate::boxed_or_default::static_default;
use crate::net::Ipv4Net;

/// How nodes treat the connections to a frontend, as kube-proxy does for a Service. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrafficPolicy {
    /// If set, a node sends a client to the same endpoint until the client has opened no connection for this long.
    pub affinity_timeout: Option<DurationMs>,
    /// Whether the virtual IPs lead only to endpoints on the client's node.
    pub is_internal_local: bool,
    /// Whether published ports lead to endpoints on the node that a connection enters, if it has any.
    pub is_external_local: bool,
    /// The TCP port at which every node reports over HTTP whether it has an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check_port: Option<u16>,
    /// Addresses that are routed to the nodes. The ports of the frontend that are published answer there too.
    pub external_addresses: BTreeSet<Ipv4Addr>,
    /// Whether the frontend gets an address of the floating pool as soon as one is free. All ports of its virtual IPs answer there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub wants_floating_address: bool,
    /// The floating address to get, instead of one that the server chooses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested_floating_address: Option<Ipv4Addr>,
    /// The published ports that accept only `allowed_clients`.
    pub restricted_ports: BTreeSet<u16>,
    /// The clients of those ports.
    pub allowed_clients: Vec<Ipv4Net>,
    /// Whether another program forwards the connections, so that nodes only resolve the name.
    pub has_other_proxy: bool,
    /// Whether the name on the pod network also resolves to IPv6 addresses, in a dual-stack cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resolves_to_ipv6: bool,
}

static_default!(TrafficPolicy);
