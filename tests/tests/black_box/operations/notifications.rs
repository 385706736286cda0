//! Follows `docs/reference/operations/notifications.md`, with Python's HTTP server and aiosmtpd as receivers. `control-plane/tests/cluster` has
//! the failover and the lost quorum.

use std::fs;
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, until};

/// Debian's Python, which has the packages of `deploy/setup`.
const PYTHON: &str = "/usr/bin/python3";

/// The certificate expires in two days.
const SHOP: &str = r#"
name: shop
services:
  migrate:
    image: busybox:1
    command: [sh, -c, "COMMAND"]
    deploy: { mode: replicated-job, restart_policy: { condition: none } }
  web:
    image: busybox:1
    command: [httpd, -f, -p, "80"]
    stop_grace_period: 0s
    depends_on: { migrate: { condition: service_completed_successfully } }
    x-gantry: { ingress: { host: shop.test, port: 80, tls: { secret: certificate } } }
secrets:
  certificate: { file: ./certificate.pem }
"#;

const WORKER: &str = r#"
name: bank
services:
  worker: { image: "busybox:1", command: [sh, -c, "COMMAND && exec sleep 1000"], restart: always, stop_grace_period: 0s }
  # It is never ready, which postpones the condition of its neighbor.
  slow: { image: "busybox:1", command: [sleep, "1000"], healthcheck: { test: [CMD, "false"], start_period: 1h }, stop_grace_period: 0s }
"#;

fn until_received(cluster: &Cluster, line: &str) -> String {
    until(&format!("a receiver gets {line}"), || {
        let received = fs::read_to_string(cluster.dir().join("received")).unwrap_or_default();
        if received.contains(line) {
            Ok(received)
        } else {
            Err(received)
        }
    })
}

fn start_receivers(cluster: &Cluster) {
    let dir = cluster.dir().display().to_string();
    let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=shop.test \
                  -addext subjectAltName=IP:127.0.0.1,DNS:shop.test -addext basicConstraints=CA:FALSE -keyout key.pem -out ca.pem \
                  && cat ca.pem key.pem > certificate.pem";
    let output = Command::new("sh").args(["-c", script]).current_dir(&dir).output();
    let _ = CommandOutput::of(&output.expect("sh runs")).ok();
    let receivers = cluster.manifest("receivers.py", include_str!("receivers.py"));
    let _ = cluster.lab.spawn("h1", "receivers.log", &[PYTHON, &receivers, &dir]);
    until_received(cluster, "listening");
}

#[test]
fn failures_and_their_resolution_reach_a_webhook_and_mail_servers() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:1"]);
    start_receivers(&cluster);
    let gantry = |line: &str| cluster.gantry(&Vec::from_iter(line.split_whitespace()));
    let add = |arguments: &str| gantry(&format!("notify add --delay 1s --interval 1s {arguments}")).ok();
    let mail = |name: &str, url: &str, password: &str| {
        let file = cluster.manifest("password", password);
        let ca = cluster.dir().join("ca.pem");
        add(&format!(
            "{name} {url} --to {name}@example.com --password-file {file} --ca-file {}",
            ca.display()
        ));
    };

    let _ = cluster.manifest("secret", &add("hook http://127.0.0.1:8025/hunter2"));
    mail("starttls", "smtp://gantry@example.com@127.0.0.1:8587", "hunter2");
    mail("tls", "smtps://gantry@example.com@127.0.0.1:8465", "hunter2");
    let _ = gantry("notify test").ok();
    until_received(&cluster, "hook test");
    until_received(&cluster, "\ntls@example.com [gantry] Test notification");

    mail("wrong", "smtp://gantry@example.com@127.0.0.1:8587", "hunter3");
    let error = gantry("notify test wrong").fails_with(1);
    assert!(
        error.contains("failed to log in") && !error.contains("hunter"),
        "{error}"
    );

    let apply = |manifest: &str, command: &str| {
        let file = cluster.manifest("compose.yaml", &manifest.replace("COMMAND", command));
        let _ = gantry(&format!("apply -f {file}")).ok();
    };
    apply(WORKER, "false");
    apply(SHOP, "false");
    until_received(&cluster, "hook firing job_failed service shop/migrate");
    until_received(&cluster, "starttls@example.com service shop/migrate: job failed");
    until_received(&cluster, "\ntls@example.com Reason: omitted");
    until_received(&cluster, "hook firing crash_loop service bank/worker");
    until_received(
        &cluster,
        "hook firing certificate_expiring host shop.test in namespace shop",
    );
    let listed = gantry("notify ls").ok();
    assert!(
        listed.contains("retrying: failed to log in") && !listed.contains("hunter"),
        "{listed}"
    );
    let bundle = cluster.dir().join("support.tar.gz").display().to_string();
    assert!(
        gantry(&format!("doctor --bundle {bundle}"))
            .out
            .contains("channel wrong")
    );
    let bundled = cluster.lab.exec("h1", &["tar", "-xzOf", &bundle]).ok();
    assert!(!bundled.contains("hunter"));
    let files = ["grep", "-rl", "hunter2", "/var/lib/gantry"];
    assert_eq!(cluster.lab.exec("h1", &files).out, "");

    apply(WORKER, "true");
    apply(SHOP, "true");
    until_received(&cluster, "hook resolved job_failed service shop/migrate");
    until_received(
        &cluster,
        "starttls@example.com Resolved: service bank/worker: crash loop",
    );
    let received = until_received(&cluster, "hook resolved crash_loop service bank/worker");
    assert!(
        !received.contains("service shop/web"),
        "only the cause is reported: {received}"
    );
    assert_eq!(gantry("notify rm wrong tls").ok(), "wrong\ntls\n");
}

