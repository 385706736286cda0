//! `gantry compose logs`, `exec`, `run`, `cp`, `top`, `watch` and the commands for containers, and `gantry port-forward`, as the editor of one namespace.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, binary, until};
use serde_json::Value;

const SHOP: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  stop_grace_period: 0s
services:
  db:
    <<: *base
    command: [sh, -c, 'echo db is up; echo rows > /tmp/index.html; exec httpd -f -h /tmp']
    x-gantry: { policy: [{ from: [app] }] }
  app:
    <<: *base
    command: [sh, -c, 'echo "app has $$GREETING" >&2; exec sleep 1000']
    environment: { GREETING: hello }
    depends_on: [db]
    volumes: ["data:/data"]
    secrets: [token]
    healthcheck: { test: [CMD, pidof, sleep], interval: 100ms, retries: 5 }
  web:
    <<: *base
    command:
      - sh
      - -c
      - 'echo web is up; cat /etc/web/conf >> /tmp/starts; exec nc -ll -p 7000 -e sha256sum'
    deploy: { replicas: 2 }
    develop:
      watch:
        - { path: ./src, action: sync, target: /src, ignore: ["*.log"], initial_sync: true }
        - { path: ./conf, action: sync+restart, target: /etc/web/conf }
        - { path: ./jobs, action: sync+exec, target: /jobs, exec: { command: [cp, /jobs/one, /tmp/done] } }
volumes:
  data:
secrets:
  token: { file: ./token }
"#;

const VERBS: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sleep, "1000"]
  stop_grace_period: 0s
  restart: always
services:
  web:
    <<: *base
    scale: 2
    ports: ["80"]
    command: [sh, -c, 'echo served > /tmp/index.html; exec httpd -f -h /tmp']
    volumes: ["data:/data"]
    pre_start: [{ command: [sh, -c, 'echo ran >> /data/hooks'] }]
  side: { <<: *base, network_mode: "service:web", environment: { OWN: side } }
  task: { <<: *base, restart: "no", command: [sh, -c, 'until test -e /tmp/end; do sleep 0.05; done; exit 3'] }
volumes:
  data:
"#;

const JOBS: &str = r#"
name: shop
x-base: &base { image: "busybox:v1", stop_grace_period: 0s, volumes: ["data:/data"] }
services:
  db: { <<: *base, command: [httpd, -f, -h, /data] }
jobs:
  migrate: { <<: *base, command: [sh, -c, 'echo migrated >> /data/index.html'], triggers: { manual: true } }
  seed:
    <<: *base
    command: [sh, -c, 'pwd; until wget -qO- http://shop_db_1/; do sleep 0.1; done']
    depends_on: { db: { condition: service_started }, migrate: { condition: service_completed_successfully } }
    triggers: { manual: true }
  backup:
    <<: *base
    command: [sh, -c, 'until wget -qO- 127.0.0.1; do sleep 0.1; done']
    network_mode: service:db
    triggers: { schedule: [{ cron: "0 3 1 1 *", timezone: Europe/Paris }] }
volumes:
  data:
"#;

/// A cluster and the project of its user `alice`, who works on `h1`, which is not a node.
struct Shop {
    cluster: Cluster,
    dir: PathBuf,
}

/// A command in the background, which is killed on drop.
struct Background {
    child: Child,
    output: PathBuf,
}

impl Shop {
    fn start() -> Self {
        let cluster = Cluster::start(ClusterSpec {
            servers: 1,
            agents: 2,
            lease_s: 20,
        });
        cluster.import_busybox(&["busybox:v1"]);
        let added = cluster.json(&["user", "add", "alice", "--role", "edit", "-n", "shop"]);
        let added = added.expect("the user is added");
        let token = cluster.token_file(added["token"].as_str().expect("a token"));
        let dir = cluster.dir().join("shop");
        let shop = Self { cluster, dir };
        for (name, text) in [("compose.yaml", SHOP), ("token", "s3cret\n"), ("src/first", "1\n")] {
            shop.write(name, text);
        }
        let _ = shop
            .sh(&format!("gantry cluster join --token-file {token} 10.77.0.1:7600"))
            .ok();
        shop
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.dir.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("the directory is created");
        fs::write(path, text).expect("the file is written");
    }

    /// Returns a shell in the project directory that has the command `gantry`.
    fn command(&self, script: &str) -> Command {
        let binary = binary();
        let dir = self.dir.display();
        let prelude = format!("cd {dir}; export GANTRY_CONTEXT={dir}/context; gantry() {{ {binary} \"$@\"; }}");
        let mut command = self.cluster.lab.command("h1");
        command.args(["timeout", "-k", "1", "300", "sh", "-c", &format!("{prelude}\n{script}")]);
        command.stdin(Stdio::null());
        command
    }

