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
  template: {spec: {containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]";

fn phases(cluster: &Cluster, kind: &str) -> Vec<String> {
    cluster
        .list(kind)
        .iter()
        .map(|object| object.text("status.phase").to_string())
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

fn node_of(cluster: &Cluster, pod: &str) -> String {
    cluster.get(&format!("Pod/{pod}")).text("spec.nodeName").to_string()
}

fn volume_of(cluster: &Cluster, claim: &str) -> String {
    let claim = cluster.get(&format!("PersistentVolumeClaim/{claim}"));
    format!("PersistentVolume/{}", claim.text("spec.volumeName"))
}

#[track_caller]
fn assert_pending(cluster: &Cluster, pod: &str, reason: &str) {
    let pod = cluster.get(&format!("Pod/{pod}"));
    assert!(pod["status"]["conditions"][0].text("message").contains(reason), "{pod}");
}

#[test]
fn a_deleted_claim_serves_no_new_pod_and_takes_its_volume_along_when_its_pod_has_exited() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    let volume = volume_of(&cluster, "data");
    cluster.delete(CLAIM);
    cluster.assert_warned("gantry volume undelete default_PVC.data");
    cluster.apply("Pod/b", MOUNT);
    assert_pending(&cluster, "b", "is being deleted");
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    assert!(cluster.get(CLAIM).has("metadata.deletionTimestamp"));
    cluster.delay_stops(false);
    assert_eq!((cluster.find(CLAIM), cluster.find(&volume)), (None, None));
    cluster.apply(CLAIM, "{}");
    assert_eq!(cluster.named_pods(), "b v1 Ready");
    assert_ne!(volume_of(&cluster, "data"), volume);
}

#[test]
fn a_member_of_a_stateful_set_gets_a_new_claim_also_if_its_node_is_cordoned() {
    for is_cordoned in [false, true] {
        let mut cluster = Cluster::with_nodes(2);
        cluster.apply("StatefulSet/db", SET);
        let node = node_of(&cluster, "db-1");
        let volume = volume_of(&cluster, "data-db-1");
        cluster.apply(
            &format!("Node/{node}"),
            &format!("spec: {{unschedulable: {is_cordoned}}}"),
        );
        cluster.delete("PersistentVolumeClaim/data-db-1");
        cluster.delete("Pod/db-1");
        assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready");
        assert_eq!(node_of(&cluster, "db-1") != node, is_cordoned);
        assert_eq!(cluster.find(&volume), None);
        assert_eq!(phases(&cluster, "PersistentVolume"), ["Bound", "Bound"]);
    }
}

#[test]
fn a_new_claim_neither_waits_for_nor_cancels_a_deletion_on_a_node_that_is_down() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    let node = node_of(&cluster, "a");
    let volume = volume_of(&cluster, "data");
    cluster.delete("Pod/a");
    cluster.disconnect(&node);
    cluster.delete(CLAIM);
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    assert!(cluster.get(&volume).has("metadata.deletionTimestamp"));
    cluster.reconnect(&node);
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Bound"]);
    assert_eq!(cluster.find(&volume), None);
}

#[test]
fn the_data_of_a_claim_whose_finalizer_is_removed_stays_until_its_pod_has_exited() {
    let mut cluster = Cluster::new();
    cluster.apply("StatefulSet/db", SET);
    let volume = volume_of(&cluster, "data-db-1");
    cluster.delete("PersistentVolumeClaim/data-db-1");
    cluster.apply("PersistentVolumeClaim/data-db-1", "metadata: {finalizers: null}");
    assert_eq!(cluster.get(&volume).text("status.phase"), "Released");
    cluster.delete("Pod/db-1");
    assert_eq!(cluster.find(&volume), None);
    assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Bound", "Bound"]);
}

