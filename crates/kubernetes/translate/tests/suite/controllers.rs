//! The work that the controllers do, and their errors. Every other test checks that they miss no step.

use gantry_kube_objects::Json;

use crate::cluster::Cluster;

const VOLUME: &str = "spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv}}";
const CLASSLESS: &str = "spec: {storageClassName: ''}";

/// Returns a cluster with this many bound claims, volumes, configs and pods.
fn populated(count: usize) -> Cluster {
    let mut cluster = Cluster::new();
    for number in 0..count {
        cluster.apply(&format!("PersistentVolume/disk-{number}"), VOLUME);
        cluster.apply(&format!("PersistentVolumeClaim/data-{number}"), CLASSLESS);
        cluster.apply(&format!("ConfigMap/config-{number}"), "{}");
        cluster.apply(&format!("Pod/pod-{number}"), "{}");
    }
    cluster.examined.clear();
    cluster
}

#[test]
fn the_work_of_a_binding_does_not_grow_with_the_cluster() {
    let work = [1, 20].map(|count| {
        let mut cluster = populated(count);
        cluster.apply("PersistentVolumeClaim/new", CLASSLESS);
        cluster.apply("PersistentVolume/new", VOLUME);
        assert_eq!(cluster.get("PersistentVolumeClaim/new").text("spec.volumeName"), "new");
        cluster.examined["claim-binding"]
    });
    assert!(work[0] > 0 && work[0] == work[1], "{work:?}");
}

#[test]
fn the_work_after_a_change_of_status_does_not_grow_with_the_cluster() {
    let work = [1, 20].map(|count| {
        let mut cluster = populated(count);
        cluster.apply("Deployment/web", "spec: {replicas: 2}");
        cluster.set_image("Deployment/web", "v2");
        cluster.examined
    });
    assert_eq!(work[0], work[1]);
    assert_eq!(work[0]["claim-binding"], 0);
}

#[test]
fn a_step_that_is_refused_is_reported_until_it_succeeds() {
    let mut cluster = Cluster::new();
    cluster.apply("ResourceQuota/claims", "spec: {hard: {persistentvolumeclaims: '1'}}");
    let set = "
spec:
  replicas: 1
  template: {spec: {containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}]}]}}
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]";
    cluster.apply("PersistentVolumeClaim/other", "{}");
    cluster.apply("StatefulSet/db", set);
    let failures = cluster.failures();
    assert!(
        matches!(&failures[..], [failure] if failure.starts_with("service ") && failure.contains("persistentvolumeclaims")),
        "{failures:?}"
    );
    cluster.delete("PersistentVolumeClaim/other");
    assert_eq!(cluster.names("PersistentVolumeClaim"), ["data-db-0"]);
    assert_eq!(cluster.failures(), [""; 0]);
}
