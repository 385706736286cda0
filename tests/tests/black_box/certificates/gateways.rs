//! The HTTP-01 challenge beside a Gateway that has an address of its own.

use gantry_tests::{ClusterSpec, Kubernetes, until};
use serde_json::json;

use super::{Pebble, start_test_resolver};
use crate::kubernetes::gateways::definition;

const FLOATING_ADDRESS: &str = "10.77.0.200";

/// `default` serves `bank.test`, and answers with status 500 because the rule has no backend. `mallory` is an editor of `team`.
const OBJECTS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: { name: bank, annotations: { gantry.io/hosts: bank.test=default } }
spec:
  gatewayClassName: gantry
  listeners: [{ name: http, port: 80, protocol: HTTP, hostname: bank.test }]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: bank }
spec: { parentRefs: [{ name: bank }], hostnames: [bank.test], rules: [{}] }
---
apiVersion: v1
kind: Namespace
metadata: { name: team }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: mallory, namespace: team }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit }
subjects: [{ kind: User, name: mallory }]
";

/// Creates an Ingress as the editor, named after its host, that orders a certificate.
fn order(cluster: &Kubernetes, host: &str) {
    let annotations =
        json!({"gantry.io/acme": "mallory@team.test", "gantry.io/acme-directory": "https://10.77.0.1:14000/dir"});
    let path =
        json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": host, "annotations": annotations},
        "spec": {"tls": [{"hosts": [host]}], "rules": [{"host": host, "http": {"paths": [path]}}]},
    });
    let create = ["create", "--as=mallory", "-nteam", "-f-"];
    let _ = cluster.run("kubectl", &create, &ingress.to_string()).ok();
}

/// Returns whether the editor can read the Secret with the certificate and key of a host.
fn has_certificate(cluster: &Kubernetes, host: &str) -> bool {
    let name = format!("tls-{host}");
    cluster.get(&["--as=mallory", "-nteam", "secret", &name]).is_ok()
}

#[test]
fn an_editor_gets_no_certificate_for_the_host_of_another_namespaces_gateway() {
    let shape = ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    };
    let Some(cluster) = Kubernetes::start_as(shape) else {
        return;
    };
    for setting in [
        ["--allow-address", "10.77.0.1:14000"],
        ["--add-floating-pool", FLOATING_ADDRESS],
    ] {
        let _ = cluster.gantry(&[["cluster", "update"], setting].concat()).ok();
    }
    start_test_resolver(&cluster);
    let record = json!({"host": "bank.test", "addresses": [FLOATING_ADDRESS]}).to_string();
    let add = ["curl", "-sSf", "-d", &record, "http://127.0.0.1:8055/add-a"];
    let _ = cluster.lab.exec("h1", &add).ok();
    Pebble::start(&cluster, "127.0.0.1:8053").install_in_server(&cluster);
    let definitions = ["GatewayClass", "Gateway", "HTTPRoute"].map(definition);
    let _ = cluster.apply(&format!("---\n{}", definitions.join("\n---\n"))).ok();
    let _ = cluster.apply(OBJECTS).ok();
    until("the Gateway answers at its address", || {
        let request = [
            "curl",
            "-sSm2",
            "--noproxy",
            "*",
            "-w%{http_code}",
            "-HHost: bank.test",
            FLOATING_ADDRESS,
        ];
        let page = cluster.lab.exec("h1", &request);
        page.out.ends_with("500").then_some(()).ok_or(page.out + &page.err)
    });

    order(&cluster, "own.test");
    until(
        "the editor has the certificate of a host that leads to its rule",
        || {
            has_certificate(&cluster, "own.test")
                .then_some(())
                .ok_or_else(String::new)
        },
    );
    order(&cluster, "bank.test");
    until("the CA has got the Gateway's own answer", || {
        assert!(
            !has_certificate(&cluster, "bank.test"),
            "the editor has the key of bank.test"
        );
        let route = cluster.json(&["route", "inspect", "-nteam", "bank.test"])?.to_string();
        route.contains("returned 500").then_some(()).ok_or(route)
    });
}
