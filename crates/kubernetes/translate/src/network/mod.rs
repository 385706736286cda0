//! Services, Ingresses and NetworkPolicies, and the network settings of pods. See `docs/reference/kubernetes/networking.md`.
//!
//! A Service owns a frontend and an Ingress a route, each with the object's name. Out of scope: evaluating NetworkPolicies, which the
//! dispatcher does from their documents.

mod addresses;
mod built_in;
mod endpoints;
mod external;
mod families;
pub(crate) mod ingress;
pub(crate) mod ingress_class;
mod listed;
mod part;
mod policy;
mod service;
mod service_cidrs;
mod service_view;
#[cfg(test)]
mod tests;
mod traffic;
mod view_metadata;

use gantry_kube_objects::{Json, ResourceType};
use gantry_model::object::{Node, NodeStatus};
use gantry_model::spec::Protocol;
use gantry_state::{Change, Key, Object as Record, State};
use serde_json::{Value, json};

use crate::document::{self, entry};
use crate::pod::network::{number, protocol_of};

pub(crate) use addresses::IpAddresses;
pub(crate) use endpoints::EndpointViews;
pub use endpoints::endpoints_of;
pub use external::external_endpoint;
pub(crate) use ingress::{Ingresses, TraefikObjects, follow_class, is_traefik_type, secrets as annotated_secrets};
pub(crate) use ingress_class::{BUILT_IN as BUILT_IN_CLASS, INGRESS_CLASSES};
pub(crate) use policy::NetworkPolicies;
pub(crate) use service::Services;
pub(crate) use service_cidrs::{CIDR_FINALIZER, ServiceCidrs, remove_pools};

/// Maximum number of node addresses in a status. Every node accepts the connections.
const ADDRESSES_MAX: usize = 16;

const fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
    }
}

/// Returns the `loadBalancer` status with the addresses of the ready nodes that pass `filter`, and the revision of their last change.
fn load_balancer_status(state: &State, filter: impl Fn(&Node) -> bool) -> (Value, u64) {
    let nodes = state
        .nodes()
        .filter(|node| node.status == NodeStatus::Ready && filter(node));
    let address = |node: &Node| {
        let address: std::net::SocketAddr = node.address.parse().ok()?;
        Some(json!({"ip": address.ip().to_string()}))
    };
    let addresses: Vec<Value> = nodes.filter_map(address).take(ADDRESSES_MAX).collect();
    let version = state.nodes().map(|node| state.modified(&Key::Node(node.id))).max();
    let status = if addresses.is_empty() {
        json!({})
    } else {
        json!({"ingress": addresses})
    };
    (status, version.unwrap_or_default())
}

/// Returns whether a stored Service or Ingress has addresses that a client has written. They replace those of the nodes.
fn has_written_addresses(stored: &Value) -> bool {
    !stored.items("status.loadBalancer.ingress").is_empty()
}

/// Restores the stored `loadBalancer` status unless the write changes it, so that the addresses of the nodes are never stored.
fn keep_written_addresses(state: &State, resource: &ResourceType, old: Option<&Value>, new: &mut Value) {
    const PATH: &str = "status.loadBalancer";
    if old.is_some_and(|old| old.at(PATH) != new.at(PATH)) {
        return;
    }
    let namespace = new.text("metadata.namespace");
    let stored = document::read(state, resource.built_in_kind(), namespace, new.text("metadata.name"));
    let written = stored.filter(has_written_addresses);
    new.set(
        PATH,
        written.map_or_else(|| json!({}), |stored| stored.at(PATH).clone()),
    );
}

/// Returns whether a change can alter a [`load_balancer_status`].
fn changes_addresses(change: &Change) -> bool {
    let [before, after] = [&change.before, &change.after].map(|record| match record.as_deref() {
        Some(Record::Node(node)) => Some((&node.address, node.status, &node.labels)),
        _ => None,
    });
    before != after || change.key == Key::Cluster
}
