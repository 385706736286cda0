//! Computes individual assignments from the state, and which assignments a change may affect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gantry_model::assignment::{
    Assignment, AssignmentKey, Endpoint, NodeAssignment, PeerAssignment, ReplicaAssignment, ServiceAssignment,
};
use gantry_model::object::{LABEL_INGRESS, Node, Replica, Rollout, Service};
use gantry_model::spec::{PortMode, PortSpec, ServiceSpec};
use gantry_model::{Name, NodeId, ReplicaId};
use gantry_state::{Change, Key, Object, State};

use super::ingress;
use super::members::Networks;
use super::sent::HashedAssignment;
use super::shared::SharedAssignments;

/// Returns the assignment for `key` that `node`, a member of `networks`, should have, if any.
pub fn assignment(
    state: &State,
    shared: &mut SharedAssignments,
    node: NodeId,
    networks: &Networks,
    key: &AssignmentKey,
) -> Option<HashedAssignment> {
    match key {
        AssignmentKey::Node => {
            node_assignment(state, node).map(|assignment| HashedAssignment::new(Assignment::Node(assignment)))
        }
        AssignmentKey::Replica(id) => replica_assignment(state, node, *id)
            .map(|assignment| HashedAssignment::new(Assignment::Replica(assignment))),
        AssignmentKey::Service(id) => shared
            .is_routed_from(networks, *id)
            .then(|| shared.assignment(state, key))?,
        AssignmentKey::Peer(id) => (*id != node).then(|| shared.assignment(state, key))?,
        AssignmentKey::Data(id) => {
            let used = replicas_on(state, node)
                .any(|replica| spec_of(state, replica).is_some_and(|spec| spec.mounted_data().any(|used| used == *id)));
            let is_served = || ingress::runs_on(state, node) && ingress::uses(state, shared.everywhere(), *id);
            (used || is_served()).then(|| shared.assignment(state, key))?
        }
    }
}

/// Returns an assignment that is identical for all nodes that have it.
pub fn common_assignment(state: &State, key: &AssignmentKey) -> Option<Assignment> {
    match key {
        AssignmentKey::Service(id) => state
            .service(*id)
            .map(|service| Assignment::Service(Arc::new(service_assignment(state, service)))),
        AssignmentKey::Peer(id) => state.node(*id).and_then(peer_assignment).map(Assignment::Peer),
        AssignmentKey::Data(id) => state.data(*id).cloned().map(Assignment::Data),
        AssignmentKey::Node | AssignmentKey::Replica(_) => None,
    }
}

/// Returns the keys of all assignments that `node` may have, except peers.
pub fn all_keys(
    state: &State,
    shared: &SharedAssignments,
    node: NodeId,
    networks: &Networks,
) -> BTreeSet<AssignmentKey> {
    let mut keys = BTreeSet::from([AssignmentKey::Node]);
    keys.extend(shared.everywhere().map(AssignmentKey::Service));
    keys.extend(ingress_keys(state, shared));
    keys.extend(
        networks
            .keys()
            .flat_map(|network| shared.members.on(*network))
            .map(AssignmentKey::Service),
    );
    for replica in replicas_on(state, node) {
        keys.insert(AssignmentKey::Replica(replica.id));
        keys.extend(data_keys(state, replica));
    }
    keys
}

/// Returns the keys of all certificates and private keys of the ingress.
pub fn ingress_keys(state: &State, shared: &SharedAssignments) -> Vec<AssignmentKey> {
    let services = shared.everywhere().filter_map(|id| state.service(id));
    services.flat_map(ingress::secrets).map(AssignmentKey::Data).collect()
}

/// Whether `change` may alter the node's network membership.
pub fn may_alter_networks(node: NodeId, change: &Change) -> bool {
    let objects = [&change.before, &change.after];
    objects.into_iter().flatten().any(|object| match object.as_ref() {
        Object::Service(_) => true,
        Object::Replica(replica) => replica.node == Some(node),
        // Through the standalone containers attached on the node.
        Object::Node(changed) => changed.id == node,
        Object::Cluster(_)
        | Object::Revision(_)
        | Object::Data(_)
        | Object::Volume(_)
        | Object::Image(_)
        | Object::Tag(_)
        | Object::Status(_)
        | Object::Identity(_)
        | Object::Resource(_)
        | Object::Token(_)
        | Object::Registry(_) => false,
    })
}

