//! A rolling upgrade under load loses no request and no write, and restarts no container.
//!
//! The new release is the binary under test, which emulates the next cluster version. The members are upgraded to it manually, and
//! then again by `gantry cluster upgrade`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, TryRecvError};

use gantry_tests::{Cluster, ClusterSpec, Lab, ReleaseKey, Stream, binary, under_load, until};
use serde_json::Value;
use tempfile::TempDir;

/// The lease is long enough for a machine that the load saturates.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 2,
    lease_s: 20,
};

const WEB: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sh", "-c", "echo served > /tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    ports: ["8080:80"]
    stop_grace_period: 0s
    deploy: { mode: global }
    x-gantry: { ingress: { host: "*", port: 80 } }
"#;

/// The published port, and that of the ingress, whose process an upgrade replaces.
const PORTS: [u16; 2] = [8080, 80];

/// Every write creates one revision. The padding makes its log entry large enough to be compressed.
const COUNTER: &str = r#"
name: writes
services:
  counter:
    image: busybox:v1
    environment: { WRITE: "${WRITE}", PADDING: "${PADDING}" }
    deploy: { replicas: 0 }
"#;

/// Runs on the node whose agent is upgraded only after the raise.
const PINNED: &str = r#"
name: new
services:
  pinned:
    image: busybox:v1
    command: ["sleep", "100000"]
    stop_grace_period: 0s
    deploy: { placement: { constraints: ["node.hostname==h5"] } }
"#;

/// The binary under test on each host, which `gantry cluster upgrade` replaces.
const INSTALLED: &str = "/srv/gantry";

/// Returns the path of a script that runs the installed binary as one that also supports `version`, and has pinned `key`.
fn emulating_binary(dir: &Path, version: u64, key: &ReleaseKey) -> String {
    let path = dir.join("gantry-new");
    let keys = key.public.display();
    let script =
        format!("#!/bin/sh\nGANTRY_RELEASE_KEYS='{keys}' GANTRY_EMULATED_VERSION={version} exec {INSTALLED} \"$@\"\n");
    fs::write(&path, script).expect("the script can be written");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("the mode can be set");
    path.to_string_lossy().into_owned()
}

/// A binary and its newest cluster version.
struct Release {
    binary: String,
    version: u64,
}

fn stop(cluster: &Cluster, role: &str, host: &str) {
    let process = cluster.process(role, host);
    process.signal("TERM");
    until("the process has exited", || {
        if process.is_alive() {
            Err(host.to_string())
        } else {
            Ok(())
        }
    });
}

