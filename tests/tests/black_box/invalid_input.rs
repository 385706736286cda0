//! Invalid requests are rejected quickly, with a reason and without partial effects.

use std::process::Command;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Stopwatch, binary, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 10,
};

/// Exit code of a command that failed.
const FAILED: i32 = 1;

/// Exit code of a usage error.
const USAGE: i32 = 2;

/// Time limit for rejecting a manifest, however large or malicious.
const CHECK_MAX: Duration = Duration::from_secs(3);

/// The start of a manifest, with one valid service.
const GOOD: &str = "name: bad\nservices:\n  good: {image: 'busybox:v1'}\n";

/// Starts a cluster with `busybox:v1`.
fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

#[test]
fn missing_argument_is_a_usage_error() {
    let output = Command::new(binary()).args(["service", "scale"]).output();
    let usage = CommandOutput::of(&output.expect("gantry can be run")).fails_with(USAGE);
    assert!(usage.contains("Usage"), "{usage}");
}

#[test]
fn unknown_service_is_not_found() {
    let cluster = &Cluster::start(SHAPE);
    let unknown = cluster.gantry(&["service", "inspect", "nothing"]).fails_with(FAILED);
    assert!(
        unknown.contains("nothing") && unknown.contains("not found"),
        "{unknown}"
    );
}

/// Each manifest has one error next to an otherwise valid service.
#[test]
fn invalid_manifests_are_rejected_quickly() {
    let cluster = &start();
    let bomb: String = (1..=9)
        .map(|level| {
            format!(
                "x-{level}: &a{level} [{}]\n",
                vec![format!("*a{}", level - 1); 10].join(",")
            )
        })
        .collect();
    let cases: [(&str, String, &[&str]); 7] = [
        (
            "malformed",
            format!("{GOOD}  web: {{image: \"x\n"),
            &["malformed.yaml:4", "unclosed quote"],
        ),
        (
            "cycle",
            format!("{GOOD}  a: {{image: b, depends_on: [b]}}\n  b: {{image: b, depends_on: [a]}}\n"),
            &["cycle", "a → b → a"],
        ),
        (
            "memory",
            format!("{GOOD}  a: {{image: b, mem_limit: 1m}}\n"),
            &["memory limit", "6 MiB"],
        ),
        (
            "ports",
            format!("{GOOD}  a: {{image: b, ports: ['80:80']}}\n  b: {{image: b, ports: ['80:81']}}\n"),
            &["port 80/tcp", "already"],
        ),
        (
            "imageless",
            format!("{GOOD}  a: {{}}\n"),
            &["'image' is missing", "services.a"],
        ),
        (
            "typing",
            format!("{GOOD}  a: {{image: b, replicsa: 3}}\n"),
            &["replicsa"],
        ),
        (
            "bomb",
            format!("x-0: &a0 [x,x,x,x,x,x,x,x,x,x]\n{bomb}{GOOD}"),
            &["aliases"],
        ),
    ];
    for (name, text, words) in cases {
        let path = cluster.manifest(&format!("{name}.yaml"), &text);
        let watch = Stopwatch::start();
        let error = cluster.gantry(&["apply", "-f", &path]).fails_with(FAILED);
        for word in words {
            assert!(error.contains(word), "{name} should print {word:?}:\n{error}");
        }
        assert!(watch.elapsed() < CHECK_MAX, "{name} took {:?}", watch.elapsed());
    }
    assert_no_services(cluster, "bad");
}

#[test]
fn oversized_manifest_is_rejected_quickly() {
    let cluster = &start();
    let huge = cluster.manifest("huge.yaml", &format!("{GOOD}{}", "# filler\n".repeat(100 << 17)));
    let watch = Stopwatch::start();
    let error = cluster.gantry(&["apply", "-f", &huge]).fails_with(FAILED);
    assert!(error.contains("exceeds the maximum manifest size"), "{error}");
    println!(
        "FIGURE invalid input: a manifest of 112 MiB is rejected after {} ms",
        watch.ms()
    );
    assert!(watch.elapsed() < CHECK_MAX, "{:?}", watch.elapsed());
    assert_no_services(cluster, "bad");
}

