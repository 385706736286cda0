//! Labels, annotations, finalizers and conditions of single pods, and their adoption and release.

use gantry_kube_objects::Json;
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_model::ReplicaId;

use crate::cluster::{Cluster, condition};

const WEB: &str = "Deployment/web";

/// Starts a workload, and returns its first pod as `Pod/NAME`.
fn first_pod(cluster: &mut Cluster, workload: &str, yaml: &str) -> String {
    cluster.apply(workload, yaml);
    format!("Pod/{}", cluster.pod("Ready"))
}

fn replica_of(cluster: &Cluster, pod: &str) -> ReplicaId {
    let replica = replica_named(cluster.state(), "default", pod.trim_start_matches("Pod/"));
    replica.expect("the pod has a replica").id
}

fn controller_of(cluster: &Cluster, pod: &str) -> String {
    let pod = cluster.get(pod);
    pod["metadata"]["ownerReferences"][0].text("kind").to_string()
}

#[test]
fn a_pod_of_a_workload_keeps_its_labels_and_annotations_across_status_reports() {
    let mut cluster = Cluster::new();
    let pod = first_pod(&mut cluster, "StatefulSet/db", "spec: {replicas: 2}");
    let replica = replica_of(&cluster, &pod);
    cluster.apply(&pod, "metadata: {labels: {role: primary}, annotations: {lsn: '7'}}");
    cluster.set_ready("db-0", false);
    let shown = cluster.get(&pod);
    assert_eq!(shown.text("metadata.labels.role"), "primary");
    assert_eq!(
        shown["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"],
        "db-0"
    );
    assert_eq!(shown.text("metadata.annotations.lsn"), "7");
    assert!(!cluster.get("Pod/db-1").has("metadata.labels.role"));
    assert_eq!(replica_of(&cluster, &pod), replica);

    cluster.apply(&pod, "metadata: {labels: {role: null}}");
    assert!(!cluster.get(&pod).has("metadata.labels.role"));
}

#[test]
fn a_submitted_pod_passes_its_labels_on_to_its_next_replica() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Pod/a", "{}");
    let first = replica_of(&cluster, "Pod/a");
    cluster.apply("Pod/a", "metadata: {labels: {role: primary}}");
    assert_eq!(replica_of(&cluster, "Pod/a"), first);
    let node = cluster.get("Pod/a").text("spec.nodeName").to_string();
    cluster.drain(&node);
    let second = replica_of(&cluster, "Pod/a");
    assert_ne!(second, first);
    let state = cluster.state();
    let labels = state.replica_labels(state.replica(second).expect("it exists"));
    assert_eq!(labels.get("role").map(String::as_str), Some("primary"));
}

#[test]
fn a_workload_releases_a_pod_that_stops_matching_and_the_pod_outlives_it() {
    for workload in [WEB, "ReplicaSet/web", "ReplicationController/web", "DaemonSet/web"] {
        let mut cluster = Cluster::new();
        let pod = first_pod(&mut cluster, workload, "{}");
        let replica = replica_of(&cluster, &pod);
        cluster.apply(&pod, "metadata: {labels: {app: debug}}");
        assert_eq!(cluster.pods(), "2 v1 Ready", "{workload}");
        assert_eq!(controller_of(&cluster, &pod), "", "{workload}");
        cluster.delete(workload);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{workload}");
        assert_eq!(replica_of(&cluster, &pod), replica, "{workload}");
        cluster.delete(&pod);
        assert_eq!(cluster.state().services().count(), 0, "{workload}");
    }
}

#[test]
fn a_deployment_adopts_a_pod_that_it_has_released_but_no_other() {
    let mut cluster = Cluster::new();
    let pod = first_pod(&mut cluster, WEB, "{}");
    cluster.apply(&pod, "metadata: {labels: {app: debug}}");
    cluster.apply("Pod/other", "metadata: {labels: {app: web}}");
    assert_eq!(controller_of(&cluster, "Pod/other"), "");
    assert_eq!(cluster.pods(), "3 v1 Ready");
    cluster.apply(&pod, "metadata: {labels: {app: web}}");
    assert_eq!(cluster.pods(), "2 v1 Ready", "the Deployment has one pod too many");
    assert_eq!(cluster.state().services().count(), 2);
}