/// Adds the keys of the assignments that `change` may alter for `node`, assuming unchanged network membership.
pub fn affected(state: &State, node: NodeId, change: &Change, keys: &mut BTreeSet<AssignmentKey>) {
    if matches!(change.key, Key::Replica(_)) && !changes_set(change) {
        return;
    }
    for object in [&change.before, &change.after].into_iter().flatten() {
        match object.as_ref() {
            Object::Cluster(_) => {
                keys.insert(AssignmentKey::Node);
            }
            Object::Node(changed) => {
                if changed.id == node {
                    keys.insert(AssignmentKey::Node);
                } else if changes_peer(change) {
                    keys.insert(AssignmentKey::Peer(changed.id));
                }
                if changes_status(change) {
                    keys.extend(
                        state
                            .replicas_on(changed.id)
                            .map(|replica| AssignmentKey::Service(replica.service)),
                    );
                }
            }
            Object::Service(service) => {
                keys.insert(AssignmentKey::Service(service.id));
                let own = replicas_on(state, node).filter(|replica| replica.service == service.id);
                keys.extend(own.map(|replica| AssignmentKey::Replica(replica.id)));
                keys.extend(ingress::secrets(service).map(AssignmentKey::Data));
            }
            Object::Replica(replica) => {
                keys.insert(AssignmentKey::Service(replica.service));
                if replica.node == Some(node) {
                    keys.insert(AssignmentKey::Replica(replica.id));
                    keys.extend(data_keys(state, replica));
                }
            }
            Object::Volume(_) => {}
            Object::Data(data) => {
                keys.insert(AssignmentKey::Data(data.id));
            }
            Object::Revision(_)
            | Object::Image(_)
            | Object::Tag(_)
            | Object::Status(_)
            | Object::Identity(_)
            | Object::Resource(_)
            | Object::Token(_)
            | Object::Registry(_) => {}
        }
    }
}

/// Whether the change adds or removes a node or alters its status.
pub fn changes_status(change: &Change) -> bool {
    let status = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Node(node)) => Some(node.status),
        _ => None,
    };
    status(&change.before) != status(&change.after)
}

/// Whether a node's change is visible to its peers.
pub fn changes_peer(change: &Change) -> bool {
    let peer = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Node(node)) => peer_assignment(node),
        _ => None,
    };
    peer(&change.before) != peer(&change.after)
}

/// Whether a replica's change affects any assignment. Most status reports do not.
pub fn changes_set(change: &Change) -> bool {
    let replica = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Replica(replica)) => Some((
            replica.node,
            replica.desired,
            replica.is_endpoint(),
            replica.observed.phase.is_terminal(),
        )),
        _ => None,
    };
    replica(&change.before) != replica(&change.after)
}

/// Returns the keys of the configs and secrets that a replica uses.
pub fn data_keys(state: &State, replica: &Replica) -> Vec<AssignmentKey> {
    let Some(spec) = spec_of(state, replica) else {
        return Vec::new();
    };
    spec.mounted_data().map(AssignmentKey::Data).collect()
}

fn spec_of<'a>(state: &'a State, replica: &Replica) -> Option<&'a ServiceSpec> {
    state
        .revision_of(replica.service, replica.revision)
        .map(|revision| revision.spec.as_ref())
}

/// Returns all replicas assigned to the node, including terminated ones, which still have files and logs there.
fn replicas_on(state: &State, node: NodeId) -> impl Iterator<Item = &Replica> {
    state.replicas_on(node)
}

fn node_assignment(state: &State, id: NodeId) -> Option<NodeAssignment> {
    let (node, cluster) = (state.node(id)?, state.cluster()?);
    // Rejected networks are listed too: the agent waits for the name, and then finds no service that it may attach to.
    let requested = node.facts.attached.iter().map(|one| &one.network);
    let attached: BTreeSet<String> = requested.chain(&node.facts.refused_networks).cloned().collect();
    let user_defined = || {
        let user_defined = attached.iter().filter_map(|name| Some((name, state.network(name)?)));
        user_defined.filter_map(|(name, user_defined)| Some((name.parse::<Name>().ok()?, user_defined.internal)))
    };
    let mut labels = node.labels.clone();
    if !ingress::runs_on(state, id) {
        labels.insert(LABEL_INGRESS.to_string(), false.to_string());
    }
    Some(NodeAssignment {
        id,
        name: node.name.clone(),
        subnet: node.subnet,
        replica_pool: cluster.config.replica_pool,
        service_pool: cluster.config.service_pool,
        encryption: cluster.config.encryption,
        key_epoch: cluster.tunnels.epoch,
        labels,
        internal: user_defined()
            .filter(|(_, internal)| *internal)
            .map(|(name, _)| name)
            .collect(),
        user_defined: user_defined().map(|(name, _)| name).collect(),
        attached,
    })
}

fn replica_assignment(state: &State, node: NodeId, id: ReplicaId) -> Option<ReplicaAssignment> {
    let replica = state.replica(id).filter(|replica| replica.node == Some(node))?;
    let revision = state.revision_of(replica.service, replica.revision)?;
    Some(ReplicaAssignment {
        id,
        service: replica.service,
        namespace: replica.namespace.clone(),
        service_name: replica.service_name.clone(),
        slot: replica.slot,
        revision: replica.revision,
        address: replica.address?,
        desired: replica.desired,
        spec: revision.spec.clone(),
    })
}