#[test]
fn image_that_must_not_be_pulled_rejects_the_whole_manifest() {
    let cluster = &start();
    let path = cluster.manifest(
        "image.yaml",
        "name: bad\nservices:\n  good: {image: 'busybox:v1'}\n  web: {image: 'no-such-image:v7', pull_policy: never}\n",
    );
    let error = cluster.gantry(&["apply", "-f", &path]).fails_with(FAILED);
    assert!(error.contains("no-such-image:v7"), "{error}");
    assert_no_services(cluster, "bad");
}

#[test]
fn port_of_another_namespace_is_rejected() {
    let cluster = &start();
    let text = |name: &str| {
        format!(
            "name: {name}\nservices:\n  a: {{image: 'busybox:v1', command: sleep 10000, stop_grace_period: 0s, ports: ['81:80']}}\n"
        )
    };
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("first.yaml", &text("first"))])
        .ok();
    let error = cluster
        .gantry(&["apply", "-f", &cluster.manifest("bad.yaml", &text("bad"))])
        .fails_with(FAILED);
    assert!(error.contains("port 81/tcp") && error.contains("first/a"), "{error}");
    assert_no_services(cluster, "bad");
}

#[test]
fn unsatisfiable_constraint_is_explained() {
    let cluster = &start();
    let path = cluster.manifest(
        "moon.yaml",
        "name: moon\nservices:\n  a:\n    image: busybox:v1\n    deploy: {placement: {constraints: [node.labels.zone == moon]}}\n",
    );
    let error = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "2s"])
        .fails_with(FAILED);
    assert!(error.contains("node.labels.zone") || error.contains("2s"), "{error}");
    let why = cluster.gantry(&["explain", "a", "-n", "moon"]).ok();
    assert!(why.contains("node.labels.zone") && why.contains("moon"), "{why}");
    let _ = cluster
        .gantry(&["node", "update", "h2", "--label-add", "zone=moon"])
        .ok();
    let _ = cluster.gantry(&["delete", "-f", &path, "--wait"]).ok();
}

/// Starts a second agent with `token`, which must fail without adding a node, and returns its error message.
fn failed_join(cluster: &Cluster, token: &str) -> String {
    let command = [
        "agent",
        "--data-dir",
        "/run/gantry/other",
        "--join",
        "10.77.0.1:7600",
        "--token-file",
        &cluster.token_file(token),
        "--name",
        "h9",
    ];
    let addresses = ["--listen", "0.0.0.0:7699", "--advertise", "10.77.0.2:7699"];
    let error = cluster
        .gantry_on("h2", &[&command[..], &addresses].concat())
        .fails_with(FAILED);
    let nodes = cluster.json(&["node", "ls"]).expect("nodes are listed");
    assert_eq!(
        nodes.as_array().map(Vec::len),
        Some(1),
        "no node should have joined: {nodes}"
    );
    error
}

#[test]
fn altered_join_token_is_rejected() {
    let cluster = &Cluster::start(SHAPE);
    let token = cluster.token("agent");
    let error = failed_join(cluster, &token.replace("-agent-", "-server-"));
    assert!(error.contains("token"), "{error}");
    let last = if token.ends_with('0') { '1' } else { '0' };
    let error = failed_join(cluster, &format!("{}{last}", &token[..token.len() - 1]));
    assert!(error.contains("token"), "{error}");
}

#[test]
fn expired_join_token_is_rejected() {
    let cluster = &Cluster::start(SHAPE);
    let token = cluster
        .json(&["cluster", "token", "create", "agent", "--ttl", "1s"])
        .expect("a token");
    let token = token["token"].as_str().expect("the token is printed").to_string();
    until("a short-lived token expires", || {
        let list = cluster.gantry(&["cluster", "token", "ls"]);
        let expired = |line: &str| line.matches(" ago").count() == 2;
        if list.out.lines().any(expired) {
            Ok(())
        } else {
            Err(list.out)
        }
    });
    let error = failed_join(cluster, &token);
    assert!(error.contains("token") && error.contains("expired"), "{error}");
}

fn assert_no_services(cluster: &Cluster, namespace: &str) {
    let services = cluster
        .json(&["service", "ls", "-n", namespace])
        .expect("services are listed");
    assert_eq!(services.as_array().map(Vec::len), Some(0), "{services}");
}

#[test]
fn ps_names_a_namespace_without_services() {
    let cluster = Cluster::start(ClusterSpec { agents: 0, ..SHAPE });
    let listed = cluster.gantry(&["ps", "-n", "nope"]);
    assert!(listed.err.contains("no services found in namespace nope"), "{listed:?}");
    assert_eq!(listed.ok(), "");
}
