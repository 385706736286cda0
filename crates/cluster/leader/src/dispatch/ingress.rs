//! Computes a frontend's HTTP ingress configuration and the secrets it needs.
//!
//! The rules for an alias of a frontend are served as rules of that frontend, so its policies and drains cover them.

use gantry_model::assignment::{FrontendIngress, PreviousRoute, TargetOverride, TrafficSplit};
use gantry_model::object::{IngressNodes, Replica, Rollout, RolloutKind, RolloutState, Service};
use gantry_model::spec::{
    DataKind, EndpointMode, IngressRule, PortMapping, Protocol, RolloutStrategy, UpstreamProtocol,
};
use gantry_model::{DataId, NodeId, ServiceId};
use gantry_state::{Change, Claimant, Frontend, Object, State};

use super::overlaps::Overlaps;
use super::targets::Target;

/// Returns a frontend's ingress configuration, or `None` if no rule leads to it. `mappings` are its ports with resolved targets.
pub fn of(
    state: &State,
    frontend: Frontend<'_>,
    served: &[Target<'_>],
    mappings: &[PortMapping],
    overrides: &[TargetOverride],
) -> Option<FrontendIngress> {
    if state.alias_target(frontend).is_some() {
        return None;
    }
    let owner = frontend.owner();
    let routed = owner.filter(|service| own_rules(service).next().is_some());
    let (mut rules, mut earlier) = routed.map(|service| routes(state, service)).unwrap_or_default();
    for mut rule in stored_rules(state, frontend) {
        earlier.extend(map_port(&mut rule, rules.len(), mappings, overrides));
        rules.push(rule);
    }
    for alias in state.aliases_of(frontend) {
        let hostname = alias.alias_of().and_then(|name| name.hostname);
        let is_other = |target: &&Target<'_>| hostname.is_some() && target.hostname(frontend).as_deref() != hostname;
        for mut rule in stored_rules(state, alias) {
            let index = rules.len();
            map_port(&mut rule, index, alias.vip_ports, &[]);
            // Otherwise the name resolves to replicas, and the port is theirs.
            if hostname.is_none() && frontend.endpoint_mode == EndpointMode::Vip {
                earlier.extend(map_port(&mut rule, index, mappings, overrides));
            }
            earlier.extend(served.iter().filter(is_other).map(|target| PreviousRoute {
                replica: target.endpoint().replica,
                rule: index,
                port: None,
            }));
            rules.push(rule);
        }
    }
    (!rules.is_empty()).then(|| {
        let claimants = stored_routes(state, frontend)
            .into_iter()
            .chain(owner.map(Claimant::from));
        let orders = claimants.filter_map(Claimant::certificates);
        let autoscale = owner.and_then(|service| service.spec.autoscale.as_deref());
        FrontendIngress {
            rules,
            split: owner.and_then(|service| split(state, service)),
            is_counted: autoscale.is_some_and(|autoscale| autoscale.requests_per_second.is_some()),
            challenges: orders
                .flat_map(|status| status.challenges.iter())
                .map(|(token, response)| (token.clone(), response.clone()))
                .collect(),
            earlier,
        }
    })
}

/// Replaces the port of the rule at `index` with its target, and returns the endpoints that have another. A rule for a port that the
/// frontend does not have gets no backends.
fn map_port(
    rule: &mut IngressRule,
    index: usize,
    mappings: &[PortMapping],
    overrides: &[TargetOverride],
) -> Vec<PreviousRoute> {
    if mappings.is_empty() {
        return Vec::new();
    }
    let mapping = mappings
        .iter()
        .find(|mapping| mapping.protocol == Protocol::Tcp && Some(mapping.port) == rule.port);
    rule.port = mapping.map(|mapping| mapping.target);
    let name = mapping.and_then(|mapping| mapping.target_name.as_ref());
    let differing = overrides
        .iter()
        .filter(|port_override| port_override.protocol == Protocol::Tcp && Some(&port_override.name) == name);
    let earlier = differing.map(|port_override| PreviousRoute {
        replica: port_override.replica,
        rule: index,
        port: port_override.port,
    });
    earlier.collect()
}

/// Returns the stored routes for the frontend and for its aliases.
fn stored_routes<'a>(state: &'a State, frontend: Frontend<'_>) -> Vec<Claimant<'a>> {
    let mut routes = state.routes_to(frontend);
    for alias in state.aliases_of(frontend) {
        routes.extend(state.routes_to(alias));
    }
    routes
}

/// Whether any rule leads to the frontend.
pub fn has_rules(state: &State, frontend: Frontend<'_>) -> bool {
    frontend.owner().into_iter().flat_map(own_rules).next().is_some() || !stored_routes(state, frontend).is_empty()
}

/// The rules of a service, followed by those that its rollout retains for outgoing revisions.
fn own_rules(service: &Service) -> impl Iterator<Item = &IngressRule> {
    let retained = service.retained().iter().flat_map(|revision| &revision.ingress);
    service.spec.ingress.iter().chain(retained)
}

/// The rules of stored routes for the frontend that no older route overrides, with the newest versions of their secrets.
fn stored_rules(state: &State, frontend: Frontend<'_>) -> Vec<IngressRule> {
    let resolve = |rule: &IngressRule| {
        let mut rule = rule.clone();
        for secret in rule.secrets_mut() {
            let newest = state.data_named(DataKind::Secret, frontend.namespace, &secret.source);
            secret.id = newest.map(|record| record.id);
        }
        rule
    };
    let mut overlaps = Overlaps::of(state);
    let mut rules = Vec::new();
    for route in state.routes_to(frontend) {
        for (name, rule) in route.routed() {
            if name == frontend.name && overlaps.winner_over(route, rule).is_none() {
                rules.push(resolve(rule));
            }
        }
    }
    rules
}

fn is_same_route(first: &IngressRule, other: &IngressRule) -> bool {
    (&first.host, &first.path) == (&other.host, &other.path)
}

/// The rules in effect, and the endpoints that serve one on another port or not at all because their revision differs.
fn routes(state: &State, service: &Service) -> (Vec<IngressRule>, Vec<PreviousRoute>) {
    let mut rules = service.spec.ingress.clone();
    let is_live = |replica: &&Replica| replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node));
    let endpoints: Vec<&Replica> = state.replicas_of(service.id).filter(is_live).collect();
    if endpoints.iter().all(|replica| replica.revision == service.revision) {
        return (rules, Vec::new());
    }
    let retained = service.retained().iter();
    let serving = retained.filter(|revision| endpoints.iter().any(|replica| replica.revision == revision.revision));
    for rule in serving.flat_map(|revision| &revision.ingress) {
        let is_taken = state
            .claimants_of_route(&rule.host, &rule.path)
            .any(|claimant| !claimant.is_deleting());
        if !is_taken && !rules.iter().any(|existing| is_same_route(existing, rule)) {
            rules.push(rule.clone());
        }
    }
    let mut earlier = Vec::new();
    for (index, rule) in rules.iter_mut().enumerate().filter(|(_, rule)| rule.port.is_some()) {
        let upstreams: Vec<_> = endpoints.iter().map(|replica| upstream(state, replica, rule)).collect();
        // If no revision declares the port, any replica may listen on it.
        let Some((_, first)) = upstreams.iter().flatten().next() else {
            continue;
        };
        // A route has one protocol: the old one until a replica speaks the new one.
        if !upstreams.iter().flatten().any(|target| target.1 == rule.protocol) {
            rule.protocol = *first;
        }
        for (replica, upstream) in endpoints.iter().zip(upstreams) {
            let port = upstream
                .filter(|target| target.1 == rule.protocol)
                .map(|target| target.0);
            earlier.extend((port != rule.port).then_some(PreviousRoute {
                replica: replica.id,
                rule: index,
                port,
            }));
        }
    }
    (rules, earlier)
}

