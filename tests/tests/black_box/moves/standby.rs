//! A standby copy is consistent, survives restarts of agents, and replaces the volume of a lost node.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, DEADLINE, Stopwatch, until};

use super::{SHAPE, volumes_dir};

/// The writer appends the machine's uptime to `a` and then to `b`. It first records the files as it finds them, and when.
const MANIFEST: &str = r#"
name: shop
services:
  db:
    image: busybox:v1
    command:
      - sh
      - -c
      - |
        cd /data; read now rest < /proc/uptime
        touch a b; echo $$(wc -l < a) $$(wc -l < b) $$now > found
        while read now rest < /proc/uptime; do echo $$now >> a; echo $$now >> b; usleep 2000; done
    stop_grace_period: 0s
    deploy: { update_config: { monitor: 0s } }
    volumes: ["data:/data"]
volumes: { data: { x-gantry: { standby: POLICY } } }
"#;

/// Starts the writer on `h2`, and waits until `h3` has a copy with some of its writes.
fn start(policy: &str) -> Cluster {
    let cluster = Cluster::start(ClusterSpec { lease_s: 5, ..SHAPE });
    cluster.import_replicated_busybox();
    let _ = cluster
        .gantry(&["node", "update", "h3", "--availability", "pause"])
        .ok();
    let path = cluster.manifest("shop.yaml", &MANIFEST.replace("POLICY", policy));
    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    until_writing(&data(&cluster, "h2"));
    let _ = cluster.gantry(&["node", "activate", "h3"]).ok();
    until_copied(&cluster, 0);
    cluster
}

fn data(cluster: &Cluster, host: &str) -> PathBuf {
    volumes_dir(cluster, host).join("shop_data/_data")
}

fn numbers(file: &Path) -> Vec<f64> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn until_writing(data: &Path) {
    let before = numbers(&data.join("b")).len();
    until("the writer runs", || match numbers(&data.join("b")).len() {
        lines if lines > before + 3 => Ok(()),
        lines => Err(format!("{lines} lines")),
    });
}

/// Waits for a standby copy that is newer than `time_ms`, and returns its time.
fn until_copied(cluster: &Cluster, time_ms: u64) -> u64 {
    until("a standby copy is reported", || {
        let volumes = cluster.json(&["volume", "ls"])?;
        let mut copies = volumes
            .as_array()
            .into_iter()
            .flatten()
            .map(|volume| &volume["standby"]);
        let taken_at = copies.find_map(|copy| copy["taken_at"].as_u64());
        taken_at.filter(|at| *at > time_ms).ok_or(volumes.to_string())
    })
}

/// Waits for the writer on `h3`, and checks that it has found a consistent copy. Returns the uptime at its start.
fn until_promoted(cluster: &Cluster) -> f64 {
    let data = data(cluster, "h3");
    until("the copy is activated", || {
        data.exists()
            .then_some(())
            .ok_or_else(|| cluster.gantry(&["events"]).out)
    });
    until_writing(&data);
    let found = numbers(&data.join("found"));
    assert!(
        found[1] > 0.0 && [0.0, 1.0].contains(&(found[0] - found[1])),
        "{found:?}"
    );
    found[2]
}

/// Waits until `h2` has retired its volume, and returns the data directory of the old copy.
fn until_retired(cluster: &Cluster) -> PathBuf {
    until("the former source retires its volume", || {
        let entries = fs::read_dir(volumes_dir(cluster, "h2")).map_err(|error| error.to_string())?;
        let mut names = entries.flatten().map(|entry| entry.path());
        let old = names.find(|path| path.extension().is_some_and(|name| name == "shop_data"));
        let old = old.filter(|_| !data(cluster, "h2").exists());
        old.map(|dir| dir.join("_data"))
            .ok_or_else(|| cluster.gantry(&["events"]).out)
    })
}

#[test]
fn the_copy_of_a_killed_node_is_promoted_with_force() {
    let cluster = start("{ every: 5s }");
    let listed = cluster.gantry(&["volume", "ls"]).ok();
    assert!(listed.contains("h3, ") && listed.contains(" behind"), "{listed}");

    cluster.process("agent", "h2").kill();
    for pid in cluster.containers("h2").values() {
        let _ = cluster.lab.exec("h2", &["kill", "-KILL", &pid.to_string()]).ok();
    }
    // The copy cannot be repeated now, so it must come from the disk.
    cluster.process("agent", "h3").kill();
    cluster.start_agent("h3");
    until("the promotion needs --force", || {
        match cluster.gantry(&["volume", "promote", "shop_data"]) {
            output if output.code == 0 => panic!("the copy was promoted: {output:?}"),
            output if output.err.contains("--force") => Ok(()),
            output => Err(output.err),
        }
    });
    let promoted = cluster
        .gantry(&["volume", "promote", "-n", "shop", "data", "--force"])
        .ok();
    assert!(promoted.contains("taken ") && promoted.contains(" ago"), "{promoted}");
    until_promoted(&cluster);

    cluster.start_agent("h2");
    until_retired(&cluster);
    assert!(cluster.containers("h2").is_empty());
}