const DATABASES: &str = r#"
name: shop
x-base: &base { image: "busybox:v1", command: [sleep, "1000"], stop_signal: KILL, deploy: { update_config: { monitor: 0s } } }
services:
  db: { <<: *base, volumes: ["data:/data"] }
  bare: { <<: *base, volumes: ["bare:/data", "scratch:/scratch"] }
  cache: { <<: *base, volumes: ["cache:/data"], x-gantry: { placement: { volumes: prefer } } }
volumes:
  data: { x-gantry: { standby: { every: 5s } } }
  scratch: { x-gantry: { backup: none } }
  bare:
  cache:
"#;

#[test]
fn doctor_names_data_without_a_copy_and_an_alert_names_the_service_that_has_lost_its_node() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 5,
    });
    cluster.import_replicated_busybox();
    start_receivers(&cluster);
    let run = |line: &str| cluster.run_line(line).ok();
    let secret = run("notify add --delay 1s --interval 1s hook http://127.0.0.1:8025/");
    let _ = cluster.manifest("secret", &secret);
    run("node pause h3");
    run(&format!("apply --wait -f {}", cluster.manifest("shop.yaml", DATABASES)));
    run("node activate h3");
    until("doctor names only the volume without a copy", || {
        let report = cluster.run_line("doctor").out;
        let findings = Vec::from_iter(report.lines().filter(|line| line.contains("- volume ")));
        let expected = "volume shop/shop_bare: has no backup or standby copy: the data exists only on node h2";
        let is_expected = matches!(findings[..], [only] if only.ends_with(expected));
        is_expected.then_some(()).ok_or(report)
    });
    let received = until_received(&cluster, "listening");
    assert!(!received.contains("service_unavailable"), "{received}");

    cluster.lab.disconnect("h2");
    let cause = "db.1: waiting for node h2, which is down: pinned by volume shop_data";
    until_received(&cluster, "hook firing service_unavailable service shop/db");
    until_received(
        &cluster,
        &format!("{cause}; the newest copy of volume shop_data is on node h3, and "),
    );
    until_received(&cluster, "`gantry volume promote --force shop/shop_data`");
    until_received(&cluster, "there is no copy of volume shop_bare");
    let received = until_received(&cluster, "hook firing node_down node h2");
    assert!(!received.contains("`gantry node rm h2`"), "that is refused: {received}");

    run("volume promote --force shop/shop_data");
    let received = until_received(&cluster, "hook resolved service_unavailable service shop/db");
    assert!(
        !received.contains("resolved service_unavailable service shop/bare"),
        "{received}"
    );
}
