//! What the native API may do with the services of Kubernetes objects, and what admission then sees.

use gantry_env::Seeded;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_translate::admission_review::Effects;
use gantry_kube_translate::{DeleteOptions, Propagation};
use gantry_leader::admission::{self, DeleteScope, ServiceEdit, suspend};

use crate::cluster::Cluster;

/// Returns the reasons for refusing to scale, restart, roll back and stop a service; an empty one if that is accepted.
fn refusals(cluster: &Cluster, name: &str) -> [String; 4] {
    let state = cluster.state();
    let env = &Seeded::new(2, cluster.now());
    let service = state.services_from("default", name).next().expect("a service");
    let restart = ServiceEdit {
        restart: true,
        ..ServiceEdit::default()
    };
    let results = [
        admission::scale(state, env, service, 2),
        admission::edit_service(state, env, service, &restart),
        admission::rollback(state, env, service, 0),
        suspend::stop(state, env, &service.namespace, std::slice::from_ref(&service.name)),
    ];
    results.map(|result| result.err().map(|error| error.reason).unwrap_or_default())
}

#[test]
fn a_pod_and_a_job_do_not_run_again() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/single", "{}");
    cluster.apply("Job/once", "{}");
    assert_eq!(refusals(&cluster, "single"), ["stands for a single Kubernetes pod"; 4]);
    let once = "is a Kubernetes Job, which runs only once";
    assert_eq!(refusals(&cluster, "once")[1..], [once, once, ""]);
}

#[test]
fn orphaned_pods_can_only_be_removed_and_that_deletes_each() {
    let mut cluster = Cluster::new();
    cluster.scale("StatefulSet/db", 2);
    let orphan = DeleteOptions {
        propagation: Some(Propagation::Orphan),
        ..DeleteOptions::default()
    };
    assert_eq!(cluster.try_delete("StatefulSet/db", orphan), Ok(()));
    let left = "has only the pods that a deleted Kubernetes workload has left";
    assert_eq!(refusals(&cluster, "db"), [left; 4]);

    let state = cluster.state();
    let service = state.services_from("default", "db").next().expect("a service");
    let scope = DeleteScope::Named(vec![service.name.clone()]);
    let decision = admission::delete(state, &Seeded::new(2, cluster.now()), &service.namespace, &scope);
    let effects = Effects::of(state, &decision.expect("it can be removed").transaction).expect("it applies");
    let requests = effects.objects(&|resource| resource.kind == "Pod");
    assert!(requests.iter().all(|request| request.operation == Operation::Delete));
    let mut names = Vec::from_iter(requests.iter().map(|request| request.key.name.as_str()));
    names.sort_unstable();
    assert_eq!(names, ["db-0", "db-1"]);
}