/// Starts a server, and waits until the leader knows its version and reaches all servers.
fn start_server(cluster: &Cluster, host: &str, release: &Release) {
    cluster.use_binary(&release.binary);
    cluster.start_server(host);
    cluster.use_binary(&binary());
    let address = format!("{}:7600", Lab::address(host));
    until("the server is back", || {
        let status = cluster.json(&["cluster", "status"])?;
        let is_back = |server: &Value| {
            let version = server["cluster_versions"]["max"].as_u64();
            version.is_some_and(|version| server["address"] != address || version == release.version)
        };
        let mut servers = status["servers"].as_array().into_iter().flatten();
        if servers.all(is_back) {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
}

fn replace_server(cluster: &Cluster, host: &str, release: &Release) {
    stop(cluster, "server", host);
    start_server(cluster, host, release);
}

fn replace_agent(cluster: &Cluster, host: &str, release: &Release) {
    stop(cluster, "agent", host);
    cluster.start_agent_from(host, &release.binary);
    until("the agent is back", || {
        let nodes = cluster.json(&["node", "ls"])?;
        let is_back =
            |node: &Value| node["name"] == host && node["facts"]["cluster_versions"]["max"] == release.version;
        let mut all = nodes.as_array().into_iter().flatten();
        if all.any(is_back) {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
}

/// Applies the counter with each CLI in turn until `done` is closed. Returns the number of writes and of retries.
fn write(lab: &Lab, context: &Path, manifest: &str, releases: [&Release; 2], done: &Receiver<()>) -> (usize, usize) {
    let context = format!("GANTRY_CONTEXT={}", context.display());
    let padding = format!("PADDING={}", "x".repeat(2048));
    let servers = "GANTRY_SERVER=10.77.0.1:7600,10.77.0.2:7600,10.77.0.3:7600";
    let mut writes = 0;
    let mut attempts = 0;
    while done.try_recv() == Err(TryRecvError::Empty) {
        writes += 1;
        let value = format!("WRITE={writes}");
        let program = &releases[writes % 2].binary;
        let apply: [&str; 11] = [
            "timeout", "30", "env", &context, servers, &padding, &value, program, "apply", "-f", manifest,
        ];
        until("the write succeeds", || {
            attempts += 1;
            let output = lab.exec("h1", &apply);
            if output.code == 0 { Ok(()) } else { Err(output.err) }
        });
    }
    (writes, attempts - writes)
}

fn upgrade(cluster: &Cluster, old: &Release, new: &Release) {
    let version = new.version.to_string();
    let raise = ["cluster", "update", "--cluster-version", &version];

    replace_server(cluster, "h2", new);
    let refusal = cluster.gantry(&raise).err;
    for (host, is_named) in [("h1", true), ("h2", false), ("h3", true)] {
        assert_eq!(refusal.contains(&Lab::address(host)), is_named, "{refusal}");
    }
    // The old version has led until now; from here on the new one replicates to old and new followers.
    let _ = cluster.gantry(&["cluster", "transfer-leader", "10.77.0.2:7600"]).ok();
    replace_server(cluster, "h3", new);
    replace_server(cluster, "h3", old);
    for host in ["h3", "h1"] {
        replace_server(cluster, host, new);
    }
    replace_agent(cluster, "h4", new);

    until("the version can be raised", || {
        let status = cluster.json(&["cluster", "status"])?;
        if status["available_version"] == new.version {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
    let _ = cluster.gantry(&raise).ok();
    let pinned = cluster.manifest("pinned.yaml", PINNED);
    let _ = cluster.gantry(&["apply", "-f", &pinned]).ok();
    let _ = cluster.until_ready("pinned", 1);
    replace_agent(cluster, "h5", new);
    let _ = cluster.until_ready("pinned", 1);

    stop(cluster, "server", "h2");
    let downgraded = cluster.lab.exec("h2", &["timeout", "20", &old.binary, "server"]);
    let reason = format!("is at cluster version {version}");
    assert!(
        downgraded.code != 0 && downgraded.err.contains(&reason),
        "{downgraded:?}"
    );
    start_server(cluster, "h2", new);
}

/// Upgrades all members to a binary that differs in its last bytes.
fn upgrade_with_command(cluster: &Cluster, key: &ReleaseKey) {
    let next = cluster.dir().join("next");
    let mut content = fs::read(binary()).expect("the binary is readable");
    content.extend(b"next");
    fs::write(&next, &content).expect("the binary can be written");
    key.sign(&next, ReleaseKey::RELEASE);
    // Five copies of an unoptimized binary can take longer on a busy machine than `Cluster::gantry` allows.
    let script = format!(
        "GANTRY_CONTEXT='{}' timeout 400 env -u GANTRY_SERVER {INSTALLED} cluster upgrade '{}' --parallelism 2",
        cluster.context().display(),
        next.display()
    );
    let leader = format!("server {}:7600: upgrading", Lab::address(&cluster.leader()));
    let output = cluster.lab.exec("h1", &["sh", "-c", &script]);
    assert_eq!(output.code, 0, "{output:?}");
    let order: Vec<&str> = output
        .err
        .lines()
        .filter(|line| line.ends_with(": upgrading"))
        .collect();
    assert_eq!((order.len(), order[2]), (5, leader.as_str()), "{order:?}");
    for (role, hosts) in [("server", cluster.servers()), ("agent", cluster.agents())] {
        for host in hosts {
            let installed = fs::metadata(cluster.lab.srv(&host, "gantry")).expect("the binary exists");
            assert_eq!(installed.len(), content.len() as u64, "{host}");
            assert!(cluster.process(role, &host).is_alive(), "{host}");
        }
    }
}

#[test]
fn servers_and_agents_are_upgraded_one_at_a_time_under_load() {
    let dir = TempDir::new().expect("temporary directory");
    let cluster = Cluster::start(SHAPE);
    for host in [cluster.servers(), cluster.agents()].concat() {
        let installed = cluster.lab.srv(&host, "gantry");
        let linked = fs::hard_link(binary(), &installed);
        linked
            .or_else(|_| fs::copy(binary(), &installed).map(drop))
            .expect("the binary can be copied");
    }
    cluster.import_busybox(&["busybox:v1"]);
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("web.yaml", WEB)])
        .ok();
    let _ = cluster.until_ready("web", SHAPE.agents);
    for host in cluster.agents() {
        for port in PORTS {
            until("the node routes to the service", || {
                let page = cluster.fetch(&host, port)?;
                if page == "served" { Ok(()) } else { Err(page) }
            });
        }
    }
    let containers = cluster.all_containers();
    assert_eq!(containers.len(), SHAPE.agents);
    let status = cluster.json(&["cluster", "status"]).expect("a status");
    let version = status["version"].as_u64().expect("a cluster version");
    let old = Release {
        binary: binary(),
        version,
    };
    let key = ReleaseKey::generate(dir.path(), "release");
    let new = Release {
        binary: emulating_binary(dir.path(), version + 1, &key),
        version: version + 1,
    };

    let stream = |host: &str, port: u16| Stream {
        target: format!("{}:{port}", Lab::address(host)),
        name: format!("{host}:{port}"),
        host: "h1",
        inside: None,
        path: "/",
        keep_alive: false,
        connections: 1,
    };
    let mut streams = Vec::new();
    for host in cluster.agents() {
        streams.extend(PORTS.map(|port| stream(&host, port)));
    }
    let lab = &cluster.lab;
    let context = cluster.context();
    let counter = cluster.manifest("counter.yaml", COUNTER);
    let (loads, (writes, retries)) = std::thread::scope(|scope| {
        // Dropping the sender stops the writer, also if the upgrade panics.
        let (running, done) = mpsc::channel();
        let context = &context;
        let counter = &counter;
        let releases = [&old, &new];
        let writer = scope.spawn(move || write(lab, context, counter, releases, &done));
        let program = Path::new(env!("CARGO_BIN_EXE_load"));
        let event = || {
            upgrade(&cluster, &old, &new);
            upgrade_with_command(&cluster, &key);
        };
        let loads = under_load(&cluster, program, &streams, ("upgrade", "rolling upgrade"), event);
        drop(running);
        (loads, writer.join().expect("every write succeeds"))
    });
    println!("FIGURE upgrade: {writes} writes, {retries} retries");

    assert!(
        loads.iter().all(|load| load.failed == 0 && load.requests > 20),
        "{loads:?}"
    );
    let counter = cluster
        .json(&["service", "inspect", "counter"])
        .expect("the service exists");
    assert!(writes > 2, "only {writes} writes");
    assert_eq!(counter["revision"], writes, "no write is lost or applied twice");
    let after = cluster.all_containers();
    assert!(
        containers.is_subset(&after),
        "{containers:?} were replaced by {after:?}"
    );
}
