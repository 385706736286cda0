//! Breaks the data path of nodes, and follows `gantry doctor` and the condition `network_unavailable`.

use std::time::Duration;

use gantry_tests::{Cluster, Kubernetes, until, within};
use serde_json::Value;

/// A node that reaches no other one needs five checks of 7.4 s to get the condition.
const CONDITION_DEADLINE: Duration = Duration::from_secs(240);

const NODES: [&str; 3] = ["h2", "h3", "h4"];

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:1
    command: [httpd, -f, -p, "80"]
    init: true
    ports: ["8080:80"]
    x-gantry: { ingress: { host: web.test, port: 80 } }
    deploy: { placement: { constraints: ["node.hostname == h2"] } }
  restricted:
    image: busybox:1
    command: [httpd, -f, -p, "80"]
    init: true
    ports: ["8081:80"]
    x-gantry: { policy: [{ from: [192.0.2.0/24] }] }
  unready:
    image: busybox:1
    command: [sleep, "1000"]
    init: true
    ports: ["8082:80"]
    healthcheck: { test: [CMD, "false"], start_period: 1h }
"#;

/// A service that can run only on `h4`.
const PINNED_MANIFEST: &str = r#"
name: late
services:
  pinned:
    image: busybox:1
    command: [sleep, "1000"]
    init: true
    deploy: { placement: { constraints: ["node.hostname == h4"] } }
"#;

/// Drops the packets of other nodes' replicas and of the tunnels, as a firewall in front of the node would.
const ISOLATION: &str = "iifname eth0 ip saddr 10.128.0.0/9 drop; iifname eth0 udp dport 7602-7604 drop";

/// Adds a chain on `hook` to a node's firewall.
fn block(cluster: &Cluster, node: &str, hook: &str, rules: &str) {
    let table = format!("table inet host {{ chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}");
    let _ = cluster.lab.exec(node, &["nft", &table]).ok();
}

fn unblock(cluster: &Cluster, node: &str) {
    let _ = cluster.lab.exec(node, &["nft", "delete table inet host"]).ok();
}

/// Waits until the findings about the data path are exactly those with these objects and parts of the reason, and all nodes were probed.
fn until_findings(cluster: &Cluster, expected: &[(&str, &str)]) {
    within(CONDITION_DEADLINE, &format!("doctor finds {expected:?}"), || {
        let output = cluster.gantry(&["doctor", "-o", "json"]);
        let report: Value = serde_json::from_str(&output.out).map_err(|_| output.err.clone())?;
        let mut checks = report["checks"].as_array().into_iter().flatten();
        let check = checks
            .find(|check| check["name"] == "data-path")
            .expect("the check exists");
        let findings = check["findings"].as_array().expect("a list");
        let matches = |finding: &Value, (object, reason): &(&str, &str)| {
            finding["object"] == *object && finding["reason"].as_str().is_some_and(|text| text.contains(*reason))
        };
        let has_all = expected
            .iter()
            .all(|wanted| findings.iter().any(|finding| matches(finding, wanted)));
        let has_no_other = findings
            .iter()
            .all(|finding| expected.iter().any(|wanted| matches(finding, wanted)));
        let is_complete = check["summary"]
            .as_str()
            .is_some_and(|summary| summary.starts_with("nodes probed: 3 of 3"));
        (has_all && has_no_other && is_complete)
            .then_some(())
            .ok_or_else(|| check.to_string())
    });
}

/// Waits until exactly these nodes have the condition.
fn until_unavailable(cluster: &Cluster, expected: &[&str]) {
    within(
        CONDITION_DEADLINE,
        &format!("the network is unavailable on {expected:?}"),
        || {
            let table = cluster.gantry(&["node", "ls"]).ok();
            let has_condition = |node: &&str| {
                let mut lines = table.lines().filter(|line| line.contains("network unavailable"));
                lines.any(|line| line.split_whitespace().any(|word| word == *node))
            };
            let unavailable: Vec<&str> = NODES.into_iter().filter(has_condition).collect();
            (unavailable == expected).then_some(()).ok_or(table)
        },
    );
}

#[test]
fn only_the_node_whose_data_path_is_broken_gets_findings_and_the_condition() {
    let Some(cluster) = Kubernetes::start(NODES.len()) else {
        return;
    };
    let apply = |name: &str, text: &str| cluster.gantry(&["apply", "-f", &cluster.manifest(name, text)]).ok();
    let _ = apply("shop.yaml", MANIFEST);
    until("the published port and the ingress of h3 are open", || {
        let script = "exec 3<>/dev/tcp/10.77.0.3/8080 4<>/dev/tcp/10.77.0.3/80";
        let connected = cluster.lab.exec("h1", &["bash", "-c", script]);
        (connected.code == 0).then_some(()).ok_or(connected.err)
    });
    until_findings(&cluster, &[]);

    block(&cluster, "h3", "input", "tcp dport { 80, 8080 } drop");
    let closed = [
        ("node h3", "port 80/tcp of the ingress cannot be reached: "),
        ("node h3", "port 8080/tcp of service shop/web cannot be reached: "),
    ];
    until_findings(&cluster, &closed);
    unblock(&cluster, "h3");

    block(&cluster, "h4", "forward", "ip saddr 10.128.0.0/9 reject");
    until_findings(&cluster, &[("node h4", "10.128.0.0/9 reject")]);
    until_unavailable(&cluster, &["h4"]);
    let status = r#"-o=jsonpath={.items[*].status.conditions[?(@.type=="NetworkUnavailable")].status}"#;
    assert_eq!(
        cluster.kubectl(&["get", "nodes", status]).ok().trim(),
        "False False True"
    );
    let _ = apply("late.yaml", PINNED_MANIFEST);
    until("the replica waits for the node's network", || {
        let explanation = cluster.gantry(&["explain", "pinned"]).out;
        explanation
            .contains("no working network")
            .then_some(())
            .ok_or(explanation)
    });
    unblock(&cluster, "h4");
    until_unavailable(&cluster, &[]);
    let _ = cluster.until_ready("pinned", 1);

    block(&cluster, "h4", "prerouting", ISOLATION);
    until_unavailable(&cluster, &["h4"]);
    // With a fault between all nodes, none is to blame.
    block(&cluster, "h3", "prerouting", ISOLATION);
    until_unavailable(&cluster, &[]);
    let events = cluster.gantry(&["events"]).ok();
    let starts: Vec<&str> = events
        .lines()
        .filter(|line| line.contains("network_unavailable"))
        .collect();
    assert!(
        starts.len() == 2 && starts.iter().all(|line| line.contains("h4")),
        "{events}"
    );
}
