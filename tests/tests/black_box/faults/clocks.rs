//! A wrong clock has no lasting effect.

use std::fs;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, until, within};
use serde_json::Value;

const HOUR_S: i64 = 3600;
const DAY_S: i64 = 24 * HOUR_S;

const SCHEDULES: &str = r#"
name: shop
services:
  tick:
    image: busybox:v1
    command: ["true"]
    deploy: { mode: replicated-job }
    x-gantry: { cron: { schedule: "* * * * *" } }
  db:
    image: busybox:v1
    command: [sleep, "100000"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
volumes:
  data: { x-gantry: { backup: { to: REPOSITORY, secret: backup, schedule: "* * * * *", keep: 2 } } }
secrets: { backup: { external: true } }
"#;

/// Starts a server on `h1` and an agent on `h2`, whose clocks can be stepped.
fn start(manifest: &str) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 60,
    });
    cluster.fake_clock("h1");
    cluster.fake_clock("h2");
    cluster.until_servers(1);
    until("the agent responds", || cluster.json(&["volume", "ls", "--node", "h2"]));
    cluster.import_busybox(&["busybox:v1"]);
    let secret = cluster.manifest("backup.env", "RESTIC_PASSWORD=example\n");
    let _ = cluster.gantry(&["secret", "create", "shop/backup", &secret]).ok();
    let repository = cluster.dir().join("repository");
    let path = cluster.manifest(
        "shop.yaml",
        &manifest.replace("REPOSITORY", &repository.to_string_lossy()),
    );
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    cluster
}

/// Returns the real time in seconds since the epoch.
fn real_time_s(cluster: &Cluster) -> i64 {
    let text = cluster.lab.exec("h1", &["date", "+%s"]).ok();
    text.trim().parse().expect("a number")
}

/// Sets the leader's clock to within a minute of `offset_s`, a few seconds before the next scheduled time. Waits until the cron job and
/// the backup have succeeded from that time on.
fn run_schedules_at(cluster: &Cluster, offset_s: i64) {
    let now_s = real_time_s(cluster);
    let due_s = (now_s + offset_s) / 60 * 60 + 60;
    cluster.lab.set_clock_offset("h1", due_s - 10 - now_s);
    within(Duration::from_secs(120), "the cron job and the backup run", || {
        let cron = cluster.json(&["cron", "ls"])?;
        let volumes = cluster.json(&["volume", "ls"])?;
        let times = [&cron[0]["job"]["last_success"], &volumes[0]["backup"]["succeeded_at"]];
        let is_current = |time: &&Value| {
            time.as_i64()
                .is_some_and(|ms| (due_s..due_s + 180).contains(&(ms / 1000)))
        };
        match times.iter().all(is_current) {
            true => Ok(()),
            false => Err(format!(
                "{times:?}, expected {due_s}\n{}",
                cluster.gantry(&["events"]).out
            )),
        }
    });
}

fn snapshots(cluster: &Cluster) -> Vec<Value> {
    let listed = until("the snapshots are listed", || {
        cluster.json(&["volume", "snapshots", "shop_data"])
    });
    listed.as_array().cloned().unwrap_or_default()
}

fn back_up(cluster: &Cluster) {
    until("a backup succeeds", || cluster.json(&["volume", "backup", "shop_data"]));
}

fn until_event(cluster: &Cluster, text: &str, count: usize) {
    until(&format!("{count} events say {text:?}"), || {
        let events = cluster.gantry(&["events"]).out;
        (events.matches(text).count() == count).then_some(()).ok_or(events)
    });
}