#[test]
fn a_retained_volume_is_bound_only_once_its_reference_is_changed() {
    let mut cluster = Cluster::new();
    cluster.apply(
        "StorageClass/kept",
        "{provisioner: gantry.io/local, reclaimPolicy: Retain}",
    );
    cluster.apply(CLAIM, "spec: {storageClassName: kept}");
    cluster.apply("Pod/a", MOUNT);
    let volume = volume_of(&cluster, "data");
    for object in ["StorageClass/kept", "Pod/a", CLAIM] {
        cluster.delete(object);
    }
    cluster.assert_warned("is retained");
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    assert_eq!(cluster.get(&volume).text("status.phase"), "Released");
    assert_eq!(cluster.get(&volume).text("spec.capacity.storage"), "1Gi");
    assert_eq!(cluster.get(&volume).text("spec.storageClassName"), "kept");
    let second = volume_of(&cluster, "data");
    assert_ne!(second, volume);
    let source = cluster.get(&second).at("spec.csi").clone();

    cluster.apply(&second, "spec: {persistentVolumeReclaimPolicy: Retain}");
    cluster.delete("Pod/a");
    cluster.delete(CLAIM);
    cluster.disconnect("n1");
    let name = volume.trim_start_matches("PersistentVolume/");
    cluster.apply(CLAIM, &format!("spec: {{volumeName: {name}}}"));
    assert_eq!(cluster.get(CLAIM).text("status.phase"), "Pending");
    cluster.apply(&volume, "spec: {claimRef: {uid: null}}");
    cluster.apply("Pod/a", MOUNT);
    assert_pending(&cluster, "a", "to rename the retained volume");
    cluster.reconnect("n1");
    let native_name = |volume: &str| cluster.get(volume).string_map("metadata.annotations")["gantry.io/volume"].clone();
    assert_eq!(native_name(&volume), "default_PVC.data");
    assert!(native_name(&second).starts_with("default_PVC.data@released-"));
    assert_eq!(cluster.get(&second).at("spec.csi"), &source);
    assert_eq!(cluster.named_pods(), "a v1 Ready");
    assert_eq!(volume_of(&cluster, "data"), volume);
    assert_eq!(
        cluster.get(&volume).text("spec.persistentVolumeReclaimPolicy"),
        "Retain"
    );
}

#[test]
fn a_retained_volume_keeps_its_age_and_its_data_outlives_it() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.skip(60);
    cluster.apply("Pod/a", MOUNT);
    let volume = volume_of(&cluster, "data");
    cluster.apply(&volume, "spec: {persistentVolumeReclaimPolicy: Retain}");
    cluster.skip(60);
    for object in ["Pod/a", CLAIM] {
        cluster.delete(object);
    }
    assert_eq!(
        cluster.get(&volume).text("metadata.creationTimestamp"),
        "2026-11-23T15:01:30Z"
    );
    let spec = cluster.get(&volume)["spec"].take();
    cluster.delete(&volume);
    cluster.assert_warned("gantry volume rm default_PVC.data");
    assert_eq!(cluster.find(&volume), None);
    assert!(cluster.names("PersistentVolume").is_empty());
    let deletions = Vec::from_iter(cluster.state().volumes("").map(|record| record.deleted_at));
    assert_eq!(deletions, [None]);

    let name = volume.trim_start_matches("PersistentVolume/");
    cluster.apply(&volume, &format!("spec: {spec}"));
    cluster.apply(&volume, "spec: {claimRef: null}");
    cluster.apply(CLAIM, &format!("spec: {{volumeName: {name}}}"));
    assert_eq!(cluster.get(&volume).text("status.phase"), "Bound");
}

#[test]
fn an_available_volume_goes_to_a_claim_of_another_name_whose_pod_fits_its_node() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(CLAIM, "spec: {resources: {requests: {storage: 2Gi}}}");
    cluster.apply("Pod/a", MOUNT);
    let node = node_of(&cluster, "a");
    let volume = volume_of(&cluster, "data");
    cluster.apply(&volume, "spec: {persistentVolumeReclaimPolicy: Retain}");
    cluster.delete("Pod/a");
    cluster.delete(CLAIM);
    cluster.apply(&volume, "spec: {claimRef: null, persistentVolumeReclaimPolicy: Delete}");
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Available"]);
    cluster.apply("StatefulSet/db", &SET.replace("replicas: 2", "replicas: 1"));
    assert_eq!(
        (node_of(&cluster, "db-0"), volume_of(&cluster, "data-db-0")),
        (node, volume.clone())
    );
    assert_eq!(cluster.get(&volume).text("spec.capacity.storage"), "2Gi");
    let names = Vec::from_iter(cluster.state().volumes("").map(|record| record.name_on_node()));
    assert_eq!(names, ["default_STS.data-db.1"]);
}