#[test]
fn an_automatic_promotion_starts_the_replica_after_the_partitioned_one_has_stopped() {
    let cluster = start("{ every: 5s, promote: auto, max_age: 2m }");
    cluster.lab.disconnect("h2");
    let started_at = until_promoted(&cluster);
    cluster.lab.reconnect("h2");
    let written = numbers(&until_retired(&cluster).join("a"));
    let stopped_at = *written.last().expect("the first replica has written");
    assert!(stopped_at < started_at, "{stopped_at} {started_at}");
    assert!(cluster.containers("h2").is_empty());
}

#[test]
fn an_empty_volume_on_a_replaced_disk_does_not_overwrite_the_copy() {
    let cluster = start("{ every: 5s }");
    cluster.process("agent", "h2").kill();
    for pid in cluster.containers("h2").values() {
        let _ = cluster.lab.exec("h2", &["kill", "-KILL", &pid.to_string()]).ok();
    }
    let first = numbers(&data(&cluster, "h2").join("a"))[0];
    let replace = || fs::remove_dir_all(volumes_dir(&cluster, "h2")).map_err(|error| error.to_string());
    until("the disk is empty", replace);
    cluster.start_agent("h2");
    let promote = cluster.until_remedy("explain db", "the original is lost", "volume promote");
    assert_ne!(cluster.gantry(&["volume", "move", "shop_data", "h3"]).code, 0);
    let _ = cluster.run_line(&promote).ok();
    until_promoted(&cluster);
    cluster.until_explain_lacks("db", "the original is lost");
    assert_eq!(numbers(&data(&cluster, "h3").join("a")).first(), Some(&first));
}

#[test]
fn a_restarted_agent_thaws_what_it_has_left_frozen() {
    let cluster = start("{ every: 5s }");
    let markers = cluster.lab.dir("h2").join("run/gantry/frozen");
    let is_frozen = || fs::read_dir(&markers).is_ok_and(|mut all| all.next().is_some());
    let agent = cluster.process("agent", "h2");
    let watch = Stopwatch::start();
    // The freeze may end before the signal arrives.
    loop {
        assert!(watch.elapsed() < DEADLINE, "no freeze was observed");
        std::thread::sleep(Duration::from_millis(1));
        if is_frozen() {
            agent.signal("STOP");
            if is_frozen() {
                break;
            }
            agent.signal("CONT");
        }
    }
    agent.kill();
    let running = cluster.containers("h2");
    let taken_at = until_copied(&cluster, 0);
    cluster.start_agent("h2");
    until_writing(&data(&cluster, "h2"));
    until_copied(&cluster, taken_at);
    assert_eq!(cluster.containers("h2"), running);
}

/// Sends SIGTERM to the agent of a host, and waits for its exit.
fn terminate_agent(cluster: &Cluster, host: &str) {
    let agent = cluster.process("agent", host);
    agent.signal("TERM");
    until("the agent has exited", || {
        (!agent.is_alive()).then_some(()).ok_or_else(|| "it runs".to_string())
    });
}

fn until_event(cluster: &Cluster, text: &str) {
    until(&format!("an event says {text:?}"), || {
        let events = cluster.gantry(&["events"]).out;
        events.contains(text).then_some(()).ok_or(events)
    });
}

#[test]
fn no_write_is_lost_by_a_stop_of_the_agent_or_a_shutdown() {
    // No regular copy is due during the test.
    let cluster = start("{ every: 10m, promote: auto, max_age: 1h }");
    let first_copy = until_copied(&cluster, 0);

    // The writer outlives its agent until the lease expires, so no copy has all of its writes.
    terminate_agent(&cluster, "h2");
    let withheld = "not promoted automatically";
    let _ = cluster.until_remedy("explain db", withheld, "volume promote");
    let _ = cluster.until_remedy("doctor", withheld, "volume promote");
    cluster.start_agent_for_shutdown("h2");
    until_copied(&cluster, first_copy);
    until_writing(&data(&cluster, "h2"));
    assert!(!data(&cluster, "h3").exists());

    terminate_agent(&cluster, "h2");
    let written = numbers(&data(&cluster, "h2").join("a"));
    until_promoted(&cluster);
    let promoted = numbers(&data(&cluster, "h3").join("a"));
    assert!(promoted.starts_with(&written), "{} lines were written", written.len());
    until_event(&cluster, "with every write");
}

#[test]
fn the_node_with_the_last_copy_is_removed_only_with_abandon_volumes() {
    let cluster = start("{ every: 5s }");
    cluster.lab.disconnect("h2");
    let _ = cluster.until_remedy("explain db", "which is down", "volume promote");
    let last = "the standby copy of volume shop_data (shop/db), whose own node h2 is down";
    let drained = cluster.gantry(&["node", "drain", "h3", "--wait"]);
    assert!(drained.out.contains(last) || drained.err.contains(last), "{drained:?}");

    let refused = cluster.gantry(&["node", "rm", "--force", "h3"]);
    assert!(refused.code != 0 && refused.err.contains(last), "{refused:?}");
    let _ = cluster
        .gantry(&["node", "rm", "--force", "--abandon-volumes", "h3"])
        .ok();
    until_event(&cluster, &format!("abandoned {last}"));
}
