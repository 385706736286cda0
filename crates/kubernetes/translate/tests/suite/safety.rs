//! What a user without host access cannot do, and inputs that must not affect other users.

use gantry_auth::Principal;
use gantry_kube_objects::Json;
use gantry_kube_translate::{DeleteOptions, Propagation};
use serde_json::json;

use crate::cluster::{Cluster, assert_refused};

const HOST_PID: &str = "spec: {template: {spec: {hostPID: true}}}";

fn editor() -> Principal {
    Principal {
        name: "editor".to_string(),
        groups: Vec::new(),
    }
}

#[test]
fn pod_security_applies_to_the_template_of_a_paused_deployment() {
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/agent", HOST_PID);
    cluster.apply("Deployment/agent", "spec: {paused: true}");
    cluster.apply("Deployment/web", "{}");
    cluster.apply("Deployment/web", "spec: {paused: true}");
    cluster.principal = editor();
    let harmless = "spec: {template: {spec: {hostPID: false}}}";
    assert_refused(cluster.try_apply("Deployment/agent", harmless), 403, "is protected");
    assert_refused(cluster.try_apply("Deployment/web", HOST_PID), 403, "Pod Security");
    let new = "spec: {paused: true, template: {spec: {hostPID: true}}}";
    assert_refused(cluster.try_apply("Deployment/new", new), 403, "Pod Security");
    cluster.set_image("Deployment/web", "v2");
    assert_eq!(cluster.pods(), "2 v1 Ready");
}

#[test]
fn collectors_keep_the_config_map_of_a_protected_pod() {
    let mut cluster = Cluster::new();
    let owned = cluster.create_owner();
    cluster.apply("ConfigMap/settings", &owned);
    cluster.apply("ConfigMap/unused", &owned);
    let pod = "spec: {hostPID: true, containers: [{name: main, envFrom: [{configMapRef: {name: settings}}]}]}";
    cluster.apply("Pod/agent", pod);
    cluster.delete("ConfigMap/owner");
    assert_eq!(cluster.names("ConfigMap"), ["kube-root-ca.crt", "settings"]);
    let options = DeleteOptions {
        propagation: Some(Propagation::Foreground),
        ..DeleteOptions::default()
    };
    cluster.apply("Secret/owner", "{}");
    let uid = cluster.get("Secret/owner")["metadata"]["uid"].take();
    let owners = json!([{"apiVersion": "v1", "kind": "Secret", "name": "owner", "uid": uid}]);
    cluster.apply(
        "ConfigMap/settings",
        &json!({"metadata": {"ownerReferences": owners}}).to_string(),
    );
    assert_eq!(cluster.try_delete("Secret/owner", options), Ok(()));
    assert!(cluster.find("ConfigMap/settings").is_some());
    cluster.delete("Pod/agent");
    assert_eq!(cluster.names("ConfigMap"), ["kube-root-ca.crt"]);
}

#[test]
fn collectors_split_large_objects_over_several_transactions() {
    let mut cluster = Cluster::new();
    let annotations = json!({"large": "x".repeat(250_000)});
    let owned = cluster.create_owner();
    let large = json!({"metadata": {"annotations": annotations, "finalizers": ["example.com/keep"]}}).to_string();
    let names = Vec::from_iter((0..14).map(|index| format!("ServiceAccount/a{index}")));
    for name in &names {
        cluster.apply(name, &owned);
        cluster.apply(name, &large);
    }
    cluster.delete("ConfigMap/owner");
    assert!(
        names
            .iter()
            .all(|name| cluster.get(name).has("metadata.deletionTimestamp"))
    );

    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "data", "annotations": annotations}, "spec": spec});
    let mut set = json!({"spec": {"replicas": 14, "volumeClaimTemplates": [claim]}});
    let mounts = json!([{"name": "main", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]);
    set.set("spec.template.spec.containers", mounts);
    cluster.apply("StatefulSet/db", &set.to_string());
    assert_eq!(cluster.names("PersistentVolumeClaim").len(), 14);
}

#[test]
fn a_time_before_the_year_0_is_rejected() {
    let result = Cluster::new().try_apply("Lease/leader", "spec: {renewTime: '-000005-06-01T00:00:00.000000Z'}");
    assert_refused(result, 400, "renewTime");
}
