//! Where frontends and routes lead, and why they lead nowhere.

use gantry_model::Name;
use gantry_model::cluster_network::is_cluster_name;
use gantry_model::resource::LabelSelector;
use gantry_model::spec::{IngressRule, Protocol};
use gantry_state::{Backend, Claimant, Frontend, Source, State};

use super::overlaps::Overlaps;
use super::targets::{is_attached, targets};

/// Where a frontend or a rule of a route currently leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointStatus {
    /// The number of replicas that receive its traffic.
    pub ready: usize,
    /// Why no replica can receive its traffic, even if all are ready.
    pub problem: Option<String>,
}

impl EndpointStatus {
    /// Returns the status of a frontend.
    #[must_use]
    pub fn of_frontend(state: &State, frontend: Frontend<'_>) -> Self {
        Self {
            ready: targets(state, frontend)
                .iter()
                .filter(|target| target.is_served)
                .count(),
            problem: selector_problem(state, frontend),
        }
    }

    /// Returns the status of each rule of a stored route or a service.
    #[must_use]
    pub fn of_rules(state: &State, route: Claimant<'_>) -> Vec<Self> {
        let mut overlaps = Overlaps::of(state);
        let of_rule = |(name, rule)| match overlaps.winner_over(route, rule) {
            Some(winner) => Self {
                ready: 0,
                problem: Some(format!("the older {} gets the requests for {rule}", winner.object())),
            },
            None => Self::of_rule(state, route, name, rule),
        };
        route.routed().map(of_rule).collect()
    }

    fn of_rule(state: &State, route: Claimant<'_>, name: &Name, rule: &IngressRule) -> Self {
        let broken = |reason: &str| Self {
            ready: 0,
            problem: Some(format!("frontend {}/{name} {reason}", route.namespace)),
        };
        let frontend = match route.source {
            Source::Service(_) => route.frontend(),
            Source::Frontend(_) | Source::Route(_) => state.frontend_named(route.namespace, name),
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
        let mut status = Self::of_frontend(state, target.unwrap_or(frontend));
        let mut mappings = frontend.vip_ports.iter();
        match rule.port {
            // A redirect needs no replica.
            None => status.problem = None,
            Some(port) => {
                if !frontend.vip_ports.is_empty()
                    && !mappings.any(|mapping| (mapping.protocol, mapping.port) == (Protocol::Tcp, port))
                {
                    return broken(&format!("has no TCP port {port}"));
                }
            }
        }
        status
    }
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
        .filter_map(|replica| Some(&state.revision_of(replica.service, replica.revision)?.spec));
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
