//! PersistentVolumeClaims and their volumes.

use gantry_kube_objects::Json;
use gantry_kube_translate::DeleteOptions;

use crate::cluster::{Cluster, assert_refused};

const CLAIM: &str = "PersistentVolumeClaim/data";
const MOUNT: &str = "
spec:
  containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]";
const SET: &str = "
spec:
  replicas: 2
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
  template: {spec: {containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]";

fn phases(cluster: &Cluster, kind: &str) -> Vec<String> {
    cluster
        .list(kind)
        .iter()
        .map(|one| one.text("status.phase").to_string())
        .collect()
}

#[test]
fn a_claim_is_bound_by_its_first_pod_and_later_pods_run_on_that_node() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(CLAIM, "{}");
    assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Pending"]);
    cluster.apply("Pod/a", MOUNT);
    cluster.apply("Pod/b", MOUNT);
    let claim = cluster.get(CLAIM);
    assert_eq!(
        ["status.phase", "spec.storageClassName"].map(|path| claim.text(path)),
        ["Bound", "standard"]
    );
    assert_eq!(cluster.names("PersistentVolume"), [claim.text("spec.volumeName")]);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert_eq!(
        cluster.get("Pod/a").text("spec.nodeName"),
        cluster.get("Pod/b").text("spec.nodeName")
    );
}

#[test]
fn a_deleted_claim_remains_until_its_pod_has_exited_and_its_volume_is_retained() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    let volume = format!("PersistentVolume/{}", cluster.names("PersistentVolume")[0]);
    assert_refused(
        cluster.try_delete(&volume, DeleteOptions::default()),
        403,
        "it is bound",
    );
    cluster.delete(CLAIM);
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    assert!(cluster.get(CLAIM).has("metadata.deletionTimestamp"));
    cluster.delay_stops(false);
    assert_eq!(cluster.find(CLAIM), None);
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Released"]);
    cluster.apply(CLAIM, "{}");
    cluster.assert_warned("retained data of an earlier claim");
}

#[test]
fn a_pod_waits_for_the_deleted_pod_that_still_has_its_volume() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    cluster.apply("Pod/b", MOUNT);
    let pod = cluster.get("Pod/b");
    assert!(
        pod["status"]["conditions"][0]
            .text("message")
            .contains("deleted service a to exit"),
        "{pod}"
    );
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "b v1 Ready");
}

/// Differs: Kubernetes deletes the claim of the pod that was scaled in.
#[test]
fn the_claims_of_a_stateful_set_outlive_its_pods_whatever_the_retention_policy() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("StatefulSet/db", SET);
    cluster.assert_warned("whenScaled");
    let (claims, node) = (
        cluster.list("PersistentVolumeClaim"),
        cluster.get("Pod/db-1")["spec"]["nodeName"].take(),
    );
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "data-db-1"]);
    cluster.delete("Pod/db-0");
    cluster.scale("StatefulSet/db", 1);
    cluster.scale("StatefulSet/db", 2);
    assert_eq!(cluster.get("Pod/db-1")["spec"]["nodeName"], node);
    cluster.delete("StatefulSet/db");
    assert_eq!(cluster.list("PersistentVolumeClaim"), claims);
}

#[test]
fn a_claim_that_cannot_be_provided_is_refused() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "LimitRange/sizes",
        "spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 2Gi}}]}",
    );
    for (yaml, code, text) in [
        ("spec: {accessModes: [ReadWriteOncePod]}", 422, "ReadWriteOncePod"),
        ("spec: {volumeName: other}", 422, "spec.volumeName"),
        ("spec: {volumeMode: Block}", 422, "spec.volumeMode"),
        ("spec: {resources: {requests: {storage: 3Gi}}}", 403, "maximum storage"),
    ] {
        assert_refused(cluster.try_apply(CLAIM, yaml), code, text);
    }
}