#[test]
fn two_claims_swap_their_retained_volumes_while_the_node_is_down() {
    let mut cluster = Cluster::new();
    let claim = |name: &str| format!("PersistentVolumeClaim/{name}");
    let pod = |name: &str| MOUNT.replace("claimName: data", &format!("claimName: {name}"));
    let volumes = ["a", "b"].map(|name| {
        cluster.apply(&claim(name), "{}");
        cluster.apply(&format!("Pod/{name}"), &pod(name));
        let volume = volume_of(&cluster, name);
        cluster.apply(&volume, "spec: {persistentVolumeReclaimPolicy: Retain}");
        cluster.delete(&format!("Pod/{name}"));
        cluster.delete(&claim(name));
        volume
    });
    cluster.apply(&volumes[0], "spec: {claimRef: {name: b, uid: null}}");
    cluster.apply(&volumes[1], "spec: {claimRef: {name: a, uid: null}}");
    cluster.disconnect("n1");
    for name in ["a", "b"] {
        cluster.apply(&claim(name), "{}");
        cluster.apply(&format!("Pod/{name}"), &pod(name));
    }
    cluster.reconnect("n1");
    assert_eq!(["b", "a"].map(|name| volume_of(&cluster, name)), volumes);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert_eq!(cluster.state().volumes("").count(), 2);
}

#[test]
fn a_bound_volume_goes_to_the_claim_that_it_names_when_its_pod_has_exited() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    let volume = volume_of(&cluster, "data");
    let name = volume.trim_start_matches("PersistentVolume/");
    let renamed = "PersistentVolumeClaim/renamed";
    cluster.apply(renamed, &format!("spec: {{volumeName: {name}}}"));
    let uid = cluster.get(renamed).text("metadata.uid").to_string();
    cluster.apply(&volume, &format!("spec: {{claimRef: {{name: renamed, uid: '{uid}'}}}}"));
    assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Bound", "Pending"]);
    cluster.delete("Pod/a");
    assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Lost", "Bound"]);
    cluster.delete(CLAIM);
    assert_eq!(volume_of(&cluster, "renamed"), volume);

    cluster.apply(&volume, "metadata: {finalizers: [example.com/keep]}");
    cluster.delete(renamed);
    assert!(cluster.get(&volume).has("metadata.deletionTimestamp"));
    assert!(cluster.state().volumes("").all(|record| record.deleted_at.is_none()));
    cluster.apply(&volume, "metadata: {finalizers: null}");
    assert_eq!(cluster.state().volumes("").count(), 0);
}

#[test]
fn a_deleted_volume_keeps_its_labels_and_serves_its_claim_until_that_is_gone() {
    for (policy, records) in [("Delete", 0), ("Retain", 1)] {
        let mut cluster = Cluster::new();
        cluster.apply(CLAIM, "{}");
        cluster.apply("Pod/a", MOUNT);
        let volume = volume_of(&cluster, "data");
        let patch =
            format!("{{metadata: {{labels: {{tier: gold}}}}, spec: {{persistentVolumeReclaimPolicy: {policy}}}}}");
        cluster.apply(&volume, &patch);
        cluster.delete(&volume);
        cluster.delete("Pod/a");
        cluster.apply("Pod/a", MOUNT);
        assert_eq!(cluster.named_pods(), "a v1 Ready");
        let terminating = cluster.get(&volume);
        assert!(terminating.has("metadata.deletionTimestamp"));
        assert_eq!(
            ["metadata.labels.tier", "status.phase"].map(|path| terminating.text(path)),
            ["gold", "Bound"]
        );
        cluster.delete("Pod/a");
        cluster.delete(CLAIM);
        assert_eq!(
            (cluster.find(&volume), cluster.state().volumes("").count()),
            (None, records)
        );
    }
}

