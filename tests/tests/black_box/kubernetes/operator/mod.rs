//! An operator on kopf and Python's Kubernetes client runs in the cluster, with a custom resource, a Lease and webhooks.

use std::path::Path;

use gantry_tests::{Kubernetes, until};
use serde_json::json;

use crate::kubernetes::webhooks::{assert_contains, create_backup};

/// Creates the operator's certificate and code, and prints the `caBundle`.
const PREPARE: &str = "
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt \
    -subj /CN=operator -addext subjectAltName=DNS:operator.default.svc
kubectl create secret tls operator --cert=tls.crt --key=tls.key >&2
kubectl create configmap operator --from-file=main.py >&2
base64 -w0 tls.crt
";

fn install(cluster: &Kubernetes, packages: &str) {
    let _ = cluster.manifest("main.py", include_str!("main.py"));
    let bundle = cluster.run("sh", &["-ec", PREPARE], "").ok();
    let lib64 = ["/usr/lib64", "/usr/lib"]
        .into_iter()
        .find(|dir| Path::new(dir).exists());
    let manifest = include_str!("manifest.yaml")
        .replace("PACKAGES", packages)
        .replace("LIB64", lib64.expect("a library directory"))
        .replace("BUNDLE", bundle.trim());
    let _ = cluster.apply(include_str!("../backups.yaml")).ok();
    let applied = cluster.apply(&manifest);
    // The operator mounts Python from the host, which is the only reason for a warning.
    let others = Vec::from_iter(applied.err.lines().filter(|line| !line.contains("has host access")));
    assert_eq!((applied.code, others), (0, vec![]));
    cluster.until_rolled_out("deployment/operator");
}

/// Creates a `Backup`, and returns the pod that has reconciled it, which must hold the Lease.
fn reconcile(cluster: &Kubernetes, name: &str) -> String {
    let _ = create_backup(cluster, name, &json!({})).ok();
    let backup = cluster.until_get("the backup has a status", &["backup", name], |backup| {
        backup["status"]["operator"].is_string()
    });
    // Neither the status nor kopf's annotations and finalizer count as a change.
    assert_eq!(backup["metadata"]["generation"], 1);
    let plan = cluster.get(&["configmap", name]).expect("the ConfigMap exists");
    assert_eq!(plan["data"]["schedule"], "daily");
    let lease = cluster.get(&["lease", "operator"]).expect("the Lease exists");
    assert_eq!(backup["status"]["operator"], lease["spec"]["holderIdentity"]);
    backup["status"]["operator"].as_str().expect("a name").to_string()
}

#[test]
#[ignore = "long: needs kopf, and waits for a Lease to expire"]
fn an_operator_admits_and_reconciles_before_and_after_its_leader_is_killed() {
    let packages = format!("{}/kopf", std::env::var("GANTRY_CACHE").unwrap_or_default());
    if !Path::new(&packages).join("requirements.txt").exists() {
        eprintln!("SKIP: kopf is not installed: run deploy/setup long");
        return;
    }
    let Some(cluster) = Kubernetes::start(2) else { return };
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>()).ok();
    install(&cluster, &packages);
    let leader = reconcile(&cluster, "first");
    for (spec, why) in [
        (json!({"keep": 31}), "keeps too many"),
        (json!({"schedule": "never"}), "unknown schedule"),
    ] {
        assert_contains(&create_backup(&cluster, "invalid", &spec).fails_with(1), why);
    }

    // The other replica answers the webhooks at once, and reconciles when the Lease has expired.
    kubectl(&format!("delete pod {leader}"));
    let successor = reconcile(&cluster, "second");
    assert_ne!(successor, leader);

    kubectl("delete backup first");
    until("the successor has run the finalizer", || {
        let log = kubectl(&format!("logs {successor}"));
        if log.contains("finalized first") {
            Ok(())
        } else {
            Err(log)
        }
    });
    kubectl("wait --for=delete configmap/first");
    let events = ["events", "--field-selector=involvedObject.name=second"];
    cluster.until_get("the operator has reported an event", &events, |list| {
        list["items"][0]["reason"] == "Planned"
    });
}
