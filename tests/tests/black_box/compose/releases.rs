//! The releases of a project: `gantry compose history`, `rollback` and `up --rollback-on-failure`.

use std::process::{Child, Stdio};

use gantry_tests::{CommandOutput, until};

use super::commands::Project;

/// `web` crashes in the version `bad`.
const RELEASED: &str = r#"
services:
  migrate: { <<: *base, command: [sh, -c, 'echo VERSION >> /data/runs'], volumes: ['data:/data'] }
  db: { <<: *base, volumes: ['data:/data'], configs: [settings] }
  web:
    <<: *base
    command: [sh, -c, 'test VERSION != bad || exit 3; trap "exit 0" TERM; touch /tmp/up; sleep 1000 & wait']
    healthcheck: { test: [CMD, test, -e, /tmp/up], interval: 200ms, start_period: 1h, start_interval: 200ms }
    depends_on: { migrate: { condition: service_completed_successfully }, db: { condition: service_started } }
volumes: { data: {} }
configs: { settings: { content: VERSION } }
"#;

#[test]
fn failed_release_is_rolled_back_without_running_its_migration_again() {
    let with_orphan = RELEASED.replace("services:", "services:\n  old: { <<: *base, volumes: [/anonymous] }");
    let project = Project::start(&with_orphan.replace("VERSION", "good"));
    project.run("up --wait");
    let orphan = project.id("old");
    project.write(&RELEASED.replace("VERSION", "bad"));
    let failed = project.compose("up --remove-orphans --rollback-on-failure");
    assert_eq!(failed.code, 1, "{}", failed.err);
    assert!(
        failed.err.contains("rolled shop back to release 1, as release 3"),
        "{}",
        failed.err
    );
    project.write(&with_orphan.replace("VERSION", "good"));
    assert_eq!(project.running(), "shop-db-1 shop-old-1 shop-web-1");
    assert_eq!(project.id("old"), orphan);
    assert!(project.run("start").contains("skipped service shop/migrate"));
    assert_eq!(project.in_db("cat /data/runs /settings"), "good\nbad\ngood");

    let history = project.compose("history --format {{.Release}}:{{.Status}}").ok();
    assert_eq!(history, "1:superseded\n2:failed\n3:current\n");
    let refused = project.compose("rollback");
    assert!(refused.err.contains("has no earlier release"), "{}", refused.err);
}

#[test]
fn up_builds_an_image_again_whose_last_build_was_rolled_back() {
    let project = Project::start(
        "services:
  db: { <<: *base, image: shop-db, build: db, secrets: [key] }
secrets: { key: { file: db/key.txt } }
",
    );
    let context = project.cluster.dir().join("db");
    std::fs::create_dir(&context).expect("a directory");
    let write = |name: &str, text: &str| std::fs::write(context.join(name), text).expect("a file");
    write("Dockerfile", "FROM busybox:v1\nCOPY . /app\n");
    write("key.txt", "secret");
    write("version", "good");
    let first = project.run("up -d");
    assert!(first.contains("copies key.txt, the file of a secret"), "{first}");
    write("version", "bad");
    project.run("up -d --build");
    project.run("rollback");

    write("version", "repaired");
    let repaired = project.run("up -d");
    assert!(repaired.contains("its last build was rolled back"), "{repaired}");
    assert_eq!(project.in_db("cat /app/version"), "repaired");
    let again = project.run("up -d");
    assert!(!again.contains("rolled back"), "{again}");
}

