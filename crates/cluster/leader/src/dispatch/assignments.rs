//! Computes individual assignments from the state, and which assignments a change may affect.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use gantry_model::assignment::{Assignment, AssignmentKey, NodeAssignment, PodAssignment, ReplicaAssignment};
use gantry_model::object::{ClusterRecord, IngressRole, LABEL_INGRESS, Node, Replica, StopCause, Suspension};
use gantry_model::phase::Desired;
use gantry_model::{ByteSize, DurationMs, Name, NodeId, ReplicaId};
use gantry_reconcile::keeps_writable_layers;
use gantry_state::{Change, Object, State};

use super::assignment_cache::SharedAssignments;
use super::members::Networks;
use super::redaction::{with_only_backends, without_rules};
use super::sent::{HashedAssignment, credentials_mark, metadata_mark};
use super::{ingress, pod_names};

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
        AssignmentKey::Replica(id) => replica_assignment(state, node, *id).map(|assignment| {
            let credentials = credentials_mark(state, assignment.spec.template.uses_assigned_values());
            let mut hashed = HashedAssignment::new(Assignment::Replica(assignment));
            hashed.hash |= u64::from(credentials) | state.replica(*id).map_or(0, metadata_mark);
            hashed
        }),
        AssignmentKey::Frontend(id) => {
            let hashed = shared
                .is_routed_from(networks, *id)
                .then(|| shared.assignment(state, key))??;
            if !shared.ingress.confidential.contains(id) {
                return Some(hashed);
            }
            Some(match ingress::role_of(state, node) {
                IngressRole::Serving => hashed,
                IngressRole::Draining => with_only_backends(&hashed.assignment),
                IngressRole::Excluded => without_rules(&hashed.assignment),
            })
        }
        AssignmentKey::Peer(id) => (*id != node).then(|| shared.assignment(state, key))?,
        AssignmentKey::Data(id) => {
            let is_served = shared.ingress.needs(state, state.data(*id)?) && ingress::runs_on(state, node);
            let is_used = || replicas_on(state, node).any(|replica| data_keys(state, replica).contains(key));
            (is_served || is_used()).then(|| shared.assignment(state, key))?
        }
        AssignmentKey::Route(_) => match ingress::role_of(state, node) {
            IngressRole::Serving => shared.assignment(state, key),
            IngressRole::Draining => Some(with_only_backends(&shared.assignment(state, key)?.assignment)),
            IngressRole::Excluded => None,
        },
        AssignmentKey::Gateway(_) => ingress::runs_on(state, node).then(|| shared.assignment(state, key))?,
    }
}

/// Returns the keys of all assignments that `node` may have, except peers.
#[cfg(test)]
pub fn all_keys(
    state: &State,
    shared: &SharedAssignments,
    node: NodeId,
    networks: &Networks,
) -> BTreeSet<AssignmentKey> {
    let mut keys = BTreeSet::from([AssignmentKey::Node]);
    keys.extend(shared.everywhere().map(AssignmentKey::Frontend));
    keys.extend(shared.ingress.keys(state));
    keys.extend(
        networks
            .keys()
            .flat_map(|network| shared.members.on(*network))
            .map(AssignmentKey::Frontend),
    );
    for replica in replicas_on(state, node) {
        keys.insert(AssignmentKey::Replica(replica.id));
        keys.extend(data_keys(state, replica));
    }
    keys
}

/// Whether the change adds or removes a node or alters its status.
pub fn changes_status(change: &Change) -> bool {
    let status = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Node(node)) => Some(node.status),
        _ => None,
    };
    status(&change.before) != status(&change.after)
}

/// Whether a replica's change affects any assignment. Most status reports do not.
pub fn changes_set(change: &Change) -> bool {
    let replica = |object: &Option<Arc<Object>>| match object.as_deref() {
        Some(Object::Replica(replica)) => Some((
            replica.node,
            replica.desired,
            replica.metadata().version,
            replica.held,
            replica.is_ready(),
            replica.observed.has_closed_ports(),
            replica.observed.is_unhealthy() && !replica.observed.is_paused(),
            replica.observed.phase.is_terminal(),
        )),
        _ => None,
    };
    replica(&change.before) != replica(&change.after) || changes_member(change)
}

