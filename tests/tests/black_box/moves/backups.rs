//! Backups are consistent and readable by restic, and a restore replaces a volume completely or not at all.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, until, within};
use serde_json::Value;

use super::{SHAPE, full_disks, mount_volumes, recovery};

const PASSWORD: &str = "open $esame";

/// The writer appends each row to `first` and then to `second`, so in a consistent copy they differ by at most one row.
const MANIFEST: &str = r#"
name: shop
services:
  db:
    image: busybox:v1
    command: [sh, -c, "while :; do echo row >> /data/first; echo row >> /data/second; usleep 2000; done"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: { update_config: { monitor: 0s } }
volumes:
  data:
    x-gantry:
      backup:
        to: REPOSITORY
        secret: backup
        keep: 2
        before: [touch, /data/in-backup]
        after: [rm, /data/in-backup]
secrets:
  backup: { external: true }
"#;

/// A cluster whose volume is on `h2`, and a repository that all hosts see.
struct Site {
    cluster: Cluster,
    repository: PathBuf,
}

impl Site {
    fn start(shape: ClusterSpec, manifest: &str) -> Self {
        Self::start_in(Cluster::start(shape), manifest)
    }

    fn start_in(cluster: Cluster, manifest: &str) -> Self {
        cluster.import_replicated_busybox();
        let repository = cluster.dir().join("repository");
        let secret = cluster.manifest(
            "backup.env",
            &format!("export RESTIC_PASSWORD='{PASSWORD}' # for restic\n"),
        );
        let path = cluster.manifest(
            "shop.yaml",
            &manifest.replace("REPOSITORY", &repository.to_string_lossy()),
        );
        for command in [
            &["secret", "create", "shop/backup", &secret][..],
            &["node", "update", "h3", "--availability", "pause"],
            &["apply", "-f", &path, "--wait"],
            &["node", "update", "h3", "--availability", "active"],
        ] {
            let _ = cluster.gantry(command).ok();
        }
        let site = Self { cluster, repository };
        site.run("dd if=/dev/urandom of=/data/large bs=1M count=2; echo one > /data/version");
        site
    }

    /// Runs a script in the replica, as soon as there is one.
    fn run(&self, script: &str) -> String {
        until("the replica runs the script", || {
            let output = self.cluster.gantry(&["exec", "db.1", "--", "sh", "-ec", script]);
            (output.code == 0).then_some(output.out).ok_or(output.err)
        })
    }

    /// Returns the id of a new snapshot.
    fn back_up(&self) -> String {
        let snapshot = self
            .cluster
            .json(&["volume", "backup", "shop_data"])
            .expect("the backup succeeds");
        snapshot["id"].as_str().expect("an id").to_string()
    }

    fn snapshots(&self) -> Result<Vec<String>, String> {
        let listed = self.cluster.json(&["volume", "snapshots", "shop_data"])?;
        let ids = listed
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|backup| backup["id"].as_str());
        Ok(ids.map(String::from).collect())
    }

    fn listed(&self) -> Value {
        let volumes = self
            .cluster
            .json(&["volume", "ls", "-n", "shop"])
            .expect("the volumes are listed");
        volumes[0].clone()
    }

    /// Runs a command on the project, such as `down -v`.
    fn compose(&self, command: &str) {
        let path = self.cluster.dir().join("shop.yaml");
        let path = path.to_string_lossy();
        let arguments: Vec<&str> = ["compose", "-f", &path].into_iter().chain(command.split(' ')).collect();
        let _ = self.cluster.gantry(&arguments).ok();
    }

    /// Waits until `gantry doctor` reports this about the volume, and returns the command of its remedy that contains `part`.
    fn remedy(&self, reason: &str, part: &str) -> String {
        self.cluster
            .until_remedy("doctor", &format!("volume shop/shop_data: {reason}"), part)
    }

    fn metrics(&self) -> String {
        let identity = self.cluster.context().join("identity.pem");
        let url = format!("https://{}:7600/metrics", Lab::address("h1"));
        let command = ["curl", "-fsSk", "-m", "20", "--cert", &identity.to_string_lossy(), &url];
        self.cluster.lab.exec("h1", &command).ok()
    }

    fn check_with_restic(&self, snapshot: &str) {
        let restic = |arguments: &[&str]| {
            let mut command = Command::new("restic");
            command.arg("--no-cache").args(arguments);
            command
                .env("RESTIC_REPOSITORY", &self.repository)
                .env("RESTIC_PASSWORD", PASSWORD);
            command.output().map(|output| CommandOutput::of(&output).ok())
        };
        if let Err(error) = restic(&["check", "--read-data"]) {
            eprintln!("SKIP: cannot run restic: {error}");
            return;
        }
        let target = self.cluster.dir().join("restored");
        restic(&["restore", snapshot, "--target", &target.to_string_lossy()]).expect("restic runs");
        let marker = files(&target).into_iter().find(|file| file.ends_with("in-backup"));
        let marker = marker.expect("the snapshot was taken between the hooks");
        let read = |name: &str| fs::read_to_string(marker.with_file_name(name)).expect("the file was restored");
        assert_eq!(read("version"), "one\n");
        let first = read("first").lines().count();
        let second = read("second").lines().count();
        assert!(
            second > 0 && (second..=second + 1).contains(&first),
            "{first} and {second} rows"
        );
    }
}

