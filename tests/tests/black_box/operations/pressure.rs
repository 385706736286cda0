//! Follows `docs/reference/operations/node-pressure.md`. Pressure comes from limits on a lab host's own cgroup and file system.

use std::fs;
use std::path::{Path, PathBuf};

use gantry_tests::{Cluster, ClusterSpec, Lab, binary, until};
use serde_json::Value;

const NODE: &str = "h2";
const SPARE: &str = "h3";

/// Starts a cluster in which all replicas start on [`NODE`], which has 64 MiB of disk. Each service is a name, a script and more keys.
fn start(services: &[(&str, &str, &str)]) -> Cluster {
    let lab = Lab::up(3);
    let _ = lab
        .exec(
            NODE,
            &["mount", "-t", "tmpfs", "-o", "size=64m", "small", "/var/lib/gantry"],
        )
        .ok();
    let flags = "--disk-eviction-delay 1s --eviction-transition-period 4s";
    let wrapper = lab.write(NODE, "agent", &format!("#!/bin/sh\nexec {} \"$@\" {flags}\n", binary()));
    let _ = lab.exec(NODE, &["chmod", "+x", &wrapper]).ok();
    let shape = ClusterSpec {
        servers: 1,
        agents: 0,
        lease_s: 20,
    };
    let cluster = Cluster::start_on(lab, shape);
    cluster.start_agent_from(NODE, &wrapper);
    cluster.until_nodes_ready(1);
    cluster.import_busybox(&["busybox:v1"]);
    let mut manifest = "name: test\nservices:\n".to_string();
    for (name, script, keys) in services {
        let command = format!("[sh, -c, '{script}; touch /tmp/done; exec sleep 1000']");
        let check = "{ test: [CMD, ls, /tmp/done], interval: 1h, start_period: 1m, start_interval: 200ms }";
        manifest += &format!(
            "  {name}: {{ image: 'busybox:v1', command: {command}, healthcheck: {check}, stop_grace_period: 0s, {keys} }}\n"
        );
    }
    let path = cluster.manifest("compose.yaml", &manifest);
    let _ = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "60s"])
        .ok();
    cluster
}

fn replica(cluster: &Cluster, service: &str) -> Value {
    cluster.until_ready(service, 1).remove(0)
}

fn until_prints(cluster: &Cluster, arguments: &[&str], expected: &str) {
    until(&format!("{arguments:?} prints '{expected}'"), || {
        let text = cluster.gantry(arguments).out;
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn until_pressure_ends(cluster: &Cluster) {
    until("the pressure ends", || {
        let text = cluster.gantry(&["node", "ls"]).ok();
        if text.contains("pressure") { Err(text) } else { Ok(()) }
    });
}

/// Returns the parent cgroup of the containers of [`NODE`].
fn cgroup(cluster: &Cluster, controller: &str) -> PathBuf {
    let root = Path::new("/sys/fs/cgroup");
    let name = format!("gantry-{}-{NODE}", cluster.lab.name());
    let v1 = root.join(controller).join(&name);
    if v1.exists() { v1 } else { root.join(name) }
}

#[test]
fn memory_pressure_evicts_the_lowest_priority_that_exceeds_its_reservation_and_has_no_data() {
    let fill = "head -c 40000000 /dev/zero >/dev/shm/fill";
    let placement = |priority: i32| format!("x-gantry: {{ placement: {{ priority: {priority}, rebalance: off }} }}");
    let cluster = start(&[
        ("pinned", fill, &format!("volumes: [/data], {}", placement(-2))),
        (
            "reserved",
            fill,
            &format!("mem_reservation: 64m, mem_limit: 64m, {}", placement(-1)),
        ),
        ("low", fill, &placement(0)),
        ("high", fill, &placement(1)),
    ]);
    let survivors = || ["pinned", "reserved", "high"].map(|name| replica(&cluster, name)["id"].clone());
    let before = survivors();
    let low = replica(&cluster, "low");
    for (service, expected) in [("low", "1000\n"), ("reserved", "0\n")] {
        let file = format!("/proc/{}/oom_score_adj", replica(&cluster, service)["observed"]["pid"]);
        assert_eq!(cluster.lab.exec(NODE, &["cat", &file]).ok(), expected, "{service}");
    }
    cluster.start_agent(SPARE);
    cluster.until_nodes_ready(2);

    let group = cgroup(&cluster, "memory");
    let (usage, limit) = match group.join("memory.max").exists() {
        true => ("memory.current", "memory.max"),
        false => ("memory.usage_in_bytes", "memory.limit_in_bytes"),
    };
    let number = |text: &str| text.trim().parse::<u64>().unwrap();
    let stat = fs::read_to_string(group.join("memory.stat")).unwrap();
    let is_cache = |key: &str| {
        let prefix = if limit == "memory.max" { "" } else { "total_" };
        matches!(key.strip_prefix(prefix), Some("active_file" | "inactive_file"))
    };
    let entries = stat.lines().filter_map(|line| line.split_once(' '));
    let cache: u64 = entries
        .filter(|(key, _)| is_cache(key))
        .map(|(_, value)| number(value))
        .sum();
    let used = number(&fs::read_to_string(group.join(usage)).unwrap()) - cache;
    fs::write(group.join(limit), (used + (10 << 20)).to_string()).unwrap();

    until_prints(&cluster, &["events"], "evicted because of memory pressure");
    let replacement = until("low is replaced", || {
        Some(replica(&cluster, "low"))
            .filter(|replacement| replacement["id"] != low["id"])
            .ok_or_else(String::new)
    });
    assert_eq!(cluster.host_of(&replacement), SPARE);
    until_prints(
        &cluster,
        &["explain", low["id"].as_str().unwrap()],
        "evicted because of memory pressure",
    );
    until_pressure_ends(&cluster);
    assert_eq!(survivors(), before);
}

#[test]
fn pid_pressure_is_reported_and_evicts() {
    let cluster = start(&[("forks", "seq 60 | while read -r _; do sleep 1000 & done", "")]);
    let group = cgroup(&cluster, "pids");
    let used: u64 = fs::read_to_string(group.join("pids.current"))
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    fs::write(group.join("pids.max"), (used + 2).to_string()).unwrap();
    until_prints(&cluster, &["explain", NODE], "PID pressure");
    until_prints(&cluster, &["ps", "-a", "-o", "json"], "evicted because of PID pressure");
}

#[test]
fn a_writable_layer_is_evicted_when_it_exceeds_its_limit_or_fills_the_disk() {
    let cluster = start(&[("limited", "true", "storage_opt: { size: 1m }"), ("hog", "true", "")]);
    let write = |service: &str, bytes: &str| {
        let pid = replica(&cluster, service)["observed"]["pid"].clone();
        let _ = cluster.lab.exec(
            NODE,
            &["sh", "-c", &format!("head -c {bytes} /dev/zero >/proc/{pid}/root/big")],
        );
    };
    write("limited", "2M");
    until_prints(&cluster, &["ps", "-a", "-o", "json"], "more than its limit");
    let limited = replica(&cluster, "limited")["id"].clone();

    write("hog", "64M");
    until_prints(&cluster, &["events"], "evicted because of disk pressure");
    until_pressure_ends(&cluster);
    let _ = replica(&cluster, "hog");
    assert_eq!(replica(&cluster, "limited")["id"], limited);
}
