//! RuntimeClasses.

use gantry_kube_objects::Json;

use crate::cluster::{Cluster, assert_refused, condition};

#[test]
fn a_pod_needs_an_existing_class_and_brings_its_handler_to_the_node() {
    let mut cluster = Cluster::new();
    let pod = "spec: {runtimeClassName: sandbox}";
    assert_refused(cluster.try_apply("Pod/a", pod), 403, "not found");
    cluster.apply("RuntimeClass/sandbox", "handler: runsc");
    cluster.assert_warned("pods of this class will not start");
    cluster.apply("Pod/b", pod);
    let spec = cluster.state().services().next().expect("a service").spec.clone();
    assert_eq!(spec.template.runtime.as_ref().expect("a class").handler, "runsc");
    assert_refused(
        cluster.try_apply("Pod/a", "spec: {overhead: {cpu: 1}}"),
        403,
        "spec.overhead",
    );
}

#[test]
fn a_pod_gets_the_overhead_and_scheduling_of_its_class_and_outlives_it() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "RuntimeClass/heavy",
        "{handler: runc, overhead: {podFixed: {cpu: 3}}, scheduling: {nodeSelector: {kubernetes.io/os: linux}, tolerations: [{operator: Exists}]}}",
    );
    let conflicting = "spec: {runtimeClassName: heavy, nodeSelector: {kubernetes.io/os: other}}";
    assert_refused(cluster.try_apply("Pod/a", conflicting), 403, "conflict");
    cluster.apply("Pod/a", "spec: {runtimeClassName: heavy}");
    let pod = cluster.get("Pod/a");
    assert_eq!(pod.text("spec.overhead.cpu"), "3");
    assert_eq!(pod.at("spec.nodeSelector")["kubernetes.io/os"], "linux");
    assert!(
        pod.items("spec.tolerations")
            .iter()
            .any(|toleration| !toleration.has("key"))
    );

    cluster.apply("RuntimeClass/huge", "{handler: runc, overhead: {podFixed: {cpu: 100}}}");
    cluster.apply("Pod/b", "spec: {runtimeClassName: huge}");
    assert_eq!(condition(&cluster.get("Pod/b"), "PodScheduled"), "False Unschedulable");
    cluster.delete("RuntimeClass/heavy");
    cluster.apply("Pod/a", "metadata: {labels: {tier: web}}");
}

#[test]
fn a_workload_gets_pods_once_its_class_exists_and_keeps_them_without_it() {
    for workload in ["Deployment/web", "Job/web"] {
        let mut cluster = Cluster::new();
        cluster.apply(workload, "spec: {template: {spec: {runtimeClassName: late}}}");
        assert_eq!(cluster.names("Pod"), [""; 0]);
        cluster.apply("RuntimeClass/late", "{handler: runc, overhead: {podFixed: {cpu: 1}}}");
        let pod = cluster.pod("Ready");
        let spec = |cluster: &Cluster| {
            cluster
                .state()
                .services()
                .next()
                .expect("a service")
                .spec
                .template
                .clone()
        };
        let before = spec(&cluster);
        assert_eq!(before.first().resources.cpu_reservation.0, 1000);
        cluster.delete("RuntimeClass/late");
        cluster.apply(workload, "metadata: {labels: {tier: web}}");
        assert_eq!(spec(&cluster), before);
        assert_eq!(cluster.names("Pod"), [pod]);
    }
}
