//! Placement of replicas that use the volumes or namespaces of a container outside the replica.
//!
//! **Invariant:** such a replica is placed only on the node of the joined service's lowest slot, which is the one that the agent uses.

use gantry_model::object::{Node, Replica, Service, Slot};
use gantry_model::spec::{JoinSource, ServiceSpec};
use gantry_model::{Name, NodeId};
use gantry_state::State;

/// The services that `spec` joins.
pub(crate) fn sources<'a>(
    state: &'a State,
    namespace: &'a Name,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = &'a Service> {
    let named = spec
        .joined_services()
        .filter_map(move |name| state.service_named(namespace, name));
    named.filter(|service| !service.deleting)
}

/// The services that depend on `service` and join it.
pub(crate) fn users<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Service> {
    let joiners = state.joiners_of(&service.namespace, &service.name);
    joiners.filter(|other| !other.deleting)
}

/// The nodes that have every container that `spec` joins; `None` if that does not restrict them.
pub(crate) fn nodes(state: &State, namespace: &Name, spec: &ServiceSpec) -> Option<Vec<NodeId>> {
    let each = spec.external_joins().filter_map(|join| match &join.source {
        JoinSource::Service { service, .. } => {
            let service = state.service_named(namespace, service);
            Some(service.map(|service| nodes_of(state, service)).unwrap_or_default())
        }
        JoinSource::Standalone(name) => {
            let found: Vec<NodeId> = state
                .nodes()
                .filter(|node| has_container(node, name))
                .map(|node| node.id)
                .collect();
            (!found.is_empty()).then_some(found)
        }
        JoinSource::Container(_) => None,
    });
    each.reduce(|mut common, next| {
        common.retain(|node| next.contains(node));
        common
    })
}

/// Whether the node reports a standalone container of this name. Nodes report only the containers on cluster networks.
fn has_container(node: &Node, name: &str) -> bool {
    node.facts
        .attached
        .iter()
        .any(|container| container.name.as_str() == name)
}

/// The node of the lowest slot, or all nodes of a global service. A replica that has ended still has its volumes.
fn nodes_of(state: &State, service: &Service) -> Vec<NodeId> {
    let placed = state.replicas_of(service.id).filter(|replica| replica.node.is_some());
    if service.spec.mode.slots().is_none() {
        return placed.filter_map(|replica| replica.node).collect();
    }
    let first = placed.min_by_key(|replica| {
        (
            replica.slot,
            !replica.is_active(),
            std::cmp::Reverse((replica.revision, replica.created_at)),
        )
    });
    Vec::from_iter(first.and_then(|replica| replica.node))
}

/// Why a replica must follow the containers that it joins to another node.
pub(crate) fn moved_away(state: &State, replica: &Replica, spec: &ServiceSpec) -> Option<String> {
    let own = replica.node.filter(|_| replica.slot.index().is_some())?;
    // This spares the usual case a visit of all replicas of the joined services.
    let source = spec
        .joined_services()
        .find(|name| !runs_on(state, own, &replica.namespace, name))?;
    let nodes = nodes(state, &replica.namespace, spec)?;
    let home = state.node(*nodes.first().filter(|_| !nodes.contains(&own))?)?;
    Some(format!("service {source} moved to node {}", home.name))
}

/// Whether the first slot of a service has an active replica on the node.
fn runs_on(state: &State, node: NodeId, namespace: &Name, service: &Name) -> bool {
    let mut first = state
        .replicas_on(node)
        .filter(|replica| replica.slot == Slot::Index(1) && replica.is_active());
    first.any(|replica| replica.namespace == *namespace && replica.service_name == *service)
}

/// For messages: `the volumes of service 'db'`.
pub(crate) fn describe(spec: &ServiceSpec) -> String {
    let joins: Vec<String> = spec.external_joins().map(|join| format!("the {join}")).collect();
    joins.join(", ")
}
