//! Pods that start together.

use crate::cluster::{Cluster, assert_refused, condition};

fn metadata(gang: &str, minimum: u32) -> String {
    let prefix = "pod-group.scheduling.sigs.k8s.io";
    format!("metadata: {{labels: {{{prefix}/name: {gang}, {prefix}/min-available: '{minimum}'}}}}")
}

fn workload(gang: &str, replicas: u32) -> String {
    let spec = "spec: {containers: [{name: main, resources: {requests: {cpu: 1}}}]}";
    format!(
        "spec: {{replicas: {replicas}, template: {{{}, {spec}}}}}",
        metadata(gang, replicas)
    )
}

#[test]
fn submitted_pods_wait_until_all_exist_and_fit() {
    let mut cluster = Cluster::new();
    let spec = "spec: {restartPolicy: Never, containers: [{name: main, resources: {requests: {cpu: 3}}}]}";
    let pod = format!("{{{}, {spec}}}", metadata("train", 2));
    cluster.apply("Pod/a", &pod);
    assert_eq!(condition(&cluster.get("Pod/a"), "PodScheduled"), "False Waiting");
    cluster.apply("Pod/b", &pod);
    let waiting = cluster.get("Pod/a");
    assert_eq!(condition(&waiting, "PodScheduled"), "False Unschedulable");
    assert!(
        waiting.to_string().contains("gang train: 1 of 2 replicas fit"),
        "{waiting}"
    );
    cluster.join(2);
    cluster.wait(1);
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Ready");
}

#[test]
fn a_gang_is_rolled_out_on_a_full_node() {
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/web", &workload("train", 4));
    let before = cluster.pods();
    assert!(!before.contains("Pending"), "{before}");
    cluster.set_image("Deployment/web", "v2");
    cluster.wait(30);
    assert_eq!(cluster.pods(), before.replace("v1", "v2"));
}

#[test]
fn a_gang_takes_no_part_of_a_quota() {
    let mut cluster = Cluster::new();
    cluster.apply("ResourceQuota/team", "spec: {hard: {pods: 2}}");
    cluster.apply("Deployment/a", &workload("a", 3));
    cluster.apply("Deployment/b", &workload("b", 3));
    assert!(cluster.list("Pod").is_empty());
    cluster.apply("ResourceQuota/team", "spec: {hard: {pods: 4}}");
    assert_eq!(cluster.list("Pod").len(), 3);
    assert!(!cluster.pods().contains("Pending"));
}

#[test]
fn interleaved_pods_of_two_gangs_do_not_divide_a_quota() {
    let pod = |gang| format!("{{{}, spec: {{containers: [{{name: main}}]}}}}", metadata(gang, 3));
    // With a quota of 6 both gangs fit, and nothing is refused.
    for (hard, refused) in [(3, "b1 b2 b3"), (4, "b2 b3"), (6, "")] {
        let mut cluster = Cluster::new();
        cluster.apply("ResourceQuota/team", &format!("spec: {{hard: {{pods: {hard}}}}}"));
        for name in ["a1", "b1", "a2", "b2", "a3", "b3"] {
            let result = cluster.try_apply(&format!("Pod/{name}"), &pod(&name[..1]));
            match refused.contains(name) {
                true => assert_refused(result, 403, "exceeded quota"),
                false => assert!(result.is_ok(), "{name} with a quota of {hard}"),
            }
        }
        cluster.wait(1);
        let pods = cluster.named_pods();
        assert!(pods.starts_with("a1 v1 Ready, a2 v1 Ready, a3 v1 Ready"), "{pods}");
    }
}

#[test]
fn a_gang_that_would_have_no_effect_is_reported() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/a", "metadata: {labels: {scheduling.x-k8s.io/pod-group: train}}");
    cluster.assert_warned("has no effect without its scheduler");
    let unsized_gang = "metadata: {annotations: {gang.scheduling.koordinator.sh/name: train}}";
    assert_refused(cluster.try_apply("Pod/b", unsized_gang), 422, "min-available");
    assert_refused(cluster.try_apply("Pod/b", &metadata("train", 0)), 422, "from 1 to 1000");
    assert_refused(
        cluster.try_apply("StatefulSet/db", &workload("train", 2)),
        422,
        "start in order",
    );
}
