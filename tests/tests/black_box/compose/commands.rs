//! The life cycle of a project with `gantry compose up`, `stop`, `start`, `restart` and `down`.

use std::io::{Read, Write};
use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, binary, until};
use serde_json::Value;

const BASE: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sh, -c, 'trap "exit 0" TERM; echo "up $$NAME"; sleep 1000 & wait']
"#;

/// The monitor period is longer than any command may take.
const SHOP: &str = r"
services:
  db: { <<: *base, volumes: ['data:/data', /anonymous] }
  web:
    <<: *base
    environment: { NAME: web }
    depends_on: [db]
    ports: ['8080:80']
    healthcheck: { test: [CMD, 'true'], interval: 200ms }
    deploy: { update_config: { monitor: 1h } }
  debug: { <<: *base, profiles: [debug] }
volumes: { data: {} }
";

const CHECKS: &str = r"
services:
  db: { <<: *base, environment: { NAME: db } }
  migrate: { <<: *base, command: [echo, migrated], attach: false, depends_on: [db] }
  test:
    <<: *base
    command: [sh, -c, 'echo last words; exit 3']
    depends_on: { migrate: { condition: service_completed_successfully } }
";

pub(super) struct Project {
    pub cluster: Cluster,
    pub file: String,
}

impl Project {
    pub fn start(services: &str) -> Self {
        Self::start_on(1, 1, services)
    }

    pub fn start_on(servers: usize, agents: usize, services: &str) -> Self {
        let cluster = Cluster::start(ClusterSpec {
            servers,
            agents,
            lease_s: 20,
        });
        cluster.import_busybox(&["busybox:v1"]);
        let file = cluster.manifest("compose.yaml", &format!("{BASE}{services}"));
        Self { cluster, file }
    }

    pub fn write(&self, services: &str) {
        std::fs::write(&self.file, format!("{BASE}{services}")).expect("the file can be written");
    }

    pub fn compose(&self, line: &str) -> CommandOutput {
        let words: Vec<&str> = ["compose", "-f", self.file.as_str()]
            .into_iter()
            .chain(line.split(' '))
            .collect();
        self.cluster.gantry(&words)
    }

    /// Runs a command that must succeed, and returns its standard error.
    pub fn run(&self, line: &str) -> String {
        let output = self.compose(line);
        assert_eq!(output.code, 0, "{line}:\n{}{}", output.out, output.err);
        output.err
    }

    pub fn running(&self) -> String {
        self.compose("ps --format {{.Name}}").ok().trim().replace('\n', " ")
    }

    pub fn id(&self, service: &str) -> String {
        self.compose(&format!("ps -q {service}")).ok()
    }

    pub fn in_db(&self, script: &str) -> String {
        self.cluster.gantry(&["exec", "shop/db", "sh", "-c", script]).ok()
    }
}

