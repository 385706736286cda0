//! A volume that should exist is never recreated, and older data never overwrites newer.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Damage, FileSystem, Kubernetes, until, within};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 60,
};

const HEADER: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sleep, "100000"]
  stop_grace_period: 0s
  deploy: { update_config: { monitor: 0s } }
"#;

const WITH_STANDBY: &str = r#"
services:
  db: { <<: *base, volumes: ["data:/data"] }
volumes: { data: { x-gantry: { standby: { every: 5s } } } }
"#;

const WITH_BACKUPS: &str = r#"
services:
  db: { <<: *base, volumes: ["data:/data"] }
volumes: { data: { x-gantry: { backup: { to: REPOSITORY, secret: backup, keep: 1 } } } }
secrets: { backup: { external: true } }
"#;

/// Starts a cluster on disks, whose services all run on `h2`.
fn start(manifest: &str, file_system: FileSystem) -> Cluster {
    let cluster = Cluster::start_on_disks(SHAPE, file_system);
    cluster.import_replicated_busybox();
    let secret = cluster.manifest("backup.env", "RESTIC_PASSWORD=example\n");
    let repository = cluster.dir().join("repository");
    let manifest = format!("{HEADER}{manifest}").replace("REPOSITORY", &repository.to_string_lossy());
    let path = cluster.manifest("shop.yaml", &manifest);
    run(&cluster, &format!("secret create shop/backup {secret}"));
    run(&cluster, "node update h3 --availability pause");
    run(&cluster, &format!("apply -f {path} --wait"));
    run(&cluster, "node activate h3");
    cluster
}

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run_line(line).ok()
}

fn until_output(cluster: &Cluster, line: &str, expected: &str) -> String {
    until(&format!("`{line}` prints {expected:?}"), || {
        let output = cluster.run_line(line);
        let text = output.out + &output.err;
        if text.contains(expected) { Ok(text) } else { Err(text) }
    })
}

fn agent_dir(cluster: &Cluster, host: &str) -> PathBuf {
    cluster.lab.dir(host).join("data/agent")
}

/// Appends a line to the service's file, and flushes it.
fn append(cluster: &Cluster, service: &str, line: &str) {
    let script = format!("echo {line} >> /data/days; sync /data/days /data");
    let _ = cluster.gantry(&["exec", service, "--", "sh", "-ec", &script]).ok();
}

fn until_days(cluster: &Cluster, service: &str, expected: &str) {
    until(&format!("{service} runs on {expected:?}"), || {
        let output = cluster.gantry(&["exec", service, "--", "sh", "-c", "touch /data/days; cat /data/days"]);
        match output.code == 0 && output.out == expected {
            true => Ok(()),
            false => Err(format!("{output:?}\n{}", cluster.gantry(&["explain", service]).out)),
        }
    });
}

/// Returns the file in the complete standby copy on `h3`.
fn standby_days(cluster: &Cluster) -> String {
    let moves = fs::read_dir(agent_dir(cluster, "h3").join("volumes/.moves"));
    let mut files = moves.into_iter().flatten().flatten().map(|entry| entry.path());
    let days = files.find_map(|dir| fs::read_to_string(dir.join("complete/volumes/shop_data/_data/days")).ok());
    days.unwrap_or_default()
}

fn until_copied(cluster: &Cluster, expected: &str) {
    until("the standby copy has the data", || match standby_days(cluster) {
        days if days == expected => Ok(()),
        days => Err(days),
    });
    until_output(cluster, "volume ls", " behind");
}

/// Waits until the cluster knows the identity of a volume.
fn until_reported(cluster: &Cluster, volume: &str) {
    until_output(cluster, &format!("volume adopt {volume}"), "bound");
}

fn roll_back(cluster: &Cluster) {
    cluster.lab.cut_power(&["h2"]);
    cluster.lab.roll_back_disk("h2");
    cluster.power_on("h2");
}

