//! Follows `docs/reference/operations/repair.md` and `timing.md`.

use std::process::{Child, Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, until};
use serde_json::Value;

const SERVER_DIR: &str = "/var/lib/gantry/server";

fn start(servers: usize, agents: usize) -> Cluster {
    Cluster::start(ClusterSpec {
        servers,
        agents,
        lease_s: 3,
    })
}

fn shell(cluster: &Cluster, host: &str, script: &str) -> String {
    cluster.lab.exec(host, &["sh", "-ec", script]).ok()
}

fn until_logged(cluster: &Cluster, host: &str, log: &str, text: &str) {
    until(&format!("{log} on {host} has '{text}'"), || {
        let logged = std::fs::read_to_string(cluster.lab.dir(host).join(log)).unwrap_or_default();
        logged.contains(text).then_some(()).ok_or(logged)
    });
}

fn until_writable(cluster: &Cluster) {
    until("a write succeeds", || {
        cluster.json(&["cluster", "token", "create", "agent"])
    });
}

/// Stops every member of a cluster whose agent is on `h3`, and starts them with their wall clocks ahead by `days`.
fn restart_all(cluster: &Cluster, days: i64) {
    cluster.process("agent", "h3").kill();
    for host in cluster.servers() {
        cluster.process("server", &host).kill();
    }
    for host in ["h1", "h2", "h3"] {
        cluster.lab.set_clock_offset(host, days * 86_400);
    }
    cluster.fake_clock_of_commands();
    for host in cluster.servers() {
        cluster.start_server(&host);
    }
    cluster.start_agent("h3");
    until_writable(cluster);
}

#[test]
fn members_return_with_certificates_that_have_expired_or_are_not_valid_yet() {
    let cluster = start(2, 1);
    let node_ids = || -> Vec<Value> {
        let nodes = cluster.json(&["node", "ls"]).expect("nodes can be listed");
        nodes
            .as_array()
            .into_iter()
            .flatten()
            .map(|node| node["id"].clone())
            .collect()
    };
    let certificate = || shell(&cluster, "h3", "head -3 /var/lib/gantry/agent/identity/identity.pem");
    let until_replaced = |before: String| {
        until("the agent has a new certificate", || {
            (certificate() != before).then_some(()).ok_or_else(String::new)
        });
        cluster.until_nodes_ready(1);
    };
    let before = node_ids();
    let first = certificate();

    restart_all(&cluster, 100);
    until_logged(&cluster, "h3", "agent.log", "it keeps its ID and volumes");
    cluster.until_nodes_ready(0);
    cluster.process("agent", "h3").kill();
    cluster.renew_token("agent");
    cluster.start_agent("h3");
    until_replaced(first);

    let second = certificate();
    restart_all(&cluster, 0);
    until_replaced(second);
    assert_eq!(node_ids(), before);
}

#[test]
fn follower_that_lost_its_log_catches_up() {
    let cluster = start(3, 0);
    let leader = cluster.leader();
    let followers: Vec<String> = cluster.servers().into_iter().filter(|host| *host != leader).collect();
    cluster.process("server", &followers[0]).kill();
    shell(&cluster, &followers[0], &format!("rm -r {SERVER_DIR}/raft"));
    cluster.start_server(&followers[0]);
    until_logged(&cluster, &followers[0], "server.log", "this server votes again");
    cluster.process("server", &leader).kill();
    until_writable(&cluster);
}

#[test]
fn a_server_replaces_a_lost_admin_context() {
    let cluster = start(1, 0);
    std::fs::remove_dir_all(cluster.context()).expect("the context can be removed");
    let identity = format!("{SERVER_DIR}/identity");
    let as_server = ["--context", identity.as_str(), "--server", "127.0.0.1:7600"];
    let created = cluster.json(&[&as_server[..], &["cluster", "token", "create", "admin"]].concat());
    let token = cluster.token_file(created.expect("a token")["token"].as_str().expect("it is printed"));
    let _ = cluster
        .gantry(&["cluster", "join", "--token-file", &token, "10.77.0.1:7600"])
        .ok();
    until_writable(&cluster);
}