fn files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_path_buf()],
    }
}

#[test]
fn a_backup_under_writes_is_restored_by_restic_and_in_place() {
    let site = Site::start(SHAPE, MANIFEST);
    let cluster = &site.cluster;
    site.back_up();
    let kept = site.back_up();
    let digest = site.run("md5sum /data/large");
    site.run("test ! -e /data/in-backup; echo two > /data/version; rm /data/large");
    let newest = site.back_up();
    assert_eq!(site.snapshots().unwrap(), [kept.clone(), newest]);
    assert!(site.listed()["backup"]["succeeded_at"].is_u64());
    site.check_with_restic(&kept);

    let restored = cluster.gantry(&["volume", "restore", "shop_data", "--snapshot", &kept[..8]]);
    let notes = restored.err.clone();
    let restored = restored.ok();
    assert_eq!(
        site.run("cat /data/version; md5sum /data/large"),
        format!("one\n{digest}")
    );
    let old = restored.split_whitespace().last().expect("the name of the old copy");
    let id = old.split('.').nth(1).expect("the ID of the old copy");
    assert!(
        notes.contains(&format!("volume adopt shop/shop_data --copy {id}`")),
        "{notes}"
    );
    until("the replaced data is an old copy", || {
        let names = cluster.gantry_on("h2", &["volume", "ls", "--deleted", "-q"]).ok();
        names
            .lines()
            .any(|name| name == old)
            .then_some(())
            .ok_or(format!("{restored}{names}"))
    });
}

