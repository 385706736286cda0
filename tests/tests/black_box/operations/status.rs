//! Follows `health.md` and `doctor.md`, and breaks the cluster in the ways that they describe.

use std::path::Path;
use std::process::{Command, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, binary, until};
use serde_json::Value;

use crate::operations::repair::SlowDisk;

/// Part of every planted secret.
const MARKER: &str = "hunter2";

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sh", "-c", "echo hunter2-log; sleep 1000"]
    environment: { PASSWORD: hunter2-environment, DATABASE: "postgres://shop:hunter2-url@db/shop" }
    labels: { key: hunter2-label }
    secrets: [password]
    configs: [settings]
    deploy: { placement: { constraints: ["node.hostname == h3"] } }
  sick:
    image: busybox:v1
    command: ["sleep", "1000"]
    healthcheck: { test: ["CMD-SHELL", "echo hunter2-probe; exit 1"], interval: 1s, retries: 1 }
    deploy: { placement: { constraints: ["node.hostname == h2"] } }
secrets:
  password: { file: ./password }
configs:
  settings: { content: hunter2-config }
"#;

/// Drops large pings, tunnel traffic, and connections from `h2` to the agent.
const FIREWALL: &str = "table inet host {
    chain input {
        type filter hook input priority 0; policy drop;
        meta length > 1300 meta l4proto icmp drop
        ip saddr 10.77.0.2 tcp dport 7601 drop
        meta l4proto { tcp, icmp } accept
        udp dport { 7600, 7601 } accept
    }
}
";

/// Runs the shell blocks of a page in the cluster's directory.
fn follow(cluster: &Cluster, page: &str) {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let text = std::fs::read_to_string(Path::new(&package).join("../docs/reference/operations").join(page));
    let text = text.expect("the page is readable").replace("10.0.0.", "10.77.0.");
    for code in text
        .split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.strip_prefix("sh\n"))
    {
        let script = format!(
            "gantry() {{ '{}' \"$@\"; }}; export GANTRY_CONTEXT='{}' no_proxy='*'; unset GANTRY_SERVER; cd '{}'\n{code}",
            binary(),
            cluster.context().display(),
            cluster.dir().display()
        );
        let _ = cluster.lab.exec("h1", &["bash", "-euc", &script]).ok();
    }
}

fn until_http(cluster: &Cluster, host: &str, port_and_path: &str, expected: &str) {
    let url = format!("https://{}:{port_and_path}", Lab::address(host));
    until(&format!("{url} returns {expected}"), || {
        let curl = ["curl", "-sk", "--noproxy", "*", "-m", "5", "-w", "%{http_code}", &url];
        let response = cluster.lab.exec("h1", &curl).out;
        response.ends_with(expected).then_some(()).ok_or(response)
    });
}

fn parse(output: &CommandOutput) -> Value {
    serde_json::from_str(&output.out).unwrap_or_else(|error| panic!("{error}: {}{}", output.out, output.err))
}

/// Returns one of the checks of `gantry doctor` as JSON text.
fn check(report: &Value, name: &str) -> String {
    let mut checks = report["checks"].as_array().into_iter().flatten();
    checks
        .find(|check| check["name"] == name)
        .expect("the check exists")
        .to_string()
}

/// Waits until each named check contains its text, and returns the exit code.
fn until_doctor_finds(cluster: &Cluster, expected: &[(&str, &str)]) -> i32 {
    until("doctor reports the expected findings", || {
        let output = cluster.gantry(&["doctor", "-o", "json"]);
        let report = parse(&output);
        match expected
            .iter()
            .find(|(name, text)| !check(&report, name).contains(*text))
        {
            Some(missing) => Err(format!("{missing:?} is not in {report}")),
            None => Ok(output.code),
        }
    })
}

fn unpack(archive: &Path) -> String {
    let output = Command::new("tar").arg("-xzOf").arg(archive).output();
    CommandOutput::of(&output.expect("tar runs")).ok()
}

