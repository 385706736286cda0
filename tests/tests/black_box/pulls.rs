//! Images that the leader pulls for an apply, from a distribution registry with password authentication.

use std::fs;
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, until};
use serde_json::Value;

/// The only node. The registry is on its loopback address, where plain HTTP is allowed.
const NODE: &str = "h4";
const REGISTRY: &str = "localhost:5000";
const IMAGE: &str = "localhost:5000/team/app:v1";

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = cluster.command(NODE, arguments);
    command.env("DOCKER_CONFIG", cluster.dir().join("login"));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn gantry(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    CommandOutput::of(&command(cluster, arguments).output().expect("gantry runs"))
}

/// Returns the path of a registry configuration with the user `ada`.
fn registry_config(cluster: &Cluster) -> String {
    let dir = cluster.dir().display();
    let users = Command::new("htpasswd").args(["-Bbn", "ada", "secret"]).output();
    fs::write(format!("{dir}/users"), users.expect("htpasswd is installed").stdout).expect("a file");
    let config = format!(
        "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {dir}/registry }} }}\n\
         http: {{ addr: '127.0.0.1:5000' }}\nauth: {{ htpasswd: {{ realm: test, path: {dir}/users }} }}\n"
    );
    cluster.manifest("registry.yml", &config)
}

fn manifest(cluster: &Cluster, image: &str) -> String {
    let text = format!(
        "name: shop\nservices:\n  web:\n    image: {image}\n    command: [sleep, '1000']\n    stop_grace_period: 0s\n    \
         deploy: {{ update_config: {{ monitor: 1s }} }}\n"
    );
    cluster.manifest("compose.yaml", &text)
}

fn until_service(cluster: &Cluster, what: &str, check: impl Fn(&Value) -> bool) {
    until(what, || {
        let service = cluster.json(&["service", "inspect", "web"])?;
        if check(&service) {
            Ok(())
        } else {
            Err(service.to_string())
        }
    });
}

#[test]
fn pull_outlasts_a_registry_outage_and_a_failover_and_a_failed_one_changes_nothing() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 10,
    });
    let allow = [
        "cluster",
        "update",
        "--allow-address",
        "127.0.0.1:5000",
        "--allow-address",
        "[::1]:5000",
    ];
    let _ = gantry(cluster, &allow).ok();
    let config = registry_config(cluster);
    let serve = ["docker-registry", "serve", &config];
    let registry = cluster.lab.spawn(NODE, "registry.log", &serve);
    until("the registry accepts the login", || {
        let login = gantry(
            cluster,
            &["login", "--plain-http", "-u", "ada", "-p", "secret", REGISTRY],
        );
        if login.code == 0 { Ok(()) } else { Err(login.err) }
    });
    cluster.import_busybox(&[IMAGE]);
    let _ = gantry(cluster, &["image", "push", "--plain-http", "--uncompressed", IMAGE]).ok();
    let _ = gantry(cluster, &["image", "rm", IMAGE]).ok();

    let path = manifest(cluster, IMAGE);
    let denied = gantry(cluster, &["apply", "-f", &path, "--wait", "--timeout", "20s"]).fails_with(1);
    assert!(denied.contains("--with-registry-auth"), "{denied}");
    let secrets = || gantry(cluster, &["secret", "ls", "--quiet"]).ok();
    assert!(!secrets().contains("registry-"), "the login is sent only on request");
    let _ = gantry(cluster, &["delete", "-f", &path, "--wait"]).ok();
    registry.kill();

    let planned = gantry(cluster, &["plan", "-f", &path]).ok();
    assert!(planned.contains(&format!("pull {IMAGE}")), "{planned}");
    let apply = [
        "apply",
        "-f",
        &path,
        "--with-registry-auth",
        "--wait",
        "--timeout",
        "60s",
    ];
    let waiting = command(cluster, &apply).spawn().expect("gantry runs");
    until_service(cluster, "an attempt has failed", |service| {
        service["pull"]["attempts"].as_u64() > Some(0)
    });
    cluster.process("server", &cluster.leader()).kill();
    let _registry = cluster.lab.spawn(NODE, "registry-again.log", &serve);
    let applied = CommandOutput::of(&waiting.wait_with_output().expect("gantry exits"));
    assert_eq!(applied.code, 0, "{applied:?}");
    for words in ["storing your login for localhost:5000", ", attempt ", "monitor period"] {
        assert!(applied.err.contains(words), "{words}: {applied:?}");
    }
    let running = cluster.until_ready("web", 1);

    // The stored login is used without the flag.
    let _ = gantry(
        cluster,
        &["apply", "-f", &path, "--pull", "always", "--prune", "--wait"],
    )
    .ok();
    assert!(secrets().contains("shop/registry-localhost_5000"));
    until_service(cluster, "the same digest is no update", |service| {
        service["revision"] == 1
    });

    let missing = manifest(cluster, "localhost:5000/team/app:v2");
    let error = gantry(cluster, &["apply", "-f", &missing, "--wait", "--timeout", "20s"]).fails_with(1);
    assert!(
        error.contains("failed to pull image") && error.contains("404"),
        "{error}"
    );
    let explained = gantry(cluster, &["explain", "web"]).ok();
    assert!(explained.contains("404"), "{explained}");
    assert_eq!(cluster.until_ready("web", 1)[0]["id"], running[0]["id"]);
}