    fn sh(&self, script: &str) -> CommandOutput {
        CommandOutput::of(&self.command(script).output().expect("the shell starts"))
    }

    /// Starts `gantry` with arguments. Its PID on `h1` is in `NAME.pid`.
    fn spawn(&self, name: &str, arguments: &str) -> Background {
        let output = self.dir.join(format!("{name}.out"));
        let mut command = self.command(&format!("echo $$ > {name}.pid; exec {} {arguments} 2>&1", binary()));
        let file = File::create(&output).expect("the file is created");
        let child = command.stdout(file).spawn().expect("the shell starts");
        Background { child, output }
    }

    fn until_prints(&self, script: &str, expected: &str) {
        until(&format!("`{script}` prints {expected:?}"), || {
            let output = self.sh(script);
            (output.out == expected).then_some(()).ok_or(format!("{output:?}"))
        });
    }

    fn until_services(&self, expected: &[&str]) {
        until(&format!("the services are {expected:?}"), || {
            let output = self.sh("gantry service ls -o name").ok();
            let mut names: Vec<&str> = output.lines().map(|name| name.trim_start_matches("shop/")).collect();
            names.sort_unstable();
            (names == expected).then_some(()).ok_or(output.clone())
        });
    }
}

impl Background {
    /// Waits for a text, and returns the whole output.
    fn until_prints(&self, text: &str) -> String {
        until(&format!("{} has {text:?}", self.output.display()), || {
            let output = fs::read_to_string(&self.output).unwrap_or_default();
            if output.contains(text) { Ok(output) } else { Err(output) }
        })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // It may have exited. What it has started ends with its host.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_one_off_command_runs_once_with_the_settings_of_its_service() {
    let shop = Shop::start();
    let script = "echo $GREETING $EXTRA; cat /run/secrets/token; cat; echo ran >> /data/runs; echo problem >&2; \
                  until wget -qO- http://db/ 2>/dev/null; do sleep 0.1; done; exit 7";
    let output = shop.sh(&format!(
        "echo input | gantry compose run --rm -e EXTRA=x app sh -c '{script}'"
    ));
    assert_eq!(output.out, "hello x\ns3cret\ninput\nrows\n", "{output:?}");
    assert!(output.fails_with(7).contains("problem"));
    shop.until_services(&["db"]);

    // The service finds the data, and the command's output is complete for a slow reader.
    let _ = shop.sh("gantry compose up -d").ok();
    shop.until_prints("gantry compose exec app cat /data/runs", "ran\n");
    let count = shop.sh("gantry compose run --rm --no-deps app seq 200000 | (sleep 1; wc -l)");
    assert_eq!(count.ok().trim(), "200000");
    let terminal =
        shop.sh("gantry compose run --rm -t --interactive=false -w /data --entrypoint 'sh -c' app 'tty; pwd'");
    assert_eq!(terminal.ok(), "/dev/pts/0\r\n/data\r\n");
    let missing = shop.sh("gantry compose run --rm app no-such-program").fails_with(127);
    assert!(missing.contains("no-such-program"), "{missing}");
    let mistyped = shop.sh("gantry compose run -w /tmp ap true").fails_with(1);
    assert!(mistyped.contains("no such service"), "{mistyped}");

    // Pruning leaves a running command alone, and it gets neither the name of its service nor its health check.
    let waiting = "sh -c 'trap \"echo term; exit 3\" TERM; echo ready; tail -f /dev/null & wait'";
    let mut signalled = shop.spawn("signalled", &format!("compose run --rm app {waiting}"));
    signalled.until_prints("ready");
    let killed = shop.spawn("killed", &format!("compose run --rm --name doomed db {waiting}"));
    killed.until_prints("ready");
    let _ = shop
        .sh("gantry apply --prune && gantry compose up -d --remove-orphans")
        .ok();
    let _ = shop
        .sh("gantry compose exec app sh -c 'for try in 1 2 3 4 5 6; do wget -qO- http://db/ || exit 1; done'")
        .ok();
    let again = shop.sh("gantry service restart doomed").fails_with(1);
    assert!(again.contains("one-off"), "{again}");
    let _ = shop
        .sh("kill -KILL $(cat killed.pid); kill -TERM $(cat signalled.pid)")
        .ok();
    signalled.until_prints("term");
    assert_eq!(signalled.child.wait().expect("it exits").code(), Some(3));
    // The client gives up on a process that ignores Ctrl-C.
    let mut stubborn = shop.spawn(
        "stubborn",
        "compose exec app sh -c 'trap \"\" INT; echo ready; exec tail -f /dev/null'",
    );
    stubborn.until_prints("ready");
    let _ = shop.sh("while kill -INT $(cat stubborn.pid); do sleep 0.1; done");
    assert_ne!(stubborn.child.wait().expect("it exits").code(), Some(124), "timed out");
    shop.until_services(&["app", "db", "web"]);

    let name = shop.sh("gantry compose run -d --name kept app echo detached").ok();
    assert_eq!(name, "kept\n");
    shop.until_prints("gantry compose logs --no-log-prefix kept", "detached\n");
    let _ = shop.sh("gantry compose down").ok();
    shop.until_services(&["kept"]);
    let _ = shop.sh("gantry delete").ok();
    shop.until_services(&[]);
}

#[test]
fn an_editor_reaches_the_logs_files_processes_and_ports_of_a_project() {
    let shop = Shop::start();
    let _ = shop.sh("gantry compose up -d db").ok();
    let following = shop.spawn("logs", "compose logs -f");
    following.until_prints("db-1  | db is up\n");
    let _ = shop.sh("gantry compose up -d").ok();
    for line in [
        "app-1  | app has hello\n",
        "web-1  | web is up\n",
        "web-2  | web is up\n",
    ] {
        following.until_prints(line);
    }
    assert_eq!(shop.sh("gantry compose logs -n 1 db").ok(), "db-1  | db is up\n");
    let colored = shop.sh("CLICOLOR_FORCE=1 gantry compose logs --index 2 web").ok();
    assert!(colored.contains("\x1b[36mweb-2  | \x1b[0mweb is up"), "{colored:?}");
    let _ = shop.sh("gantry compose logs nothing").fails_with(1);

    let _ = shop
        .sh("gantry compose cp token web:/tmp/copy && gantry cp web.2:/tmp/copy back")
        .ok();
    let copies =
        shop.sh("gantry compose exec web cat /tmp/copy; gantry compose exec --index 2 web cat /tmp/copy; cat back");
    assert_eq!(copies.ok(), "s3cret\n".repeat(3));
    let top = shop.sh("gantry compose top").ok();
    assert!(top.starts_with("SERVICE") && top.contains("sleep 1000"), "{top}");
    assert!(shop.sh("gantry stats --no-stream db").ok().contains("db.1"));
    let denied = shop.sh("gantry top db -ef").fails_with(1);
    assert!(denied.contains("nodes/proxy"), "{denied}");

    // The reply follows the end of the input, which is larger than every buffer on the way.
    let forwarding = shop.spawn("forward", "port-forward service/web 7000 7001");
    forwarding.until_prints("Forwarding from 127.0.0.1:7001 -> 7001\n");
    let sums = shop
        .sh("seq 1500000 > big; sha256sum < big; busybox nc 127.0.0.1 7000 < big")
        .ok();
    let sums: Vec<&str> = sums.lines().collect();
    assert!(sums.len() == 2 && sums[0] == sums[1], "{sums:?}");
    let _ = shop.sh("busybox nc 127.0.0.1 7001");
    forwarding.until_prints("connection refused");
    let audit = shop.cluster.json(&["audit", "-n", "shop"]).expect("the audit log");
    let is_forward = |record: &Value| record["resource"] == "replicas/portforward" && record["user"] == "alice";
    assert!(audit.as_array().expect("an array").iter().any(is_forward), "{audit}");

    let watching = shop.spawn("watch", "compose watch --no-up");
    watching.until_prints("Watch enabled");
    let files = "gantry compose exec --index 2 web sh -c 'cat $(find /src -type f)'";
    shop.until_prints(files, "1\n");
    for (name, text) in [
        ("src/sub/second", "2\n"),
        ("src/debug.log", "x\n"),
        ("conf", "new\n"),
        ("jobs/one", "job\n"),
    ] {
        shop.write(name, text);
    }
    fs::remove_file(shop.dir.join("src/first")).expect("the file is removed");
    shop.until_prints(files, "2\n");
    shop.until_prints("gantry compose exec web cat /tmp/starts /tmp/done", "new\njob\n");
    fs::remove_dir_all(shop.dir.join("src/sub")).expect("the directory is removed");
    shop.write("src/sub", "3\n");
    shop.until_prints(files, "3\n");

    shop.cluster.process("server", "h1").kill();
    shop.cluster.start_server("h1");
    shop.until_prints(
        "gantry compose exec db sh -c 'echo again > /proc/1/fd/1; echo sent'",
        "sent\n",
    );
    let followed = following.until_prints("| again\n");
    assert_eq!(followed.matches("db is up").count(), 1, "{followed}");
}

#[test]
fn an_editor_acts_on_the_containers_of_services_and_on_single_replicas() {
    let shop = Shop::start();
    shop.write("compose.yaml", VERBS);
    let run = |script: &str| shop.sh(script).ok();
    let states = || run("gantry compose ps -a web --format '{{.State}} {{.ExitCode}}'").replace('\n', ",");
    run("gantry compose create");
    assert_eq!(states(), "created 0,created 0,");
    run("gantry compose up --wait");
    assert_eq!(run("gantry compose exec web cat /data/hooks"), "ran\n");
    assert!(run("gantry compose images side").contains("shop-side-2   busybox"));
    assert_eq!(run("gantry compose port web 80"), run("gantry port shop-web-2 80"));
    assert!(shop.sh("gantry compose port web 81").fails_with(1).contains("80/tcp"));
    let names = run("gantry compose stats --no-stream --format {{.Name}} web task");
    assert_eq!(names, "shop-task-1\nshop-web-1\nshop-web-2\n");
    let beside = "gantry compose run --rm side sh -c 'echo $OWN; wget -qO- 127.0.0.1'";
    assert_eq!(run(beside), "side\nserved\n");

    assert_eq!(
        run("gantry compose ps side --format {{.Name}}"),
        "shop-side-1\nshop-side-2\n"
    );
    run("gantry stop -t 0 shop-side-2 && gantry start shop-side-2 && gantry restart shop-side-2");
    assert_eq!(run("gantry exec shop-side-2 sh -c 'echo $OWN'"), "side\n");

    run("gantry pause shop-web-1");
    shop.until_prints("gantry compose ps --status paused --format {{.Name}}", "shop-web-1\n");
    assert!(
        shop.sh("gantry exec shop/web.1 true")
            .fails_with(1)
            .contains("is paused")
    );
    run("gantry unpause shop-web-1 && gantry restart -t 0 shop-web-1");
    run("gantry update --memory 64m shop-web-1");

    // A slot stays empty in spite of the restart policy, and its next replica does not repeat the hook.
    run("gantry kill shop-web-2");
    assert!(states().ends_with(",exited 137,"), "{}", states());
    run("gantry start shop-web-2");
    assert_eq!(run("gantry exec shop-web-2 cat /data/hooks"), "ran\n");
    run("gantry compose kill web");
    assert_eq!(states(), "exited 137,exited 137,");

    run("gantry exec -d shop-task-1 touch /tmp/end");
    let waited = shop.sh("gantry compose wait task");
    assert!(
        waited.code == 3 && waited.out.ends_with("exited with status code 3\n"),
        "{waited:?}"
    );
    let events = run("gantry compose events --json --since 1h --until 0s task | tail -1");
    let event: Value = serde_json::from_str(&events).expect("JSON");
    assert_eq!([&event["action"], &event["attributes"]["exitCode"]], ["die", "3"]);
    run("gantry rm shop-task-1");
    shop.until_prints("gantry compose ps -aq task", "");

    run("gantry compose up -d task && gantry exec -d shop-task-1 touch /tmp/end");
    shop.until_prints("gantry compose ps -a task --format {{.State}}", "exited\n");
    run("gantry compose create task");
    assert!(
        run("gantry service ls")
            .lines()
            .any(|line| line.contains("task") && line.contains("stopped"))
    );
}

#[test]
fn jobs_run_on_request_or_on_a_schedule() {
    let shop = Shop::start();
    shop.write("compose.yaml", JOBS);
    let run = |script: &str| shop.sh(script).ok();
    run("gantry compose --compatibility up --wait");
    shop.until_services(&["backup", "db"]);
    assert!(run("gantry cron ls").contains("Europe/Paris"));
    let refused = shop.sh("gantry compose up -d seed").fails_with(1);
    assert!(refused.contains("gantry compose run seed"), "{refused}");

    let seeded = run("gantry compose --compatibility run --rm -w /tmp seed");
    assert_eq!(seeded, "/tmp\nmigrated\n");
    let restarted = run("gantry compose --dry-run restart");
    assert!(
        restarted.contains("db") && !restarted.contains("migrate"),
        "{restarted}"
    );
    assert_eq!(run("gantry compose --compatibility run --rm backup"), "migrated\n");
    run("gantry cron run shop/backup");
    shop.until_prints("gantry compose logs --no-log-prefix backup | tail -1", "migrated\n");

    run("gantry compose down");
    shop.until_services(&[]);
}