/// Whether the change alters the claim, the handover or the tasks of a member.
fn changes_member(change: &Change) -> bool {
    let (Some(Object::Replica(before)), Some(Object::Replica(after))) =
        (change.before.as_deref(), change.after.as_deref())
    else {
        return false;
    };
    before.observed.member() != after.observed.member()
        || before.claimed_role() != after.claimed_role()
        || before.extra.member_tasks != after.extra.member_tasks
}

/// Returns the keys of the configs and secrets that a replica uses.
pub fn data_keys(state: &State, replica: &Replica) -> Vec<AssignmentKey> {
    let Some(spec) = state.extended_spec(replica) else {
        return Vec::new();
    };
    let referenced = spec.referenced_data();
    let current = referenced.filter_map(|(kind, name)| Some(state.data_named(kind, &replica.namespace, &name)?.id));
    spec.mounted_data().chain(current).map(AssignmentKey::Data).collect()
}

/// Returns all replicas assigned to the node, including terminated ones, which still have files and logs there.
fn replicas_on(state: &State, node: NodeId) -> impl Iterator<Item = &Replica> {
    state.replicas_on(node)
}

fn node_assignment(state: &State, id: NodeId) -> Option<NodeAssignment> {
    let node = state.node(id)?;
    let cluster = state.cluster()?;
    // Rejected networks are listed too: the agent waits for the name, and then finds no service that it may attach to.
    let requested = node.facts.attached.iter().map(|container| &container.network);
    let attached: BTreeSet<String> = requested.chain(&node.facts.refused_networks).cloned().collect();
    let user_defined = || {
        let user_defined = attached.iter().filter_map(|name| Some((name, state.network(name)?)));
        user_defined.filter_map(|(name, user_defined)| Some((name.parse::<Name>().ok()?, user_defined.internal)))
    };
    let mut labels = node.labels.clone();
    if !ingress::runs_on(state, id) {
        labels.insert(LABEL_INGRESS.to_string(), false.to_string());
    }
    let isolated = state.isolated_namespaces();
    Some(NodeAssignment {
        id,
        name: node.name.clone(),
        subnet: node.subnet,
        replica_pools: cluster.config.replica_pools.clone(),
        service_pools: cluster.config.service_pools.clone(),
        allowed_addresses: cluster.config.allowed_addresses.clone(),
        dns_rules: cluster.config.dns_rules.clone(),
        signature_rules: cluster.config.signature_rules.clone(),
        isolated: Arc::new(
            isolated
                .map(|(name, isolation)| (name.clone(), isolation.clone()))
                .collect(),
        ),
        encryption: cluster.config.encryption,
        key_epoch: cluster.tunnels.epoch,
        static_addresses: node
            .facts
            .attached
            .iter()
            .filter_map(|container| container.static_address)
            .collect(),
        refused_addresses: node.facts.refused_addresses.clone(),
        volume_moves: state.move_assignments(id),
        unverified_volumes: unverified_volumes(node),
        sleeping_volumes: super::demand::sleeping_volumes(state, node),
        is_ingress_draining: ingress::role_of(state, id) == IngressRole::Draining,
        csi: super::csi::csi_assignment(state, node).map(Arc::new),
        images_to_prepare: state.images_to_prepare(id),
        recovery: state
            .recovery()
            .filter(|recovery| recovery.is_reconciled)
            .map(|recovery| recovery.at),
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
    let revision = state.revision_without_changes(replica)?;
    Some(ReplicaAssignment {
        id,
        service: replica.service,
        namespace: replica.namespace.clone(),
        service_name: replica.service_name.clone(),
        slot: replica.slot,
        revision: replica.revision,
        address: replica.address?,
        stable_addresses: replica.extra.stable_addresses.clone(),
        desired: assigned_state(replica),
        stop_timeout: stop_timeout(state, replica),
        is_watched: replica.is_watched,
        spec: revision.spec.clone(),
        pod: state
            .node(node)
            .filter(|_| {
                revision.spec.template.uses_assigned_values()
                    || !replica.metadata().changes.is_default()
                    || !replica.extra.submitted_volumes.is_empty()
                    || !replica.extra.devices.is_empty()
                    || pod_names::are_needed(&revision.spec, replica)
                    || replica.extra.is_initializer
                    || replica.extra.member_tasks.is_some()
                    || !replica.extra.predecessors.is_empty()
                    || keeps_writable_layers(state, replica)
            })
            .map(|node| pod_assignment(state, node, replica)),
    })
}

fn pod_assignment(state: &State, node: &Node, replica: &Replica) -> Arc<PodAssignment> {
    let disk = node.facts.generic.iter().find(|resource| resource.kind == "disk");
    let conditions = replica.metadata().conditions.iter();
    let true_conditions = conditions.filter(|condition| condition.status == Some(true));
    let changes = &replica.metadata().changes;
    let pulled = changes
        .ephemeral_containers
        .iter()
        .filter(|ephemeral| !ephemeral.awaits_image());
    Arc::new(PodAssignment {
        names: pod_names::of(state, replica),
        sizes: changes.granted.clone(),
        images: changes.available_images(),
        deadline: changes.deadline,
        submitted_volumes: replica.extra.submitted_volumes.clone(),
        devices: replica.extra.devices.clone(),
        is_initializer: replica.extra.is_initializer,
        predecessors: replica.extra.predecessors.clone(),
        member_tasks: replica.extra.member_tasks.clone(),
        keeps_layers: keeps_writable_layers(state, replica),
        ephemeral_containers: pulled.map(|ephemeral| ephemeral.container.clone()).collect(),
        ephemeral_volumes: changes.ephemeral_volumes.clone(),
        host_ip: node.address.parse::<SocketAddr>().ok().map(|address| address.ip()),
        node_cpu: node.facts.cpu,
        node_memory: node.facts.memory,
        node_disk: ByteSize(disk.map_or(0, |resource| resource.value)),
        ca_certificate: state.cluster().map(ClusterRecord::trusted_pem).unwrap_or_default(),
        labels: replica.metadata().labels.clone(),
        annotations: replica.metadata().annotations.clone(),
        conditions: true_conditions.map(|condition| condition.kind.clone()).collect(),
    })
}

/// Returns the desired state that a replica's node receives. One that has ended is at least stopped: a node whose disk was rolled back
/// would otherwise run it again, beside its successor.
pub fn assigned_state(replica: &Replica) -> Desired {
    match replica.observed.phase.is_terminal() {
        true => replica.desired.max(Desired::Stop),
        false => replica.desired,
    }
}

/// Returns the grace period that a request has set for the stop of this replica.
pub(super) fn stop_timeout(state: &State, replica: &Replica) -> Option<DurationMs> {
    if replica.desired < Desired::Stop {
        return None;
    }
    let service = state.service(replica.service)?;
    let reason = &replica.desired_reason;
    let is_ending = service.deleting || service.suspension == Some(Suspension::Stopped);
    let is_requested = is_ending || reason.is(StopCause::Replaced) || reason.is(StopCause::ScaledIn);
    let of_service = service.metadata.stop_timeout.filter(|_| is_requested);
    let timeout = replica.metadata().stop_timeout.into_iter().chain(of_service).min()?;
    // Fencing relies on the grace periods of the spec.
    let spec = &state.effective_spec(replica)?;
    let fenced = spec.template.long_running().filter(|_| spec.is_leased());
    Some(
        fenced
            .map(|container| container.spec.stop_grace())
            .fold(timeout, DurationMs::min),
    )
}

/// Returns the node's unverified copies that a service has mounted.
fn unverified_volumes(node: &Node) -> Vec<String> {
    let names = node.facts.unverified_copies.iter();
    let of_services = names.filter(|name| node.facts.copies.get(*name).is_some_and(|copy| !copy.user.is_empty()));
    of_services.cloned().collect()
}
