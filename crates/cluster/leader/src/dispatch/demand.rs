//! Derives how nodes treat the demand for a frontend from the services behind it, and which volumes are kept for a wake-up.

use std::collections::BTreeMap;

use gantry_model::NodeId;
use gantry_model::demand::DemandPolicy;
use gantry_model::object::{Node, Service, Suspension};
use gantry_model::spec::{Autoscale, QUEUE_SIZE, QUEUE_TIMEOUT, ScalingAlgorithm};
use gantry_state::{Change, Frontend, Object, State};

/// Returns the policy of a frontend, or `None` if no service behind it sleeps, scales on demand or limits its requests.
pub fn policy(state: &State, frontend: Frontend<'_>) -> Option<Box<DemandPolicy>> {
    if let Some(owner) = frontend.owner() {
        return of_service(state, owner).map(Box::new);
    }
    let behind = state.services_behind(frontend);
    let policy = behind
        .iter()
        .filter_map(|service| of_service(state, service))
        .reduce(combine)?;
    let serves = |service: &&Service| !service.is_asleep() && service.spec.mode.slots() != Some(0);
    Some(Box::new(DemandPolicy {
        is_asleep: policy.is_asleep && frontend.listed.is_empty() && !behind.iter().any(serves),
        ..policy
    }))
}

fn of_service(state: &State, service: &Service) -> Option<DemandPolicy> {
    let spec = &service.spec;
    let follows_demand =
        |autoscale: &&Autoscale| autoscale.algorithm == ScalingAlgorithm::Demand && autoscale.uses_metrics();
    let autoscale = spec.autoscale.as_deref().filter(follows_demand);
    // The update that has woken it may be the one that removes the setting.
    let is_wanted =
        !service.deleting && service.suspension != Some(Suspension::Stopped) && spec.mode.slots() != Some(0);
    let can_sleep = service.can_sleep() || (is_wanted && gantry_reconcile::is_waking(state, service));
    let scales_on_connections =
        spec.ingress.is_empty() && autoscale.is_some_and(|autoscale| autoscale.concurrency.is_some());
    (can_sleep || autoscale.is_some() || spec.demand.max_concurrency.is_some()).then(|| DemandPolicy {
        counts_connections: can_sleep || scales_on_connections,
        can_sleep,
        is_asleep: can_sleep && service.is_asleep(),
        max_concurrency: spec.demand.max_concurrency,
        queue_size: spec.demand.queue_size.unwrap_or(QUEUE_SIZE),
        queue_timeout: spec.demand.queue_timeout.unwrap_or(QUEUE_TIMEOUT),
    })
}

/// Returns a policy that overloads the replicas of neither service, and waits for the slower one.
fn combine(first: DemandPolicy, second: DemandPolicy) -> DemandPolicy {
    DemandPolicy {
        counts_connections: first.counts_connections || second.counts_connections,
        can_sleep: first.can_sleep || second.can_sleep,
        is_asleep: first.is_asleep || second.is_asleep,
        max_concurrency: first.max_concurrency.into_iter().chain(second.max_concurrency).min(),
        queue_size: first.queue_size.max(second.queue_size),
        queue_timeout: first.queue_timeout.max(second.queue_timeout),
    }
}

/// Returns the [volumes that a node keeps for wake-ups](gantry_model::assignment::NodeAssignment::sleeping_volumes).
pub fn sleeping_volumes(state: &State, node: &Node) -> BTreeMap<String, String> {
    let mut volumes = BTreeMap::new();
    // Most nodes of a large cluster have none, and need not scan the records.
    if node.facts.volumes.is_empty() {
        return volumes;
    }
    for record in state.volumes("").filter(|record| record.node == node.id) {
        let Some(service) = state.sleeping_user(record) else {
            continue;
        };
        let names = record.lineages.keys().chain([&record.name]);
        for name in names.filter(|name| node.facts.volumes.contains_key(*name)) {
            volumes.insert(name.clone(), format!("{}/{}", service.namespace, service.name));
        }
    }
    volumes
}

/// Returns the nodes whose [`sleeping_volumes`] a change may alter, given the states before and after it.
pub fn nodes_with_sleeping_volumes(states: [&State; 2], change: &Change) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    let sides = [change.before.as_deref(), change.after.as_deref()];
    let [before, after] = sides.map(|side| side?.as_service().filter(|service| service.can_sleep()));
    let has_changed = before.map(|service| service.revision) != after.map(|service| service.revision);
    for (state, side) in states.into_iter().zip(sides) {
        match side {
            Some(Object::Volume(record)) => nodes.extend(state.sleeping_user(record).map(|_| record.node)),
            Some(Object::Service(service)) if has_changed && service.spec.has_local_data() => {
                let records = state
                    .volumes("")
                    .filter(|record| record.user.namespace == service.namespace);
                nodes.extend(records.map(|record| record.node));
            }
            Some(_) | None => {}
        }
    }
    nodes
}
