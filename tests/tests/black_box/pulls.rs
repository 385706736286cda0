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
    // The servers do not reach the registry.
    let trust = ["node", "update", NODE, "--label-add", "gantry.images.trusted=true"];
    let _ = gantry(cluster, &trust).ok();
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
    assert!(
        applied.err.contains("storing your login for localhost:5000"),
        "{applied:?}"
    );
    let running = cluster.until_ready("web", 1);
    let listed = cluster.gantry(&["image", "ls"]).ok();
    assert!(listed.contains("gantry.local/shop/localhost_5000/team/app"), "{listed}");
    assert!(!listed.contains("localhost:5000/team/app"), "{listed}");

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

/// Starts a registry without authentication on port 5000 of a host, with its content in the directory `storage`.
fn serve_on(cluster: &Cluster, host: &str, storage: &str) {
    let dir = cluster.dir().display();
    let config = format!(
        "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {dir}/{storage} }} }}\nhttp: {{ addr: ':5000' }}\n"
    );
    let config = cluster.manifest(&format!("{host}.yml"), &config);
    let _ = cluster
        .lab
        .spawn(host, "registry.log", &["docker-registry", "serve", &config]);
    until("the registry responds", || {
        let response = cluster.lab.exec(host, &["curl", "-sf", "http://127.0.0.1:5000/v2/"]);
        (response.code == 0).then_some(()).ok_or(response.err)
    });
}

/// Stores an index of `app:v1` in the registries of the server and the nodes, and returns its digest.
fn push_index(cluster: &Cluster) -> String {
    let script = r#"
        url=http://127.0.0.1:5000/v2/app/manifests
        accept=application/vnd.oci.image.manifest.v1+json,application/vnd.docker.distribution.manifest.v2+json
        header() { curl -sfI -H "Accept: $accept" $url/v1 | tr -d '\r' | sed -n "s/^$1: //ip"; }
        printf '{"schemaVersion":2,"mediaType":"%s","manifests":[{"mediaType":"%s","digest":"%s","size":%s}]}' \
            application/vnd.oci.image.index.v1+json "$(header content-type)" "$(header docker-content-digest)" \
            "$(header content-length)" >"$0"
        for host in 10.77.0.1 10.77.0.2; do
            curl -sSf --noproxy '*' -X PUT -H 'Content-Type: application/vnd.oci.image.index.v1+json' --data-binary "@$0" \
                http://$host:5000/v2/app/manifests/index
        done
        echo "sha256:$(sha256sum <"$0" | cut -d' ' -f1)"
    "#;
    let file = cluster.dir().join("index.json").display().to_string();
    cluster
        .lab
        .exec("h1", &["sh", "-ec", script, &file])
        .ok()
        .trim()
        .to_string()
}

/// Pushes an image whose file `/marker` has this text. The cluster keeps none of its tags.
fn push_with_marker(cluster: &Cluster, marker: &str, tags: &[&str]) {
    let run = |host: &str, line: &str| cluster.gantry_on(host, &line.split(' ').collect::<Vec<_>>());
    let dockerfile = format!("FROM busybox:v1\nRUN echo {marker} > /marker\n");
    let dockerfile = cluster.lab.write("h2", "app/Dockerfile", &dockerfile);
    let context = dockerfile.trim_end_matches("/Dockerfile");
    let _ = run("h2", &format!("build -t {} {context}", tags.join(" -t "))).ok();
    for tag in tags {
        let _ = run("h2", &format!("image push --plain-http --uncompressed {tag}")).ok();
    }
    for tag in tags {
        let _ = run("h1", &format!("image rm {tag}")).ok();
    }
}

fn assert_restart_follows_the_tag(cluster: &Cluster) {
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: always, namespace: default}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
               containers: [{name: main, image: '127.0.0.1:5000/app:v1', imagePullPolicy: Always, \
               command: [sh, -c, 'until [ -e /stop ]; do sleep 0.1; done']}]\n";
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("pod.yaml", pod)])
        .ok();
    let exec = |program: &str, file: &str| cluster.gantry(&["exec", "-n", "default", "always", "--", program, file]);
    let until_marker = |expected: &str| {
        until(expected, || {
            let output = exec("cat", "/marker");
            (output.out.trim() == expected)
                .then_some(())
                .ok_or(format!("{output:?}"))
        });
    };
    until_marker("genuine");
    push_with_marker(cluster, "moved", &["10.77.0.1:5000/app:v1", "10.77.0.2:5000/app:moved"]);
    let _ = exec("touch", "/stop");
    until_marker("moved");
}

#[test]
fn the_server_decides_what_a_tag_means_and_every_node_checks_a_pinned_index() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 20,
    });
    let run = |host: &str, line: &str| cluster.gantry_on(host, &line.split(' ').collect::<Vec<_>>());
    let _ = run("h1", "cluster update --allow-address 127.0.0.1:5000 --image-copies 1").ok();
    // The nodes see another image under `v1` than the server does.
    for (host, storage) in [("h1", "of-server"), ("h2", "of-nodes"), ("h3", "of-nodes")] {
        serve_on(cluster, host, storage);
    }
    cluster.import_busybox(&["busybox:v1"]);
    push_with_marker(
        cluster,
        "genuine",
        &["10.77.0.1:5000/app:v1", "10.77.0.2:5000/app:genuine"],
    );
    push_with_marker(cluster, "substitute", &["10.77.0.2:5000/app:v1"]);

    let refused = run("h1", "image pull 127.0.0.1:5000/app:v1").fails_with(1);
    assert!(refused.contains("another image than the registry has"), "{refused}");

    let index = push_index(cluster);
    let _ = run("h1", "image pull 127.0.0.1:5000/app:index").ok();
    for (name, image) in [
        ("pinned", format!("127.0.0.1:5000/app@{index}")),
        ("tagged", "127.0.0.1:5000/app:v1".to_string()),
    ] {
        let text = format!(
            "name: {name}\nservices:\n  {name}:\n    image: {image}\n    command: [sleep, '1000']\n    stop_grace_period: 0s\n    \
             deploy: {{ mode: global }}\n"
        );
        let _ = run("h1", &format!("apply -f {}", cluster.manifest("compose.yaml", &text))).ok();
        for replica in cluster.until_ready(name, 2) {
            let id = replica["id"].as_str().expect("a replica has an id");
            assert_eq!(
                run("h1", &format!("exec -n {name} {id} -- cat /marker")).ok(),
                "genuine\n"
            );
        }
    }
    assert_restart_follows_the_tag(cluster);
}
