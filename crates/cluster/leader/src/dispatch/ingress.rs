//! Computes a frontend's ingress configuration, which includes the rules of its service, and selects the ingress nodes.

use gantry_model::NodeId;
use gantry_model::assignment::{FrontendIngress, PreviousRoute};
use gantry_model::object::{IngressNodes, IngressRole, Replica, Service};
use gantry_model::spec::{IngressRule, WeightedBackend};
use gantry_state::{Change, Claimant, Frontend, Object, State};

use super::default_certificate;
use super::routes::resolve_backends;
use super::splits::{self, served_held};

/// Returns a frontend's ingress configuration, or `None` if no rule leads to it.
pub fn of(state: &State, frontend: Frontend<'_>) -> Option<FrontendIngress> {
    if !has_rules(state, frontend) {
        return None;
    }
    let Some(service) = frontend.owner() else {
        return Some(FrontendIngress::default());
    };
    let (mut rules, earlier) = service_rules(state, service);
    for rule in &mut rules {
        resolve_backends(state, &service.namespace, rule);
    }
    default_certificate::fill_in(state, Claimant::from(service), &mut rules);
    let challenges = service.certificates.challenges.iter();
    Some(FrontendIngress {
        rules,
        created_at: service.created_at,
        split: splits::of_canary(state, service),
        challenges: challenges
            .map(|(token, response)| (token.clone(), response.clone()))
            .collect(),
        earlier,
    })
}

/// Returns whether the frontend's service has a rule, or a rule names the frontend or one of its aliases.
#[must_use]
pub fn has_rules(state: &State, frontend: Frontend<'_>) -> bool {
    let mut own = frontend
        .owner()
        .map(Claimant::from)
        .into_iter()
        .flat_map(Claimant::live_rules);
    let is_named = |name: Frontend<'_>| state.is_named_by_rule(name);
    own.next().is_some()
        || (is_named(frontend) && state.alias_target(frontend).is_none())
        || state.aliases_of(frontend).into_iter().any(is_named)
}

/// Returns the rules of a service that are in effect, and the endpoints that serve one on another port or not at all because their
/// revision differs.
#[must_use]
pub fn service_rules(state: &State, service: &Service) -> (Vec<IngressRule>, Vec<PreviousRoute>) {
    let is_taken = |rule: &IngressRule| state.claimants_of_route(rule).any(|claimant| !claimant.is_deleting());
    let mut rules = service.spec.ingress.clone();
    // It would keep the requests of its successor while its replicas stop.
    rules.retain(|rule| !service.deleting || !is_taken(rule));
    let is_live = |replica: &&Replica| replica.is_endpoint() && replica.node.is_some_and(|node| state.is_ready(node));
    let mut endpoints: Vec<&Replica> = state.replicas_of(service.id).filter(is_live).collect();
    endpoints.extend(served_held(state, service));
    if endpoints.iter().all(|replica| replica.revision == service.revision) {
        return (rules, Vec::new());
    }
    let retained = service.retained().iter();
    let serving = retained.filter(|revision| endpoints.iter().any(|replica| replica.revision == revision.revision));
    for rule in serving.flat_map(|revision| &revision.ingress) {
        if !is_taken(rule) && !rules.iter().any(|existing| existing.has_same_match(rule)) {
            rules.push(rule.clone());
        }
    }
    let mut earlier = Vec::new();
    for (index, rule) in rules.iter_mut().enumerate() {
        let declared = rule.clone();
        let Some(own) = rule.own_backend_mut() else { continue };
        let upstreams: Vec<_> = endpoints
            .iter()
            .map(|replica| upstream(state, replica, &declared))
            .collect();
        // If no revision declares the port, any replica may listen on it.
        let Some(first) = upstreams.iter().flatten().next() else {
            continue;
        };
        // A backend has one protocol: the old one until a replica speaks the new one.
        if !upstreams
            .iter()
            .flatten()
            .any(|upstream| has_same_protocol(upstream, own))
        {
            own.protocol = first.protocol;
            own.tls.clone_from(&first.tls);
        }
        for (replica, upstream) in endpoints.iter().zip(upstreams) {
            let upstream = upstream.filter(|upstream| has_same_protocol(upstream, own));
            let port = upstream.and_then(WeightedBackend::own_port);
            earlier.extend((port != own.own_port()).then_some(PreviousRoute {
                replica: replica.id,
                rule: index,
                port,
            }));
        }
    }
    (rules, earlier)
}

fn has_same_protocol(first: &WeightedBackend, other: &WeightedBackend) -> bool {
    (first.protocol, first.tls.is_some()) == (other.protocol, other.tls.is_some())
}

/// Returns the container port and protocol with which a replica serves a rule, according to its own revision.
fn upstream<'a>(state: &'a State, replica: &Replica, rule: &'a IngressRule) -> Option<&'a WeightedBackend> {
    let spec = &state.revision_without_changes(replica)?.spec;
    let port = rule.own_port()?;
    let proxied = || spec.ingress.iter().filter(|declared| declared.own_port().is_some());
    let same = proxied().find(|declared| declared.has_same_match(rule));
    let same = same.or_else(|| proxied().find(|declared| declared.own_port() == Some(port)));
    let is_published = spec.ports.iter().any(|declared| declared.target == port);
    same.or(is_published.then_some(rule))?.own_backend()
}

/// Returns whether a node runs the ingress. No other node receives its certificates and keys.
pub fn runs_on(state: &State, node: NodeId) -> bool {
    role_of(state, node) == IngressRole::Serving
}

/// Returns a node's part in the ingress. An unknown node is excluded.
pub fn role_of(state: &State, node: NodeId) -> IngressRole {
    state
        .node(node)
        .map_or(IngressRole::Excluded, |node| selection(state).role_of(node))
}

/// Returns whether there are ingress rules and ready nodes, but none of those runs the ingress.
#[must_use]
pub fn is_unserved(state: &State) -> bool {
    let ready = || state.nodes().filter(|node| state.is_ready(node.id));
    ready().next().is_some()
        && !ready().any(|node| selection(state).includes(node))
        && state.claimants_with_routes().next().is_some()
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