#[test]
fn every_command_and_path_reports_a_lost_quorum() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 10,
    });
    follow(&cluster, "health.md");
    until_http(&cluster, "h1", "7600/no/such/path", "404");
    until_http(&cluster, "h4", "7601/", "404");

    let survivor = cluster.leader();
    let frozen: Vec<String> = cluster.servers().into_iter().filter(|host| *host != survivor).collect();
    for host in &frozen {
        cluster.process("server", host).signal("STOP");
    }
    until_http(&cluster, &survivor, "7600/readyz", "no quorum\n503");
    until_http(&cluster, &survivor, "7600/healthz", "200");
    // The errors of the frozen servers come last.
    let servers = [&survivor, &frozen[0], &frozen[1]].map(|host| format!("{}:7600", Lab::address(host)));
    let servers = servers.join(",");
    let bundle = cluster.dir().join("support.tar.gz");
    let start = |line: &str| {
        let arguments: Vec<&str> = ["--server", &servers].into_iter().chain(line.split(' ')).collect();
        let mut command = cluster.command("h1", &arguments);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.spawn().expect("gantry can be run")
    };
    let finish = |child: std::process::Child| CommandOutput::of(&child.wait_with_output().expect("gantry exits"));
    let lines = [
        "service ls",
        "ps",
        "node update h4 --label-add a=b",
        "cluster transfer-leader",
        "cluster token create agent",
    ];
    let running = lines.map(start);

    let status = finish(start("cluster status -o json"));
    let seen = parse(&status);
    assert!(status.fails_with(1).contains("no quorum"));
    assert!(seen["quorum"] == false && seen["leader"] == "", "{seen}");
    for server in seen["servers"].as_array().expect("a list") {
        let is_survivor = server["address"] == format!("{}:7600", Lab::address(&survivor));
        assert_eq!(
            server["status"],
            if is_survivor { "reachable" } else { "unreachable" },
            "{seen}"
        );
    }
    let alone = cluster.gantry_via(&survivor, &["cluster", "status"]);
    assert_eq!(
        (alone.code, alone.out.matches("unknown").count()),
        (1, 2),
        "{}",
        alone.out
    );
    let doctor = finish(start(&format!("doctor -o json --bundle {}", bundle.display())));
    let report = parse(&doctor);
    assert_eq!(doctor.code, 1, "{report}");
    assert!(
        check(&report, "quorum").contains("voters responding: 1 of 3"),
        "{report}"
    );
    assert!(check(&report, "nodes").contains("responding: 1 of 1"), "{report}");
    for host in &frozen {
        assert!(check(&report, "servers").contains(&Lab::address(host)), "{report}");
    }
    assert!(unpack(&bundle).contains("node h4"));
    for (line, child) in lines.into_iter().zip(running) {
        let error = finish(child).fails_with(1);
        assert!(
            error.contains("no quorum") && !error.contains("firewall"),
            "{line}: {error}"
        );
    }
    until_http(&cluster, "h4", "7601/readyz", "503");
    until_http(&cluster, "h4", "7601/healthz", "200");

    cluster.process("server", &frozen[0]).signal("CONT");
    until_http(&cluster, &survivor, "7600/readyz", "200");
    until_http(&cluster, "h4", "7601/readyz", "200");
    let _ = cluster.gantry(&["cluster", "status"]).ok();
    cluster.process("server", &frozen[1]).signal("CONT");
    let healthy = ["quorum", "servers", "nodes", "ports"].map(|name| (name, r#""status":"ok""#));
    let _ = until_doctor_finds(&cluster, &healthy);

    // An election is not a lost quorum.
    let leader = cluster.process("server", &cluster.leader());
    leader.signal("STOP");
    let _ = cluster.gantry(&["cluster", "status"]).ok();
    leader.signal("CONT");
}

#[test]
fn a_follower_with_a_stalled_disk_is_lagging_and_a_dead_one_unreachable() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 0,
        lease_s: 10,
    });
    let leader = cluster.leader();
    let slow = if leader == "h3" { "h2" } else { "h3" };
    let address = format!("{}:7600", Lab::address(slow));
    let until_shown = |expected: &str| {
        until(&format!("the follower is {expected}"), || {
            cluster.json_via(&leader, &["cluster", "token", "create", "agent"])?;
            let status = cluster.json_via(&leader, &["cluster", "status"])?;
            let mut servers = status["servers"].as_array().into_iter().flatten();
            let is_shown = servers.any(|server| server["address"] == address && server["status"] == expected);
            is_shown.then_some(()).ok_or_else(|| status.to_string())
        });
    };
    let disk = SlowDisk::of(&cluster, slow, 3000);
    until_shown("lagging");
    drop(disk);
    cluster.process("server", slow).kill();
    until_shown("unreachable");
}