#[test]
fn project_keeps_its_data_and_scale_until_down_removes_them() {
    let project = Project::start(SHOP);
    project.run("up -d --no-deps web");
    assert_eq!(project.running(), "shop-web-1");
    let progress = project.run("up -d");
    assert!(progress.contains(" Service shop-db Started\n"), "{progress}");
    assert!(!progress.contains('\x1b'), "{progress}");
    assert_eq!(project.running(), "shop-db-1 shop-web-1");
    let web: Value = serde_json::from_str(&project.compose("ps --format json web").ok()).expect("one JSON object");
    assert_eq!(web["State"], "running");
    assert_eq!(web["Publishers"][0]["PublishedPort"], 8080);
    project.in_db("echo named > /data/file; echo anonymous > /anonymous/file");

    let db = project.id("db");
    let web = project.id("web");
    assert!(project.run("up -d").contains("shop-web Running"));
    let preview = project.compose("--dry-run down -v --rmi all").ok();
    for removed in ["service shop/db", "volume shop_data", "image busybox:v1"] {
        assert!(preview.contains(&format!("would remove {removed}")), "{preview}");
    }
    project.run("up -d --force-recreate web");
    assert_eq!(project.id("db"), db);
    assert_ne!(project.id("web").trim(), web.trim());

    let _ = project.cluster.gantry(&["service", "scale", "shop/web=3"]).ok();
    project.run("up -d --no-recreate");
    assert_eq!(project.running(), "shop-db-1 shop-web-1 shop-web-2 shop-web-3");
    project.run("up --wait --scale web=2");
    project.in_db("echo layer > /file");
    project.run("stop");
    assert!(project.cluster.all_containers().is_empty());
    assert!(project.compose("ps -a").ok().contains("Exited (0)"));
    assert_eq!(project.compose("ls -q").ok(), "");
    assert_eq!(project.compose("ls -aq").ok(), "shop\n");
    project.run("start web");
    assert_eq!(project.running(), "shop-db-1 shop-web-1 shop-web-2");
    let _ = project.cluster.gantry(&["stop", "shop-db-1"]).ok();
    assert_eq!(project.running(), "shop-web-1 shop-web-2");
    let _ = project.cluster.gantry(&["start", "shop-db-1"]).ok();
    assert_eq!(project.running(), "shop-db-1 shop-web-1 shop-web-2");
    let db = project.id("db");
    project.run("restart db");
    assert_ne!(project.id("db"), db);
    let files = project.in_db("cat /data/file /anonymous/file /file");
    assert_eq!(files, "named\nanonymous\nlayer\n");
    // The slot has had several replicas, each of which has printed a line.
    assert_eq!(project.compose("logs --no-log-prefix --tail 2 db").ok(), "up \nup \n");

    let _ = project.cluster.gantry(&["rm", "-f", "shop-db-1"]).ok();
    project.run("up -d debug db");
    assert_eq!(project.in_db("test -f /file || cat /data/file"), "named\n");
    let without_web = "services:\n  db: { <<: *base, volumes: ['data:/data', /anonymous] }\n  \
                       debug: { <<: *base, profiles: [debug] }\nvolumes: { data: {} }\n";
    project.write(without_web);
    assert!(project.run("up -d").contains("does not define: web;"));
    project.run("up -d --remove-orphans");
    assert_eq!(
        project.running(),
        "shop-db-1 shop-debug-1",
        "an inactive profile is no orphan"
    );

    let _ = project.cluster.gantry(&["down", "-p", "shop"]).ok();
    assert!(project.cluster.all_containers().is_empty());
    let _ = project.cluster.gantry(&["up", "-d", "-f", &project.file]).ok();
    assert_eq!(project.in_db("cat /data/file"), "named\n");
    project.run("down");
    project.run("down -v");
    project.run("up -d");
    assert_eq!(project.in_db("ls /data"), "");

    assert!(project.compose("up -d cache").fails_with(1).contains("no such service"));

    project.write("services:\n  db: { <<: *base }\n  side: { <<: *base, network_mode: 'service:db' }\n");
    project.run("up -d");
    project.run(&format!("cp {} side:/copied", project.file));
    project.run("exec -T side test -f /copied");
    assert_eq!(project.in_db("test -f /copied || echo absent"), "absent\n");
    assert!(project.compose("top side").ok().contains("\nside "));
    let db = project.id("db");
    project.run("stop side");
    assert_eq!(project.running(), "shop-db-1");
    project.run("up -d");
    project.run("exec -T side test -f /copied");
    assert_eq!(project.id("db"), db);

    // Without --timeout, each of these commands would wait for an hour.
    project.write("services:\n  db: { <<: *base, command: [sleep, '1000'], stop_grace_period: 1h, volumes: ['data:/data'] }\nvolumes: { data: {} }\n");
    project.run("up -d");
    project.run("up -d --force-recreate -t 0");
    project.run("restart --timeout=0");
    project.run("stop -t 1");
    assert!(project.compose("ps -a").ok().contains("Exited (137)"));
    project.run("start");
    project.run("down -t0");
    assert!(project.cluster.all_containers().is_empty());
}

