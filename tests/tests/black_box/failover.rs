//! Control plane failures: leader death, a partitioned minority, and the loss of all servers.

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Container, Lab, Stopwatch, until, within};
use serde_json::Value;

/// Time for an election with default settings, plus one poll.
const FAILOVER_MAX: Duration = Duration::from_millis(3000);

/// Longest time until a client gives up on a server without quorum: one round of calls with their timeouts.
const REJECTION_MAX: Duration = Duration::from_secs(30);

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 2,
    lease_s: 3,
};

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sh", "-c", "echo $$VERSION > /tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    environment: { VERSION: "${VERSION:-v1}" }
    ports: ["8080:80"]
    stop_grace_period: 1s
    deploy:
      replicas: ${REPLICAS:-4}
      update_config: { order: stop-first, monitor: 300ms, delay: 700ms }
"#;

#[test]
fn killed_leader_is_replaced_within_three_seconds_and_the_rollout_continues() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster
        .gantry_with(&[("REPLICAS", "6")], &["apply", "-f", &manifest, "--wait"])
        .ok();
    let before = cluster.until_ready("web", 6);
    let _ = cluster
        .gantry(&["node", "update", "h4", "--label-add", "acknowledged=yes"])
        .ok();
    let _ = cluster
        .gantry_with(&[("REPLICAS", "6"), ("VERSION", "v2")], &["apply", "-f", &manifest])
        .ok();
    until("the rollout is in progress", || {
        let replaced = cluster
            .replicas("web")?
            .iter()
            .filter(|replica| replica["revision"] == 2)
            .count();
        if (1..6).contains(&replaced) {
            Ok(())
        } else {
            Err(replaced.to_string())
        }
    });

    let old = cluster.leader();
    let other = cluster
        .servers()
        .into_iter()
        .find(|host| *host != old)
        .expect("three servers");
    let untouched = cluster.all_containers();
    let watch = Stopwatch::start();
    cluster.process("server", &old).kill();
    let new = within(FAILOVER_MAX, "another server is the leader", || {
        cluster
            .leader_via(&other)?
            .filter(|leader| *leader != old)
            .ok_or_else(|| "still the old leader".to_string())
    });
    println!(
        "FIGURE failover: {} ms from kill -9 to another leader in `cluster status`",
        watch.ms()
    );

    let labels = cluster.json(&["node", "inspect", "h4"]).expect("the nodes are known");
    assert!(labels.to_string().contains("\"acknowledged\":\"yes\""), "{labels}");
    for container in cluster.all_containers() {
        let same = |earlier: &&Container| earlier.replica == container.replica;
        if let Some(earlier) = untouched.iter().find(same) {
            assert_eq!(earlier, &container, "a container was restarted");
        }
    }

    until("the rollout completes", || {
        let service = cluster.json(&["service", "inspect", "web"])?;
        let rollout = &service["rollout"];
        if rollout["state"] == "completed" && rollout["to"] == 2 {
            Ok(())
        } else {
            Err(rollout.to_string())
        }
    });
    println!(
        "FIGURE failover: {} ms from kill -9 to the end of the rollout, led by {new}",
        watch.ms()
    );
    let after = cluster.until_ready("web", 6);
    assert!(after.iter().all(|replica| replica["revision"] == 2), "{after:?}");
    assert!(
        after.iter().all(|replica| replica["observed"]["restarts"] == 0),
        "{after:?}"
    );
    assert_eq!(before.len(), after.len());

    cluster.start_server(&old);
    until("the restarted server follows the leader", || {
        let status = cluster.json_via(&old, &["cluster", "status"])?;
        if status["leader"] == cluster.json(&["cluster", "status"])?["leader"] {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
}

#[test]
fn a_minority_accepts_no_write_and_serves_no_stale_read() {
    let cluster = Cluster::start(SHAPE);
    let isolated = cluster.leader();
    let majority: Vec<String> = cluster.servers().into_iter().filter(|host| *host != isolated).collect();
    let _ = cluster
        .gantry(&["node", "update", "h4", "--label-add", "step=before"])
        .ok();
    cluster.lab.partition(&isolated);

    let new = within(FAILOVER_MAX * 2, "the majority elects a leader", || {
        cluster
            .leader_via(&majority[0])?
            .filter(|leader| *leader != isolated)
            .ok_or_else(|| "still the old leader".to_string())
    });
    let written = cluster.gantry_via(&new, &["node", "update", "h4", "--label-add", "step=during"]);
    let _ = written.ok();

    let watch = Stopwatch::start();
    let write = cluster
        .gantry_via(&isolated, &["node", "update", "h5", "--label-add", "lost=yes"])
        .fails_with(1);
    println!(
        "FIGURE partition: the isolated leader rejects a write after {} ms: {}",
        watch.ms(),
        write.trim()
    );
    assert!(watch.elapsed() < REJECTION_MAX, "{:?}", watch.elapsed());
    let watch = Stopwatch::start();
    let read = cluster.gantry_via(&isolated, &["node", "inspect", "h4"]).fails_with(1);
    println!(
        "FIGURE partition: the isolated leader rejects a read after {} ms: {}",
        watch.ms(),
        read.trim()
    );
    assert!(watch.elapsed() < REJECTION_MAX, "{:?}", watch.elapsed());
    for message in [write, read] {
        assert!(
            message.contains("error:") && (message.contains("leader") || message.contains("majority")),
            "{message}"
        );
    }

    cluster.lab.heal_partition();
    until("the isolated server catches up", || {
        let node = cluster.json_via(&isolated, &["node", "inspect", "h4"])?;
        if node.to_string().contains("\"step\":\"during\"") {
            Ok(())
        } else {
            Err(node.to_string())
        }
    });
    let other = cluster
        .json_via(&isolated, &["node", "inspect", "h5"])
        .expect("the server responds");
    assert!(
        !other.to_string().contains("\"lost\""),
        "a rejected write was committed: {other}"
    );
    let leaders: BTreeSet<_> = cluster
        .servers()
        .iter()
        .map(|host| cluster.leader_via(host).expect("every server responds"))
        .collect();
    assert_eq!(leaders.len(), 1, "{leaders:?}");
}

/// No connection is closed in this case, so agents must detect the failure themselves before their nodes are marked
/// down.
#[test]
fn unreachable_leader_loses_no_replicas() {
    let cluster = Cluster::start(SHAPE);
    assert_replicas_survive(&cluster, |leader| cluster.lab.disconnect(leader));
}

/// The leader's kernel still acknowledges packets; agents switch because the new leader announces itself.
#[test]
fn hung_leader_loses_no_replicas() {
    let cluster = Cluster::start(SHAPE);
    assert_replicas_survive(&cluster, |leader| cluster.process("server", leader).signal("STOP"));
}

#[test]
fn agent_cut_off_from_the_leader_stays_ready_even_if_its_relay_hangs() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 5,
    });
    cluster.import_busybox(&["app:v1"]);
    let manifest = cluster.manifest("still.yaml", STILL);
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    let _ = cluster.until_ready("still", 4);
    let leader = cluster.leader();
    let status = || {
        let node = cluster.json_via(&leader, &["node", "inspect", "h4"]);
        let node = node.expect("the node is known");
        (node["status"].clone(), node["status_since"].clone())
    };
    let before = status();
    let assert_served = |replicas: usize| {
        let watch = Stopwatch::start();
        let scale = format!("still={replicas}");
        until("a whole lease passes", || {
            assert_eq!(status(), before, "the node was marked down");
            let has_passed = watch.elapsed() > Duration::from_secs(6);
            has_passed.then_some(()).ok_or_else(String::new)
        });
        let _ = cluster.gantry_via(&leader, &["service", "scale", &scale]).ok();
        until("the new replica runs", || match cluster.containers("h4").len() {
            count if count == replicas => Ok(()),
            count => Err(format!("{count} containers")),
        });
    };

    let pair = format!("{{ {}, {} }}", Lab::address(&leader), Lab::address("h4"));
    cluster
        .lab
        .set_packet_loss(100, &format!("ip saddr {pair} ip daddr {pair}"));
    assert_served(5);

    let log = std::fs::read_to_string(cluster.lab.dir("h4").join("agent.log")).expect("the agent's log");
    let opened = log.lines().rfind(|line| line.contains("session opened"));
    let is_relay = |host: &String| opened.is_some_and(|line| line.contains(&format!("{}:", Lab::address(host))));
    let relay = cluster.servers().into_iter().find(is_relay).expect("a session");
    assert_ne!(relay, leader);
    cluster.process("server", &relay).signal("STOP");
    assert_served(6);
}