#[test]
fn a_damaged_repository_overwrites_nothing_and_a_failed_backup_is_reported() {
    let site = Site::start(SHAPE, MANIFEST);
    let cluster = &site.cluster;
    site.back_up();
    site.run("echo two > /data/version");
    let running = cluster.containers("h2");
    let packs = files(&site.repository.join("data")).into_iter();
    let largest = packs.max_by_key(|pack| pack.metadata().unwrap().len()).expect("a pack");
    let mut content = fs::read(&largest).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(&largest, content).unwrap();
    let refused = cluster.gantry(&["volume", "restore", "shop_data"]);
    assert!(refused.code != 0 && refused.err.contains("damaged"), "{refused:?}");
    assert_eq!(cluster.containers("h2"), running);
    assert_eq!(site.run("cat /data/version"), "two\n");

    let unverified = cluster.gantry(&["volume", "backup", "shop_data", "--verify"]);
    assert!(
        unverified.code != 0 && unverified.err.contains("damaged"),
        "{unverified:?}"
    );
    let details = site.remedy("its snapshots are damaged", "events");
    assert!(cluster.run_line(&details).ok().contains("damaged"));

    let config = fs::read(site.repository.join("config")).unwrap();
    fs::write(site.repository.join("config"), "damaged").unwrap();
    assert_ne!(cluster.gantry(&["volume", "backup", "shop_data"]).code, 0);
    let events = cluster.gantry(&["events", "-n", "shop"]).ok();
    assert!(
        events.contains("backup failed") && !events.contains(PASSWORD),
        "{events}"
    );
    assert!(site.listed()["backup"]["failure"].is_string());
    let metrics = site.metrics();
    for series in [
        r#"gantry_volume_backup_failed{namespace="shop",volume="shop_data"} 1"#,
        r#"gantry_volumes_at_risk{problem="backup_failed"} 1"#,
    ] {
        assert!(metrics.contains(series), "{metrics}");
    }
    let retry = site.remedy("a backup failed", "volume backup");
    fs::write(site.repository.join("config"), config).unwrap();
    let _ = cluster.run_line(&retry).ok();
    let report = recovery::until_output(cluster, "doctor", "set x-gantry.backup.to to a new location");
    assert!(!report.contains("a backup failed"), "{report}");

    let snapshots = files(&site.repository.join("snapshots"));
    let location = cluster.dir().join("second");
    let _ = cluster.manifest(
        "shop.yaml",
        &MANIFEST.replace("REPOSITORY", &location.to_string_lossy()),
    );
    site.compose("up -d");
    cluster.until_volumes_are_healthy();
    let _ = cluster.gantry(&["volume", "backup", "shop_data", "--verify"]).ok();
    assert_eq!(files(&site.repository.join("snapshots")), snapshots);
    assert_eq!(site.run("cat /data/version"), "two\n");
}

#[test]
fn one_repository_restores_the_volume_of_a_lost_node_and_the_cluster() {
    let site = Site::start(ClusterSpec { lease_s: 5, ..SHAPE }, MANIFEST);
    let cluster = &site.cluster;
    let repository = site.repository.to_string_lossy();
    let snapshot = site.back_up();
    let digest = site.run("md5sum /data/large");
    let with_password = |arguments: &[&str]| cluster.gantry_with(&[("RESTIC_PASSWORD", PASSWORD)], arguments).ok();
    with_password(&["cluster", "backup", "--to", &repository]);
    let described = with_password(&["cluster", "restore", "--from", &repository, "--dry-run"]);
    assert!(described.contains("2 nodes, 1 service"), "{described}");

    cluster.process("agent", "h2").kill();
    cluster.lab.disconnect("h2");
    until("node rm suggests a restore", || {
        let refused = cluster.gantry(&["node", "rm", "h2"]).err;
        refused
            .contains("gantry volume restore --force")
            .then_some(())
            .ok_or(refused)
    });
    assert_eq!(site.snapshots().unwrap(), [snapshot]);
    let failed = cluster.gantry(&["volume", "backup", "shop_data"]);
    assert!(failed.code != 0 && failed.err.contains("is down"), "{failed:?}");
    let unfenced = cluster.gantry(&["volume", "restore", "shop_data"]);
    assert!(unfenced.code != 0 && unfenced.err.contains("--force"), "{unfenced:?}");
    let restore = cluster.until_remedy("explain db", "which is down", "volume restore");
    let forced = cluster.run_line(&restore);
    assert!(
        forced.code == 0 && !forced.err.contains("waiting for node h2"),
        "{forced:?}"
    );
    cluster.until_explain_lacks("db", "which is down");
    assert_eq!(site.run("md5sum /data/large"), digest);
    assert_eq!(site.listed()["node"], "h3");
    site.back_up();
}

