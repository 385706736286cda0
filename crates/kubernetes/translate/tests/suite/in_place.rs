//! Ephemeral containers and resizes.

use gantry_kube_objects::Json;
use gantry_kube_translate::workloads::pods::replica_named;
use gantry_model::DurationMs;
use gantry_model::object::EphemeralContainer;
use serde_json::json;

use crate::cluster::{Cluster, assert_refused};

#[test]
fn an_ephemeral_container_shares_the_limits_and_mounts_volumes_that_no_other_does() {
    let mut cluster = Cluster::new();
    let volumes = "[{name: key, secret: {secretName: key}}, {name: data, persistentVolumeClaim: {claimName: data}}]";
    let main = "{name: main, resources: {limits: {memory: 64Mi}}}";
    cluster.apply("Pod/a", &format!("spec: {{volumes: {volumes}, containers: [{main}]}}"));
    assert_eq!(cluster.get("Pod/a").text("status.phase"), "Pending");
    cluster.apply("PersistentVolumeClaim/data", "{}");
    assert_eq!(cluster.get("PersistentVolumeClaim/data").text("status.phase"), "Bound");
    let mut debug = |volume: &str| {
        let container =
            format!("{{name: {volume}, image: 'app:v1', volumeMounts: [{{name: {volume}, mountPath: /v}}]}}");
        let patch = format!("spec: {{ephemeralContainers: [{container}]}}");
        cluster.try_patch("Pod/a", "ephemeralcontainers", &patch)
    };
    assert_eq!(debug("key"), Ok(()));
    assert_eq!(debug("data"), Ok(()));
    let replica = replica_named(cluster.state(), "default", "a").expect("it exists");
    let changes = &replica.metadata().changes;
    assert_eq!(changes.ephemeral_volumes[0].name.as_str(), "key");
    let mounted = |added: &EphemeralContainer| {
        let mut mounts = added.container.spec.mounts.iter();
        mounts.any(|mount| mount.target == "/v" && mount.kind.node_name() == Some("default_PVC.data"))
    };
    assert!(changes.ephemeral_containers.iter().any(mounted));
    let added = &changes.ephemeral_containers[0].container;
    assert_eq!(added.resources.memory_limit, None);
    assert_eq!(added.spec.stop_grace(), DurationMs::secs(30));
}

#[test]
fn a_pod_without_a_node_is_placed_with_its_new_size() {
    let size = |cpu: u32| format!("spec: {{containers: [{{name: main, resources: {{requests: {{cpu: {cpu}}}}}}}]}}");
    let mut cluster = Cluster::new();
    for pod in ["Pod/a", "Pod/b"] {
        cluster.apply(pod, &size(9));
        assert_eq!(cluster.get(pod).text("status.phase"), "Pending");
        assert_eq!(cluster.try_patch(pod, "resize", &size(3)), Ok(()));
    }
    assert_eq!(cluster.named_pods(), "a v1 Ready, b v1 Pending");
}

#[test]
fn a_lower_limit_frees_no_quota_for_memory_that_is_still_held() {
    let size = |memory: &str| {
        format!("{{name: main, resources: {{limits: {{memory: {memory}}}, requests: {{memory: {memory}}}}}}}")
    };
    let lower = format!("spec: {{containers: [{}]}}", size("256Mi"));
    let mut cluster = Cluster::new();
    cluster.apply("ResourceQuota/team", "spec: {hard: {limits.memory: 2Gi}}");
    for pod in ["Pod/plain", "Pod/cached"] {
        let mounted =
            "{name: main, resources: {limits: {memory: 1Gi}}, volumeMounts: [{name: cache, mountPath: /cache}]}";
        let medium = if pod == "Pod/cached" { "Memory" } else { "''" };
        cluster.apply(
            pod,
            &format!("spec: {{containers: [{mounted}], volumes: [{{name: cache, emptyDir: {{medium: {medium}}}}}]}}"),
        );
    }
    // The node reports no new size.
    for pod in ["Pod/plain", "Pod/cached"] {
        assert_eq!(cluster.try_patch(pod, "resize", &lower), Ok(()));
    }
    assert_eq!(
        cluster.get("ResourceQuota/team").at("status.used")["limits.memory"],
        "2Gi"
    );
}

