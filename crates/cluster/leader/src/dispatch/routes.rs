//! Computes the assignments of stored routes and gateways, with their references resolved.
//!
//! **Invariant:** they do not depend on replicas. A node finds the endpoints of a backend in the assignment of its frontend, so the
//! acknowledgement of that assignment covers every route.

use gantry_model::assignment::{GatewayAssignment, RouteAssignment};
use gantry_model::resource::{Attachment, Kind, Listener};
use gantry_model::spec::{
    BackendRef, DataKind, EndpointMode, HostPattern, IngressRule, Maintenance, Protocol, ResolvedBackend, SecretRef,
};
use gantry_model::{DataId, Name, ServiceId};
use gantry_state::{Claimant, Frontend, Source, State};

use super::default_certificate;
use super::overlaps::Overlaps;

/// Returns the assignment of a stored route.
pub fn route_assignment(state: &State, id: ServiceId) -> Option<RouteAssignment> {
    let route = state.claimant(id)?;
    let Source::Route(spec) = route.source else {
        return None;
    };
    let mut overlaps = Overlaps::of(state);
    let served = spec.rules.iter().filter(|rule| !overlaps.yields(route, rule));
    let mut rules: Vec<IngressRule> = served.cloned().collect();
    for rule in &mut rules {
        resolve_backends(state, route.namespace, rule);
        for secret in rule.secrets_mut() {
            secret.id = secret_version(state, route, secret);
        }
    }
    default_certificate::fill_in(state, route, &mut rules);
    let challenges = spec.certificates.challenges.iter();
    Some(RouteAssignment {
        id,
        namespace: route.namespace.clone(),
        name: route.name.clone(),
        created_at: route.created_at,
        attachments: spec.attachments.clone(),
        rules,
        maintenance: spec.maintenance.clone(),
        challenges: challenges
            .map(|(token, response)| (token.clone(), response.clone()))
            .collect(),
    })
}

/// Returns the namespace's most specific maintenance for a host.
#[must_use]
pub fn maintenance_of<'a>(state: &'a State, namespace: &Name, host: &str) -> Option<&'a Maintenance> {
    HostPattern::all_matching(host).into_iter().find_map(|pattern| {
        let name = Name::long(Maintenance::route_name(&pattern)).ok()?;
        let Source::Route(spec) = state.stored_claimant(Kind::Route, namespace, &name)?.source else {
            return None;
        };
        spec.maintenance
            .as_ref()
            .filter(|maintenance| maintenance.host == pattern)
    })
}

/// Returns the assignment of a gateway.
pub fn gateway_assignment(state: &State, id: ServiceId) -> Option<GatewayAssignment> {
    let gateway = state.claimant(id)?;
    let Source::Gateway(spec) = gateway.source else {
        return None;
    };
    let mut spec = spec.clone();
    for secret in spec.secrets_mut() {
        secret.id = secret_version(state, gateway, secret);
    }
    let frontend = spec.status.frontend;
    let published = frontend.status.published.iter();
    let on_nodes = published.filter(|port| port.protocol == Protocol::Tcp && port.host_ip.is_none());
    Some(GatewayAssignment {
        id,
        namespace: gateway.namespace.clone(),
        name: gateway.name.clone(),
        created_at: gateway.created_at,
        listeners: spec.listeners,
        backend_client_certificate: spec.backend_client_certificate,
        node_ports: on_nodes.filter_map(|port| port.published).collect(),
        ports: frontend.ports,
    })
}

/// Returns the listeners of a gateway; none for another claimant.
#[must_use]
pub fn listeners(gateway: Claimant<'_>) -> &[Listener] {
    match gateway.source {
        Source::Gateway(spec) => &spec.listeners,
        Source::Service(_) | Source::Frontend(_) | Source::Route(_) => &[],
    }
}

/// Returns the gateway and the listener that an attachment names, if they exist.
#[must_use]
pub fn attached_listener<'a>(state: &'a State, attachment: &Attachment) -> Option<(Claimant<'a>, &'a Listener)> {
    let gateway = state.stored_claimant(Kind::Gateway, &attachment.namespace, &attachment.gateway)?;
    let listener = listeners(gateway)
        .iter()
        .find(|listener| listener.name == attachment.listener)?;
    Some((gateway, listener))
}

/// Returns the version of a secret that the ingress uses for a claimant: that of a service's revision, and otherwise the newest.
#[must_use]
pub fn secret_version(state: &State, claimant: Claimant<'_>, secret: &SecretRef) -> Option<DataId> {
    if matches!(claimant.source, Source::Service(_)) {
        return secret.id;
    }
    let namespace = secret.namespace_or(claimant.namespace);
    Some(state.data_named(DataKind::Secret, namespace, &secret.source)?.id)
}

/// Resolves the references of a rule of this namespace to frontends.
pub fn resolve_backends(state: &State, namespace: &Name, rule: &mut IngressRule) {
    for reference in rule.backend_refs_mut() {
        let frontend = named_frontend(state, namespace, reference);
        reference.resolved = frontend.and_then(|frontend| resolve(state, frontend, reference.port));
    }
}

/// Returns the frontend that a reference in a rule of this namespace names.
pub fn named_frontend<'a>(state: &'a State, namespace: &Name, reference: &BackendRef) -> Option<Frontend<'a>> {
    state.frontend_named(reference.namespace_or(namespace), reference.frontend.as_ref()?)
}

/// An alias resolves to its target, so that the policies and drains of the target cover its requests.
fn resolve(state: &State, frontend: Frontend<'_>, port: u16) -> Option<ResolvedBackend> {
    let Some(target) = state.alias_target(frontend) else {
        return Some(ResolvedBackend {
            frontend: frontend.id,
            port,
            is_direct: false,
            hostname: None,
        });
    };
    let mappings = frontend.vip_ports.iter().filter(|mapping| mapping.port == port);
    let mapping = mappings.min_by_key(|mapping| mapping.protocol != Protocol::Tcp);
    let hostname = frontend.alias_of().and_then(|name| name.hostname);
    Some(ResolvedBackend {
        frontend: target.id,
        port: match frontend.vip_ports {
            [] => port,
            _ => mapping?.target,
        },
        // The name then resolves to replicas, and the port is theirs.
        is_direct: hostname.is_some() || target.endpoint_mode != EndpointMode::Vip,
        hostname: hostname.map(str::to_string),
    })
}