#[test]
fn hooks_run_only_in_services_that_have_the_policy() {
    let manifest = MANIFEST.replace("[touch, /data/in-backup]", "[touch, /data/in-backup, /hooked]");
    let site = Site::start(SHAPE, &manifest);
    let audit = "services:\n  audit: { image: 'busybox:v1', command: [sleep, '1000'], volumes: ['alias:/data'] }\n\
                 volumes: { alias: { external: true, name: shop_data } }";
    let shop = site.cluster.dir().join("shop.yaml");
    let audit = site.cluster.manifest("audit.yaml", audit);
    let _ = site
        .cluster
        .gantry(&["apply", "-f", &shop.to_string_lossy(), "-f", &audit])
        .ok();
    let _ = site.cluster.until_ready("audit", 1);
    site.back_up();
    site.run("test -e /hooked");
}

#[test]
fn the_policy_outlives_the_services_and_the_snapshots_outlive_the_volume() {
    let site = Site::start(SHAPE, &MANIFEST.replace("external: true", "file: ./backup.env"));
    let cluster = &site.cluster;
    site.compose("down");
    let good = site.back_up();
    let _ = cluster.gantry(&["volume", "restore", "shop_data"]).ok();
    site.compose("down -v");
    assert_eq!(site.snapshots().unwrap(), [good.as_str()]);

    let plan = format!("plan -f {}", cluster.dir().join("shop.yaml").display());
    let list = cluster.until_remedy(&plan, "may have snapshots", "volume snapshots");
    site.compose("up -d --wait");
    let restore = site.remedy("is new", "volume restore");
    assert_eq!(cluster.until_remedy("events", "is new", "volume restore"), restore);
    assert!(cluster.run_line(&list).ok().contains(&good[..8]));
    let refused = cluster.gantry(&["volume", "backup", "shop_data"]);
    assert!(
        refused.code != 0 && refused.err.contains("volume restore"),
        "{refused:?}"
    );
    let _ = cluster.run_line(&restore).ok();
    assert_eq!(site.run("cat /data/version"), "one\n");
    cluster.until_volumes_are_healthy();

    site.compose("down -v");
    site.compose("up -d --wait");
    let accept = site.remedy("is new", "--new-volume");
    assert_eq!(cluster.until_remedy("events", "is new", "--new-volume"), accept);
    let _ = cluster.run_line(&accept).ok();
    let kept = [good, site.back_up(), site.back_up()];
    assert_eq!(site.snapshots().unwrap(), kept);
    cluster.until_volumes_are_healthy();
}

#[test]
fn a_missing_repository_is_replaced_only_on_request() {
    let site = Site::start(SHAPE, MANIFEST);
    let cluster = &site.cluster;
    let share = site.cluster.dir().join("share");
    let fails_with = |reason: &str| {
        let refused = cluster.gantry(&["volume", "backup", "shop_data"]);
        assert!(refused.code != 0 && refused.err.contains(reason), "{refused:?}");
    };
    site.back_up();
    fs::rename(&site.repository, &share).unwrap();
    fails_with("no longer has a repository");
    site.snapshots().unwrap_err();
    let retry = site.remedy("is not backed up: its repository is missing", "volume backup");
    assert_ne!(cluster.run_line(&retry).code, 0);
    assert!(!site.repository.exists());
    fs::rename(&share, &site.repository).unwrap();
    let _ = cluster.run_line(&retry).ok();
    cluster.until_volumes_are_healthy();

    fs::rename(&site.repository, &share).unwrap();
    let replace = cluster.until_remedy("events", "no longer has a repository", "--new-repository");
    let _ = cluster.run_line(&replace).ok();
    let snapshot = site.back_up();
    fs::rename(&site.repository, cluster.dir().join("second")).unwrap();
    fs::rename(&share, &site.repository).unwrap();
    fails_with("another repository");
    let retry = site.remedy("is not backed up: its repository was replaced", "volume backup");
    fs::rename(&site.repository, &share).unwrap();
    fs::rename(cluster.dir().join("second"), &site.repository).unwrap();
    let _ = cluster.run_line(&retry).ok();
    cluster.until_volumes_are_healthy();
    assert!(site.snapshots().unwrap().contains(&snapshot));
}

