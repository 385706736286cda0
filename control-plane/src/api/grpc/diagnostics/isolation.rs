//! Finds what isolated namespaces share with others.

use std::collections::BTreeSet;

use gantry_leader::dispatch::runs_ingress;
use gantry_model::Name;
use gantry_model::resource::Measure;
use gantry_proto::api::IsolationDiagnosis;
use gantry_reconcile::quota_room;
use gantry_scheduler::Tenant;
use gantry_state::State;

/// Describes the first `count` isolated namespaces.
pub(super) fn diagnose(state: &State, count: usize) -> Vec<IsolationDiagnosis> {
    let isolated = state.isolated_namespaces().take(count);
    isolated.map(|(namespace, _)| of(state, namespace)).collect()
}

fn of(state: &State, namespace: &Name) -> IsolationDiagnosis {
    let limits_cpu = quota_room(state, namespace, &Measure::cpu_limits()).is_some();
    let limits_memory = Measure::all_memory_limits()
        .iter()
        .any(|measure| quota_room(state, namespace, measure).is_some());
    let mut diagnosis = IsolationDiagnosis {
        namespace: namespace.to_string(),
        has_quota: limits_cpu && limits_memory,
        revoked_nodes: revoked_nodes(state, namespace),
        ..IsolationDiagnosis::default()
    };
    let tenant = Tenant::of(state, namespace);
    let mut neighbors = BTreeSet::new();
    for node in state.nodes().filter(|node| tenant.may_use(node)) {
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

/// Returns the names of the nodes that run replicas of the namespace although it may not use them.
fn revoked_nodes(state: &State, namespace: &Name) -> Vec<String> {
    let replicas = state
        .services_in(namespace)
        .flat_map(|service| state.replicas_of(service.id));
    let running = replicas.filter(|replica| replica.holds_resources());
    let used = BTreeSet::from_iter(running.filter_map(|replica| replica.node));
    let nodes = used.into_iter().filter_map(|id| state.node(id));
    let tenant = Tenant::of(state, namespace);
    let revoked = nodes.filter(|node| !tenant.may_use(node));
    revoked.map(|node| node.name.clone()).collect()
}
