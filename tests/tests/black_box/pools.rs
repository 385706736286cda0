//! Address pools hide no machine that uses their unallocated addresses, and a pool can be added to a running cluster.

use std::collections::BTreeSet;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, until};
use serde_json::Value;

/// Addresses of h1, the gateway of the nodes. The first two are in networks that h2 has routes to; the others are behind its default route.
const OUTSIDE: [&str; 4] = ["10.130.0.5", "10.96.0.5", "10.100.0.5", "10.140.9.5"];

/// A backup from before the second pool was added.
const BACKUP: &str = "/srv/one-pool";

/// `/cgi-bin/peers` responds with the replica's hostname and the client's address.
const MANIFEST: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command:
    - sh
    - -c
    - |
      mkdir /tmp/cgi-bin; printf '#!/bin/sh\necho; echo $$(hostname) $$REMOTE_ADDR' > /tmp/cgi-bin/peers; chmod +x /tmp/cgi-bin/peers
      echo replica > /tmp/index.html; exec httpd -f -h /tmp
  stop_grace_period: 0s
  healthcheck: { test: [CMD, test, -e, /tmp/index.html], interval: 5s, start_period: 1m, start_interval: 100ms }
services:
  web: { <<: *base, networks: [front], ports: ["8080:80"], deploy: { mode: global } }
  vault: { <<: *base, networks: [back], deploy: { placement: { constraints: [node.hostname==h2] } } }
networks: { front: { enable_ipv6: true }, back: { internal: true } }
"#;

fn until_output(what: &str, expected: &str, run: impl Fn() -> CommandOutput) {
    until(what, || {
        let output = run();
        output.out.contains(expected).then_some(()).ok_or(format!("{output:?}"))
    });
}

fn text<'a>(replica: &'a Value, field: &str) -> &'a str {
    replica[field].as_str().expect("a string")
}

/// Starts a cluster whose replica pool has room for h2 alone, and joins h3 after adding a pool.
fn start() -> Cluster {
    let lab = Lab::up(3);
    let gateway = Lab::address("h1");
    let run = |host: &str, script: String| lab.exec(host, &["sh", "-ec", &script]).ok();
    for address in OUTSIDE {
        run("h1", format!("ip address add {address}/32 dev lo"));
    }
    for (host, destination) in [("h2", "default 10.130.0.0/24 10.96.0.0/17"), ("h3", "default")] {
        run(
            host,
            format!("for to in {destination}; do ip route replace $to via {gateway}; done"),
        );
    }
    let _ = lab.write("h1", "index.html", "outside");
    let _ = lab.spawn(
        "h1",
        "httpd.log",
        &["busybox", "httpd", "-f", "-p", "9000", "-h", "/srv"],
    );
    let shape = ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    };
    let cluster = Cluster::start_with(lab, shape, &["--replica-pool", "10.130.0.0/23"]);
    let add = |pool| cluster.gantry(&["cluster", "update", "--add-replica-pool", pool]);
    let refused = add("10.77.0.0/16").fails_with(1);
    assert!(refused.contains("overlaps 10.77.0.1/32 (a server)"), "{refused}");
    let _ = cluster.gantry(&["cluster", "backup", BACKUP]).ok();
    assert!(add("10.140.0.0/16").ok().contains("10.130.0.0/23, 10.140.0.0/16"));
    cluster.start_agent("h3");
    cluster.until_nodes_ready(2);
    cluster
}

