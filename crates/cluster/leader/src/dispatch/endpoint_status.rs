//! Where frontends and routes lead, and why they lead nowhere.

use std::collections::BTreeSet;

use gantry_model::cluster_network::is_cluster_name;
use gantry_model::object::Service;
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{IngressRule, PortMapping, Protocol, SecretRef, WeightedBackend};
use gantry_state::{Backend, Claimant, Frontend, State};

use super::overlaps::{Overlaps, match_of};
use super::routes::{attached_listener, named_frontend, secret_version};
use super::targets::{is_attached, targets};

/// Where a frontend or a rule of a route currently leads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointStatus {
    /// The number of replicas that receive its traffic.
    pub ready: usize,
    /// Whether a host outside the cluster receives it.
    pub is_external: bool,
    /// Whether it has no replica because a service sleeps, which its traffic wakes.
    pub is_asleep: bool,
    /// Why no replica can receive its traffic, even if all are ready.
    pub problem: Option<String>,
}

impl EndpointStatus {
    /// Returns the status of a frontend.
    #[must_use]
    pub fn of_frontend(state: &State, frontend: Frontend<'_>) -> Self {
        let ready = targets(state, frontend)
            .iter()
            .filter(|target| target.is_served)
            .count();
        Self {
            ready,
            is_asleep: ready == 0 && state.services_behind(frontend).into_iter().any(Service::is_asleep),
            is_external: frontend.external_name.is_some_and(|name| !is_cluster_name(name)),
            problem: selector_problem(state, frontend),
        }
    }

    /// Returns the status of each rule of a stored route or a service.
    #[must_use]
    pub fn of_rules<'a>(overlaps: &mut Overlaps<'a>, route: Claimant<'a>) -> Vec<Self> {
        let mut matches = BTreeSet::new();
        let of_rule = |rule| match overlaps.winner_over(route, rule) {
            Some(winner) => Self::broken(format!(
                "the older {} gets the requests for {}",
                winner.object(),
                route.public_rule(rule)
            )),
            None if !matches.insert(match_of(rule)) => Self::broken(format!(
                "an earlier rule gets the requests for {}",
                route.public_rule(rule)
            )),
            None => Self::of_rule(overlaps.state(), route, rule),
        };
        route.rules().map(of_rule).collect()
    }

    /// Returns the status of a rule, regardless of other rules: the replicas of all its backends, and its first problem.
    #[must_use]
    pub fn of_rule(state: &State, route: Claimant<'_>, rule: &IngressRule) -> Self {
        if let Some(reason) = listener_problem(state, route).or_else(|| Self::refusal(state, route, rule)) {
            return Self::broken(reason);
        }
        let mut status = Self::default();
        let filters = &rule.filters;
        if filters.redirect.is_some() || filters.respond.is_some() {
            return status;
        }
        let weighted: Vec<&WeightedBackend> = rule.backends.iter().filter(|backend| backend.weight > 0).collect();
        if weighted.is_empty()
            && filters.rewrites.is_empty()
            && filters.url_redirects.is_empty()
            && !filters.requires_https
        {
            return Self::broken(format!("the rule for {} has no backend", route.public_rule(rule)));
        }
        for backend in weighted {
            let of_backend = Self::of_backend(state, route, rule, backend);
            status.ready += of_backend.ready;
            status.is_external |= of_backend.is_external;
            status.is_asleep |= of_backend.is_asleep;
            status.problem = status.problem.or(of_backend.problem);
        }
        status
    }

    /// Returns the status of a backend, mirror or authentication service of a rule.
    #[must_use]
    pub fn of_backend(state: &State, route: Claimant<'_>, rule: &IngressRule, backend: &WeightedBackend) -> Self {
        let Some(reference) = &backend.target else {
            return Self::broken("a reference to a backend is invalid or not permitted".to_string());
        };
        let name = reference.frontend.as_ref().unwrap_or(route.name);
        let namespace = reference.namespace_or(route.namespace);
        let broken = |reason: &str| Self::broken(format!("frontend {namespace}/{name} {reason}"));
        let frontend = match reference.frontend {
            None => route.frontend(),
            Some(_) => named_frontend(state, route.namespace, reference),
        };
        let Some(frontend) = frontend else {
            return broken("does not exist");
        };
        let target = state.alias_target(frontend);
        if let Some(name) = frontend.external_name
            && is_cluster_name(name)
            && target.is_none()
        {
            return broken(&format!(
                "is an alias of {name}, which has no endpoints in the namespace"
            ));
        }
        let port = reference.port;
        let is_match =
            |mapping: &PortMapping| mapping.port == port && (rule.is_stream || mapping.protocol == Protocol::Tcp);
        if !frontend.vip_ports.is_empty() && !frontend.vip_ports.iter().any(is_match) {
            let protocol = if rule.is_stream { "" } else { "TCP " };
            return broken(&format!("has no {protocol}port {port}"));
        }
        let mut secrets = backend.tls.iter().flat_map(|tls| tls.secrets());
        if let Some(reason) = secrets.find_map(|secret| missing_secret(state, route, secret)) {
            return Self::broken(reason);
        }
        Self::of_frontend(state, target.unwrap_or(frontend))
    }

    /// Returns why a rule answers every request with an error.
    #[must_use]
    pub fn refusal(state: &State, route: Claimant<'_>, rule: &IngressRule) -> Option<String> {
        if let Some(response) = &rule.filters.fixed_response {
            return Some(response.reason.clone());
        }
        let passwords = rule.protections.basic.as_ref().and_then(|basic| basic.secret.as_ref());
        let reason = passwords
            .and_then(|secret| missing_secret(state, route, secret))
            .or_else(|| {
                let backend = rule.protections.forward.as_ref()?.backend.as_ref()?;
                Self::of_backend(state, route, rule, backend).problem
            });
        reason.map(|reason| format!("nobody can authenticate: {reason}"))
    }

    const fn broken(reason: String) -> Self {
        Self {
            ready: 0,
            is_external: false,
            is_asleep: false,
            problem: Some(reason),
        }
    }
}