fn service_assignment(state: &State, service: &Service) -> ServiceAssignment {
    let replicas: Vec<&Replica> = state.replicas_of(service.id).collect();
    // Allocate exactly: this is retained until the service changes, for all nodes that route to it.
    let mut endpoints = Vec::with_capacity(replicas.iter().filter(|one| one.is_endpoint()).count());
    endpoints.extend(replicas.iter().filter_map(|replica| endpoint(state, service, replica)));
    let members = members(state, service, &replicas);
    let mut networks = service.networks.clone();
    if service.rollout.as_deref().is_some_and(Rollout::is_open) {
        // On a network that the service has left, remove its names before its VIP, which clients may have cached.
        let is_attached = |name: &String| service.spec.networks.values().any(|one| one.network == *name);
        let left = networks
            .iter_mut()
            .filter(|(name, _)| !is_attached(name) && !members.contains_key(*name));
        left.for_each(|(_, network)| network.names.clear());
    }
    ServiceAssignment {
        id: service.id,
        namespace: service.namespace.clone(),
        name: service.name.clone(),
        endpoint_mode: service.spec.endpoint_mode,
        balance: service.spec.balance,
        networks,
        ports: service.ports.clone(),
        endpoints,
        members,
        policy: service.spec.policy.clone(),
        ingress: ingress::of(state, service),
        vip_ports: Vec::new(),
        has_selector: false,
    }
}

/// Returns the addresses of the service's non-terminated replicas, by the networks of their own revision.
fn members(state: &State, service: &Service, replicas: &[&Replica]) -> BTreeMap<String, Vec<Ipv4Addr>> {
    let mut by_revision: BTreeMap<u32, Vec<Ipv4Addr>> = BTreeMap::new();
    for replica in replicas.iter().filter(|replica| !replica.observed.phase.is_terminal()) {
        by_revision
            .entry(replica.revision)
            .or_insert_with(|| Vec::with_capacity(replicas.len()))
            .extend(replica.address);
    }
    let mut members: BTreeMap<String, Vec<Ipv4Addr>> = BTreeMap::new();
    for (revision, addresses) in by_revision {
        let record = state.revision_of(service.id, revision);
        for (key, attachment) in record.iter().flat_map(|record| &record.spec.networks) {
            let name = attachment.name_in(&service.namespace, key);
            members.entry(name).or_default().extend(&addresses);
        }
    }
    members.retain(|_, addresses| !addresses.is_empty());
    for addresses in members.values_mut() {
        addresses.sort_unstable();
        addresses.shrink_to_fit();
    }
    members
}

/// Whether every node can receive traffic for the service.
pub fn is_routed_everywhere(service: &Service) -> bool {
    let retained = service.retained().iter().flat_map(|one| &one.ports);
    let mut ports = service.ports.iter().chain(retained);
    ports.any(|port| port.mode == PortMode::Ingress) || ingress::all_rules(service).next().is_some()
}

/// Returns the endpoint of a ready replica on a ready node. A node without a lease receives no traffic.
fn endpoint(state: &State, service: &Service, replica: &Replica) -> Option<Endpoint> {
    Some(Endpoint {
        replica: replica.id,
        node: replica
            .node
            .filter(|node| replica.is_endpoint() && state.is_ready(*node))?,
        address: replica.address?,
        slot: replica.slot,
        earlier_ports: earlier_ports(state, service, replica),
    })
}

/// The published ports of a replica of an earlier revision, if they differ from those of the service.
fn earlier_ports(state: &State, service: &Service, replica: &Replica) -> Option<Box<[PortSpec]>> {
    if service.revision == replica.revision {
        return None;
    }
    let ports = match service.retained().iter().find(|one| one.revision == replica.revision) {
        Some(retained) => retained.ports.clone(),
        // Its node was down until the rollout completed: ports that were closed then stay closed.
        None => {
            let is_open = |port: &&PortSpec| service.ports.iter().any(|one| one.published == port.published);
            let earlier = state.revision_of(service.id, replica.revision)?;
            earlier.spec.ports.iter().filter(is_open).cloned().collect()
        }
    };
    (ports != service.ports).then(|| ports.into())
}

fn peer_assignment(node: &Node) -> Option<PeerAssignment> {
    let address: SocketAddr = node.address.parse().ok()?;
    Some(PeerAssignment {
        id: node.id,
        name: node.name.clone(),
        subnet: node.subnet,
        address: address.ip(),
        port: address.port(),
        tunnel_key: node.facts.tunnel_key,
        second_tunnel_key: node.facts.second_tunnel_key,
        zone: node.zone().cloned(),
        attached: node.facts.attached.clone(),
    })
}
