//! A conversion webhook, an aggregated API server, an autoscaler that reads it, and OpenAPI v2, as kubectl uses them.

use gantry_tests::{Kubernetes, until};
use serde_json::{Value, json};

use super::webhooks::assert_contains;

const CERTIFICATES: &str = "
openssl ecparam -name prime256v1 -genkey -noout -out key.pem
openssl req -x509 -key key.pem -subj /CN=own -addext subjectAltName=IP:127.0.0.1,DNS:remote.default.svc -out own.pem
";

const AUTOSCALED: &str = "
apiVersion: example.com/v1
kind: Pool
metadata: {name: mail}
spec: {size: 1}
status: {size: 1, selector: app=mail}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: mail}
spec:
  scaleTargetRef: {apiVersion: example.com/v1, kind: Pool, name: mail}
  maxReplicas: 5
  metrics:
    - type: External
      external: {metric: {name: queue, selector: {matchLabels: {name: mail}}}, target: {type: AverageValue, averageValue: 10}}
";

#[test]
fn custom_resources_are_converted_and_requests_reach_an_aggregated_server() {
    let Some(cluster) = Kubernetes::start(0) else { return };
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    let _ = cluster
        .gantry(&["cluster", "update", "--allow-address", "127.0.0.1"])
        .ok();
    let _ = cluster.run("sh", &["-ec", CERTIFICATES], "").ok();
    let published = "configmap extension-apiserver-authentication -o jsonpath={.data.requestheader-client-ca-file}";
    let _ = cluster.manifest(
        "front-proxy.pem",
        &kubectl(&format!("get -n kube-system {published}")).ok(),
    );
    let _ = cluster.manifest("extensions.py", include_str!("extensions.py"));
    let line = format!("cd {} && exec /usr/bin/python3 extensions.py", cluster.dir().display());
    let _ = cluster.lab.spawn("h1", "extensions.log", &["sh", "-c", &line]);
    until("the servers listen", || {
        std::fs::metadata(cluster.dir().join("listening")).map_err(|error| error.to_string())
    });
    let bundle = cluster.run("base64", &["-w0", "own.pem"], "").ok();
    let _ = cluster
        .apply(&include_str!("extensions.yaml").replace("BUNDLE", bundle.trim()))
        .ok();

    let _ = cluster.apply(AUTOSCALED).ok();

    // kubectl validates the items of a `List` itself, against OpenAPI v2.
    let mut list = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "example.com/v1", "kind": "Target", "metadata": {"name": "a"}, "address": "FIRST:1"},
        {"apiVersion": "example.com/v2", "kind": "Target", "metadata": {"name": "b"}, "host": "second", "port": "2"},
    ]});
    let _ = cluster.apply(&list.to_string()).ok();
    list["items"][0]["typo"] = true.into();
    assert_contains(&cluster.apply(&list.to_string()).fails_with(1), "typo");
    assert_contains(
        &kubectl("explain targets.host --output=plaintext-openapiv2").ok(),
        "Where it is",
    );

    let addresses = kubectl("get targets.v1.example.com -o jsonpath={.items[*].address}").ok();
    assert_eq!(addresses.trim(), "first:1 second:2");
    let selected = kubectl("get targets --field-selector host=second -o jsonpath={.items[*].port}").ok();
    assert_eq!(selected.trim(), "2");
    let _ = kubectl("wait targets/a --for=jsonpath={.host}=first").ok();

    let _ = kubectl("wait apiservice/v1.remote.example.com --for=condition=Available").ok();
    let user = kubectl("get callers me --as=alice --as-group=system:masters -o jsonpath={.user}").ok();
    assert_eq!(user.trim(), "alice");
    assert_contains(&kubectl("get callers me --as=alice").fails_with(1), "Forbidden");
    assert_contains(&kubectl("get callers moved").fails_with(1), "responded with a redirect");

    let _ = kubectl("wait hpa/mail --for=jsonpath={.status.desiredReplicas}=3").ok();
    let pool = kubectl("get pools mail -o jsonpath={.spec.size},{.metadata.generation}").ok();
    assert_eq!(pool.trim(), "3,2");
    assert_contains(
        &kubectl("describe hpa mail").ok(),
        "New size: 3; reason: External metric queue above target",
    );
    assert_contains(
        &kubectl("explain callers.user --output=plaintext-openapiv2").ok(),
        "Who asks",
    );
    objects_of_an_aggregated_server_are_collected(&cluster);
}

fn objects_of_an_aggregated_server_are_collected(cluster: &Kubernetes) {
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>()).ok();
    let create = |api_version: &str, kind: &str, name: &str, owners: &[Value]| {
        let metadata = json!({"name": name, "namespace": "own", "ownerReferences": owners});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        let _ = cluster.manifest("object.json", &object.to_string());
        let path = cluster.dir().join("object.json");
        let uid = kubectl(&format!(
            "create --validate=false -f {} -o jsonpath={{.metadata.uid}}",
            path.display()
        ));
        json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid.trim()})
    };
    let _ = kubectl("create namespace own");
    for name in ["kept", "lost"] {
        let owner = create("v1", "ConfigMap", name, &[]);
        let note = create("remote.example.com/v1", "Note", name, &[owner]);
        create("v1", "Secret", name, &[note]);
    }
    let _ = kubectl("delete -n own configmap kept --cascade=orphan");
    let _ = kubectl("delete -n own configmap lost");
    let _ = kubectl("wait -n own secret/lost --for=delete");
    let names = "-o jsonpath={.items[*].metadata.name}";
    assert_eq!(
        kubectl(&format!("get -n own notes,secrets {names}")).trim(),
        "kept kept"
    );
    let _ = kubectl("delete namespace own");
    assert_eq!(kubectl(&format!("get -A notes {names}")).trim(), "");
}
