//! What DaemonSets and operators expect of the nodes.

use serde_json::{Value, json};

use crate::cluster::{Cluster, assert_refused};

/// Returns the patch for a privileged Pod that mounts a volume.
fn mounting(mut volume: Value, mut mount: Value) -> String {
    volume["name"] = json!("data");
    mount["name"] = json!("data");
    mount["mountPath"] = json!("/data");
    let container = json!({"name": "main", "securityContext": {"privileged": true}, "volumeMounts": [mount]});
    json!({"spec": {"containers": [container], "volumes": [volume]}}).to_string()
}

/// Differs: Kubernetes propagates mounts in every volume.
#[test]
fn a_bidirectional_mount_that_would_stay_private_is_refused() {
    let mut cluster = Cluster::new();
    let host = json!({"hostPath": {"path": "/srv"}});
    let whole = json!({"mountPropagation": "Bidirectional"});
    let part = json!({"mountPropagation": "Bidirectional", "subPath": "part"});
    for pod in [
        mounting(json!({"emptyDir": {}}), whole.clone()),
        mounting(host.clone(), part),
    ] {
        assert_refused(cluster.try_apply("Pod/agent", &pod), 422, "applies only to hostPath");
    }
    cluster.apply("Pod/agent", &mounting(host, whole));
}
