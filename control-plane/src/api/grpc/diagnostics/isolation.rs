//! Finds what isolated namespaces share with others.

use std::collections::BTreeSet;

use gantry_leader::dispatch::runs_ingress;
use gantry_model::Name;
use gantry_model::resource::{Isolation, Measure};
use gantry_proto::api::IsolationDiagnosis;
use gantry_reconcile::quota_room;
use gantry_state::State;

/// Describes the first `count` isolated namespaces.
pub(super) fn diagnose(state: &State, count: usize) -> Vec<IsolationDiagnosis> {
    let isolated = state.isolated_namespaces().take(count);
    isolated
        .map(|(namespace, isolation)| of(state, namespace, isolation))
        .collect()
}

fn of(state: &State, namespace: &Name, isolation: &Isolation) -> IsolationDiagnosis {
    let limits_cpu = quota_room(state, namespace, &Measure::cpu_limits()).is_some();
    let limits_memory = Measure::all_memory_limits()
        .iter()
        .any(|measure| quota_room(state, namespace, measure).is_some());
    let mut diagnosis = IsolationDiagnosis {
        namespace: namespace.to_string(),
        has_quota: limits_cpu && limits_memory,
        revoked_nodes: revoked_nodes(state, namespace, isolation),
        ..IsolationDiagnosis::default()
    };
    let mut neighbors = BTreeSet::new();
    for node in state
        .nodes()
        .filter(|node| gantry_scheduler::is_given(node, Some(isolation)))
    {
        diagnosis.nodes += 1;
        if node.facts.runs_server {
            diagnosis.server_nodes.push(node.name.clone());
        } else if runs_ingress(state, node.id) || node.ingress_draining_since.is_some() {
            diagnosis.ingress_nodes.push(node.name.clone());
        }
        let running = state.replicas_on(node.id).filter(|replica| replica.holds_resources());
        neighbors.extend(running.map(|replica| &replica.namespace));
    }
    neighbors.remove(namespace);
    diagnosis.neighbors = neighbors.into_iter().map(Name::to_string).collect();
    diagnosis
}

/// Returns the names of the nodes that run replicas of the namespace without being given to it.
fn revoked_nodes(state: &State, namespace: &Name, isolation: &Isolation) -> Vec<String> {
    let replicas = state
        .services_in(namespace)
        .flat_map(|service| state.replicas_of(service.id));
    let running = replicas.filter(|replica| replica.holds_resources());
    let used = BTreeSet::from_iter(running.filter_map(|replica| replica.node));
    let nodes = used.into_iter().filter_map(|id| state.node(id));
    let revoked = nodes.filter(|node| !gantry_scheduler::is_given(node, Some(isolation)));
    revoked.map(|node| node.name.clone()).collect()
}