#[test]
fn replicas_wait_for_a_disk_that_has_failed_to_mount() {
    let manifest = r#"
services:
  db: { <<: *base, volumes: ["data:/data"] }
  files: { <<: *base, volumes: ["files:/data"] }
  private: { <<: *base, volumes: [/data] }
volumes: { files: {}, data: { x-gantry: { standby: { every: 5s } } } }
"#;
    let cluster = start(manifest, FileSystem::Ext4);
    run(
        &cluster,
        "run -d --node h2 --name box -v own:/data busybox:v1 sleep 100000",
    );
    for service in ["db", "files", "private"] {
        append(&cluster, service, "monday");
    }
    until_copied(&cluster, "monday\n");
    until_reported(&cluster, "shop_files");

    // The agent first restarts its replicas without a server.
    cluster.lab.cut_power(&["h1", "h2"]);
    let volumes = agent_dir(&cluster, "h2").join("volumes");
    fs::rename(&volumes, volumes.with_file_name("disk")).expect("the volumes can be hidden");
    fs::create_dir(&volumes).expect("the mount point can be created");
    cluster.power_on("h2");
    until("the standalone container is refused", || {
        let output = cluster.gantry_on("h2", &["start", "box"]);
        assert_ne!(output.code, 0, "it has started on a new volume");
        output
            .err
            .contains("volume own is missing")
            .then_some(())
            .ok_or(output.err)
    });
    cluster.power_on("h1");
    for line in ["explain db", "explain files", "explain private", "volume ls", "doctor"] {
        let text = until_output(&cluster, line, "is missing on node h2");
        assert!(text.contains("mount the disk"), "{text}");
    }
    let _ = cluster.until_remedy("doctor", "volume own:", "volume rm own --node h2");
    let created = fs::read_dir(&volumes).expect("the mount point exists").flatten();
    let created: Vec<_> = created.filter(|entry| entry.path().join("_data").exists()).collect();
    assert!(created.is_empty() && cluster.containers("h2").is_empty(), "{created:?}");

    let mount = "cd /var/lib/gantry/agent; mount --bind disk volumes";
    let _ = cluster.lab.exec("h2", &["sh", "-ec", mount]).ok();
    for service in ["db", "files", "private"] {
        until_days(&cluster, service, "monday\n");
    }
    let _ = cluster.gantry_on("h2", &["start", "box"]).ok();
    append(&cluster, "db", "tuesday");
    until_copied(&cluster, "monday\ntuesday\n");
    cluster.until_volumes_are_healthy();
}

#[test]
fn a_lost_volume_is_restored_or_given_up() {
    let manifest = WITH_BACKUPS.replace("services:", "services:\n  private: { <<: *base, volumes: [/data] }");
    let cluster = start(&manifest, FileSystem::Xfs);
    append(&cluster, "db", "monday");
    append(&cluster, "private", "monday");
    run(&cluster, "volume backup shop_data");
    until("the snapshots have been checked", || {
        let listed = cluster.json(&["volume", "ls"])?;
        let mut volumes = listed.as_array().into_iter().flatten();
        let is_checked = volumes.any(|volume| volume["backup"]["checked_at"].is_u64());
        is_checked.then_some(()).ok_or(listed.to_string())
    });
    cluster.lab.cut_power(&["h2"]);
    fs::remove_dir_all(agent_dir(&cluster, "h2").join("volumes")).expect("the volumes can be removed");
    cluster.power_on("h2");

    let restore = cluster.until_remedy("explain db", "is missing", "volume restore");
    let refused = cluster.run_line("volume backup shop_data");
    assert!(refused.code != 0 && refused.err.contains("is missing"), "{refused:?}");
    run(&cluster, &restore);
    until_days(&cluster, "db", "monday\n");
    run(
        &cluster,
        &cluster.until_remedy("explain private", "is missing", "--empty"),
    );
    until_days(&cluster, "private", "");
    cluster.until_volumes_are_healthy();
}

