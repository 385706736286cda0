//! A partitioned node's replicas are rescheduled, and its stale containers stop when it reconnects.

use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Stopwatch, until, within};

const LEASE_S: u32 = 3;

/// The guarantee is lease + 2 s; the rest allows for polling.
const REPLACED_MAX: Duration = Duration::from_millis(LEASE_S as u64 * 1000 + 2500);

const REPLICAS: usize = 6;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 3,
    lease_s: LEASE_S,
};

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sleep", "100000"]
    stop_grace_period: 0s
    deploy: { replicas: 6, update_config: { monitor: 1s } }
"#;

#[test]
fn lost_nodes_replicas_are_rescheduled_and_stop_when_it_returns() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_replicated_busybox();
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    let _ = cluster.until_ready("web", REPLICAS);
    let lost = cluster.containers("h4");
    assert_eq!(lost.len(), 2, "{lost:?}");

    let elsewhere = |cluster: &Cluster| {
        ["h2", "h3"]
            .map(|host| cluster.containers(host).len())
            .iter()
            .sum::<usize>()
    };
    let watch = Stopwatch::start();
    cluster.lab.disconnect("h4");
    within(
        REPLACED_MAX,
        "all replicas run on the other nodes",
        || match elsewhere(&cluster) {
            REPLICAS => Ok(()),
            count => Err(count.to_string()),
        },
    );
    println!(
        "FIGURE node loss: {} ms from the partition to {REPLICAS} containers elsewhere, lease {LEASE_S} s",
        watch.ms()
    );
    assert_eq!(
        cluster.containers("h4"),
        lost,
        "a partitioned node keeps its replicas running"
    );
    let why = cluster.gantry(&["node", "ls"]).ok();
    assert!(why.contains("down"), "{why}");

    cluster.lab.reconnect("h4");
    let watch = Stopwatch::start();
    until("the surplus containers are deleted", || {
        let surplus: Vec<_> = cluster
            .containers("h4")
            .into_keys()
            .filter(|id| lost.contains_key(id))
            .collect();
        let count = cluster.all_containers().len();
        if surplus.is_empty() && count == REPLICAS {
            Ok(())
        } else {
            Err(format!("{count} running, {surplus:?}"))
        }
    });
    println!(
        "FIGURE node loss: {} ms from the return to exactly {REPLICAS} containers",
        watch.ms()
    );
    cluster.until_nodes_ready(3);
    let replicas = cluster.until_ready("web", REPLICAS);
    assert!(
        replicas.iter().all(|replica| replica["observed"]["restarts"] == 0),
        "{replicas:?}"
    );
    assert_eq!(cluster.all_containers().len(), REPLICAS);
}

/// Heartbeats use UDP where it works, and fall back to the session otherwise.
#[test]
fn nodes_stay_ready_when_udp_heartbeats_are_blocked() {
    const LEASE_MS: u128 = 5_000;
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 5,
    });
    let nodes = || -> Result<Vec<(String, String)>, String> {
        let nodes = cluster.json(&["node", "ls"])?;
        let shown = |node: &serde_json::Value| (node["status"].to_string(), node["status_since"].to_string());
        Ok(nodes.as_array().ok_or("no list")?.iter().map(shown).collect())
    };
    let before = nodes().expect("the server responds");
    assert!(
        before.len() == 2 && before.iter().all(|(status, _)| status == "\"ready\""),
        "{before:?}"
    );
    let until_logged = |words: &str| {
        until(words, || {
            let log = std::fs::read_to_string(cluster.lab.dir("h1").join("server.log")).unwrap_or_default();
            let is_match = |line: &&str| line.contains("UDP heartbeat status changed") && line.contains(words);
            match log.lines().filter(is_match).count() {
                2.. => Ok(()),
                nodes => Err(format!("logged for {nodes} nodes")),
            }
        });
    };
    until_logged("receiving=true");
    cluster.lab.set_packet_loss(100, "udp dport 7600");
    until_logged("receiving=false");
    let watch = Stopwatch::start();
    until("two lease periods have passed", || match watch.ms() {
        passed if passed > 2 * LEASE_MS => Ok(()),
        passed => Err(format!("{passed} ms")),
    });
    assert_eq!(nodes().expect("the server responds"), before);
}