#[test]
fn pools_hide_no_routed_network_and_can_be_added() {
    let cluster = start();
    cluster.import_busybox(&["busybox:v1"]);
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", MANIFEST)])
        .ok();
    let mut web = cluster.until_ready("web", 2);
    web.sort_by_key(|replica| text(replica, "address").to_string());
    let vault = cluster.until_ready("vault", 1).remove(0);
    assert!(text(&web[0], "address").starts_with("10.130.1."), "{web:?}");
    assert!(text(&web[1], "address").starts_with("10.140.0."), "{web:?}");
    let fetch = |replica: &Value, target: &str| {
        let script = format!("timeout 5 wget -q -O - 'http://{target}' 2>&1");
        cluster.gantry(&["exec", text(replica, "id"), "--", "sh", "-c", &script])
    };

    for address in OUTSIDE {
        let target = format!("{address}:9000/");
        until_output(&format!("a replica reaches {address}"), "outside", || {
            fetch(&web[0], &target)
        });
        let from_node = || cluster.lab.exec("h2", &["curl", "-sS", "-m", "5", &target]);
        until_output(&format!("the node reaches {address}"), "outside", from_node);
        until_output("an internal network has no way out", "refused", || {
            fetch(&vault, &target)
        });
    }

    // Between the pools, replicas keep their addresses in both families, and networks stay isolated.
    let added: std::net::Ipv4Addr = text(&web[1], "address").parse().expect("an address");
    let target = format!("{added}/cgi-bin/peers");
    until_output("replicas connect", text(&web[0], "address"), || fetch(&web[0], &target));
    let target = format!("[fd67:616e:7472:7900::{added}]/");
    until_output("replicas connect over IPv6", "replica", || fetch(&web[0], &target));
    until_output("the virtual IP works", "replica", || fetch(&web[1], "web/"));
    until_output("networks are isolated", "refused", || {
        fetch(&web[1], text(&vault, "address"))
    });

    for node in ["h2", "h3"] {
        for client in ["10.100.0.5", "10.140.9.5"] {
            let url = format!("http://{}:8080/cgi-bin/peers", Lab::address(node));
            let mut responses = BTreeSet::new();
            until(&format!("both replicas see {client} through {node}"), || {
                let output = cluster
                    .lab
                    .exec("h1", &["curl", "-sS", "-m", "5", "--interface", client, &url]);
                responses.extend(Some(output.out).filter(|response| response.contains(client)));
                (responses.len() == 2)
                    .then_some(())
                    .ok_or(format!("{responses:?} {}", output.err))
            });
        }
    }

    let finding = "its route to 10.130.0.0/24 overlaps the pool 10.130.0.0/23";
    until_output("doctor reports the overlap", finding, || cluster.gantry(&["doctor"]));

    restore_and_add_the_pool_again(&cluster);
    let web = cluster.until_ready("web", 2);
    let target = format!("{}/cgi-bin/peers", text(&web[1], "address"));
    until_output("replicas connect after the restore", text(&web[0], "address"), || {
        fetch(&web[0], &target)
    });
}

/// Restores a backup that has neither the second pool, nor h3, nor the project, and brings them back.
fn restore_and_add_the_pool_again(cluster: &Cluster) {
    let run = |line: &str| cluster.gantry(&Vec::from_iter(line.split(' ')));
    cluster.process("server", "h1").kill();
    let _ = cluster.lab.exec("h1", &["rm", "-r", "/var/lib/gantry/server"]).ok();
    let _ = run(&format!("cluster restore {BACKUP} --advertise 10.77.0.1:7600")).ok();
    cluster.start_server("h1");
    cluster.until_servers(1);
    let _ = run("cluster update --add-replica-pool 10.140.0.0/16").ok();
    cluster.process("agent", "h3").kill();
    cluster.renew_token("agent");
    cluster.start_agent("h3");
    until("h3 is back", || {
        let log = std::fs::read_to_string(cluster.lab.dir("h3").join("agent.log")).unwrap_or_default();
        log.contains("joined the recovered cluster").then_some(()).ok_or(log)
    });
    let _ = run("cluster resume").ok();
    cluster.until_nodes_ready(2);
    cluster.import_busybox(&["busybox:v1"]);
    let _ = run(&format!("apply -f {}", cluster.manifest("compose.yaml", MANIFEST))).ok();
}
