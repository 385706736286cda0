//! The ports at which nodes take requests for the HTTP ingress stay its own.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::Service;
use gantry_model::spec::Protocol;
use gantry_model::{Class, Problem, ServiceId};
use gantry_reconcile::claims::mesh_key;
use gantry_state::{Object, Op};

use super::Draft;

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