#[test]
fn release_is_judged_by_its_own_containers() {
    let release = |version: u32, side: &str| {
        format!(
            "services:
  web: {{ <<: *base, environment: {{ VERSION: '{version}' }} }}
  side: {{ <<: *base, network_mode: 'service:web', restart: 'no', command: [sh, -c, '{side}'] }}
  db: {{ <<: *base, mem_limit: 16m, memswap_limit: 16m }}
"
        )
    };
    let stays = "trap exit TERM; sleep 1000 & wait";
    let project = Project::start(&release(1, stays));
    project.run("up --wait");
    assert_eq!(project.compose("exec db tail /dev/zero").code, 137);
    until_printed(&project, "explain shop/db", "lack of memory");
    project.write(&release(2, stays));
    project.run("up --wait");

    project.write(&release(3, "echo bad config; exit 7"));
    let failed = project.compose("up --rollback-on-failure");
    assert_eq!(failed.code, 1, "{}", failed.err);
    for part in [
        "container side of web.1 exited with code 7",
        "bad config",
        "back to release 2",
    ] {
        assert!(failed.err.contains(part), "{}", failed.err);
    }
    let history = project.compose("history --format {{.Release}}:{{.Status}}").ok();
    assert_eq!(history, "1:superseded\n2:superseded\n3:failed\n4:current\n");

    // A stop hides the crash, but the release has still failed.
    project.write(&release(5, "exit 7"));
    assert_eq!(project.compose("up --wait").code, 1);
    project.run("stop");
    project.write(&release(6, stays));
    project.run("up -d");
    let planned = project.compose("--dry-run rollback -o json").ok();
    assert!(planned.replace(' ', "").contains("\"restored\":4"), "{planned}");
}

const DATABASE: &str = "  db: { <<: *base, volumes: [/anonymous] }\n";

fn web(version: u32) -> String {
    format!("services:\n  web: {{ <<: *base, scale: 2, environment: {{ VERSION: '{version}' }} }}\n")
}

/// Deploys a second release without `db`, and waits until its node has reported the volume that it has left.
fn remove_database(project: &Project) {
    project.in_db("echo kept > /anonymous/file");
    project.write(&web(2));
    project.run("up -d --remove-orphans");
    until_printed(project, "compose -p shop --dry-run rollback", "as it has left them");
}

fn until_printed(project: &Project, line: &str, text: &str) {
    until(&format!("`{line}` prints '{text}'"), || {
        let output = project.cluster.gantry(&Vec::from_iter(line.split(' ')));
        output
            .out
            .contains(text)
            .then_some(())
            .ok_or_else(|| format!("{output:?}"))
    });
}

#[test]
fn removed_service_returns_on_its_anonymous_volume() {
    let project = Project::start(&(web(1) + DATABASE));
    project.run("up -d");
    remove_database(&project);
    // The rollback must not wait for this slot.
    let _ = project.cluster.gantry(&["stop", "shop-web-2"]).ok();
    project.run("rollback");
    assert_eq!(project.in_db("cat /anonymous/file"), "kept\n");
    assert_eq!(project.id("web").lines().count(), 1);

    project.run("down --remove-orphans");
    project.run("rollback 1");
    assert_eq!(project.in_db("cat /anonymous/file"), "kept\n");
}

#[test]
fn removed_service_returns_after_a_drain_and_a_failover() {
    let project = Project::start_on(3, 2, &(web(1) + DATABASE));
    let cluster = &project.cluster;
    project.run("up -d");
    let home = || cluster.host_of(&cluster.until_ready("db", 1)[0]);
    let drained = home();
    remove_database(&project);
    let _ = cluster.gantry(&["node", "drain", &drained, "--wait"]).ok();
    cluster.process("server", &cluster.leader()).kill();
    project.run("rollback --wait");
    assert_ne!(home(), drained);
    assert_eq!(project.in_db("cat /anonymous/file"), "kept\n");
}

/// The migration lasts while `/data/hold` exists. In the version `bad`, `worker` fails once that has begun.
const MIGRATED: &str = r"
services:
  shell: { <<: *base, volumes: ['data:/data'] }
  db: { <<: *base, environment: { V: VERSION } }
  migrate:
    <<: *base
    command: [sh, -c, 'echo VERSION >> /data/runs; while test -e /data/hold; do sleep 0.1; done; echo done >> /data/runs']
    volumes: ['data:/data']
    depends_on: [db]
  web: { <<: *base, environment: { V: VERSION }, depends_on: { migrate: { condition: service_completed_successfully } } }
  worker:
    <<: *base
    command: [sh, -c, 'until test VERSION = bad && grep -q bad /data/runs; do sleep 0.1; done; exit 3']
    volumes: ['data:/data']
    stop_grace_period: 0s
    healthcheck: { test: [CMD, test, VERSION, '!=', bad], interval: 200ms, start_period: 1h, start_interval: 200ms }
volumes: { data: {} }
";

fn spawn(project: &Project, line: &str) -> Child {
    let words = ["compose", "-f", project.file.as_str()]
        .into_iter()
        .chain(line.split(' '));
    let mut command = project.cluster.command("h1", &Vec::from_iter(words));
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    child.expect("gantry can be run")
}