#[test]
fn a_rolled_back_node_does_not_overwrite_the_standby_copy() {
    let cluster = start(WITH_STANDBY, FileSystem::Ext4);
    append(&cluster, "db", "monday");
    until_copied(&cluster, "monday\n");
    cluster.lab.snapshot_disk("h2");
    append(&cluster, "db", "tuesday");
    until_copied(&cluster, "monday\ntuesday\n");

    roll_back(&cluster);
    let promote = cluster.until_remedy("explain db", "the original is lost", "volume promote");
    until_output(&cluster, "doctor", "was rolled back");
    until("the standby node has refused the older data", || {
        let node = cluster.json(&["node", "inspect", "h3"])?.to_string();
        node.contains("the previous copy is kept").then_some(()).ok_or(node)
    });
    assert_eq!(standby_days(&cluster), "monday\ntuesday\n");
    run(&cluster, &promote);
    until_days(&cluster, "db", "monday\ntuesday\n");
    assert!(cluster.containers("h2").is_empty() && cluster.containers("h3").len() == 1);
}

#[test]
fn a_rolled_back_volume_does_not_push_out_the_snapshots_of_later_data() {
    let cluster = start(WITH_BACKUPS, FileSystem::Xfs);
    append(&cluster, "db", "monday");
    until_reported(&cluster, "shop_data");
    cluster.lab.snapshot_disk("h2");
    append(&cluster, "db", "tuesday");
    let later = cluster.json(&["volume", "backup", "shop_data"]).expect("a snapshot");
    let later = later["id"].as_str().expect("an id");
    until_output(&cluster, "volume adopt shop_data -o json", "\"checkpoint\": 2");

    roll_back(&cluster);
    let accept = cluster.until_remedy("doctor", "was rolled back", "--node h2");
    until_output(&cluster, "volume ls", "outdated");
    assert_ne!(cluster.run_line("volume backup shop_data").code, 0);
    run(&cluster, &accept);
    until_days(&cluster, "db", "monday\n");
    run(&cluster, "volume backup shop_data --new-volume");
    run(&cluster, "volume backup shop_data");
    run(&cluster, &format!("volume restore shop_data --snapshot {later}"));
    until_days(&cluster, "db", "monday\ntuesday\n");
}

#[test]
fn a_rolled_back_node_does_not_take_back_a_volume_that_has_moved() {
    let manifest = "services: { db: { <<: *base, volumes: [\"data:/data\"] } }\nvolumes: { data: {} }";
    let cluster = start(manifest, FileSystem::Ext4);
    append(&cluster, "db", "monday");
    until_reported(&cluster, "shop_data");
    cluster.lab.snapshot_disk("h2");
    run(&cluster, "volume move shop_data h3");
    until_days(&cluster, "db", "monday\n");
    append(&cluster, "db", "tuesday");

    roll_back(&cluster);
    until_output(&cluster, "doctor", "has a duplicate that no service uses");
    until_output(&cluster, "volume move shop_data h2", "already has another volume");
    until_days(&cluster, "db", "monday\ntuesday\n");
    assert!(cluster.containers("h2").is_empty() && cluster.containers("h3").len() == 1);
}

#[test]
fn a_power_cut_is_no_rollback() {
    for file_system in FileSystem::ALL {
        let cluster = start(WITH_STANDBY, file_system);
        let mut days = String::new();
        // The first cut follows the report of the new volume, and the second a pass.
        until_reported(&cluster, "shop_data");
        for day in ["monday", "tuesday"] {
            cluster.lab.cut_power(&["h2"]);
            cluster.power_on("h2");
            // A fault would hold the new replica.
            run(&cluster, "service restart db");
            until_days(&cluster, "db", &days);
            append(&cluster, "db", day);
            days += &format!("{day}\n");
            until_copied(&cluster, &days);
        }
        let events = run(&cluster, "events");
        assert!(
            !events.contains("no replica starts") && !events.contains("has lost"),
            "{events}"
        );
    }
}

#[test]
fn a_damaged_lineage_is_named_and_the_data_is_accepted_again() {
    let cluster = start(WITH_BACKUPS, FileSystem::Ext4);
    append(&cluster, "db", "monday");
    for damage in Damage::ALL {
        run(&cluster, "volume backup shop_data --new-volume");
        until_output(&cluster, "volume adopt shop_data -o json", "\"checkpoint\": 2");
        cluster.process("agent", "h2").kill();
        damage.apply(agent_dir(&cluster, "h2").join("volumes/shop_data/lineage.json"));
        cluster.start_agent("h2");
        run(
            &cluster,
            &cluster.until_remedy("doctor", "lineage.json is damaged", "--node h2"),
        );
        until_days(&cluster, "db", "monday\n");
    }
}

