//! PersistentVolumeClaims and their volumes.

use gantry_kube_objects::Json;
use gantry_kube_translate::DeleteOptions;
use gantry_model::ByteSize;
use gantry_model::spec::VolumePolicy;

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

fn policies(cluster: &Cluster, service: &str) -> Vec<VolumePolicy> {
    let found = cluster.state().services().find(|one| one.name.as_str() == service);
    found.expect("the service exists").spec.volume_policies.to_vec()
}

#[test]
fn the_annotations_of_a_claim_reach_the_workloads_that_mount_it() {
    let mut cluster = Cluster::new();
    cluster.apply("Secret/restic", "stringData: {RESTIC_PASSWORD: x}");
    cluster.apply(CLAIM, "spec: {resources: {requests: {storage: 2Gi}}}");
    cluster.apply("Pod/a", MOUNT);
    cluster.apply("Pod/b", MOUNT);
    assert_eq!(policies(&cluster, "a"), []);
    let backup = "gantry.io/backup-to: 's3:https://s3.test/bucket', gantry.io/backup-secret: restic";
    for (keep, daily) in [("3", 0), ("last=3, daily=7", 7)] {
        let annotations = format!("{backup}, gantry.io/backup-keep: '{keep}'");
        cluster.apply(CLAIM, &format!("metadata: {{annotations: {{{annotations}}}}}"));
        let policy = policies(&cluster, "a").remove(0);
        let keep = policy.backup.as_ref().expect("a backup").keep;
        assert_eq!((policy.size, keep.last, keep.daily), (None, 3, daily));
        assert_eq!(policies(&cluster, "b"), [policy]);
    }
    let deleted = cluster.try_delete("Secret/restic", DeleteOptions::default());
    assert!(deleted.is_err(), "the secret is in use");
}

#[test]
fn the_claims_of_a_stateful_set_inherit_from_their_class_and_follow_the_first() {
    let mut cluster = Cluster::new();
    let class = "{provisioner: gantry.io/local, parameters: {gantry.io/enforce-size: 'true'}}";
    cluster.apply("StorageClass/limited", class);
    cluster.apply(
        "StatefulSet/db",
        &SET.replace("accessModes", "storageClassName: limited, accessModes"),
    );
    assert_eq!(policies(&cluster, "db")[0].size, Some(ByteSize(1 << 30)));
    let standby = "metadata: {annotations: {gantry.io/standby-every: 30s}}";
    cluster.apply("PersistentVolumeClaim/data-db-1", standby);
    cluster.assert_warned("data-db-0");
    assert_eq!(policies(&cluster, "db")[0].standby, None);
    cluster.apply("PersistentVolumeClaim/data-db-0", standby);
    assert!(policies(&cluster, "db")[0].standby.is_some());
}

#[test]
fn an_invalid_annotation_of_a_claim_is_refused() {
    let mut cluster = Cluster::new();
    for (annotations, text) in [
        ("gantry.io/backup: x", "unknown key"),
        ("gantry.io/enforce-size: maybe", "gantry.io/enforce-size"),
        ("gantry.io/backup-keep: '3'", "gantry.io/backup-to"),
        ("gantry.io/backup-to: here, gantry.io/backup-secret: a", "absolute path"),
        ("gantry.io/standby-every: 1s", "must be at least"),
        (
            "gantry.io/standby-every: 9s, gantry.io/standby-promote: auto",
            "max-age",
        ),
    ] {
        let yaml = format!("metadata: {{annotations: {{{annotations}}}}}");
        assert_refused(cluster.try_apply(CLAIM, &yaml), 422, text);
    }
}