#[test]
fn schedules_continue_after_the_clock_of_the_leader_was_ahead() {
    let cluster = start(SCHEDULES);
    back_up(&cluster);
    let before = snapshots(&cluster);

    run_schedules_at(&cluster, HOUR_S);
    let listed = cluster.gantry(&["cron", "ls"]).ok();
    assert!(listed.contains("m in the future"), "{listed}");
    // Besides the backup that was just due, the missed ones are made once, and none is removed. A real minute may have begun too.
    let during = snapshots(&cluster);
    assert!(
        during.starts_with(&before) && during.len() <= before.len() + 3,
        "{during:?}"
    );
    run_schedules_at(&cluster, 0);
    until_event(&cluster, "they were reset", 1);

    let log = || fs::read_to_string(cluster.lab.dir("h1").join("server.log")).unwrap_or_default();
    let certificates = log().matches("certificate").count();
    cluster.lab.set_clock_offset("h1", 730 * DAY_S);
    until("the server has acted on the new time", || {
        let log = log();
        (log.matches("certificate").count() > certificates)
            .then_some(())
            .ok_or(log)
    });
    run_schedules_at(&cluster, 0);
    until_event(&cluster, "they were reset", 2);
    let listed = cluster.gantry(&["cron", "ls"]).ok();
    assert!(!listed.contains("future"), "{listed}");
}

#[test]
fn backups_and_their_retention_continue_after_the_clock_of_a_node_was_ahead() {
    let cluster = start(SCHEDULES);
    let future_ms = (real_time_s(&cluster) + HOUR_S) * 1000;
    let count_ahead = || {
        let all = snapshots(&cluster).into_iter();
        all.filter(|snapshot| snapshot["taken_at"].as_i64() > Some(future_ms))
            .count()
    };
    cluster.lab.set_clock_offset("h2", HOUR_S);
    until_event(&cluster, "its clock differs", 1);
    back_up(&cluster);
    back_up(&cluster);
    // The scheduled backup does not take the later snapshot for its own.
    run_schedules_at(&cluster, 0);
    assert!(count_ahead() >= 3);

    cluster.lab.set_clock_offset("h2", 0);
    until("the snapshots from the future are removed", || {
        back_up(&cluster);
        (count_ahead() == 0).then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn a_step_of_all_clocks_deletes_nothing_and_fails_no_job() {
    let manifest = r#"
name: shop
x-job: &job { image: "busybox:v1", stop_grace_period: 0s, deploy: { mode: replicated-job } }
services:
  kept: { <<: *job, command: ["true"], x-gantry: { job: { ttl: 1h } } }
  slow: { <<: *job, command: [sleep, "100000"], x-gantry: { job: { deadline: 1h } } }
"#;
    let cluster = start(manifest);
    for line in ["volume create old --node h2", "volume rm old --node h2"] {
        let _ = cluster.run_line(line).ok();
    }
    let job = |name: &str| cluster.json(&["service", "inspect", &format!("shop/{name}")]);
    until("the first job has ended", || {
        let kept = job("kept")?.to_string();
        kept.contains("stopped_at").then_some(()).ok_or(kept)
    });
    // A job whose TTL has really passed shows that the leader has had time to delete the other.
    let check = |name: &str| {
        let brief = format!(
            "name: {name}\nservices:\n  brief: {{ image: 'busybox:v1', command: ['true'], deploy: {{ mode: replicated-job }}, \
             x-gantry: {{ job: {{ ttl: 3s }} }} }}"
        );
        let path = cluster.manifest("brief.yaml", &brief);
        until("the job is applied", || cluster.json(&["apply", "-f", &path]));
        until("the job is deleted", || {
            let listed = cluster.gantry(&["service", "ls", "-n", name]).ok();
            if listed.contains("brief") { Err(listed) } else { Ok(()) }
        });
        job("kept").expect("the job is kept");
        let deleted = cluster.run_line("volume ls --deleted -q --node h2").ok();
        assert!(deleted.contains(".old"), "{deleted}");
    };

    for host in ["h1", "h2"] {
        cluster.lab.set_clock_offset(host, 2 * DAY_S);
    }
    cluster.fake_clock_of_commands();
    check("stepped");
    let slow = job("slow").expect("the job exists").to_string();
    assert!(!slow.contains("did not complete"), "{slow}");

    for host in ["h1", "h2"] {
        cluster.fake_clock(host);
    }
    check("restarted");
}