/// Returns why no listener serves a route.
fn listener_problem(state: &State, route: Claimant<'_>) -> Option<String> {
    let exists = |attachment| attached_listener(state, attachment).is_some();
    let attachments = route.attachments();
    let first = attachments.first().filter(|_| !attachments.iter().any(exists))?;
    Some(format!(
        "gateway {}/{} does not exist or has no listener {}",
        first.namespace, first.gateway, first.listener
    ))
}

fn missing_secret(state: &State, route: Claimant<'_>, secret: &SecretRef) -> Option<String> {
    let namespace = secret.namespace_or(route.namespace);
    let version = secret_version(state, route, secret);
    version
        .is_none()
        .then(|| format!("secret {namespace}/{} does not exist", secret.source))
}

fn selector_problem(state: &State, frontend: Frontend<'_>) -> Option<String> {
    let namespace = frontend.namespace;
    let name = frontend.name;
    let selector = match frontend.backend {
        _ if frontend.external_name.is_some() || !frontend.listed.is_empty() => return None,
        Backend::Listed => return Some(format!("frontend {namespace}/{name} has no selector and no endpoints")),
        Backend::Service(_) => return None,
        Backend::Selector(labels) => LabelSelector::from_map(labels),
    };
    // Revisions that are only retained for a rollback have no replicas.
    let services = state.services_matching(&[namespace], &selector).into_iter();
    let current = services.filter(|service| selector.selects(&service.name, &service.spec.template.labels));
    let replicas = state.replicas_matching(namespace, &selector).into_iter();
    let running = replicas
        .filter(|replica| replica.is_active())
        .filter_map(|replica| Some(&state.revision_without_changes(replica)?.spec));
    let specs: Vec<_> = current.map(|service| &service.spec).chain(running).collect();
    if specs.is_empty() {
        return Some(format!(
            "the selector of frontend {namespace}/{name} matches no service"
        ));
    }
    if specs.iter().any(|spec| is_attached(spec, frontend)) {
        return None;
    }
    let networks: Vec<&str> = frontend.networks.iter().map(|(network, _)| network.as_str()).collect();
    Some(format!(
        "no service that frontend {namespace}/{name} selects is attached to network {}",
        networks.join(" or ")
    ))
}
