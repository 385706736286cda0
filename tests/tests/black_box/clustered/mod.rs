//! etcd, Redis Cluster and NATS run as stateful sets, and keep their quorum and their data through an update and a drain under load.
//!
//! `driver.sh` runs the members and the client. The script of each program specifies how to serve, write and read.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use gantry_tests::{ClusterSpec, Kubernetes, Stopwatch, programs_rootfs, until, within};
use serde_json::Value;

/// Deadline of an update or a drain. It allows for every member's whole grace period, because the speed is reported, not tested.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(400);

/// The longest time without an acknowledged write. It covers an election, which takes up to 9 s in NATS.
const WRITE_GAP_SECONDS_MAX: f64 = 20.0;

struct Program {
    name: &'static str,
    executables: &'static [&'static str],
    port: u16,
    members: usize,
}

struct Deployment {
    cluster: Kubernetes,
    members: usize,
}

impl Deployment {
    fn start(program: &Program) -> Option<Self> {
        if let Some(missing) = program.executables.iter().find(|path| !Path::new(path).exists()) {
            eprintln!("SKIP: {missing} is not installed");
            return None;
        }
        let cluster = Kubernetes::start_as(ClusterSpec {
            servers: 1,
            agents: 3,
            lease_s: 60,
        })?;
        let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/black_box/clustered");
        let read = |name: &str| fs::read_to_string(files.join(name)).expect("the fixture exists");
        let scripts = [
            ("driver.sh", read("driver.sh")),
            ("program.sh", read(&format!("{}.sh", program.name))),
        ];
        let tar = programs_rootfs(cluster.dir(), program.executables, &scripts);
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "program:1"])
            .ok();
        let manifest = read("members.yaml")
            .replace("$PORT", &program.port.to_string())
            .replace("$MEMBERS", &program.members.to_string());
        let _ = cluster.apply(&manifest).ok();
        Some(Self {
            cluster,
            members: program.members,
        })
    }

    /// Waits until all members are ready and satisfy a condition, and returns them.
    fn until_members(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Vec<Value> {
        within(OPERATION_TIME_MAX, what, || {
            let list = self.cluster.get(&["pods", "-l", "app=member"])?;
            let pods = list["items"].as_array().cloned().unwrap_or_default();
            let is_ready = |pod: &Value| {
                pod["status"]["containerStatuses"][0]["ready"] == true && pod["metadata"]["deletionTimestamp"].is_null()
            };
            if pods.len() == self.members && pods.iter().all(|pod| is_ready(pod) && holds(pod)) {
                return Ok(pods);
            }
            Err(self.cluster.kubectl(&["get", "pods", "-o", "wide"]).out)
        })
    }

    /// Returns the acknowledged rows with their times in seconds.
    fn acknowledged(&self) -> Vec<(String, f64)> {
        let log = self.cluster.kubectl(&["logs", "client"]).out;
        let lines = log.lines().filter_map(|line| line.split_once(' '));
        lines
            .filter_map(|(row, time)| Some((row.to_owned(), time.parse().ok()?)))
            .collect()
    }

    fn until_rows_are_written(&self) {
        let before = self.acknowledged().len();
        within(OPERATION_TIME_MAX, "rows are acknowledged", || {
            (self.acknowledged().len() > before + 10)
                .then_some(())
                .ok_or(format!("{before} rows"))
        });
    }

    fn update(&self) {
        let _ = self.cluster.kubectl(&["set", "env", "sts/member", "VERSION=2"]).ok();
        self.until_members("all members are updated", |pod| {
            pod["spec"]["containers"][0]["env"][0]["value"] == "2"
        });
    }

    /// Drains a node that has members but not the client.
    fn drain(&self) {
        let client = self.cluster.get(&["pod", "client"]).expect("the client exists");
        let members = self.until_members("all members are ready", |_| true);
        let mut nodes = members.iter().map(|pod| &pod["spec"]["nodeName"]);
        let node = nodes.find(|node| **node != client["spec"]["nodeName"]);
        let node = node.and_then(Value::as_str).expect("the members are spread");
        let _ = self.cluster.gantry(&["node", "drain", node]).ok();
        self.until_members("no member is on the drained node", |pod| {
            pod["spec"]["nodeName"] != node
        });
    }

    /// Returns the times at which a member stopped and started again, as its own volume recorded them.
    fn outages(&self, ordinal: usize) -> Vec<(f64, f64)> {
        let times = |file: &str| -> Vec<f64> {
            let member = format!("member-{ordinal}");
            let text = self.cluster.kubectl(&["exec", &member, "--", "cat", file]).ok();
            text.lines().map(|line| line.parse().expect("seconds")).collect()
        };
        let starts = times("/data/starts");
        let stops = times("/data/stops");
        assert_eq!(starts.len(), stops.len() + 1, "member {ordinal} was killed");
        stops.into_iter().zip(starts.into_iter().skip(1)).collect()
    }

    fn assert_one_member_was_down_at_a_time(&self, since: f64) {
        let outages = (0..self.members).flat_map(|ordinal| self.outages(ordinal));
        let mut outages: Vec<_> = outages.filter(|(stop, _)| *stop > since).collect();
        outages.sort_by(|left, right| left.0.total_cmp(&right.0));
        assert!(outages.len() > self.members, "too few restarts: {outages:?}");
        assert!(outages.windows(2).all(|pair| pair[0].1 < pair[1].0), "{outages:?}");
    }

    fn assert_stored(&self, acknowledged: &[(String, f64)]) {
        let stored = until("the rows are read", || {
            match self
                .cluster
                .kubectl(&["exec", "client", "--", "sh", "/driver.sh", "rows"])
            {
                output if output.code == 0 => Ok(output.out),
                output => Err(format!("{output:?}")),
            }
        });
        let stored: BTreeSet<&str> = stored.lines().collect();
        let lost = acknowledged.iter().filter(|(row, _)| !stored.contains(row.as_str()));
        let lost: Vec<_> = lost.collect();
        assert!(lost.is_empty(), "lost rows: {lost:?}");
    }
}

