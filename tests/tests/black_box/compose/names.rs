//! The names and addresses by which containers find each other, and services that complete.

use gantry_tests::{Cluster, ClusterSpec, until};
use serde_json::Value;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const BASE: &str = r#"
x-base: &base
  image: busybox:v1
  command: [sh, -c, 'echo $$NAME > /tmp/index.html; exec httpd -f -h /tmp']
  stop_grace_period: 0s
"#;

/// The members of `ring` become healthy only by reaching each other.
const SHOP: &str = r#"
name: shop
services:
  db:
    <<: *base
    environment: { NAME: db }
    container_name: my-database
    hostname: dbhost
    deploy: { placement: { constraints: [node.hostname == h2] } }
  ring:
    <<: *base
    environment: { NAME: "ring{{.Task.Slot}}" }
    hostname: "ring-{{.Task.Slot}}"
    healthcheck:
      test: [CMD-SHELL, 'for peer in ring-1 ring-2 ring.1 ring.2 all.tasks.ring; do wget -qO- http://$$peer/ || exit 1; done']
      interval: 300ms
      timeout: 2s
      retries: 1000
    deploy: { replicas: 2, placement: { max_replicas_per_node: 1 } }
  client:
    <<: *base
    environment: { NAME: client }
    links: ["db:database"]
    networks: [default, common]
    deploy: { placement: { constraints: [node.hostname == h3] } }
networks:
  common: { external: true }
"#;

/// Its network sorts before `shop_default`.
const BANK: &str = r#"
name: bank
services:
  db: { <<: *base, environment: { NAME: bank }, networks: [common] }
networks:
  common: { external: true }
"#;

const ONCE: &str = r#"
name: once
services:
  seed: { <<: *base, command: [echo, seeded] }
  server:
    <<: *base
    command: [sh, -c, 'trap "exit 0" TERM; sleep 1000 & wait']
    stop_grace_period: 5s
    healthcheck: { test: [CMD, "true"], interval: 200ms }
"#;

fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn apply(cluster: &Cluster, text: &str, options: &[&str]) {
    let path = cluster.manifest("compose.yaml", &format!("{BASE}{text}"));
    let _ = cluster.gantry(&[&["apply", "-f", &path], options].concat()).ok();
}

/// Waits until the web servers at the names respond to a replica with these lines.
fn until_responses(cluster: &Cluster, client: &str, names: &str, expected: &str) {
    let script = format!("for name in {names}; do timeout 2 wget -qO- http://$name/ || echo none; done");
    until(&format!("{client} gets '{expected}' from {names}"), || {
        let output = cluster.gantry(&["exec", client, "sh", "-c", &script]);
        let is_expected = output.out.split_whitespace().eq(expected.split_whitespace());
        is_expected.then_some(()).ok_or(format!("{output:?}"))
    });
}

#[test]
fn names_and_static_addresses_work_across_nodes() {
    let cluster = &start();
    let _ = cluster
        .gantry(&["network", "create", "--subnet", "172.28.0.0/24", "common"])
        .ok();
    apply(cluster, BANK, &[]);
    apply(cluster, SHOP, &[]);
    let _ = cluster.until_ready("ring", 2);
    let _ = cluster.until_ready("client", 1);
    let names = "my-database dbhost database shop-db-1 ring-2 shop-ring-1 db.bank db";
    until_responses(cluster, "shop/client.1", names, "db db db db ring2 ring1 bank db");
    let hostname = cluster.gantry(&["exec", "shop/client.1", "hostname"]).ok();
    until_responses(
        cluster,
        "shop/db.1",
        &format!("{} database", hostname.trim()),
        "client none",
    );

    let run = |host: &str, address: &str| {
        let serve = "echo guest > /tmp/index.html; exec httpd -f -h /tmp";
        let options = ["run", "-d", "--network", "common", "--ip", address];
        cluster.gantry_on(host, &[&options[..], &["busybox:v1", "sh", "-c", serve]].concat())
    };
    let guest = run("h2", "172.28.0.10").ok();
    until_responses(cluster, "shop/client.1", "172.28.0.10", "guest");
    until_responses(cluster, "shop/db.1", "172.28.0.10", "none");
    for (host, address, reason) in [
        ("h2", "172.28.0.10", "already used by container"),
        ("h3", "172.28.0.10", "already used by container"),
        ("h3", "172.29.0.10", "not a host address of subnet 172.28.0.0/24"),
    ] {
        let refused = run(host, address);
        assert!(refused.code != 0 && refused.err.contains(reason), "{refused:?}");
    }
    let _ = cluster.gantry_on("h2", &["rm", "-f", guest.trim()]).ok();
    until("the address is free again", || {
        let output = run("h3", "172.28.0.10");
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let overlapping = cluster.gantry(&["network", "create", "--subnet", "172.28.0.0/16", "other"]);
    assert!(
        overlapping.code != 0 && overlapping.err.contains("overlaps"),
        "{overlapping:?}"
    );
}

#[test]
fn a_command_runs_once_per_apply_and_a_server_keeps_running() {
    let cluster = &start();
    let seeds = || -> Vec<Value> {
        let all = cluster.json(&["ps", "-a"]).expect("replicas");
        let all = all.as_array().into_iter().flatten();
        all.filter(|replica| replica["service_name"] == "seed")
            .cloned()
            .collect()
    };
    for runs in [1, 2] {
        apply(cluster, ONCE, &["--wait", "--timeout", "50s"]);
        let _ = cluster.until_ready("server", runs);
        let seeds = seeds();
        let is_completed = |replica: &Value| replica["observed"]["phase"] == "completed";
        assert!(seeds.len() == runs && seeds.iter().all(is_completed), "{seeds:?}");
        // The second apply must keep this count.
        let _ = cluster.gantry(&["service", "scale", "once/server=2"]).ok();
    }

    let drained = cluster.until_ready("server", 2).remove(0);
    let _ = cluster.gantry(&["node", "drain", &cluster.host_of(&drained)]).ok();
    until("the server has been replaced", || {
        let servers = cluster.until_ready("server", 2);
        let is_replaced = servers.iter().all(|replica| replica["id"] != drained["id"]);
        is_replaced.then_some(()).ok_or(format!("{servers:?}"))
    });
    assert_eq!(seeds().len(), 2, "a drain does not repeat a completed command");
}
