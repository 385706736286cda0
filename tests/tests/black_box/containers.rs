//! Standalone containers and image builds: the Docker-compatible commands on a node of a running cluster.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, SharedCluster, until};
use serde_json::Value;

/// The node whose local agent the CLI uses by default.
const NODE: &str = "h2";

/// Starts one server and `agents` agents, and imports `busybox:v1`.
fn start(agents: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 10,
    });
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn on_node(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.gantry_on(NODE, arguments).ok()
}

fn inspect(cluster: &Cluster, name: &str) -> Result<Value, String> {
    cluster.json_via(NODE, &["inspect", name])
}

fn until_status(cluster: &Cluster, name: &str, status: &str) -> Value {
    until(&format!("{name} is {status}"), || {
        let found = inspect(cluster, name)?;
        if found["state"]["status"] == status {
            Ok(found)
        } else {
            Err(found["state"].to_string())
        }
    })
}

/// Runs a container on [`NODE`] with `--rm`.
fn run(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    cluster.gantry_on(NODE, &[&["run", "--rm"], arguments].concat())
}

fn assert_nothing_leaks(cluster: &Cluster) {
    for host in cluster.agents() {
        until(&format!("{host} has no container"), || {
            let left = cluster.containers(&host);
            if left.is_empty() {
                Ok(())
            } else {
                Err(format!("{left:?}"))
            }
        });
        let verified = cluster.gantry_on(&host, &["image", "verify"]);
        assert_eq!(verified.code, 0, "{}{}", verified.out, verified.err);
    }
}