/// Waits until the rest of a node's lease is in a range.
fn until_lease_left(cluster: &Cluster, host: &str, seconds: std::ops::Range<f64>) {
    until("the agent has the new lease", || {
        let lease: Value =
            serde_json::from_str(&shell(cluster, host, "cat /run/gantry/lease.json")).unwrap_or_default();
        let uptime = shell(cluster, host, "cut -d' ' -f1 /proc/uptime");
        let left =
            lease["until_ms"].as_f64().unwrap_or_default() / 1000.0 - uptime.trim().parse::<f64>().expect("seconds");
        seconds.contains(&left).then_some(()).ok_or(format!("{left} s"))
    });
}

#[test]
fn an_agent_follows_a_changed_lease() {
    let cluster = start(1, 1);
    let _ = cluster
        .gantry(&["cluster", "update", "--lease", "10m", "--election-timeout", "2s"])
        .ok();
    until_lease_left(&cluster, "h2", 500.0..601.0);
    let shortened = cluster.json(&["cluster", "update", "--lease", "20s"]).expect("updated");
    assert_eq!(shortened["previous_lease"], 602_000, "{shortened}");
    until_lease_left(&cluster, "h2", 0.0..21.0);
    cluster.until_nodes_ready(1);
}

#[test]
fn a_new_leader_waits_for_a_lease_from_before_it_was_shortened() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 10,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = "name: one\nservices:\n  db: { image: 'busybox:v1', command: [sleep, '1000'], stop_grace_period: 100ms, \
                    x-gantry: { stateful: { exclusive: true } } }\n";
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", manifest)])
        .ok();
    let first = cluster.host_of(&cluster.until_ready("db", 1)[0]);
    let second = if first == "h2" { "h3" } else { "h2" };
    until("both nodes hold the image", || {
        let images = cluster.json(&["image", "ls"])?;
        let copies = images[0]["nodes"].as_array().map(Vec::len);
        (copies == Some(2)).then_some(()).ok_or(images.to_string())
    });
    let running = cluster.containers(&first);
    let _ = cluster.gantry(&["cluster", "update", "--lease", "14s"]).ok();
    until_lease_left(&cluster, &first, 11.0..15.0);
    assert_eq!(
        cluster.containers(&first),
        running,
        "a change of the lease stops nothing"
    );

    cluster.lab.disconnect(&first);
    let _ = cluster.gantry(&["cluster", "update", "--lease", "3s"]).ok();
    cluster.process("server", "h1").kill();
    cluster.start_server("h1");
    until("the replica is replaced", || {
        (!cluster.containers(second).is_empty())
            .then_some(())
            .ok_or_else(String::new)
    });
    assert!(cluster.containers(&first).is_empty(), "two instances run");
}

/// Delays every `fdatasync` of a process until it is dropped.
pub(crate) struct SlowDisk(Child);

impl Drop for SlowDisk {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl SlowDisk {
    pub(crate) fn of(cluster: &Cluster, host: &str, delay_ms: u64) -> Self {
        let pid = cluster.process("server", host).0.to_string();
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-e",
            "trace=fdatasync",
            "-e",
            &format!("inject=fdatasync:delay_exit={delay_ms}000"),
            "-p",
            &pid,
        ]);
        let disk = Self(strace.stderr(Stdio::null()).spawn().expect("strace can be run"));
        until("strace is attached", || {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            (!status.contains("TracerPid:\t0\n")).then_some(()).ok_or(status)
        });
        disk
    }
}

#[test]
fn a_leader_is_elected_when_an_fsync_takes_longer_than_the_election_timeout() {
    let cluster = start(3, 0);
    let leader = cluster.leader();
    let followers = cluster.servers().into_iter().filter(|host| *host != leader);
    let _disks: Vec<SlowDisk> = followers.map(|host| SlowDisk::of(&cluster, &host, 700)).collect();
    cluster.process("server", &leader).kill();
    until("the timeout is raised", || {
        cluster.json(&["cluster", "update", "--election-timeout", "5s"])
    });
    until_writable(&cluster);
}
