//! Hosts and paths of the HTTP ingress: each belongs to one service of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Service;
use gantry_model::spec::{HostPattern, IngressRule, PathPattern, Protocol};
use gantry_model::{Class, Problem, ServiceId};
use gantry_state::{Object, Op, State};

use super::Draft;
use super::network::mesh_key;

/// What is taken by services stored and services being decided on.
pub struct Taken<'a> {
    state: &'a State,
    /// By services being decided on.
    rules: BTreeMap<(HostPattern, PathPattern), (ServiceId, String)>,
    /// Services whose stored rules do not count any more.
    released: BTreeSet<ServiceId>,
}

impl<'a> Taken<'a> {
    /// What the stored services have taken; one that is being deleted gives way.
    pub const fn of(state: &'a State) -> Self {
        Self {
            state,
            rules: BTreeMap::new(),
            released: BTreeSet::new(),
        }
    }

    /// Gives up what services have that are about to be decided on anew, or to go: one may get what another one had.
    pub fn release(&mut self, services: impl Iterator<Item = ServiceId>) {
        self.released.extend(services);
    }

    /// Takes what the rules of a service name, in place of what it had.
    ///
    /// # Errors
    /// When another service has the same host and path.
    pub fn take(&mut self, object: &str, id: ServiceId, rules: &[IngressRule]) -> Result<(), Problem> {
        self.rules.retain(|_, owner| owner.0 != id);
        self.released.insert(id);
        for rule in rules {
            if let Some(owner) = self.owner(rule) {
                let reason = if owner == object {
                    format!("has two ingress rules for {rule}")
                } else {
                    format!("requests for {rule} go to {owner} already")
                };
                let remedy = "give it another host or path, or remove the rule of that service";
                return Err(Problem::new(Class::Conflict, object, reason).remedy(remedy));
            }
            let key = (rule.host.clone(), rule.path.clone());
            self.rules.insert(key, (id, object.to_string()));
        }
        Ok(())
    }

    fn owner(&self, rule: &IngressRule) -> Option<String> {
        let drafted = self.rules.get(&(rule.host.clone(), rule.path.clone()));
        let holds = |service: &&Service| !service.deleting && !self.released.contains(&service.id);
        drafted.map(|(_, owner)| owner.clone()).or_else(|| {
            let mut stored = self.state.routed_to(&rule.host, &rule.path);
            stored.find(holds).map(Service::object)
        })
    }
}

/// Checks that requests get to the ingress: whoever publishes a port at which nodes take them gets all, also those that the rules of
/// other services are about. What was so before may stay so.
///
/// # Errors
/// When what is decided on makes that happen.
pub(super) fn check_ports(draft: &Draft<'_>) -> Result<(), Problem> {
    let state = draft.state;
    let decided = draft.ops.iter().filter_map(|op| match op {
        Op::Put(object) => match object.as_ref() {
            Object::Service(service) => Some((service.id, service)),
            _ => None,
        },
        _ => None,
    });
    let decided: BTreeMap<ServiceId, &Service> = decided.collect();
    if decided.values().all(|one| one.ports.is_empty() && !has_rules(one)) {
        return Ok(());
    }
    let ports: BTreeSet<u16> = state.nodes().flat_map(|node| &node.facts.ingress).copied().collect();
    let published = |one: &Service| -> BTreeSet<u16> {
        let keys = one.ports.iter().filter_map(mesh_key);
        let taken = keys.filter(|(protocol, port, address)| {
            // What is for the node alone takes nothing from anybody.
            let is_open = !address.is_some_and(|address| address.is_loopback());
            *protocol == Protocol::Tcp && is_open && ports.contains(port)
        });
        taken.map(|(_, port, _)| port).collect()
    };
    let is_concerned = |one: &&Service| !one.deleting && (has_rules(one) || !published(one).is_empty());
    if !decided.values().any(is_concerned) {
        return Ok(());
    }
    let others = state.services().filter(|one| !decided.contains_key(&one.id));
    let services: Vec<&Service> = decided.values().copied().chain(others).filter(is_concerned).collect();
    for publisher in &services {
        let (now, before) = (published(publisher), state.service(publisher.id).map(published));
        let Some(first) = now.first() else { continue };
        let new = now.difference(&before.unwrap_or_default()).next().copied();
        for routed in services.iter().filter(|one| has_rules(one) && one.id != publisher.id) {
            if let Some(port) = new {
                let owner = routed.object();
                let reason = format!("port {port}/tcp is where nodes take requests for the ingress rules of {owner}");
                return Err(Problem::new(Class::Conflict, publisher.object(), reason)
                    .remedy("give it an ingress rule as well (x-gantry.ingress), or publish another port"));
            }
            if !state.service(routed.id).is_some_and(has_rules) {
                let owner = publisher.object();
                let reason = format!("its ingress rules get no request: {owner} publishes port {first}");
                return Err(Problem::new(Class::Conflict, routed.object(), reason)
                    .remedy("have that service publish another port, or give it an ingress rule instead"));
            }
        }
    }
    Ok(())
}

fn has_rules(service: &Service) -> bool {
    !service.spec.ingress.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(host: &str, path: &str) -> IngressRule {
        let (host, path) = (host.parse().expect("a host"), path.parse().expect("a path"));
        IngressRule::new(host, path, Some(80))
    }

    #[test]
    fn a_host_and_path_belong_to_one_service() {
        let state = State::default();
        let mut taken = Taken::of(&state);
        let (web, api) = ("service shop/web", "service shop/api");
        assert_eq!(taken.take(web, ServiceId(1), &[rule("a", "/"), rule("b", "/")]), Ok(()));
        assert_eq!(taken.take(api, ServiceId(2), &[rule("a", "/api")]), Ok(()));
        let refused = taken
            .take(api, ServiceId(2), &[rule("A", "/")])
            .expect_err("web has it");
        assert!(refused.reason.contains(web) && refused.object == api, "{refused}");
        assert_eq!(
            taken.take(web, ServiceId(1), &[rule("b", "/")]),
            Ok(()),
            "its own stays its own"
        );
        assert_eq!(taken.take(api, ServiceId(2), &[rule("a", "/")]), Ok(()), "given up");
        let twice = taken.take(web, ServiceId(1), &[rule("c", "/"), rule("c", "/")]);
        assert!(twice.is_err_and(|problem| problem.reason.contains("two")));
    }
}
