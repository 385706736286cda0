//! Selection of ingress nodes, and coexistence with a project's own proxy.

use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const OWN_PROXY: &str = r#"
name: own
services:
  proxy:
    image: busybox:1
    init: true
    command: [sh, -c, "echo proxy > /tmp/index.html; exec httpd -f -h /tmp"]
    ports: ["80:80"]
  site:
    image: busybox:1
    init: true
    command: [httpd, -f]
    labels:
      - traefik.http.routers.site.rule=Host(`site.test`)
      - traefik.http.routers.site.middlewares=login@file
      - traefik.http.services.site.loadbalancer.server.port=80
"#;

const WITH_TLS: &str = r#"
name: safe
services:
  web:
    image: busybox:1
    init: true
    command: [sh, -c, "echo web > /tmp/index.html; exec httpd -f -h /tmp"]
    x-gantry: { ingress: { host: "*", port: 80, tls: { secret: chain, key: private-key } } }
secrets:
  chain: { file: ./chain.pem }
  private-key: { file: ./key.pem }
"#;

#[test]
fn traefik_labels_leave_port_80_to_the_projects_own_proxy() {
    let cluster = Cluster::start(ClusterSpec { agents: 1, ..SHAPE });
    cluster.import_busybox(&["busybox:1"]);
    let manifest = cluster.manifest("compose.yaml", OWN_PROXY);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    assert_eq!(until("the proxy responds", || cluster.fetch("h2", 80)), "proxy");

    let opted_in = cluster.manifest("opt-in.yaml", "x-gantry: { traefik_labels: true }\n");
    let error = cluster
        .gantry(&["apply", "-f", &manifest, "-f", &opted_in])
        .fails_with(1);
    assert!(
        error.contains("without its middleware") && error.contains("compose.yaml:15:"),
        "{error}"
    );
}

#[test]
fn only_ingress_nodes_receive_tls_keys() {
    let cluster = Cluster::start_with(Lab::up(3), SHAPE, &["--ingress-nodes", "labeled"]);
    cluster.import_busybox(&["busybox:1"]);
    let created = Command::new("openssl")
        .current_dir(cluster.dir())
        .args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2".split(' '))
        .args("-subj /CN=safe.test -keyout key.pem -out chain.pem".split(' '))
        .output();
    assert!(created.is_ok_and(|output| output.status.success()));
    let label = |node: &str, label: &str| cluster.gantry(&["node", "update", node, "--label-add", label]);
    assert!(
        label("h2", "gantry.ingress=yes")
            .fails_with(1)
            .contains("true or false")
    );
    let _ = label("h2", "gantry.ingress=true").ok();
    let manifest = cluster.manifest("compose.yaml", WITH_TLS);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    until_ingress_nodes_are(&cluster, &["h2"]);

    let _ = cluster.gantry(&["cluster", "update", "--ingress-nodes", "all"]).ok();
    until_ingress_nodes_are(&cluster, &["h2", "h3"]);

    let _ = label("h2", "gantry.ingress=false").ok();
    until_ingress_nodes_are(&cluster, &["h3"]);
}

/// Waits until exactly these nodes serve requests and store the private key.
fn until_ingress_nodes_are(cluster: &Cluster, expected: &[&str]) {
    for node in cluster.agents() {
        let is_expected = expected.contains(&node.as_str());
        until(&format!("ingress on {node}: {is_expected}"), || {
            let search = ["grep", "-rqs", "--include=secrets.json", "private-key", "/run/gantry"];
            let has_key = cluster.lab.exec(&node, &search).code == 0;
            let page = cluster.fetch(&node, 80);
            if has_key == is_expected && page.is_ok() == is_expected {
                return Ok(());
            }
            Err(format!("has the key: {has_key}, page: {page:?}"))
        });
    }
}
