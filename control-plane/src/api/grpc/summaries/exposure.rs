//! The frontends and ingress rules that lead to a service. Those of a Kubernetes workload are objects of their own.

use std::collections::BTreeSet;

use gantry_model::object::Service;
use gantry_model::resource::Kind;
use gantry_model::spec::EndpointMode;
use gantry_proto::Convert;
use gantry_proto::api::FrontendSummary;
use gantry_state::{Claimant, Frontend, State};

use super::reader::{Namespaces, Reader};
use super::routes::Rule;

/// The number of frontends, and of rules, that are listed for one service.
const LISTED_MAX: usize = 20;

/// Finds the frontends and rules that one caller may read.
pub struct Exposure<'a> {
    state: &'a State,
    with_frontends: Namespaces,
    with_routes: Namespaces,
}

impl<'a> Exposure<'a> {
    /// Unless `namespace` is empty, only its services may be looked up.
    pub fn new(reader: &Reader<'a>, namespace: &str) -> Self {
        Self {
            state: reader.state,
            with_frontends: reader.namespaces(&[Kind::Frontend.plural()], namespace),
            with_routes: reader.namespaces(&[Kind::Route.plural()], namespace),
        }
    }

    pub fn frontends(&self, service: &'a Service) -> Vec<Frontend<'a>> {
        let mut frontends = Vec::from_iter(
            Claimant::from(service)
                .frontend()
                .filter(|frontend| frontend.endpoint_mode != EndpointMode::None || !frontend.published.is_empty()),
        );
        if self.with_frontends.contains(service.namespace.as_str()) {
            frontends.extend(self.state.frontends_selecting(service.id));
        }
        frontends.truncate(LISTED_MAX);
        frontends
    }

    pub fn rules(&self, service: &'a Service) -> Vec<Rule<'a>> {
        let mut rules: Vec<Rule<'a>> = Rule::all(Claimant::from(service)).collect();
        if self.with_routes.contains(service.namespace.as_str()) {
            for frontend in self.frontends(service) {
                let others = self.state.routes_to(frontend).into_iter();
                let readable = others
                    .filter(|route| route.id != service.id && self.with_routes.contains(route.namespace.as_str()));
                let leading = readable.flat_map(Rule::all).filter(|rule| rule.names(frontend));
                rules.extend(leading.take(LISTED_MAX));
            }
        }
        rules.truncate(LISTED_MAX);
        rules
    }
}

pub fn frontend_summary(frontend: Frontend<'_>) -> FrontendSummary {
    let addresses = frontend.networks.values().filter_map(|network| network.vip);
    let addresses: BTreeSet<_> = addresses.collect();
    FrontendSummary {
        name: frontend.name.to_string(),
        addresses: addresses.iter().map(ToString::to_string).collect(),
        ports: frontend.vip_ports.iter().map(Convert::to_proto).collect(),
        published: frontend.published.iter().map(Convert::to_proto).collect(),
    }
}