#[test]
fn the_image_and_deadline_of_a_workloads_pod_change_until_it_is_replaced() {
    let mut cluster = Cluster::new();
    cluster.apply("StatefulSet/db", "{}");
    let changes = "spec: {activeDeadlineSeconds: 60, containers: [{name: main, image: 'app:v2'}]}";
    cluster.apply("Pod/db-0", changes);
    let pod = cluster.get("Pod/db-0");
    assert_eq!(pod.integer("spec.activeDeadlineSeconds"), Some(60));
    assert_eq!(cluster.named_pods(), "db-0 v2 Ready");
    let replica = replica_named(cluster.state(), "default", "db-0").expect("it exists");
    let changes = &replica.metadata().changes;
    assert_eq!(changes.deadline, Some(DurationMs::secs(60)));
    assert_eq!(changes.available_images()[0].digest, format!("sha256:{:064}", 1));
    cluster.delete("Pod/db-0");
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready");
}

#[test]
fn a_pod_that_exceeds_its_own_deadline_is_replaced() {
    for workload in ["StatefulSet/db", "Deployment/web", "DaemonSet/agent"] {
        let mut cluster = Cluster::new();
        cluster.apply(workload, "{}");
        let pod = cluster.pod("Ready");
        cluster.apply(&format!("Pod/{pod}"), "spec: {activeDeadlineSeconds: 1}");
        cluster.exit(&pod, 143);
        assert_eq!(cluster.pods(), "1 v1 Ready", "{workload}");
    }
}

#[test]
fn an_added_toleration_places_a_pod_and_keeps_it_on_its_node() {
    for object in ["Pod/db-0", "StatefulSet/db"] {
        let mut cluster = Cluster::new();
        cluster.apply("Node/n1", "spec: {taints: [{key: gpu, effect: NoExecute}]}");
        cluster.apply(object, "{}");
        assert_eq!(cluster.pods(), "1 v1 Pending");
        let mut tolerations = cluster.get("Pod/db-0").items("spec.tolerations").to_vec();
        tolerations.push(json!({"key": "gpu", "operator": "Exists"}));
        cluster.apply("Pod/db-0", &json!({"spec": {"tolerations": tolerations}}).to_string());
        assert_eq!(cluster.pods(), "1 v1 Ready", "{object}");
    }
}

#[test]
fn the_gated_pod_of_a_workload_can_be_narrowed_and_waits_for_its_new_image() {
    let mut cluster = Cluster::with_nodes(3);
    let gated = "spec: {template: {spec: {schedulingGates: [{name: example.com/quota}]}}}";
    cluster.apply("StatefulSet/db", gated);
    let narrowed = "spec: {schedulingGates: null, nodeSelector: {kubernetes.io/hostname: n3}, \
                    containers: [{name: main, image: 'app:missing'}]}";
    cluster.apply("Pod/db-0", narrowed);
    assert_eq!(cluster.pods(), "1 missing Pending");
    cluster.apply("Pod/db-0", "spec: {containers: [{name: main, image: 'app:v2'}]}");
    assert_eq!(cluster.get("Pod/db-0").text("spec.nodeName"), "n3");
}

#[test]
fn the_events_of_a_pod_name_its_changed_image() {
    let mut cluster = Cluster::new();
    cluster.apply("StatefulSet/db", "{}");
    cluster.apply("Pod/db-0", "spec: {containers: [{name: main, image: 'app:v2'}]}");
    let events = cluster.events("Normal");
    let pulled = events.iter().find(|event| event.starts_with("Pod/db-0 Pulled"));
    assert!(pulled.is_some_and(|event| event.contains("app:v2")), "{events:?}");
}

#[test]
fn a_reserved_node_gets_no_named_pod_and_no_further_container_of_another_namespace() {
    let mut cluster = Cluster::new();
    cluster.apply("PersistentVolumeClaim/data", "{}");
    cluster.apply("Pod/pinned", "spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}], containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}");
    cluster.apply("Node/n1", "metadata: {labels: {gantry.reserved-for/bank: 'true'}}");
    cluster.apply("Pod/named", "spec: {nodeName: n1, tolerations: [{operator: Exists}]}");
    cluster.wait(10);
    let node_of = |name| replica_named(cluster.state(), "default", name).expect("it exists").node;
    assert!(node_of("pinned").is_some() && node_of("named").is_none());
    let patch = "spec: {ephemeralContainers: [{name: debug, image: 'app:v1'}]}";
    let added = cluster.try_patch("Pod/pinned", "ephemeralcontainers", patch);
    assert_refused(added, 403, "reserved for other namespaces");
}