#[test]
fn a_policy_is_added_without_a_restart_and_its_backups_are_verified_cancelled_and_made_on_a_full_disk() {
    let lab = Lab::up(3);
    mount_volumes(&lab, "h2", "-t tmpfs -o size=64m small");
    let (services, _) = MANIFEST.split_once("\nvolumes:").expect("a section");
    let site = Site::start_in(
        Cluster::start_on(lab, SHAPE),
        &format!("{services}\nvolumes: {{ data: {{}} }}"),
    );
    let cluster = &site.cluster;
    let running = site.cluster.containers("h2");
    let hook = "[sh, -c, 'touch /data/in-backup; while [ -e /hold ]; do usleep 20000; done']";
    let manifest = MANIFEST.replace("[touch, /data/in-backup]", hook);
    let _ = cluster.manifest(
        "shop.yaml",
        &manifest.replace("REPOSITORY", &site.repository.to_string_lossy()),
    );
    site.compose("up -d --wait");
    assert_eq!(cluster.containers("h2"), running);
    let verified = cluster.json(&["volume", "backup", "shop_data", "--verify"]).unwrap();
    assert_eq!(verified["verification"]["identical_files"], 2, "{verified}");

    site.run("touch /hold");
    let mut backup = cluster.command("h1", &["volume", "backup", "shop_data"]);
    let backup = backup.stderr(Stdio::piped()).spawn().unwrap();
    until("the backup is shown", || {
        let listed = cluster.gantry(&["volume", "ls"]).out;
        listed.contains("(running)").then_some(()).ok_or(listed)
    });
    let _ = cluster.gantry(&["volume", "backup", "shop_data", "--cancel"]).ok();
    site.run("rm /hold");
    let cancelled = CommandOutput::of(&backup.wait_with_output().unwrap());
    assert!(
        cancelled.code != 0 && cancelled.err.contains("cancelled"),
        "{cancelled:?}"
    );
    site.run("test ! -e /data/in-backup");
    assert_eq!(site.snapshots().unwrap().len(), 1);
    cluster.until_volumes_are_healthy();

    full_disks::fill(cluster, "h2");
    site.check_with_restic(&site.back_up());
}

