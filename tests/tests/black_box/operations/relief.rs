//! Follows `docs/reference/usage.md` with real containers. A limit on a lab host's cgroup makes its node small.

use std::fs;
use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, DEADLINE, until, within};
use serde_json::Value;

/// Limits the memory of a host's containers, one of which must have run.
fn limit_memory(cluster: &Cluster, host: &str, mib: u64) {
    let root = Path::new("/sys/fs/cgroup");
    let name = format!("gantry-{}-{host}", cluster.lab.name());
    let bytes = (mib << 20).to_string();
    let v1 = root.join("memory").join(&name);
    if v1.exists() {
        fs::write(v1.join("memory.limit_in_bytes"), bytes).expect("a cgroup");
    } else {
        fs::write(root.join(name).join("memory.max"), bytes).expect("a cgroup");
    }
}

fn apply(cluster: &Cluster, script: &str, keys: &str) {
    let manifest = format!(
        "name: test\nservices:\n  web: {{ image: 'busybox:v1', command: [sh, -c, '{script}'], stop_grace_period: 0s, {keys} }}\n"
    );
    let path = cluster.manifest("compose.yaml", &manifest);
    let _ = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "90s"])
        .ok();
}

fn exec(cluster: &Cluster, replica: &Value, script: &str) {
    let _ = cluster
        .gantry(&["exec", replica["id"].as_str().expect("an ID"), "sh", "-c", script])
        .ok();
}

fn until_prints(cluster: &Cluster, arguments: &[&str], expected: &str) {
    until(&format!("{arguments:?} prints '{expected}'"), || {
        let text = cluster.gantry(arguments).out;
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn replicas_on(cluster: &Cluster, host: &str, total: usize) -> Vec<Value> {
    let mut replicas = cluster.until_ready("web", total);
    replicas.retain(|replica| cluster.host_of(replica) == host);
    replicas
}

#[test]
fn growing_replicas_leave_a_small_node_and_their_estimate_is_kept() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 2,
        lease_s: 20,
    });
    cluster.import_replicated_busybox();
    let [small, large] = <[String; 2]>::try_from(cluster.agents()).unwrap();
    let keys = "shm_size: 256m, deploy: { replicas: 4, update_config: { parallelism: 0 } }";
    apply(&cluster, "exec sleep 1000", keys);
    limit_memory(&cluster, &small, 256);
    limit_memory(&cluster, &large, 768);
    let growing = replicas_on(&cluster, &small, 4);
    assert_eq!(growing.len(), 2);
    for replica in &growing {
        exec(&cluster, replica, "dd if=/dev/zero of=/dev/shm/first bs=1M count=104");
    }
    until_prints(&cluster, &["events"], &format!("{small} is short of memory"));
    let remaining = until("one replica has stopped", || {
        let all = cluster.json(&["ps", "-a", "web"])?;
        let has_stopped = all
            .as_array()
            .into_iter()
            .flatten()
            .any(|replica| replica["observed"]["phase"] == "stopped");
        let mut left = replicas_on(&cluster, &small, 4);
        left.pop()
            .filter(|_| has_stopped && left.is_empty())
            .ok_or_else(|| all.to_string())
    });
    // This would not have fitted beside the other replica.
    exec(
        &cluster,
        &remaining,
        "dd if=/dev/zero of=/dev/shm/second bs=1M count=60",
    );
    let events = cluster.gantry(&["events"]).ok();
    assert!(!events.contains("evicted") && !events.contains("OOM"), "{events}");

    // The next revision uses nothing, so only the stored estimate can keep its replicas off the small node.
    apply(&cluster, "exec sleep 2000", "deploy: { replicas: 0 }");
    let nodes = cluster.json(&["node", "ls"]).unwrap();
    let reserved = nodes[0]["facts"]["memory"].as_u64().expect("the memory of a node") - (100 << 20);
    let label = format!("gantry.reserved.memory={reserved}");
    let _ = cluster.gantry(&["node", "update", &small, "--label-add", &label]).ok();
    let leader = cluster.leader();
    cluster.process("server", &leader).kill();
    cluster.start_server(&leader);
    cluster.until_servers(3);
    apply(&cluster, "exec sleep 2000", keys);
    assert_eq!(replicas_on(&cluster, &large, 4).len(), 4);
}

#[test]
fn an_oom_kill_below_the_limit_is_attributed_to_the_node() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let script = "until rm /tmp/go; do sleep 0.2; done; sleep 1; exec dd if=/dev/zero of=/dev/null bs=200M count=1";
    apply(&cluster, script, "mem_limit: 512m, restart: on-failure");
    let replica = cluster.until_ready("web", 1).remove(0);
    limit_memory(&cluster, &cluster.host_of(&replica), 64);
    exec(&cluster, &replica, "touch /tmp/go");
    until_prints(&cluster, &["explain", "web"], "because the node ran out");
    until_prints(&cluster, &["explain", "web"], "reserve the memory that it needs");
}

#[test]
fn a_limit_that_was_reached_earlier_is_not_blamed_when_the_node_runs_out() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    apply(&cluster, "exec sleep 1000", "mem_limit: 128m");
    let replica = cluster.until_ready("web", 1).remove(0);
    let allocate = "dd if=/dev/zero of=/dev/null bs=200M count=1; true";
    exec(&cluster, &replica, allocate);
    until_prints(&cluster, &["explain", "web"], "at the container's limit");
    limit_memory(&cluster, &cluster.host_of(&replica), 64);
    within(DEADLINE * 2, "a later kill is attributed to the node", || {
        exec(&cluster, &replica, allocate);
        let text = cluster.gantry(&["explain", "web"]).out;
        text.contains("because the node ran out").then_some(()).ok_or(text)
    });
    let after = cluster.until_ready("web", 1).remove(0);
    assert_eq!(after["id"], replica["id"]);
    assert_eq!(after["observed"]["started_at"], replica["observed"]["started_at"]);
}