fn assert_replicas_survive(cluster: &Cluster, fail_leader: impl FnOnce(&str)) {
    cluster.import_busybox(&["app:v1"]);
    let manifest = cluster.manifest("still.yaml", STILL);
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    let before = ids(&cluster.until_ready("still", 4));
    let leader = cluster.leader();
    let other = cluster.servers().into_iter().find(|host| *host != leader);
    let other = other.expect("another server");
    let watch = Stopwatch::start();
    fail_leader(&leader);
    // New replicas start only once both nodes have a session with the new leader.
    until("the service is scaled", || {
        let result = cluster.gantry_via(&other, &["service", "scale", "still=8"]);
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    let after = within(Duration::from_secs(60), "new replicas run", || {
        let replicas = cluster.json_via(&other, &["ps"])?;
        let ready = |replica: &&Value| replica["observed"]["ready"] == true;
        let ready: Vec<Value> = replicas
            .as_array()
            .into_iter()
            .flatten()
            .filter(ready)
            .cloned()
            .collect();
        if ready.len() == 8 {
            Ok(ids(&ready))
        } else {
            Err(replicas.to_string())
        }
    });
    println!(
        "FIGURE failover: a new replica runs {} ms after a silent leader failure",
        watch.ms()
    );
    assert!(after.is_superset(&before), "{before:?} became {after:?}");
}

const STILL: &str = "
name: default
services:
  still:
    image: app:v1
    command: [sleep, infinity]
    deploy: {replicas: 4}
";

#[test]
fn services_survive_the_loss_of_all_servers() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    let before = cluster.until_ready("web", 4);
    let mut expected = cluster.all_containers();
    assert_eq!(expected.len(), 4, "{expected:?}");

    for host in cluster.servers() {
        cluster.process("server", &host).kill();
    }
    until_all_nodes_serve(&cluster);
    let victim = expected.pop_first().expect("four containers");
    let _ = cluster
        .lab
        .exec(&victim.host, &["kill", "-9", &victim.pid.to_string()])
        .ok();
    let watch = Stopwatch::start();
    let fresh = until("the agent restarts the killed container without a server", || {
        let pid = cluster.containers(&victim.host).get(&victim.replica).copied();
        pid.filter(|pid| *pid != victim.pid).ok_or_else(|| format!("{pid:?}"))
    });
    println!(
        "FIGURE no servers: a killed container runs again after {} ms",
        watch.ms()
    );
    expected.insert(Container {
        pid: fresh,
        ..victim.clone()
    });
    until_all_nodes_serve(&cluster);

    for host in cluster.servers() {
        cluster.start_server(&host);
    }
    cluster.until_servers(3);
    cluster.until_nodes_ready(2);
    let after = cluster.until_ready("web", 4);
    assert_eq!(ids(&before), ids(&after), "the same replicas");
    until("the restart is reported", || {
        let replicas = cluster.replicas("web")?;
        let restarted: Vec<_> = replicas
            .iter()
            .filter(|replica| replica["observed"]["restarts"] == 1)
            .collect();
        match restarted.as_slice() {
            [replica] if replica["id"] == *victim.replica && replica["observed"]["last_exit"]["code"] == 137 => Ok(()),
            _ => Err(format!("{replicas:?}")),
        }
    });
    assert_eq!(expected, cluster.all_containers(), "nothing else was restarted");
    until_all_nodes_serve(&cluster);
}

/// Waits until every node responds on the published port.
fn until_all_nodes_serve(cluster: &Cluster) {
    for host in cluster.agents() {
        until("the published port responds", || {
            match cluster.fetch(&host, 8080)?.as_str() {
                "v1" => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }
}

fn ids(replicas: &[Value]) -> BTreeSet<String> {
    replicas.iter().map(|replica| replica["id"].to_string()).collect()
}
