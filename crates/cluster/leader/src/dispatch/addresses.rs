//! The parts of a frontend's assignment that follow the nodes: the endpoints of a gateway, and the candidates for a floating address.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::id_map::mix;
use gantry_model::object::{Availability, Node, NodeCondition, NodeStatus, Slot};
use gantry_model::{NodeId, ReplicaId, ServiceId};
use gantry_state::{Change, Frontend, Key, Object, State};
use sha2::{Digest, Sha256};

/// Maximum number of ingress nodes through which the other nodes reach a gateway. An ingress node uses itself.
const GATEWAY_ENDPOINTS_MAX: usize = 16;

/// Number of candidates for a floating address. It survives the loss of two of them without a leader.
const CANDIDATES_MAX: usize = 3;

/// The label that keeps floating addresses off a node, as in Kubernetes.
const LABEL_EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Adds those parts to the assignment of a frontend.
pub(super) fn complete(state: &State, frontend: Frontend<'_>, assignment: &mut FrontendAssignment) {
    if frontend.is_gateway {
        assignment.node_access.is_gateway = true;
        assignment.endpoints = gateway_endpoints(state);
    }
    if let Some(address) = frontend.floating_address {
        assignment.floating = Some(Arc::new(FloatingAddress {
            address,
            candidates: candidates(state, address, assignment),
            key: heartbeat_key(state),
        }));
    }
}

fn gateway_endpoints(state: &State) -> Vec<Endpoint> {
    let is_in_service = |node: &&Node| node.availability != Availability::Drain && !node.is_shutting_down();
    let has_other = state.gateway_nodes().any(|node| is_in_service(&node));
    let nodes = state.gateway_nodes().filter(|node| !has_other || is_in_service(node));
    let endpoint = |node: &Node| {
        Some(Endpoint {
            replica: ReplicaId(node.id.0),
            node: node.id,
            address: node.subnet.address(1)?,
            slot: Slot::Index(0),
            earlier_ports: None,
        })
    };
    let mut endpoints: Vec<Endpoint> = nodes.filter_map(endpoint).take(GATEWAY_ENDPOINTS_MAX).collect();
    endpoints.sort_unstable();
    endpoints
}

/// Returns the best nodes on the address's network. The holder stays among them unless another node is better, which then takes over.
fn candidates(state: &State, address: Ipv4Addr, assignment: &FrontendAssignment) -> Vec<NodeId> {
    let serving: BTreeSet<NodeId> = match assignment.node_access.is_gateway {
        true => state.gateway_nodes().map(|node| node.id).collect(),
        false => assignment.endpoints.iter().map(|endpoint| endpoint.node).collect(),
    };
    let rank = |node: &Node| {
        let networks = node
            .facts
            .routed_networks
            .iter()
            .filter(|network| network.contains(address));
        let network = networks.max_by_key(|network| network.prefix())?;
        let is_remote = !serving.contains(&node.id);
        let drawbacks = [
            node.status != NodeStatus::Ready,
            node.is_shutting_down(),
            node.facts.conditions.contains(&NodeCondition::NetworkUnavailable),
            is_remote && assignment.node_access.is_gateway,
            // Such an address leaves a drained node only with its replicas, because another node would hide the clients' addresses.
            is_remote && assignment.traffic.is_external_local,
            node.availability == Availability::Drain,
            node.availability == Availability::Pause,
        ];
        let is_holder = node.facts.floating_addresses.contains(&address);
        // Another node may only have a route to the network.
        let is_on_link = node
            .address
            .parse::<SocketAddrV4>()
            .is_ok_and(|own| network.contains(*own.ip()));
        let spread = mix(node.id.0 ^ u64::from(address.to_bits()));
        Some((drawbacks, !is_holder, !is_on_link, spread, node.id))
    };
    let nodes = state.nodes().filter(|node| !node.labels.contains_key(LABEL_EXCLUDED));
    let mut ranked: Vec<_> = nodes.filter_map(rank).collect();
    ranked.sort_unstable();
    let best = ranked.first().map(|(drawbacks, ..)| *drawbacks);
    ranked.retain(|(drawbacks, is_backup, ..)| *is_backup || Some(*drawbacks) == best);
    ranked.into_iter().map(|(.., id)| id).take(CANDIDATES_MAX).collect()
}

/// Derives the key from that of the cluster's CA, so that it needs no storage and changes with a rotation.
fn heartbeat_key(state: &State) -> String {
    let secret = state.cluster().map_or("", |cluster| &cluster.root.key_pem);
    let digest = Sha256::new()
        .chain_update("floating address heartbeats")
        .chain_update(secret);
    format!("{:x}", base16ct::HexDisplay(&digest.finalize()))
}

/// Returns the frontends whose parts a change may alter.
pub(super) fn affected(state: &State, change: &Change) -> Vec<ServiceId> {
    let [before, after] = [&change.before, &change.after].map(|object| match object.as_deref() {
        Some(Object::Node(node)) => Some((
            (node.status, node.availability, node.subnet, &node.address, &node.labels),
            (
                &node.facts.ingress,
                &node.facts.routed_networks,
                &node.facts.floating_addresses,
            ),
            node.facts.conditions.contains(&NodeCondition::NetworkUnavailable),
            node.is_shutting_down(),
        )),
        _ => None,
    });
    if before == after && change.key != Key::Cluster {
        return Vec::new();
    }
    let floating = state.floating_addresses().map(|(_, owner)| owner.id);
    floating.chain(state.gateways().map(|gateway| gateway.id)).collect()
}