#[test]
fn doctor_finds_network_faults_and_its_bundle_has_no_secrets() {
    let shape = ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 5,
    };
    // The tunnel is VXLAN on every kernel.
    let cluster = Cluster::start_with(Lab::up(3), shape, &["--encryption", "cross-subnet"]);
    let _ = until_doctor_finds(&cluster, &[("encryption", "sending unencrypted traffic: 2")]);
    let all_ok = [
        "quorum",
        "servers",
        "nodes",
        "versions",
        "certificates",
        "clocks",
        "ports",
        "mtu",
        "firewall",
        "data-path",
    ];
    assert_eq!(
        until_doctor_finds(&cluster, &all_ok.map(|name| (name, r#""status":"ok""#))),
        0
    );
    // There is no backup.
    let _ = cluster.gantry(&["doctor", "--strict"]).fails_with(1);

    cluster.import_busybox(&["busybox:v1"]);
    let _ = cluster.manifest("password", "hunter2-secret");
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", MANIFEST)])
        .ok();
    let _ = cluster
        .gantry(&["node", "update", "h2", "--label-add", "key=hunter2-node"])
        .ok();
    let _ = cluster.until_ready("web", 1);
    until("the cluster has stored the output of the health check", || {
        let seen = cluster.gantry(&["ps", "-a", "-o", "json"]).out;
        seen.contains("hunter2-probe").then_some(()).ok_or(seen)
    });
    follow(&cluster, "doctor.md");
    let content = unpack(&cluster.dir().join("support.tar.gz"));
    assert!(
        content.contains("shop/sick.1") && content.contains("node h3"),
        "{content}"
    );
    for secret in [MARKER, "PRIVATE KEY", &cluster.token("agent"), &cluster.token("server")] {
        assert!(!content.contains(secret), "{secret} is in {content}");
    }

    let _ = cluster
        .lab
        .exec("h3", &["nft", "-f", &cluster.manifest("firewall.nft", FIREWALL)])
        .ok();
    let expected = [
        ("ports", "cannot connect to node h3"),
        ("ports", "UDP 7602"),
        ("mtu", "carries"),
        ("firewall", "inet host input"),
        ("data-path", r#""status":"ok""#),
    ];
    // These are warnings: replicas are routed directly, and agents reach each other through the server.
    assert_eq!(until_doctor_finds(&cluster, &expected), 0);

    cluster.process("agent", "h3").kill();
    assert_eq!(
        until_doctor_finds(&cluster, &[("nodes", "went down"), ("ports", r#""findings":[]"#)]),
        1
    );
    let replicas = cluster.json(&["ps", "-a"]).expect("replicas are listed");
    let states: Vec<_> = replicas
        .as_array()
        .into_iter()
        .flatten()
        .filter(|replica| replica["service_name"] == "web")
        .map(|replica| replica["state"].as_str())
        .collect();
    assert!(
        states.contains(&Some("unknown")) && !states.contains(&Some("running")),
        "{replicas}"
    );
    assert_eq!(
        cluster.json(&["cluster", "status"]).expect("a status")["replicas_running"],
        0
    );

    cluster.process("server", "h1").kill();
    let expected = [("servers", "connection refused"), ("disks", r#""status":"unknown""#)];
    assert_eq!(until_doctor_finds(&cluster, &expected), 1);
}