#[test]
fn the_reclaim_policy_of_a_volume_can_be_changed() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("StatefulSet/db", SET);
    let node = node_of(&cluster, "db-1");
    let volume = volume_of(&cluster, "data-db-1");
    cluster.apply(&volume, "spec: {persistentVolumeReclaimPolicy: Retain}");
    cluster.apply("PersistentVolumeClaim/data-db-1", "metadata: {labels: {a: b}}");
    cluster.delete("PersistentVolumeClaim/data-db-1");
    cluster.delete("Pod/db-1");
    assert_eq!(cluster.named_pods(), "db-0 v1 Ready, db-1 v1 Ready");
    assert_ne!(node_of(&cluster, "db-1"), node);
    assert_eq!(cluster.get(&volume).text("status.phase"), "Released");
    cluster.apply(&volume, "spec: {persistentVolumeReclaimPolicy: Delete}");
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Bound", "Bound"]);
}

#[test]
fn a_retention_policy_deletes_only_the_claims_that_had_a_pod_under_it() {
    let policy = |text: &str| format!("spec: {{persistentVolumeClaimRetentionPolicy: {{{text}}}}}");
    let mut cluster = Cluster::new();
    let set = "StatefulSet/db";
    cluster.apply(set, &SET.replace("replicas: 2", "replicas: 3"));
    cluster.scale(set, 2);
    cluster.apply(set, &policy("whenScaled: Delete, whenDeleted: Delete"));
    cluster.scale(set, 1);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "data-db-2"]);
    cluster.apply(set, &policy("whenDeleted: Retain"));
    cluster.delete(set);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "data-db-2"]);
    cluster.apply(set, SET);
    cluster.apply(set, &policy("whenDeleted: Delete"));
    cluster.delete(set);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-2"]);
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Bound"]);
}

#[test]
fn a_pod_waits_for_the_deleted_pod_that_still_has_its_volume() {
    let mut cluster = Cluster::new();
    cluster.apply(CLAIM, "{}");
    cluster.apply("Pod/a", MOUNT);
    cluster.delay_stops(true);
    cluster.delete("Pod/a");
    cluster.apply("Pod/b", MOUNT);
    assert_pending(&cluster, "b", "deleted service a to exit");
    cluster.delay_stops(false);
    assert_eq!(cluster.named_pods(), "b v1 Ready");
}

#[test]
fn by_default_the_claims_of_a_stateful_set_outlive_its_pods() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("StatefulSet/db", SET);
    let claims = cluster.list("PersistentVolumeClaim");
    let node = cluster.get("Pod/db-1")["spec"]["nodeName"].take();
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
    let large = "spec: {resources: {requests: {storage: 3Gi}}}";
    assert_refused(cluster.try_apply(CLAIM, large), 403, "maximum storage");
}

#[test]
fn a_claim_that_cannot_be_provisioned_is_pending_with_the_reason() {
    let clone = "spec: {dataSource: {kind: PersistentVolumeClaim, name: other}}";
    for (name, yaml, reason) in [
        ("data".to_string(), "spec: {volumeMode: Block}", "block volume"),
        ("data".to_string(), clone, "data sources"),
        ("a".repeat(198), "{}", "no more than 197 characters"),
    ] {
        let mut cluster = Cluster::new();
        cluster.apply(&format!("PersistentVolumeClaim/{name}"), yaml);
        cluster.assert_warned(reason);
        cluster.apply(
            "Pod/a",
            &MOUNT.replace("claimName: data", &format!("claimName: {name}")),
        );
        assert_pending(&cluster, "a", reason);
        assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Pending"]);
        let events = cluster.list("Event");
        let failure = events.iter().find(|event| event["reason"] == "ProvisioningFailed");
        assert!(
            failure.is_some_and(|event| event.text("message").contains(reason)),
            "{events:?}"
        );
    }
}