/// The container port and protocol with which a replica serves a rule, according to its own revision.
fn upstream(state: &State, replica: &Replica, rule: &IngressRule) -> Option<(u16, UpstreamProtocol)> {
    let spec = &state.revision_of(replica.service, replica.revision)?.spec;
    let proxied = || spec.ingress.iter().filter(|declared| declared.port.is_some());
    let own = proxied().find(|declared| is_same_route(declared, rule));
    match own.or_else(|| proxied().find(|declared| declared.port == rule.port)) {
        Some(own) => Some((own.port?, own.protocol)),
        None => {
            let port = rule
                .port
                .filter(|port| spec.ports.iter().any(|declared| declared.target == *port));
            Some((port?, rule.protocol))
        }
    }
}

/// Returns a canary's traffic split: the percentage of its current step, even if rounding up to one replica gives it a
/// larger share of replicas.
fn split(state: &State, service: &Service) -> Option<TrafficSplit> {
    let open = |rollout: &&Rollout| {
        let open = matches!(rollout.state, RolloutState::Running | RolloutState::Paused);
        open && rollout.kind == RolloutKind::Update
    };
    let rollout = service.rollout.as_deref().filter(open)?;
    let RolloutStrategy::Canary { steps } = &service.spec.update.strategy else {
        return None;
    };
    let percent = steps.get(rollout.stage as usize)?.percent;
    let of_new = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_endpoint() && replica.revision == rollout.to);
    let mut replicas: Vec<_> = of_new.map(|replica| replica.id).collect();
    replicas.sort_unstable();
    Some(TrafficSplit { percent, replicas })
}

/// Returns whether a node runs the ingress. No other node receives its certificates and keys.
pub fn runs_on(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| selection(state).includes(node))
}

/// Returns whether there are ingress rules and ready nodes, but none of those runs the ingress.
#[must_use]
pub fn is_unserved(state: &State) -> bool {
    let ready = || state.nodes().filter(|node| state.is_ready(node.id));
    ready().next().is_some()
        && !ready().any(|node| selection(state).includes(node))
        && state.all_claimants().flat_map(Claimant::rules).next().is_some()
}

/// Returns the cluster's choice of ingress nodes.
pub fn selection(state: &State) -> IngressNodes {
    let selection = state.cluster().map(|cluster| cluster.config.ingress_nodes);
    selection.unwrap_or_default()
}

/// Returns whether a change alters the cluster's choice of ingress nodes.
pub fn changes_selection(change: &Change) -> bool {
    matches!(
        (change.before.as_deref(), change.after.as_deref()),
        (Some(Object::Cluster(before)), Some(Object::Cluster(after)))
            if before.config.ingress_nodes != after.config.ingress_nodes
    )
}

/// Certificates and keys of the rules that lead to a frontend.
pub fn secrets(state: &State, frontend: ServiceId) -> Vec<DataId> {
    let Some(frontend) = state.frontend(frontend) else {
        return Vec::new();
    };
    let names = state.aliases_of(frontend).into_iter().chain([frontend]);
    let stored: Vec<IngressRule> = names.flat_map(|name| stored_rules(state, name)).collect();
    let mut ids: Vec<DataId> = Vec::new();
    let mut add = |rule: &IngressRule| ids.extend(rule.secrets().filter_map(|secret| secret.id));
    frontend.owner().into_iter().flat_map(own_rules).for_each(&mut add);
    stored.iter().for_each(add);
    ids
}