#[test]
#[ignore = "waits for two scheduled backups, a minute apart"]
fn scheduled_backups_continue_without_services_and_after_a_restart_of_the_leader() {
    let site = Site::start(SHAPE, &MANIFEST.replace("keep: 2", r#"schedule: "* * * * *""#));
    let until_snapshots = |count: usize| {
        within(Duration::from_secs(100), "the scheduled backup is made", || {
            let snapshots = site.snapshots()?;
            (snapshots.len() == count).then_some(()).ok_or(format!("{snapshots:?}"))
        });
    };
    until_snapshots(1);
    site.compose("down");
    site.cluster.process("server", "h1").kill();
    site.cluster.start_server("h1");
    until_snapshots(2);
    assert!(site.listed()["backup"]["failure"].is_null());
}

#[test]
fn a_restored_cluster_removes_no_snapshot_by_an_older_retention() {
    let site = Site::start(SHAPE, MANIFEST);
    let path = site.cluster.dir().join("shop.yaml");
    let manifest = fs::read_to_string(&path).unwrap();
    let keep = |count: u32| {
        fs::write(&path, manifest.replace("keep: 2", &format!("keep: {count}"))).unwrap();
        site.compose("up -d");
    };
    site.back_up();
    recovery::back_up(&site.cluster, "old");
    keep(30);
    site.back_up();
    site.back_up();

    recovery::restore(&site.cluster, "old");
    for _ in 0..2 {
        recovery::until_output(&site.cluster, "volume backup shop_data", "no snapshot was removed");
    }
    assert_eq!(site.snapshots().unwrap().len(), 5);
    keep(3);
    site.back_up();
    assert_eq!(site.snapshots().unwrap().len(), 3);
}

/// Matches the processes that have a repository open.
const REPOSITORY_PROCESS: &str = "gantry worker repository";

/// CHOWN, DAC_OVERRIDE, FOWNER, FSETID, SYS_ADMIN, MKNOD and SETFCAP.
const HELPER_CAPABILITIES: u64 = 0x8820_001b;

/// Prints the CPU time that backups have used during freezes below the parent cgroup `$1`, with cgroup v1 or v2.
const UNTHROTTLED_CPU: &str = "cd /sys/fs/cgroup
    if [ -d cpuacct ]; then cat cpuacct/$1/unthrottled/cpuacct.usage; else sed -n 's/^usage_usec //p' $1/unthrottled/cpu.stat; fi";

/// Sets the limit of the memory cgroup of process `$1` to `$2` bytes, with cgroup v1 or v2.
const SET_MEMORY_LIMIT: &str = r#"group=$(sed -n 's/^[0-9]*:memory://p' /proc/$1/cgroup)
    if [ "$group" ]; then cd /sys/fs/cgroup/memory$group; echo 0 >memory.swappiness; echo $2 >memory.limit_in_bytes
    else cd /sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$1/cgroup); echo 0 >memory.swap.max || :; echo $2 >memory.max; fi"#;

/// Returns a cluster whose backups wait in their hook, with the repository open, while the volume has the file `hold`.
fn start_with_waiting_hook() -> Site {
    let hook = r#"[sh, -c, "touch /data/in-backup; while [ -e /data/hold ]; do usleep 20000; done"]"#;
    let site = Site::start(SHAPE, &MANIFEST.replace("[touch, /data/in-backup]", hook));
    site.back_up();
    site
}

/// Starts a backup, and returns its client and the ID of its repository process once it waits in the hook.
fn start_held_backup(site: &Site) -> (std::process::Child, String) {
    site.run("touch /data/hold");
    let mut command = site.cluster.command("h1", &["volume", "backup", "shop_data"]);
    let client = command.stderr(Stdio::piped()).spawn().expect("the client starts");
    site.run("test -e /data/in-backup");
    (client, site.cluster.lab.until_helper("h2", "repository", "ns-shop"))
}

#[test]
fn a_repository_beyond_the_memory_limit_fails_only_its_own_requests() {
    let site = start_with_waiting_hook();
    let lab = &site.cluster.lab;
    let (client, pid) = start_held_backup(&site);
    lab.assert_is_helper("h2", &pid, HELPER_CAPABILITIES);
    let parent = format!("gantry-{}-h2", lab.name());
    let unthrottled = lab.exec("h2", &["sh", "-ec", UNTHROTTLED_CPU, "sh", &parent]).ok();
    assert_ne!(
        unthrottled.trim(),
        "0",
        "the first backup has left the namespace's limits for its freeze"
    );
    // A lower limit stands in for a larger repository.
    let _ = lab.exec("h2", &["sh", "-ec", SET_MEMORY_LIMIT, "sh", &pid, "64M"]).ok();
    let oversized = site.repository.join("snapshots").join("0".repeat(64));
    fs::File::create(&oversized).unwrap().set_len(100 << 20).unwrap();
    site.run("rm /data/hold");

    let failed = CommandOutput::of(&client.wait_with_output().unwrap());
    assert!(
        failed.code != 0 && failed.err.contains("run out of memory"),
        "{failed:?}"
    );
    fs::remove_file(oversized).unwrap();
    let next = site.back_up();
    assert_eq!(site.snapshots().unwrap().last(), Some(&next));
    until("no repository is open", || {
        let found = lab.exec("h2", &["pgrep", "-fx", REPOSITORY_PROCESS]);
        (found.code != 0).then_some(()).ok_or(found.out)
    });
}