fn workload(fields: &str) -> String {
    format!("spec:\n  {fields}\n  template:{}", MOUNT.replace('\n', "\n    "))
}

fn placed_pods(cluster: &Cluster) -> usize {
    cluster
        .list("Pod")
        .iter()
        .filter(|pod| pod.has("spec.nodeName"))
        .count()
}

#[test]
fn one_pod_at_a_time_gets_a_claim_with_read_write_once_pod() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply(CLAIM, "spec: {accessModes: [ReadWriteOncePod]}");
    cluster.apply("Deployment/web", &workload("replicas: 3"));
    assert_eq!(placed_pods(&cluster), 1);
    cluster.apply("Pod/a", MOUNT);
    assert_pending(&cluster, "a", "ReadWriteOncePod is in use by web-");
    cluster.delay_stops(true);
    cluster.delete("Deployment/web");
    cluster.wait(6);
    assert!(!cluster.get("Pod/a").has("spec.nodeName"));
    cluster.delay_stops(false);
    cluster.wait(6);
    assert_eq!(cluster.named_pods(), "a v1 Ready");
}

#[test]
fn the_pods_of_a_daemon_set_share_one_volume_so_only_that_on_its_node_runs() {
    let mut cluster = Cluster::with_nodes(3);
    cluster.apply(CLAIM, "{}");
    cluster.apply("DaemonSet/agent", &workload("minReadySeconds: 0"));
    let placed = cluster.state().replicas().filter(|replica| replica.node.is_some());
    assert_eq!((placed.count(), cluster.list("Pod").len()), (1, 3));
    assert_eq!(phases(&cluster, "PersistentVolume"), ["Bound"]);
}

#[test]
fn the_claims_of_a_stateful_set_follow_its_ordinals() {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("StatefulSet/db", SET);
    let node = node_of(&cluster, "db-1");
    let volume = volume_of(&cluster, "data-db-1");
    cluster.delete("StatefulSet/db");
    let fields = "replicas: 2\n  ordinals: {start: 1}\n  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}";
    cluster.apply("StatefulSet/db", &SET.replace("replicas: 2", fields));
    assert_eq!(cluster.named_pods(), "db-1 v1 Ready, db-2 v1 Ready");
    assert_eq!(
        (node_of(&cluster, "db-1"), volume_of(&cluster, "data-db-1")),
        (node, volume)
    );
    assert_eq!(phases(&cluster, "PersistentVolumeClaim"), ["Bound", "Bound", "Bound"]);
    cluster.scale("StatefulSet/db", 1);
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0", "data-db-1"]);
}

fn policies(cluster: &Cluster, service: &str) -> Vec<VolumePolicy> {
    let found = cluster
        .state()
        .services()
        .find(|candidate| candidate.name.as_str() == service);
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
fn the_backup_policy_of_a_claim_is_in_force_without_a_pod() {
    let mut cluster = Cluster::new();
    let annotate = |cluster: &mut Cluster, to: &str| {
        let annotations = format!("gantry.io/backup-to: '{to}', gantry.io/backup-secret: restic");
        cluster.apply(CLAIM, &format!("metadata: {{annotations: {{{annotations}}}}}"));
    };
    let location = |cluster: &Cluster| {
        let volume = cluster.state().volumes("").next().expect("a volume");
        cluster
            .state()
            .backup_policy(volume)
            .map(|(_, policy)| policy.to.clone())
    };
    cluster.apply("Secret/restic", "stringData: {RESTIC_PASSWORD: x}");
    annotate(&mut cluster, "s3:s3.test/one");
    cluster.apply("Pod/a", MOUNT);
    cluster.wait(6);
    cluster.delete("Pod/a");
    assert_eq!(location(&cluster).as_deref(), Some("s3:s3.test/one"));
    annotate(&mut cluster, "s3:s3.test/two");
    assert_eq!(location(&cluster).as_deref(), Some("s3:s3.test/two"));
    annotate(&mut cluster, "");
    assert_eq!(location(&cluster), None);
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
