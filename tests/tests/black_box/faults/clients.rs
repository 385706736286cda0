//! A node is lost. The other nodes avoid it without a leader, and end the connections to it.

use std::collections::BTreeSet;

use gantry_tests::{Cluster, ClusterSpec, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 5,
};
const SURVIVOR: &str = "h2";
const LOST: &str = "h3";

/// `app` has a connection to `pinned`, which no other node can run, and one to `movable`. It only reads from them.
const MANIFEST: &str = r#"
name: shop
x-echo: &echo
  image: busybox:v1
  command: [nc, -ll, -p, "99", -e, cat]
  stop_grace_period: 0s
services:
  web:
    image: busybox:v1
    command: [sh, -c, "hostname >/tmp/index.html && exec httpd -f -p 80 -h /tmp"]
    stop_grace_period: 0s
    ports: ["8080:80"]
    deploy: { mode: global }
  pinned:
    <<: *echo
    deploy: { placement: { constraints: [node.hostname == h3] } }
  movable:
    <<: *echo
    deploy: { placement: { constraints: [node.labels.movable == yes] } }
  app:
    image: busybox:v1
    command:
      - sh
      - -c
      - |
        for server in pinned movable; do
          (until [ -s /tmp/$$server ]; do nc $$server 99 -e sh -c "echo open; cat >/tmp/$$server"; sleep 0.2; done
           echo ended >>/tmp/$$server) &
        done
        exec sleep 1000
    stop_grace_period: 0s
    deploy: { placement: { constraints: [node.hostname == h2] } }
"#;

/// Returns the replicas that answer twenty requests at the survivor's published port.
fn responders(cluster: &Cluster) -> Result<BTreeSet<String>, String> {
    let url = format!("http://{}/", cluster.lab.endpoint(SURVIVOR, 8080));
    let request = |_| {
        let output = cluster
            .lab
            .exec("h1", &["curl", "-sS", "-m", "10", "--noproxy", "*", &url]);
        (output.code == 0).then_some(output.out).ok_or(output.err)
    };
    (0..20).map(request).collect()
}

fn until_both_nodes_serve(cluster: &Cluster) {
    until("the replicas of both nodes serve", || {
        let found = responders(cluster)?;
        (found.len() == 2).then_some(()).ok_or_else(|| format!("{found:?}"))
    });
}

/// Returns the states of the connections to `movable` and `pinned`.
fn connections(cluster: &Cluster) -> String {
    let script = "echo $(tail -n 1 /tmp/movable) $(tail -n 1 /tmp/pinned)";
    cluster.gantry(&["exec", "shop/app.1", "--", "sh", "-c", script]).out
}

fn until_connections(cluster: &Cluster, expected: &str) {
    until(&format!("the connections are: {expected}"), || {
        let found = connections(cluster);
        (found.trim() == expected).then_some(()).ok_or(found)
    });
}

#[test]
fn new_connections_avoid_a_silent_node_and_old_ones_end_once_it_is_lost() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let allow = |host| {
        cluster
            .gantry(&["node", "update", host, "--label-add", "movable=yes"])
            .ok()
    };
    allow(LOST);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    allow(SURVIVOR);
    until_both_nodes_serve(&cluster);
    until_connections(&cluster, "open open");

    // Without a leader, nothing but the survivor can withdraw the endpoint.
    cluster.process("server", "h1").kill();
    cluster.lab.disconnect(LOST);
    assert_eq!(responders(&cluster).map(|found| found.len()), Ok(1));
    cluster.lab.reconnect(LOST);
    until_both_nodes_serve(&cluster);
    cluster.start_server("h1");
    cluster.until_nodes_ready(SHAPE.agents);
    until_connections(&cluster, "open open");

    cluster.lab.disconnect(LOST);
    until_connections(&cluster, "ended open");
    until_connections(&cluster, "ended ended");
}