fn finish(child: Child) -> CommandOutput {
    CommandOutput::of(&child.wait_with_output().expect("it was started"))
}

#[test]
fn rollback_interrupts_no_migration_even_during_a_failover() {
    let project = Project::start_on(3, 1, &MIGRATED.replace("VERSION", "first"));
    let cluster = &project.cluster;
    let shell = |script: &str| cluster.gantry(&["exec", "shop/shell", "sh", "-c", script]).ok();
    project.run("up --wait");
    shell("touch /data/hold");
    project.write(&MIGRATED.replace("VERSION", "bad"));
    let up = spawn(&project, "up --rollback-on-failure");
    until_printed(&project, "explain shop/db", "waiting for the job migrate");
    cluster.process("server", &cluster.leader()).kill();
    let refusal = project.compose("rollback 1 --rerun-jobs").fails_with(1);
    assert!(refusal.contains("would be interrupted"), "{refusal}");
    shell("rm /data/hold");
    let failed = finish(up);
    assert_eq!(failed.code, 1, "{}", failed.err);
    for expected in ["still running the undone version", "rolled shop back to release 1"] {
        assert!(failed.err.contains(expected), "{}", failed.err);
    }
    assert_eq!(shell("cat /data/runs"), "first\ndone\nbad\ndone\n");

    project.write(&MIGRATED.replace("VERSION", "second"));
    project.run("up --wait");
    shell("touch /data/hold; rm /data/runs");
    let rollback = spawn(&project, "rollback 1 --rerun-jobs --wait");
    until_printed(&project, "explain shop/web", "waiting for migrate to complete");
    shell("rm /data/hold");
    let restored = finish(rollback);
    assert_eq!(restored.code, 0, "{}", restored.err);
    assert_eq!(shell("cat /data/runs"), "first\ndone\n");
}

#[test]
fn service_that_a_release_has_crashed_starts_after_its_restored_dependency() {
    let services = r"
services:
  db:
    <<: *base
    command: [sh, -c, 'echo VERSION > /data/version; touch /tmp/up; exec sleep 1000']
    healthcheck: { test: [CMD, test, -e, /tmp/up], interval: 200ms, start_period: 1h, start_interval: 200ms }
    volumes: ['data:/data']
    stop_grace_period: 0s
  web:
    <<: *base
    command: [sh, -c, 'until grep -q bad /data/version; do sleep 0.1; done; exit 3']
    volumes: ['data:/data']
    depends_on: { db: { condition: service_healthy } }
volumes: { data: {} }
";
    let project = Project::start(&services.replace("VERSION", "good"));
    project.run("up --wait");
    project.write(&services.replace("VERSION", "bad"));
    project.run("up -d db");
    until_printed(&project, "compose -p shop ps -a", "Exited (3)");
    project.run("rollback --wait");
    assert_eq!(project.running(), "shop-db-1 shop-web-1");
}

#[test]
fn service_that_exits_at_once_is_rolled_back_and_only_a_conflicting_orphan_goes_first() {
    let renamed = "services:\n  new: { <<: *base, ports: ['8080:80'], healthcheck: { test: [CMD, 'true'], interval: 200ms } }\n  \
                   worker: { <<: *base, command: [echo, usage] }\n";
    let first = renamed.replace("new:", "db:").replace(", command: [echo, usage]", "");
    let first = first.replace("ports:", "volumes: [/anonymous], ports:") + "  other: { <<: *base }\n";
    let listening = |text: &str| text.replace("ports:", "command: [httpd, -f], stop_grace_period: 0s, ports:");
    let project = Project::start(&listening(&first));
    project.run("up --wait");
    project.in_db("echo kept > /anonymous/file");
    let other = project.id("other");
    project.write(&listening(renamed));
    let error = project
        .compose("up --remove-orphans --rollback-on-failure")
        .fails_with(1);
    assert!(error.contains("has exited with code 0"), "{error}");
    project.write(&listening(&first));
    assert_eq!(project.running(), "shop-db-1 shop-other-1 shop-worker-1");
    assert_eq!(project.id("other"), other);
    assert_eq!(project.in_db("cat /anonymous/file"), "kept\n");
}