fn check(program: &Program) {
    let Some(deployment) = Deployment::start(program) else {
        return;
    };
    deployment.until_members("the cluster is formed", |_| true);
    deployment.until_rows_are_written();
    let watch = Stopwatch::start();
    deployment.update();
    let update_seconds = watch.elapsed().as_secs_f64();
    deployment.until_rows_are_written();
    deployment.drain();
    deployment.until_rows_are_written();

    let acknowledged = deployment.acknowledged();
    let gaps = acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1);
    let gap_seconds = gaps.fold(0.0, f64::max);
    println!(
        "FIGURE {}: {} members updated in {update_seconds:.1} s; {} rows, at most {gap_seconds:.1} s apart",
        program.name,
        program.members,
        acknowledged.len()
    );
    deployment.assert_stored(&acknowledged);
    deployment.assert_one_member_was_down_at_a_time(acknowledged[0].1);
    assert!(gap_seconds < WRITE_GAP_SECONDS_MAX, "no write for {gap_seconds} s");
}

#[test]
#[ignore = "takes a minute, and needs the packages of `deploy/setup long`"]
fn etcd_keeps_quorum_and_data_in_an_update_and_a_drain() {
    check(&Program {
        name: "etcd",
        executables: &["/usr/bin/etcd", "/usr/bin/etcdctl"],
        port: 2379,
        members: 3,
    });
}

#[test]
#[ignore = "takes a minute"]
fn redis_cluster_keeps_quorum_and_data_in_an_update_and_a_drain() {
    check(&Program {
        name: "redis",
        executables: &["/usr/bin/redis-server", "/usr/bin/redis-cli"],
        port: 6379,
        members: 6,
    });
}

#[test]
#[ignore = "takes a minute, and needs the packages of `deploy/setup long`"]
fn nats_keeps_quorum_and_data_in_an_update_and_a_drain() {
    check(&Program {
        name: "nats",
        executables: &["/usr/sbin/nats-server"],
        port: 4222,
        members: 3,
    });
}