/// A claim with a schedule that only a workload of this kind mounts. `rest` follows the pod's template.
fn claim_with_user(kind: &str, api_version: &str, restart: &str, rest: &str) -> String {
    let name = kind.to_lowercase();
    format!(
        r#"---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {name}
  annotations: {{gantry.io/backup-to: REPOSITORY, gantry.io/backup-secret: restic, gantry.io/backup-schedule: "* * * * *"}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
---
apiVersion: {api_version}
kind: {kind}
metadata: {{name: {name}}}
spec:
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      restartPolicy: {restart}
      terminationGracePeriodSeconds: 0
      containers:
        - name: main
          image: busybox:1
          command: [sh, -c, "date >> /data/file; [ {restart} = Never ] || sleep 9999"]
          volumeMounts: [{{name: data, mountPath: /data}}]
      volumes: [{{name: data, persistentVolumeClaim: {{claimName: {name}}}}}]
  {rest}
"#
    )
}

#[test]
fn a_claim_is_backed_up_whatever_has_used_it_and_is_not_created_again() {
    let Some(kubernetes) = Kubernetes::start(1) else { return };
    let manifest = [
        "apiVersion: v1\nkind: Secret\nmetadata: {name: restic}\nstringData: {RESTIC_PASSWORD: example}\n".to_string(),
        claim_with_user("Job", "batch/v1", "Never", ""),
        claim_with_user(
            "DaemonSet",
            "apps/v1",
            "Always",
            "selector: {matchLabels: {app: daemonset}}",
        ),
    ];
    let privileged = [
        "label",
        "namespace",
        "default",
        "pod-security.kubernetes.io/enforce=privileged",
    ];
    let _ = kubernetes.kubectl(&privileged).ok();
    let repository = kubernetes.dir().join("repository");
    let _ = kubernetes
        .apply(&manifest.concat().replace("REPOSITORY", &repository.to_string_lossy()))
        .ok();
    let volumes = within(Duration::from_secs(120), "both claims are backed up", || {
        let listed = kubernetes.json(&["volume", "ls"])?;
        let mut all = listed.as_array().cloned().unwrap_or_default();
        all.retain(|volume| volume["backup"]["succeeded_at"].is_u64());
        if all.len() == 2 {
            Ok(all)
        } else {
            Err(listed.to_string())
        }
    });

    kubernetes.process("agent", "h2").kill();
    for pid in kubernetes.containers("h2").values() {
        let _ = kubernetes.lab.exec("h2", &["kill", "-KILL", &pid.to_string()]).ok();
    }
    let hide = "cd /var/lib/gantry/agent; mv volumes disk";
    let _ = kubernetes.lab.exec("h2", &["sh", "-ec", hide]).ok();
    kubernetes.start_agent("h2");
    until_output(&kubernetes, "explain default/daemonset", "is missing on node h2");
    for volume in &volumes {
        let path = volume["path"].as_str().expect("a path");
        assert_ne!(kubernetes.lab.exec("h2", &["test", "-e", path]).code, 0, "{path}");
    }
}

#[test]
fn a_volume_that_has_moved_is_not_recreated_after_a_rollback_of_the_only_server() {
    let manifest = "services: { db: { <<: *base, volumes: ['data:/data'] } }\nvolumes: { data: {} }";
    let cluster = start(manifest, FileSystem::Ext4);
    append(&cluster, "db", "monday");
    until_reported(&cluster, "shop_data");
    cluster.lab.snapshot_disk("h1");
    run(&cluster, "volume move shop/shop_data h3");
    until_days(&cluster, "db", "monday\n");
    append(&cluster, "db", "tuesday");

    cluster.lab.cut_power(&["h1"]);
    cluster.lab.roll_back_disk("h1");
    cluster.power_on("h1");
    let remedy = cluster.until_remedy("explain db", "is missing on node h2", "--node h3");
    assert!(!agent_dir(&cluster, "h2").join("volumes/shop_data").exists());
    run(&cluster, &remedy);
    until_days(&cluster, "db", "monday\ntuesday\n");
}