#[test]
fn run_forwards_output_and_exit_status() {
    let cluster = &SharedCluster::take();
    let result = run(cluster, &["busybox:v1", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!((result.out.as_str(), result.code), ("out\n", 3));
    assert!(result.err.contains("err\n"), "{}", result.err);
    assert_eq!(run(cluster, &["busybox:v1", "true"]).code, 0);
    assert_eq!(
        run(cluster, &["busybox:v1", "sh", "-c", "sh -c 'kill -TERM $$'; exit $?"]).code,
        128 + 15
    );
    assert_nothing_leaks(cluster);
}

#[test]
fn run_failures_have_the_exit_codes_of_docker() {
    let cluster = &SharedCluster::take();
    assert_eq!(run(cluster, &["busybox:v1", "/no/such/program"]).code, 127);
    assert_eq!(run(cluster, &["busybox:v1", "/etc"]).code, 126);
    let detached = run(cluster, &["-d", "busybox:v1", "/no/such/program"]);
    assert_eq!(detached.code, 127, "{}", detached.err);
    assert!(detached.err.contains("/no/such/program"), "{}", detached.err);
    assert_eq!(run(cluster, &["-d", "busybox:v1", "/etc"]).code, 126);
    assert_eq!(run(cluster, &["--no-such-option", "busybox:v1"]).code, 125);
    let missing = run(cluster, &["--pull", "never", "nowhere:v1", "true"]);
    assert_eq!(missing.code, 125, "{}", missing.err);
    assert!(missing.err.contains("nowhere:v1"), "{}", missing.err);
    until("--rm deletes containers that failed to start", || {
        let left = cluster.json_via(NODE, &["container", "ls", "-a"])?;
        if left == Value::Array(Vec::new()) {
            Ok(())
        } else {
            Err(left.to_string())
        }
    });
    assert_nothing_leaks(cluster);
}

#[test]
fn run_forwards_stdin() {
    let cluster = &SharedCluster::take();
    let mut child = cluster
        .command(NODE, &["run", "--rm", "-i", "busybox:v1", "wc", "-c"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("gantry can be run");
    let mut input = child.stdin.take().expect("a pipe");
    input.write_all(&vec![b'x'; 300_000]).expect("the container reads");
    drop(input);
    let output = child.wait_with_output().expect("gantry exits");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "300000");
    assert_nothing_leaks(cluster);
}

#[test]
fn run_sets_environment_directory_user_and_hostname() {
    let cluster = &SharedCluster::take();
    let variables = run(
        cluster,
        &[
            "-e",
            "COLOUR=blue",
            "-w",
            "/tmp",
            "-u",
            "7:8",
            "--hostname",
            "box",
            "busybox:v1",
            "sh",
            "-c",
            "echo $COLOUR $(pwd) $(id -u):$(id -g) $(hostname)",
        ],
    );
    assert_eq!(variables.ok(), "blue /tmp 7:8 box\n");
    assert_nothing_leaks(cluster);
}

#[test]
fn run_with_rm_releases_the_name_immediately() {
    let cluster = &SharedCluster::take();
    for _ in 0..3 {
        assert_eq!(
            run(cluster, &["--name", "again", "busybox:v1", "true"]).code,
            0,
            "the name is released immediately"
        );
        let left = cluster.json_via(NODE, &["container", "ls", "-a"]);
        assert_eq!(left, Ok(Value::Array(Vec::new())), "--rm leaves nothing");
    }
    assert_nothing_leaks(cluster);
}

/// Starts the container `web`, waits until it responds on port 8099, and returns the output of `run`.
fn start_web(cluster: &Cluster) -> String {
    let web = "mkdir -p /www; echo from-web > /www/index.html; exec httpd -f -v -p 80 -h /www";
    let id = on_node(
        cluster,
        &[
            "run",
            "-d",
            "--name",
            "web",
            "-p",
            "8099:80",
            "busybox:v1",
            "sh",
            "-c",
            web,
        ],
    );
    assert_eq!(id.trim().len(), 13, "{id}");
    until_status(cluster, "web", "running");
    let fetched = until("the port responds", || cluster.fetch(NODE, 8099));
    assert!(fetched.contains("from-web"), "{fetched}");
    id
}

#[test]
fn ps_lists_a_running_container() {
    let cluster = &SharedCluster::take();
    let id = start_web(cluster);
    let listed = on_node(cluster, &["ps"]);
    assert!(listed.contains("web") && listed.contains("busybox:v1"), "{listed}");
    assert_eq!(on_node(cluster, &["ps", "-aq", "--filter", "name=web"]), id);
    let _ = on_node(cluster, &["rm", "-f", "web"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn name_or_port_in_use_is_rejected() {
    let cluster = &SharedCluster::take();
    start_web(cluster);
    let twice = cluster.gantry_on(NODE, &["run", "-d", "--name", "web", "busybox:v1", "true"]);
    assert_eq!(twice.code, 125);
    assert!(twice.err.contains("web"), "{}", twice.err);
    let taken = cluster.gantry_on(NODE, &["run", "-d", "-p", "8099:80", "busybox:v1", "true"]);
    assert_eq!(taken.code, 125);
    assert!(taken.err.contains("8099") && taken.err.contains("web"), "{}", taken.err);
    let _ = on_node(cluster, &["rm", "-f", "web"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn exec_runs_attached_and_detached() {
    let cluster = &SharedCluster::take();
    start_web(cluster);
    assert_eq!(
        on_node(cluster, &["exec", "web", "--", "cat", "/www/index.html"]),
        "from-web\n"
    );
    let later = "until test -e /tmp/go; do sleep 0.05; done; echo $COLOUR > /tmp/later";
    let _ = on_node(cluster, &["exec", "-d", "-e", "COLOUR=green", "web", "sh", "-c", later]);
    let _ = on_node(cluster, &["exec", "web", "touch", "/tmp/go"]);
    until("the detached exec keeps running", || {
        let result = cluster.gantry_on(NODE, &["exec", "web", "cat", "/tmp/later"]);
        if result.out == "green\n" {
            Ok(())
        } else {
            Err(result.err)
        }
    });
    let _ = on_node(cluster, &["rm", "-f", "web"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn logs_top_and_stats_describe_a_running_container() {
    let cluster = &SharedCluster::take();
    start_web(cluster);
    until("its log shows the request", || {
        let log = cluster.gantry_on(NODE, &["logs", "web"]);
        let text = format!("{}{}", log.out, log.err);
        if text.contains("url:/") || text.contains("response:200") {
            Ok(())
        } else {
            Err(text)
        }
    });
    assert!(on_node(cluster, &["top", "web"]).contains("httpd"));
    let stats = cluster.json_via(NODE, &["stats", "--no-stream", "web"]).expect("stats");
    assert!(
        stats[0]["pids"].as_u64() >= Some(1) && stats[0]["memory_usage"].as_u64() > Some(0),
        "{stats}"
    );
    let _ = on_node(cluster, &["rm", "-f", "web"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn container_is_paused_renamed_stopped_started_and_removed() {
    let cluster = &SharedCluster::take();
    start_web(cluster);
    // With a namespace, the name is that of a service.
    let _ = cluster.gantry_on(NODE, &["kill", "-n", "shop", "web"]).fails_with(1);
    let _ = on_node(cluster, &["pause", "web"]);
    until_status(cluster, "web", "paused");
    let _ = on_node(cluster, &["unpause", "web"]);
    let _ = on_node(cluster, &["rename", "web", "site"]);
    let _ = on_node(cluster, &["stop", "-t", "1", "site"]);
    let stopped = until_status(cluster, "site", "exited");
    assert!(stopped["state"]["exit_code"].is_i64(), "{stopped}");
    assert!(
        cluster.fetch(NODE, 8099).is_err(),
        "a stopped container publishes nothing"
    );
    let _ = on_node(cluster, &["start", "site"]);
    until("the port responds again", || cluster.fetch(NODE, 8099));
    let running = cluster.gantry_on(NODE, &["rm", "site"]);
    assert_eq!(running.code, 1, "a running container is not removed without -f");
    assert!(running.err.contains("-f"), "{}", running.err);
    let _ = on_node(cluster, &["rm", "-f", "site"]);
    assert!(inspect(cluster, "site").is_err());
    assert_nothing_leaks(cluster);
}

#[test]
fn exceeding_the_memory_limit_is_reported_as_an_oom_kill() {
    let cluster = &SharedCluster::take();
    let hungry = [
        "run",
        "--name",
        "hungry",
        "-m",
        "16m",
        "--memory-swap",
        "16m",
        "busybox:v1",
        "sh",
        "-c",
        "x=a; while :; do x=$x$x; done",
    ];
    assert_eq!(cluster.gantry_on(NODE, &hungry).code, 137);
    let found = inspect(cluster, "hungry").expect("the container still exists");
    assert_eq!(found["state"]["oom_killed"], true, "{found}");
    let _ = on_node(cluster, &["rm", "hungry"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn on_failure_policy_limits_restarts() {
    let cluster = &SharedCluster::take();
    let _ = on_node(
        cluster,
        &[
            "run",
            "-d",
            "--name",
            "again",
            "--restart",
            "on-failure:2",
            "busybox:v1",
            "false",
        ],
    );
    let exited = until("the container has started three times", || {
        let found = inspect(cluster, "again")?;
        let state = &found["state"];
        if state["status"] == "exited" && state["restarts"] == 2 {
            Ok(found)
        } else {
            Err(state.to_string())
        }
    });
    assert_eq!(exited["state"]["exit_code"], 1);
    let _ = on_node(cluster, &["rm", "again"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn copied_files_appear_in_diff_and_commit() {
    let cluster = &start(1);
    let dir = cluster.dir().join("copied");
    fs::create_dir_all(dir.join("inner")).expect("directory");
    fs::write(dir.join("inner/file"), "content").expect("a file");
    let waits = "until test -s /data/inner/file; do sleep 0.1; done; cat /data/inner/file";
    let _ = on_node(
        cluster,
        &["run", "-d", "--name", "copy", "busybox:v1", "sh", "-c", waits],
    );
    let source = dir.display().to_string();
    let _ = on_node(cluster, &["cp", &source, "copy:/data"]);
    assert_eq!(on_node(cluster, &["wait", "copy"]), "0\n");
    assert_eq!(on_node(cluster, &["logs", "copy"]).trim(), "content");
    let out = cluster.dir().join("out");
    let _ = on_node(cluster, &["cp", "copy:/data/inner/file", &out.display().to_string()]);
    assert_eq!(fs::read_to_string(&out).expect("the file was copied out"), "content");
    let diff = on_node(cluster, &["diff", "copy"]);
    assert!(diff.lines().any(|line| line == "A /data/inner/file"), "{diff}");
    let _ = on_node(
        cluster,
        &[
            "commit",
            "-c",
            "CMD [\"cat\", \"/data/inner/file\"]",
            "copy",
            "committed:v1",
        ],
    );
    assert_eq!(on_node(cluster, &["run", "--rm", "committed:v1"]), "content");
    let _ = on_node(cluster, &["rm", "copy"]);
    assert_nothing_leaks(cluster);
}

#[test]
fn containers_outlive_their_agent() {
    let cluster = &start(1);
    let _ = on_node(
        cluster,
        &["run", "-d", "--name", "stays", "busybox:v1", "sleep", "100000"],
    );
    let before = until_status(cluster, "stays", "running");
    cluster.process("agent", NODE).kill();
    cluster.start_agent(NODE);
    let after = until_status(cluster, "stays", "running");
    assert_eq!(before["state"]["pid"], after["state"]["pid"], "the same process");
    let _ = on_node(cluster, &["rm", "-f", "stays"]);
    cluster.until_nodes_ready(1);
    assert_nothing_leaks(cluster);
}

#[test]
fn server_runs_a_container_on_the_selected_node() {
    let cluster = &start(2);
    let run = ["run", "--rm", "--node", "h3", "busybox:v1", "sh", "-c", "echo there"];
    assert_eq!(
        cluster.gantry(&run).ok(),
        "there\n",
        "the image was fetched from the other node"
    );
    let several = cluster.gantry(&["run", "--rm", "busybox:v1", "true"]);
    assert_eq!(several.code, 125);
    assert!(several.err.contains("--node"), "{}", several.err);
    assert_nothing_leaks(cluster);
}

const DOCKERFILE: &str = r#"
FROM busybox:v1 AS base
ARG GREETING=hello
RUN mkdir /app && echo "$GREETING" > /app/greeting

FROM base
WORKDIR /app
COPY late.txt .
ENV MODE=test
CMD ["sh", "-c", "cat greeting late.txt; echo $MODE"]
"#;

/// Creates a build context with [`DOCKERFILE`] and returns its path.
fn write_context(cluster: &Cluster) -> String {
    let dir = cluster.dir().join("build-context");
    fs::create_dir_all(&dir).expect("directory");
    fs::write(dir.join("Dockerfile"), DOCKERFILE).expect("a file");
    fs::write(dir.join("late.txt"), "one\n").expect("a file");
    dir.display().to_string()
}

/// Builds `built:v1` and returns the progress output.
fn build(cluster: &Cluster, context: &str) -> String {
    let build = [
        "build",
        "--progress",
        "plain",
        "-t",
        "built:v1",
        "--build-arg",
        "GREETING=hi",
        context,
    ];
    let result = cluster.gantry_on(NODE, &build);
    assert_eq!(result.code, 0, "{}", result.err);
    result.err
}

#[test]
fn rebuilt_image_has_the_changed_file() {
    let cluster = &start(1);
    let context = write_context(cluster);
    build(cluster, &context);
    assert_eq!(on_node(cluster, &["run", "--rm", "built:v1"]), "hi\none\ntest\n");
    let again = build(cluster, &context);
    assert!(again.matches("CACHED").count() >= 3, "{again}");
    fs::write(format!("{context}/late.txt"), "two\n").expect("a file");
    let late = build(cluster, &context);
    assert!(late.matches("CACHED").count() >= 1, "{late}");
    assert_eq!(on_node(cluster, &["run", "--rm", "built:v1"]), "hi\ntwo\ntest\n");
    assert_nothing_leaks(cluster);
}

#[test]
fn failed_build_reports_the_line_and_leaves_no_container() {
    let cluster = &start(1);
    let dir = cluster.dir().join("build-context");
    fs::create_dir_all(&dir).expect("directory");
    let context = dir.display().to_string();
    fs::write(dir.join("Dockerfile"), "FROM busybox:v1\nRUN echo before && exit 7\n").expect("a file");
    let failing = cluster.gantry_on(NODE, &["build", "--progress", "plain", &context]);
    assert_eq!(failing.code, 1);
    assert!(
        failing.err.contains("Dockerfile:2") && failing.err.contains('7'),
        "{}",
        failing.err
    );
    fs::write(dir.join("Dockerfile"), "FROM busybox:v1\nRUM echo\n").expect("a file");
    let broken = cluster.gantry_on(NODE, &["build", &context]);
    assert_eq!(broken.code, 1);
    assert!(
        broken.err.contains("RUN") && broken.err.contains(":2"),
        "{}",
        broken.err
    );
    assert_nothing_leaks(cluster);
}

#[test]
fn image_built_on_one_node_runs_on_every_node() {
    let cluster = &start(2);
    build(cluster, &write_context(cluster));
    let manifest = cluster.manifest(
        "built.yaml",
        "name: built\nservices:\n  app:\n    image: built:v1\n    command: [sleep, '100000']\n    stop_grace_period: 0s\n    \
         deploy: {mode: global}\n",
    );
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    let _ = cluster.until_ready("app", 2);
    let _ = cluster
        .gantry(&["delete", "-f", &manifest, "--wait", "--timeout", "60s"])
        .ok();
    assert_nothing_leaks(cluster);
}