#[test]
fn a_replica_set_adopts_a_submitted_pod_with_its_name_and_uid() {
    let mut cluster = Cluster::new();
    cluster.apply("Pod/early", "metadata: {labels: {app: web}}");
    let uid = cluster.get("Pod/early")["metadata"]["uid"].take();
    let replica = replica_of(&cluster, "Pod/early");
    cluster.scale("ReplicaSet/web", 2);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert_eq!(controller_of(&cluster, "Pod/early"), "ReplicaSet");
    assert_eq!(cluster.get("Pod/early")["metadata"]["uid"], uid);
    assert_eq!(replica_of(&cluster, "Pod/early"), replica);
    cluster.delete("ReplicaSet/web");
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_replica_set_settles_with_an_adopted_pod_and_replaces_it_from_its_own_template() {
    let mut cluster = Cluster::with_nodes(2);
    let bare = "{metadata: {labels: {app: web}}, spec: {containers: [{name: main, image: 'app:v2'}]}}";
    cluster.apply("Pod/early", bare);
    cluster.scale("ReplicaSet/web", 1);
    assert_eq!(cluster.pods(), "1 v2 Ready");
    assert_eq!(controller_of(&cluster, "Pod/early"), "ReplicaSet");
    for service in cluster.state().services() {
        assert!(!service.rollout.as_ref().is_some_and(|rollout| rollout.is_open()));
    }
    let node = cluster.get("Pod/early").text("spec.nodeName").to_string();
    cluster.drain(&node);
    assert_eq!(cluster.pods(), "1 v1 Ready");
}

#[test]
fn a_drained_pod_of_a_replica_set_is_replaced_from_the_new_template() {
    let mut cluster = Cluster::with_nodes(2);
    let pod = first_pod(&mut cluster, "ReplicaSet/web", "{}");
    cluster.set_image("ReplicaSet/web", "v2");
    let node = cluster.get(&pod).text("spec.nodeName").to_string();
    cluster.drain(&node);
    assert_eq!(cluster.pods(), "1 v2 Ready");
}

#[test]
fn a_deployment_releases_a_pod_whose_hash_is_removed_or_changed() {
    for hash in ["null", "other"] {
        let mut cluster = Cluster::new();
        let pod = first_pod(
            &mut cluster,
            WEB,
            "spec: {template: {metadata: {labels: {tier: front}}}}",
        );
        let replica_set = cluster.list("ReplicaSet").remove(0);
        let selector = replica_set.string_map("spec.selector.matchLabels");
        assert_eq!(Vec::from_iter(selector.keys()), ["app", "pod-template-hash"]);
        cluster.apply(&pod, &format!("metadata: {{labels: {{pod-template-hash: {hash}}}}}"));
        assert_eq!(cluster.pods(), "2 v1 Ready", "{hash}");
        assert_eq!(controller_of(&cluster, &pod), "", "{hash}");
    }
}

/// Differs: Kubernetes removes the owner, and then cannot create the successor, whose name is taken.
#[test]
fn a_stateful_set_keeps_a_pod_that_stops_matching() {
    let mut cluster = Cluster::new();
    let pod = first_pod(&mut cluster, "StatefulSet/db", "{}");
    cluster.apply(&pod, "metadata: {labels: {app: debug}}");
    cluster.assert_warned("is not released");
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
}

#[test]
fn a_finalizer_keeps_a_deleted_pod_and_blocks_only_a_successor_of_the_same_name() {
    for (workload, while_kept) in [
        (WEB, "1 v1 Ready, 1 v1 Terminating"),
        ("StatefulSet/db", "1 v1 Terminating"),
    ] {
        let mut cluster = Cluster::new();
        let pod = first_pod(&mut cluster, workload, "{}");
        cluster.apply(&pod, "metadata: {finalizers: [example.com/keep]}");
        cluster.delete(&pod);
        assert_eq!(cluster.pods(), while_kept);
        cluster.apply(&pod, "metadata: {finalizers: null}");
        assert_eq!(cluster.pods(), "1 v1 Ready");
    }
}

#[test]
fn a_finalizer_does_not_hold_up_a_drain_but_only_a_successor_of_the_same_name() {
    for (workload, while_kept) in [
        (WEB, "1 v1 Ready, 1 v1 Terminating"),
        ("StatefulSet/db", "1 v1 Terminating"),
    ] {
        let mut cluster = Cluster::with_nodes(2);
        let pod = first_pod(&mut cluster, workload, "{}");
        cluster.apply(&pod, "metadata: {finalizers: [example.com/keep]}");
        let node = cluster.get(&pod).text("spec.nodeName").to_string();
        cluster.drain(&node);
        assert_eq!(cluster.pods(), while_kept);
        let drained = cluster.state().node_named(&node).expect("the node exists").id;
        assert!(gantry_reconcile::remaining(cluster.state(), drained).is_empty());

        cluster.apply(&pod, "metadata: {finalizers: null}");
        assert_eq!(cluster.pods(), "1 v1 Ready");
        assert_ne!(cluster.list("Pod")[0].text("spec.nodeName"), node);
    }
}

#[test]
fn a_finalizer_keeps_the_pod_of_a_deleted_workload() {
    let mut cluster = Cluster::new();
    let pod = first_pod(&mut cluster, WEB, "{}");
    cluster.apply(&pod, "metadata: {finalizers: [example.com/keep]}");
    cluster.delete(WEB);
    assert_eq!(cluster.pods(), "1 v1 Terminating");
    cluster.apply(&pod, "metadata: {finalizers: null}");
    assert_eq!(cluster.state().services().count(), 0);
}

#[test]
fn a_client_adds_a_condition() {
    let mut cluster = Cluster::new();
    let generated = first_pod(&mut cluster, WEB, "{}");
    cluster.apply("Pod/a", "{}");
    for pod in [generated.as_str(), "Pod/a"] {
        let patch = "status: {conditions: [{type: example.com/registered, status: 'True', reason: Done}]}";
        assert_eq!(cluster.try_patch(pod, "status", patch), Ok(()));
        assert_eq!(condition(&cluster.get(pod), "example.com/registered"), "True Done");
        assert_eq!(condition(&cluster.get(pod), "Ready"), "True");
    }
}

#[test]
fn a_budget_follows_the_labels_of_single_pods() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.scale("StatefulSet/db", 2);
    let budget = "spec: {minAvailable: 1, selector: {matchLabels: {role: primary}}}";
    cluster.apply("PodDisruptionBudget/db", budget);
    cluster.apply("Pod/db-1", "metadata: {labels: {role: primary}}");
    assert_eq!(cluster.get("PodDisruptionBudget/db")["status"]["expectedPods"], 1);
    assert_eq!(cluster.evict("db-1"), Err(429));
    assert_eq!(cluster.evict("db-0"), Ok(()));
    let primary = replica_of(&cluster, "Pod/db-1");
    let node = cluster.get("Pod/db-1").text("spec.nodeName").to_string();
    cluster.drain(&node);
    assert_eq!(replica_of(&cluster, "Pod/db-1"), primary);
}
