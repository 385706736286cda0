//! Computes the exceptions to the isolation between a frontend's replicas and the nodes.

use std::collections::BTreeSet;

use gantry_model::Name;
use gantry_model::assignment::{NodeAccess, ReplicaPolicy};
use gantry_model::object::Service;
use gantry_model::resource::{Kind, PodSecurityLevel, Spec};
use gantry_model::spec::{PolicyPorts, PortMode, PortSpec};
use gantry_state::{Backend, Change, Frontend, Key, Object, State};

use super::ingress;

/// Returns the exceptions for a frontend, whose owner has `policies`.
pub(super) fn of(state: &State, frontend: Frontend<'_>, policies: &[ReplicaPolicy]) -> NodeAccess {
    let settings = state.namespace(frontend.namespace);
    let mut access = NodeAccess {
        allows_link_local: frontend.owner().is_some() && settings.is_some_and(|settings| settings.allows_link_local),
        loopback_ports: loopback_ports(frontend, settings.and_then(|settings| settings.pod_security)),
        ..NodeAccess::default()
    };
    let has_policy = policies.iter().any(|policy| !policy.ingress.is_empty());
    if let Some(service) = frontend.owner().filter(|_| has_policy) {
        for entry in state.frontends_selecting(service.id).into_iter().chain([frontend]) {
            access.is_routed |= ingress::has_rules(state, entry);
            let targets = published_everywhere(entry).flat_map(|port| targets(state, service, entry, port));
            access.published_targets.extend(targets);
        }
    }
    access
}

/// Returns the namespace whose exceptions a change of its settings alters, if any.
pub(super) fn changed_namespace(change: &Change) -> Option<Name> {
    let Key::Resource(key) = &change.key else {
        return None;
    };
    let settings = |object: Option<&Object>| match object {
        Some(Object::Resource(resource)) => match &resource.spec {
            Spec::Namespace(settings) => (settings.allows_link_local, settings.pod_security),
            _ => Default::default(),
        },
        _ => Default::default(),
    };
    let is_changed =
        key.kind == Kind::Namespace && settings(change.before.as_deref()) != settings(change.after.as_deref());
    Name::new(key.name.as_str()).ok().filter(|_| is_changed)
}

/// Iterates over the ports that every node publishes for the frontend, including those of outgoing revisions.
pub(super) fn published_everywhere(frontend: Frontend<'_>) -> impl Iterator<Item = &PortSpec> {
    frontend.open_ports().filter(|port| port.mode == PortMode::Ingress)
}

/// Returns the published ports that answer on loopback addresses in a namespace with this level.
fn loopback_ports(frontend: Frontend<'_>, level: Option<PodSecurityLevel>) -> BTreeSet<u16> {
    match level {
        Some(PodSecurityLevel::Privileged) => frontend.open_ports().filter_map(|port| port.published).collect(),
        Some(PodSecurityLevel::Baseline | PodSecurityLevel::Restricted) => BTreeSet::new(),
        None => frontend.loopback_ports.clone(),
    }
}

/// Returns the container ports of the service to which a published port of the frontend may lead.
fn targets(state: &State, service: &Service, frontend: Frontend<'_>, port: &PortSpec) -> BTreeSet<PolicyPorts> {
    let protocol = port.protocol;
    let single = |number| PolicyPorts {
        first: number,
        last: number,
        protocol,
    };
    let mut mappings = frontend.vip_ports.iter();
    let mapping = mappings.find(|mapping| mapping.name == port.name && mapping.protocol == protocol);
    let is_own = |id| state.replica(id).is_some_and(|replica| replica.service == service.id);
    let listed = frontend.listed.iter();
    let own = listed.filter(|endpoint| endpoint.replica.is_some_and(is_own));
    let mut numbers: BTreeSet<u16> = own.filter_map(|endpoint| endpoint.port(mapping?)).collect();
    match (
        frontend.backend,
        mapping.and_then(|mapping| mapping.target_name.as_ref()),
    ) {
        (Backend::Listed, _) => {}
        (Backend::Service(_) | Backend::Selector(_), None) => numbers.extend([port.target]),
        (Backend::Service(_) | Backend::Selector(_), Some(name)) => {
            let revisions = state.revisions_of(service.id);
            numbers.extend(revisions.filter_map(|revision| revision.spec.template.port_named(name, protocol)));
        }
    }
    numbers.into_iter().map(single).collect()
}
