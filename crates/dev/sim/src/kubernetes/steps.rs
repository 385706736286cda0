//! The requests of a run, and those that repair it.

use gantry_kube_translate::workloads::pods;
use gantry_model::object::Replica;
use gantry_state::State;
use serde_json::json;

use super::{Request, Workload, api, manifests};
use crate::rng::Rng;
use crate::specs::Behavior;

/// Generates the requests of a run with their times, which are before `end_ms`, in no particular order.
pub fn generate(seed: u64, end_ms: u64) -> Vec<(u64, Request)> {
    let rng = &mut Rng::new(seed ^ 0x8B5);
    let mut requests = Vec::from_iter(settings(rng).into_iter().map(|request| (1_400, request)));
    // With fewer workloads, each meets more of the requests.
    let mut workloads = Vec::from(Workload::ALL);
    for _ in 0..rng.below(4) {
        workloads.remove(rng.below(workloads.len() as u64) as usize);
    }
    for workload in &workloads {
        let object = manifests::workload(*workload, seed, rng);
        requests.push((rng.between(2_000, 3_000), Request::Apply(object)));
    }
    for _ in 0..rng.between(8, 24) {
        let workload = rng.pick(&workloads).unwrap_or(Workload::Deployment);
        let at = rng.between(3_000, end_ms - 2_000);
        for request in related_requests(workload, seed, rng) {
            requests.push((at + rng.pick(&[0, 5, 300, 2_000]).unwrap_or(0), request));
        }
    }
    requests.extend(
        job_interruptions(&requests, rng)
            .into_iter()
            .filter(|(at, _)| *at < end_ms),
    );
    requests
}

/// Returns evictions that follow the creation of a Job. Its pods end so soon that a request at a random time rarely meets one.
fn job_interruptions(requests: &[(u64, Request)], rng: &mut Rng) -> Vec<(u64, Request)> {
    let mut evictions = Vec::new();
    for (at, request) in requests {
        if matches!(request, Request::Apply(object) if object["kind"] == "Job") && rng.one_in(2) {
            // The Job's pods are the first by name.
            evictions.push((at + rng.between(300, 2_000), Request::EvictPod(0)));
        }
    }
    evictions
}

/// Returns the requests for the objects that are not workloads.
fn settings(rng: &mut Rng) -> Vec<Request> {
    let mut requests = vec![Request::Apply(manifests::service())];
    if rng.one_in(3) {
        requests.push(Request::Apply(manifests::quota()));
    }
    if rng.one_in(2) {
        requests.push(Request::Apply(manifests::budget()));
    }
    requests
}

/// Returns requests that create every workload, for a test without simulated time.
#[must_use]
pub fn initial_requests(seed: u64) -> Vec<Request> {
    let rng = &mut Rng::new(seed);
    let mut requests = settings(rng);
    for workload in Workload::ALL {
        requests.push(Request::Apply(manifests::workload(workload, seed, rng)));
    }
    requests
}

/// Returns a few requests that can follow the [`initial_requests`] of `seed`. The random number `choice` selects them.
#[must_use]
pub fn random_requests(seed: u64, choice: u64) -> Vec<Request> {
    let rng = &mut Rng::new(choice);
    let workload = rng.pick(&Workload::ALL).unwrap_or(Workload::Deployment);
    related_requests(workload, seed, rng)
}

/// Returns requests that are sent at nearly the same time, in any order.
fn related_requests(workload: Workload, seed: u64, rng: &mut Rng) -> Vec<Request> {
    let apply = Request::Apply(manifests::workload(workload, seed, rng));
    let pod = rng.below(64) as usize;
    match (rng.below(10), workload) {
        (0..=2, _) => vec![apply],
        (3 | 4, Workload::Deployment | Workload::StatefulSet) => {
            vec![Request::Patch(
                workload.object(),
                json!({"spec": {"replicas": rng.below(6)}}),
            )]
        }
        (3 | 4, Workload::Job) => {
            vec![Request::Patch(
                workload.object(),
                json!({"spec": {"parallelism": rng.between(1, 3)}}),
            )]
        }
        (3..=5, _) => vec![Request::Delete(workload.object()), apply],
        (6 | 7, _) => vec![Request::DeletePod(pod)],
        _ => (pod..pod + 3).map(Request::EvictPod).collect(),
    }
}

/// Returns the requests after which the cluster can converge.
#[must_use]
pub fn repairs(state: &State) -> Vec<Request> {
    let mut requests = vec![Request::Delete("ResourceQuota/pods".to_string())];
    for workload in [Workload::Deployment, Workload::StatefulSet, Workload::DaemonSet] {
        requests.push(Request::Patch(workload.object(), manifests::healing_patch(workload)));
    }
    if state.replicas().any(|replica| is_hopeless_pod(state, replica)) {
        requests.push(Request::Delete(Workload::Pod.object()));
    }
    requests.retain(|request| match request {
        Request::Patch(object, _) | Request::Delete(object) => api::get(state, object).is_some(),
        Request::Apply(_) | Request::DeletePod(_) | Request::EvictPod(_) => true,
    });
    requests
}

/// The spec of a submitted Pod cannot be changed, and one that its node has stopped stays failed.
fn is_hopeless_pod(state: &State, replica: &Replica) -> bool {
    let Some(service) = state.service(replica.service) else {
        return false;
    };
    let is_broken = Behavior::of(&service.spec) != Behavior::Good || replica.is_stopped_by_node();
    Workload::of(&service.spec) == Some(Workload::Pod) && is_broken
}

/// Returns the deletions of the StatefulSet's pods that have a broken template. As in Kubernetes, an ordered rollout waits for them
/// forever, even after the template has been corrected.
pub fn forced_rollback(state: &State) -> Vec<Request> {
    let mut requests = Vec::new();
    for replica in state.replicas().filter(|replica| replica.is_active()) {
        let Some(revision) = state.revision_without_changes(replica) else {
            continue;
        };
        if Workload::of(&revision.spec) == Some(Workload::StatefulSet) && Behavior::of(&revision.spec) != Behavior::Good
        {
            requests.push(Request::Delete(format!("Pod/{}", pods::name_of(state, replica))));
        }
    }
    requests
}