#[test]
fn attached_up_follows_logs_and_stops_the_project() {
    let project = Project::start(CHECKS);
    for _ in 0..2 {
        let output = project.compose("up --exit-code-from test");
        assert_eq!(output.code, 3, "{}{}", output.out, output.err);
        assert!(output.out.contains("last words"), "{}", output.out);
        assert!(!output.out.contains("migrated"), "{}", output.out);
        assert_eq!(project.running(), "");
    }

    // `script` provides a pseudo-terminal, which turns the byte 3 into SIGINT.
    let line = format!("exec {} compose -f {} up db", binary(), project.file);
    let context = format!("GANTRY_CONTEXT={}", project.cluster.context().display());
    let mut command = project.cluster.lab.command("h1");
    command.args(["env", &context, "timeout", "60", "script", "-qec", &line, "/dev/null"]);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("script runs");
    let mut keyboard = child.stdin.take().expect("a pipe");
    let mut terminal = child.stdout.take().expect("a pipe");
    let mut screen = Vec::new();
    while !String::from_utf8_lossy(&screen).contains("up db") {
        let mut chunk = [0; 4096];
        let count = terminal.read(&mut chunk).expect("the terminal is readable");
        assert!(count > 0, "{}", String::from_utf8_lossy(&screen));
        screen.extend(&chunk[..count]);
    }
    keyboard.write_all(&[3]).expect("the terminal is writable");
    terminal.read_to_end(&mut screen).expect("the terminal is readable");
    let screen = String::from_utf8_lossy(&screen);
    assert_eq!(child.wait().expect("script exits").code(), Some(130), "{screen}");
    for expected in [
        "\x1b[1A",
        "✔",
        "Service shop-db",
        "Gracefully stopping",
        "shop-db Stopped",
    ] {
        assert!(screen.contains(expected), "{expected:?} in {screen:?}");
    }
    until("no container runs", || match project.cluster.all_containers().len() {
        0 => Ok(()),
        count => Err(format!("{count} containers")),
    });
}

#[test]
fn images_are_built_on_request_and_failures_name_the_service() {
    let services = r#"
services:
  db:
    command: [sleep, "1000"]
    stop_grace_period: 0s
    build: { dockerfile_inline: "FROM busybox:v1\nARG WORD=default\nRUN echo $$WORD > /word" }
  broken:
    <<: *base
    command: [httpd, -f, -h, /etc]
    stop_grace_period: 0s
    depends_on: { db: { condition: service_started, restart: true } }
    healthcheck: { test: [CMD, "false"], interval: 100ms, retries: 1 }
"#;
    let project = Project::start(services);
    let on_node = |line: &str| {
        let words = ["compose", "-f", project.file.as_str()]
            .into_iter()
            .chain(line.split(' '));
        let _ = project.cluster.gantry_on("h2", &words.collect::<Vec<_>>()).ok();
    };
    on_node("build --build-arg WORD=given");
    on_node("up -d db");
    assert_eq!(project.in_db("cat /word"), "given\n");
    on_node("up -d --build db");
    assert_eq!(project.in_db("cat /word"), "default\n");
    let error = project.compose("up --wait broken").fails_with(1);
    assert!(error.contains("service shop/broken: broken.1 is unhealthy"), "{error}");
    // It is the only replica, so it keeps running and gets the traffic.
    project.in_db("until timeout 2 wget -qO- http://broken/hostname; do sleep 0.1; done");
    let listed = project.compose("ps broken").ok();
    assert!(listed.contains("Up ") && listed.contains("(unhealthy)"), "{listed}");
    // Only its dependency is replaced on request.
    let broken = project.id("broken");
    project.run("up -d --always-recreate-deps broken");
    assert_ne!(project.id("broken"), broken);
    project.run("down --rmi local");
    let images = project.cluster.gantry(&["images"]).ok();
    assert!(images.contains("busybox") && !images.contains("shop-db"), "{images}");
}
