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
    let manifest = prepare_site(&cluster);
    let label = |node: &str, label: &str| cluster.gantry(&["node", "update", node, "--label-add", label]);
    assert!(
        label("h2", "gantry.ingress=yes")
            .fails_with(1)
            .contains("true or false")
    );
    let _ = label("h2", "gantry.ingress=true").ok();
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    until_ingress_nodes_are(&cluster, &["h2"]);

    let _ = cluster.gantry(&["cluster", "update", "--ingress-nodes", "all"]).ok();
    until_ingress_nodes_are(&cluster, &["h2", "h3"]);

    let _ = label("h2", "gantry.ingress=false").ok();
    until_ingress_nodes_are(&cluster, &["h3"]);
    let last = label("h3", "gantry.ingress=false");
    assert!(last.code == 0 && last.err.contains("no site answers"), "{last:?}");

    let audit = cluster.json(&["audit"]).expect("the audit log can be read");
    let mut records = audit.as_array().into_iter().flatten();
    let update = records.find(|record| record["resource"] == "nodes" && record["outcome"] == "allowed");
    assert_eq!(update.expect("the labels were audited")["name"], "h2");
}

#[test]
fn a_node_that_joins_later_gets_tls_keys_only_from_an_admin() {
    let cluster = Cluster::start_on(Lab::up(3), ClusterSpec { agents: 1, ..SHAPE });
    let _ = cluster.gantry(&["apply", "-f", &prepare_site(&cluster), "--wait"]).ok();
    until_ingress_nodes_are(&cluster, &["h2"]);

    cluster.start_agent("h3");
    cluster.until_nodes_ready(2);
    let events = cluster.gantry(&["events"]).ok();
    assert!(
        events.contains("gantry node update h3 --label-add gantry.ingress=true"),
        "{events}"
    );
    until("h3 has applied its assignments", || {
        let rules = cluster.lab.exec("h3", &["nft", "list", "table", "ip", "gantry"]);
        (rules.code == 0).then_some(()).ok_or(rules.err)
    });
    until_ingress_is(&cluster, "h3", false);

    let removal = cluster.gantry(&["node", "rm", "--force", "h2"]);
    assert!(
        removal.code == 0 && removal.err.contains("no other ready node runs the ingress"),
        "{removal:?}"
    );
    let is_reported = || {
        cluster
            .gantry(&["doctor"])
            .out
            .contains("no ready node runs the ingress")
    };
    assert!(is_reported());

    let _ = cluster
        .gantry(&["node", "update", "h3", "--label-add", "gantry.ingress=true"])
        .ok();
    until_ingress_is(&cluster, "h3", true);
    assert!(!is_reported());
}

/// Imports the image, creates a certificate, and returns the path of a manifest that serves it.
fn prepare_site(cluster: &Cluster) -> String {
    cluster.import_busybox(&["busybox:1"]);
    let created = Command::new("openssl")
        .current_dir(cluster.dir())
        .args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2".split(' '))
        .args("-subj /CN=safe.test -keyout key.pem -out chain.pem".split(' '))
        .output();
    assert!(created.is_ok_and(|output| output.status.success()));
    cluster.manifest("compose.yaml", WITH_TLS)
}

/// Waits until exactly these nodes serve requests and store the private key.
fn until_ingress_nodes_are(cluster: &Cluster, expected: &[&str]) {
    for node in cluster.agents() {
        until_ingress_is(cluster, &node, expected.contains(&node.as_str()));
    }
}

fn until_ingress_is(cluster: &Cluster, node: &str, is_expected: bool) {
    until(&format!("ingress on {node}: {is_expected}"), || {
        let search = ["grep", "-rqs", "--include=secrets.json", "private-key", "/run/gantry"];
        let has_key = cluster.lab.exec(node, &search).code == 0;
        let page = cluster.fetch(node, 80);
        if has_key == is_expected && page.is_ok() == is_expected {
            return Ok(());
        }
        Err(format!("has the key: {has_key}, page: {page:?}"))
    });
}
