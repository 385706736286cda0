//! Scheduling, preemption and DaemonSets.

use gantry_kube_objects::Json;

use crate::cluster::{Cluster, condition};

const AGENT: &str = "DaemonSet/agent";

fn nodes(cluster: &Cluster) -> Vec<String> {
    let mut nodes: Vec<String> = cluster
        .list("Pod")
        .iter()
        .map(|pod| pod.text("spec.nodeName").to_string())
        .collect();
    nodes.sort();
    nodes
}

#[test]
fn a_pod_that_requests_more_than_is_free_is_unschedulable() {
    let mut cluster = Cluster::new();
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(
            pod,
            "spec: {containers: [{name: main, resources: {requests: {cpu: 3}}}]}",
        );
    }
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
    assert_eq!(condition(&cluster.get("Pod/b"), "PodScheduled"), "False Unschedulable");
}

#[test]
fn a_pod_is_unschedulable_until_a_node_matches_its_selector() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply("Pod/a", "spec: {nodeSelector: {disk: ssd}}");
    assert_eq!(condition(&cluster.get("Pod/a"), "PodScheduled"), "False Unschedulable");
    cluster.apply("Node/n2", "metadata: {labels: {disk: ssd}}");
    assert_eq!(nodes(&cluster), ["n2"]);
}

#[test]
fn a_pod_of_higher_priority_preempts_the_one_of_the_lowest() {
    for class in ["high", "system-cluster-critical"] {
        let mut cluster = Cluster::new();
        for (name, value) in [("low", 1), ("medium", 50), ("high", 1000)] {
            cluster.apply(&format!("PriorityClass/{name}"), &format!("value: {value}"));
        }
        for (name, class) in [("a", "low"), ("b", "medium"), ("c", class)] {
            let containers = "[{name: main, resources: {requests: {cpu: 2}}}]";
            cluster.apply(
                &format!("Pod/{name}"),
                &format!("spec: {{priorityClassName: {class}, containers: {containers}}}"),
            );
        }
        cluster.wait(5);
        assert_eq!(cluster.named_pods(), "a v1 Pending, b v1 Ready, c v1 Ready", "{class}");
    }
}

#[test]
fn a_daemon_set_keeps_one_pod_on_each_node() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(AGENT, "{}");
    let deleted = cluster.pod("Ready");
    cluster.delete(&format!("Pod/{deleted}"));
    assert_eq!(nodes(&cluster), ["n1", "n2", "n3"]);
    assert!(!cluster.names("Pod").contains(&deleted));
    assert_eq!(cluster.get(AGENT).integer("status.numberReady"), Some(3));
    cluster.delete(AGENT);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_daemon_set_follows_the_labels_of_nodes() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(AGENT, "spec: {template: {spec: {nodeSelector: {color: blue}}}}");
    assert_eq!(cluster.pods(), "");
    cluster.apply("Node/n2", "metadata: {labels: {color: blue}}");
    assert_eq!(nodes(&cluster), ["n2"]);
    cluster.apply("Node/n2", "metadata: {labels: {color: green}}");
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_daemon_set_updates_one_node_at_a_time_and_a_rollback_keeps_the_other_pods() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(AGENT, "{}");
    let first = cluster.names("Pod");
    cluster.set_image(AGENT, "broken");
    assert_eq!(cluster.pods(), "1 broken Running, 2 v1 Ready");
    cluster.set_image(AGENT, "v1");
    assert_eq!(cluster.pods(), "3 v1 Ready");
    assert_eq!(cluster.names("Pod").iter().filter(|pod| first.contains(pod)).count(), 2);
    cluster.set_image(AGENT, "v2");
    assert_eq!(cluster.pods(), "3 v2 Ready");
}

#[test]
fn a_placed_pod_shows_its_host_and_its_quality_of_service() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "Pod/a",
        "spec: {containers: [{name: main, resources: {limits: {cpu: 1, memory: 1Gi}}}]}",
    );
    let pod = cluster.get("Pod/a");
    assert_eq!(
        ["status.hostIP", "status.qosClass"].map(|path| pod.text(path)),
        ["192.0.2.1", "Guaranteed"]
    );
}

#[test]
fn a_required_spread_uses_only_nodes_with_its_key() {
    let mut cluster = Cluster::with_nodes(3);
    let spread =
        "{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: a}}}";
    let yaml = format!("spec: {{replicas: 3, template: {{spec: {{topologySpreadConstraints: [{spread}]}}}}}}");
    cluster.apply("Deployment/a", &yaml);
    assert_eq!(cluster.pods(), "3 v1 Pending");
    cluster.apply("Node/n2", "metadata: {labels: {rack: a}}");
    assert_eq!(nodes(&cluster), ["n2"; 3]);
}

/// Differs: in Kubernetes, it also bypasses a cordon.
#[test]
fn a_node_name_bypasses_a_no_schedule_taint() {
    let mut cluster = Cluster::new();
    cluster.apply("Node/n1", "spec: {taints: [{key: x, effect: NoSchedule}]}");
    cluster.apply("Pod/a", "spec: {nodeName: n1}");
    cluster.apply("Node/n1", "spec: {unschedulable: true}");
    cluster.apply("Pod/b", "spec: {nodeName: n1}");
    cluster.assert_warned("node n1 is cordoned");
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
}
