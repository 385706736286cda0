//! A node loses its power, or cannot write. It recovers by itself, and the cluster reports only what its agent has seen.

use std::fs;
use std::process::Command;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Damage, FileSystem, busybox_rootfs, until, within};
use serde_json::Value;

/// The lease outlasts a reboot, so the leader never sees the node go down.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 60,
};
const NODE: &str = "h2";

/// The time within which a failure must be reported.
const REPORT_TIME: Duration = Duration::from_secs(10);

const WEB: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: [sh, -c, "mkdir -p /www && echo RELEASE >/www/index.html && exec httpd -f -p 80 -h /www"]
    stop_grace_period: 0s
    ports: ["8080:80"]
    deploy: { replicas: COUNT }
"#;

const DATABASE: &str = r#"
name: store
services:
  db:
    image: busybox:v1
    command: [sh, -c, "echo start >>/data/starts && sync /data/starts /data && exec sleep 1000"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
volumes:
  data:
"#;

fn start(agents: usize, file_system: FileSystem) -> Cluster {
    let cluster = Cluster::start_on_disks(ClusterSpec { agents, ..SHAPE }, file_system);
    cluster.import_replicated_busybox();
    cluster
}

fn apply(cluster: &Cluster, text: &str) {
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", text)])
        .ok();
}

fn apply_web(cluster: &Cluster, release: &str, count: usize) {
    apply(
        cluster,
        &WEB.replace("RELEASE", release).replace("COUNT", &count.to_string()),
    );
}

fn prints(cluster: &Cluster, arguments: &[&str], expected: &str) -> Result<(), String> {
    let text = cluster.gantry(arguments).out;
    text.contains(expected).then_some(()).ok_or(text)
}

fn until_no_condition(cluster: &Cluster) {
    until("no node has a condition", || {
        let nodes = cluster.json(&["node", "ls"])?;
        let mut all = nodes.as_array().into_iter().flatten();
        let is_clear = all.all(|node| node["facts"]["conditions"].as_array().is_none_or(Vec::is_empty));
        is_clear.then_some(()).ok_or_else(|| nodes.to_string())
    });
}

/// Waits until the same replicas are ready in containers that exist, and that have started after those of `before`.
fn until_started_again(cluster: &Cluster, service: &str, before: &[Value]) -> Vec<Value> {
    let started_at = |replica: &Value| replica["observed"]["started_at"].as_u64();
    until(&format!("{service} has started again"), || {
        let replicas = cluster.replicas(service)?;
        let containers = cluster.containers(NODE);
        let has_started = |old: &Value| {
            let new = replicas.iter().find(|new| new["id"] == old["id"]);
            let is_ready = new.is_some_and(|new| new["observed"]["ready"] == true && started_at(new) > started_at(old));
            is_ready && old["id"].as_str().is_some_and(|id| containers.contains_key(id))
        };
        match before.iter().all(has_started) {
            true => Ok(replicas),
            false => Err(format!("{replicas:?} in {containers:?}")),
        }
    })
}

fn check_power_cut(file_system: FileSystem) {
    let cluster = start(1, file_system);
    apply_web(&cluster, "one", 2);
    apply(&cluster, DATABASE);
    let standalone = [
        "run",
        "-d",
        "--name=box",
        "--restart=always",
        "busybox:v1",
        "sleep",
        "1000",
    ];
    let _ = cluster.gantry_on(NODE, &standalone).ok();
    let web = cluster.until_ready("web", 2);
    let database = cluster.until_ready("db", 1);
    let volume = cluster.lab.dir(NODE).join("data/agent/volumes/store_data");
    let until_starts = |count: usize| {
        until("the database has written", || {
            let starts = fs::read_to_string(volume.join("_data/starts")).unwrap_or_default();
            (starts.lines().count() == count).then_some(()).ok_or(starts)
        });
    };
    until_starts(1);
    let _ = cluster
        .gantry(&["exec", "store/db.1", "sync", "/data/starts", "/data"])
        .ok();

    cluster.lab.cut_power(&[NODE]);
    cluster.power_on(NODE);

    let mut replicas = until_started_again(&cluster, "web", &web);
    replicas.extend(until_started_again(&cluster, "db", &database));
    for replica in replicas {
        assert_eq!(replica["observed"]["restarts"], 1, "{replica}");
    }
    until("the published port serves", || cluster.fetch(NODE, 8080));
    until_starts(2);
    let labels = fs::read_to_string(volume.join("labels.json")).expect("the volume has labels");
    assert!(labels.contains("store"), "{labels}");
    until("the standalone container runs", || {
        let output = cluster.gantry_on(NODE, &["exec", "box", "true"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    until_no_condition(&cluster);
}

#[test]
fn containers_start_again_after_a_power_cut_on_ext4() {
    check_power_cut(FileSystem::Ext4);
}

#[test]
fn containers_start_again_after_a_power_cut_on_xfs() {
    check_power_cut(FileSystem::Xfs);
}

#[test]
fn power_cuts_pause_no_rollout() {
    let cluster = start(1, FileSystem::Ext4);
    apply_web(&cluster, "one", 1);
    let old = cluster.until_ready("web", 1);
    apply(&cluster, &WEB.replace("COUNT", "1, update_config: { monitor: 30s }"));
    let new = until("the new replica is ready", || {
        let replicas = cluster.until_ready("web", 1);
        let is_new = replicas[0]["id"] != old[0]["id"];
        is_new.then_some(replicas).ok_or_else(|| "the old replica".to_string())
    });
    let mut running = new;
    for _ in 0..2 {
        cluster.lab.cut_power(&[NODE]);
        cluster.power_on(NODE);
        running = until_started_again(&cluster, "web", &running);
    }
    cluster.until_settled("web", 1);
}

#[test]
fn a_node_that_returns_without_its_records_reports_the_new_containers() {
    let cluster = start(1, FileSystem::Ext4);
    cluster.lab.snapshot_disk(NODE);
    apply_web(&cluster, "one", 2);
    let web = cluster.until_ready("web", 2);
    cluster.lab.cut_power(&[NODE]);
    cluster.lab.roll_back_disk(NODE);
    cluster.power_on(NODE);
    until_started_again(&cluster, "web", &web);
}

#[test]
fn a_layer_that_was_not_synced_is_unpacked_again_from_an_intact_blob() {
    let cluster = start(2, FileSystem::Ext4);
    apply_web(&cluster, "one", 2);
    let mut web = cluster.until_ready("web", 2);
    web.retain(|replica| cluster.host_of(replica) == NODE);
    assert_eq!(web.len(), 1);
    cluster.lab.cut_power(&[NODE]);
    let blobs = fs::read_dir(cluster.lab.dir(NODE).join("data/agent/images/blobs/sha256")).expect("the node has blobs");
    let size = |entry: &fs::DirEntry| entry.metadata().expect("the blob exists").len();
    let layer = blobs.flatten().max_by_key(size).expect("the image has a layer").path();
    let intact = fs::read(&layer).expect("the blob is readable");
    Damage::Flip.apply(&layer);
    cluster.power_on(NODE);
    until_started_again(&cluster, "web", &web);
    assert!(fs::read(&layer).is_ok_and(|content| content == intact));
}

#[test]
fn a_replica_that_cannot_be_looked_up_is_not_ready_and_its_node_says_why() {
    let cluster = start(1, FileSystem::Ext4);
    apply_web(&cluster, "one", 1);
    let web = cluster.until_ready("web", 1);
    let id = web[0]["id"].as_str().expect("an ID");
    let record = cluster
        .lab
        .dir(NODE)
        .join(format!("data/agent/replicas/{id}/bundle/container.json"));
    let saved = record.with_extension("saved");
    cluster.process("agent", NODE).kill();
    fs::rename(&record, &saved).expect("the record exists");
    fs::create_dir(&record).expect("a directory cannot be read like a file");
    cluster.start_agent(NODE);

    until("the replica is not ready", || {
        let replicas = cluster.replicas("web")?;
        (replicas[0]["observed"]["ready"] == false)
            .then_some(())
            .ok_or_else(|| format!("{replicas:?}"))
    });
    within(REPORT_TIME, "the node has a condition", || {
        prints(&cluster, &["node", "ls"], "operation failing")
    });
    let cause = "container.json: Is a directory";
    for command in [&["explain", NODE][..], &["explain", "web"], &["events"], &["doctor"]] {
        prints(&cluster, command, cause).unwrap_or_else(|text| panic!("{command:?} lacks the cause: {text}"));
    }
    prints(&cluster, &["explain", "web"], "node h2: an operation keeps failing").expect("the node is named");

    let containers = cluster.containers(NODE);
    cluster.process("agent", NODE).signal("STOP");
    fs::remove_dir(&record)
        .and_then(|()| fs::rename(&saved, &record))
        .expect("the record is restored");
    cluster.process("agent", NODE).signal("CONT");
    let _ = cluster.until_ready("web", 1);
    until_no_condition(&cluster);
    assert_eq!(cluster.containers(NODE), containers);
}

fn check_kubernetes_condition(cluster: &Cluster, cause: &str) {
    if Command::new("kubectl").arg("help").output().is_err() {
        return eprintln!("SKIP: kubectl is not installed");
    }
    let kubeconfig = cluster.manifest("kubeconfig", &cluster.gantry(&["kubeconfig"]).ok());
    let home = format!("HOME={}", cluster.dir().display());
    let kubectl = ["env", &home, "NO_PROXY=*", "kubectl", "--kubeconfig", &kubeconfig];
    let message = r#"-o=jsonpath={.status.conditions[?(@.type=="DiskUnwritable")].message}"#;
    let command = [&kubectl[..], &["get", "node", NODE, message]].concat();
    assert!(cluster.lab.exec("h1", &command).ok().contains(cause));
}

#[test]
fn a_read_only_node_takes_no_replicas_and_pauses_no_rollout() {
    let cluster = start(2, FileSystem::Ext4);
    apply_web(&cluster, "one", 2);
    let _ = cluster.until_ready("web", 2);
    cluster.lab.make_disk_read_only(NODE);
    within(REPORT_TIME, "the node has a condition", || {
        prints(&cluster, &["node", "ls"], "disk unwritable")
    });
    let cause = "Read-only file system";
    for command in [&["explain", NODE][..], &["explain", "web"], &["events"]] {
        prints(&cluster, command, cause).unwrap_or_else(|text| panic!("{command:?} lacks the cause: {text}"));
    }
    let doctor = cluster.gantry(&["doctor"]);
    assert!(doctor.code == 1 && doctor.out.contains("error    disks"), "{doctor:?}");
    check_kubernetes_condition(&cluster, cause);

    apply_web(&cluster, "one", 4);
    let _ = cluster.until_ready("web", 4);
    apply_web(&cluster, "two", 4);
    cluster.until_settled("web", 4);
    assert_eq!(cluster.containers("h3").len(), 4);
    assert!(cluster.containers(NODE).is_empty());

    cluster.lab.cut_power(&[NODE]);
    cluster.power_on(NODE);
    until_no_condition(&cluster);
}

/// Blocks all writes to the node's own disk until it is dropped.
struct FrozenDisk<'a>(&'a Cluster);

impl<'a> FrozenDisk<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        // Nothing but the loop device is ever frozen.
        let script = "findmnt -no SOURCE /var/lib/gantry | grep -q ^/dev/loop && fsfreeze --freeze /var/lib/gantry";
        let _ = cluster.lab.exec(NODE, &["sh", "-c", script]).ok();
        Self(cluster)
    }
}

impl Drop for FrozenDisk<'_> {
    fn drop(&mut self) {
        let _ = self.0.lab.exec(NODE, &["fsfreeze", "--unfreeze", "/var/lib/gantry"]);
    }
}

#[test]
fn replicas_leave_a_node_whose_disk_hangs_and_it_recovers_with_the_disk() {
    let cluster = start(2, FileSystem::Ext4);
    let frozen = FrozenDisk::new(&cluster);
    // One replica is placed on the node before that notices.
    apply_web(&cluster, "one", 2);
    within(REPORT_TIME, "the node has a condition", || {
        prints(&cluster, &["explain", NODE], "has not completed")
    });
    until("both replicas run on the other node", || {
        let containers = cluster.containers("h3");
        (containers.len() == 2)
            .then_some(())
            .ok_or_else(|| cluster.gantry(&["ps", "-a"]).out)
    });
    drop(frozen);
    until_no_condition(&cluster);
    let _ = cluster.until_ready("web", 2);
}

#[test]
fn a_pinned_replica_waits_for_its_full_disk_without_failing() {
    let cluster = start(1, FileSystem::Ext4);
    apply(&cluster, DATABASE);
    let _ = cluster.until_ready("db", 1);
    let _ = cluster.gantry(&["compose", "-p", "store", "stop"]).ok();
    cluster.lab.fill_disk(NODE);
    within(REPORT_TIME, "the node has a condition", || {
        prints(&cluster, &["explain", NODE], "No space left on device")
    });
    apply(&cluster, &DATABASE.replace("sleep 1000", "sleep 2000"));
    until("the new replica waits", || {
        prints(&cluster, &["explain", "db"], "waiting until the node can write")
    });
    let waiting = cluster.replicas("db").expect("the cluster responds");
    cluster.lab.free_disk(NODE);
    cluster.until_settled("db", 1);
    assert_eq!(cluster.until_ready("db", 1)[0]["id"], waiting[0]["id"]);
    until_no_condition(&cluster);
}

#[test]
fn a_replica_that_stops_while_its_record_is_unwritable_releases_its_image() {
    let cluster = start(1, FileSystem::Ext4);
    let rootfs = busybox_rootfs(cluster.dir()).to_string_lossy().into_owned();
    let _ = cluster.gantry(&["image", "import", &rootfs, "busybox:v2"]).ok();
    apply_web(&cluster, "one", 1);
    let old = cluster.until_ready("web", 1);
    // A directory in the place of the temporary file fails every save. A full disk does so only at times, because the stop frees space.
    let replicas = cluster.lab.dir(NODE).join("data/agent/replicas");
    let obstacle = replicas
        .join(old[0]["id"].as_str().expect("an ID"))
        .join("record.json.new");
    until("no save is in progress", || {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    });
    apply(&cluster, &WEB.replace("COUNT", "1").replace(":v1", ":v2"));
    cluster.until_settled("web", 1);
    fs::remove_dir(&obstacle).expect("the stopped replica is retained");
    until("the old image can be removed", || {
        let output = cluster.gantry(&["image", "rm", "busybox:v1"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
}

#[test]
fn a_container_that_is_stopped_on_a_full_disk_stays_stopped_after_a_power_cut() {
    let cluster = start(1, FileSystem::Ext4);
    let run = ["run", "-d", "--name=box", "--restart=unless-stopped", "busybox:v1"];
    let _ = cluster.gantry_on(NODE, &[&run[..], &["sleep", "1000"]].concat()).ok();
    cluster.lab.fill_disk(NODE);
    let _ = cluster.gantry_on(NODE, &["stop", "-t", "0", "box"]).ok();
    within(REPORT_TIME, "the node has a condition", || {
        prints(&cluster, &["explain", NODE], "No space left on device")
    });
    cluster.lab.free_disk(NODE);
    // The condition outlasts the delay before a failed save is repeated.
    until_no_condition(&cluster);
    cluster.lab.cut_power(&[NODE]);
    cluster.power_on(NODE);
    // This waits until the agent has recovered the container, and would time out if that had started it.
    let exit_code = until("the agent responds", || {
        let output = cluster.gantry_on(NODE, &["wait", "box"]);
        (output.code == 0).then_some(output.out).ok_or(output.err)
    });
    assert_eq!(exit_code.trim(), "137");
}

#[test]
fn an_update_of_a_container_fails_while_its_record_is_unwritable() {
    let cluster = start(1, FileSystem::Ext4);
    let run = ["run", "-d", "--name=box", "busybox:v1", "sleep", "1000"];
    let _ = cluster.gantry_on(NODE, &run).ok();
    let containers = fs::read_dir(cluster.lab.dir(NODE).join("data/agent/containers")).expect("list the containers");
    let directory = containers.flatten().next().expect("one container").path();
    let obstacle = directory.join("record.json.new");
    until("no save is in progress", || {
        fs::create_dir(&obstacle).map_err(|error| error.to_string())
    });
    // The save fails before or after the request has begun to wait for it. Both orders occur within some tens of updates.
    for attempts in 1..=60 {
        let update = cluster.gantry_on(NODE, &["update", &format!("--restart=on-failure:{attempts}"), "box"]);
        assert_ne!(update.code, 0, "update {attempts} was acknowledged");
        assert!(update.err.contains("Is a directory"), "{}", update.err);
    }
    fs::remove_dir(&obstacle).expect("the container is retained");
    let _ = cluster.gantry_on(NODE, &["update", "--restart=always", "box"]).ok();
}
