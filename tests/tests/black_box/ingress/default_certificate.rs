//! The cluster's default certificate.

use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, until};

/// The rule needs no replica to answer.
const SITE: &str = r#"
name: NAME
services:
  web:
    image: busybox:1
    init: true
    command: [httpd, -f]
    x-gantry: { ingress: { host: NAME.apps.test, tls: default, hsts: true, redirect: "https://other.test" } }
"#;

/// Returns the path of a file with a new certificate and its key.
fn issue(cluster: &Cluster, subject: &str) -> String {
    let created = Command::new("openssl")
        .args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -keyout -".split(' '))
        .args(["-subj", &format!("/CN={subject}")])
        .output()
        .expect("openssl is installed");
    assert!(created.status.success(), "{created:?}");
    cluster.manifest(&format!("{subject}.pem"), &String::from_utf8_lossy(&created.stdout))
}

/// Waits until curl's trace of a request for the host of a namespace contains a text.
fn until_trace_has(cluster: &Cluster, namespace: &str, text: &str) {
    let resolve = format!("{namespace}.apps.test:443:{}", Lab::address("h2"));
    let url = format!("https://{namespace}.apps.test/");
    until(&format!("{url} shows {text}"), || {
        let trace = cluster
            .lab
            .exec("h1", &["curl", "-sSkv", "-m", "10", "--resolve", &resolve, &url])
            .err;
        trace.contains(text).then_some(()).ok_or(trace)
    });
}

/// Stores a certificate with another's key, and then a valid one again.
fn break_the_secret(cluster: &Cluster) {
    let read = |subject: &str| std::fs::read_to_string(issue(cluster, subject)).expect("the file exists");
    let other = read("other");
    let (key, _) = other.split_once("-----BEGIN CERT").expect("the key comes first");
    let path = cluster.manifest("mismatched.pem", &format!("{key}{}", read("broken")));
    let _ = cluster.gantry(&["secret", "update", "edge/wildcard", &path]).ok();
    until("the ingress has the new version", || {
        let notes = cluster.gantry(&["ingress", "stats", "--node", "h2"]).err;
        notes.contains("last valid certificate").then_some(()).ok_or(notes)
    });
    until_trace_has(cluster, "shop", "CN=renewed");
    for command in [
        &["explain", "https://shop.apps.test/"][..],
        &["route", "ls"],
        &["doctor"],
    ] {
        let output = cluster.gantry(command);
        let text = output.out + &output.err;
        assert!(text.contains("has no matching key"), "{command:?}: {text}");
    }
    let refused = cluster.gantry(&["secret", "rm", "edge/wildcard"]);
    assert!(refused.err.contains("default certificate"), "{refused:?}");
    let _ = cluster
        .gantry(&["secret", "update", "edge/wildcard", &issue(cluster, "renewed")])
        .ok();
}

#[test]
fn the_default_certificate_follows_its_secret_and_its_namespaces() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:1"]);
    for name in ["shop", "blog"] {
        let manifest = cluster.manifest(&format!("{name}.yaml"), &SITE.replace("NAME", name));
        let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    }
    let share = |with: &str| {
        cluster.gantry(&[
            "cluster",
            "update",
            "--default-tls",
            "edge/wildcard",
            "--default-tls-for",
            with,
        ])
    };
    assert!(
        share("shop")
            .fails_with(1)
            .contains("secret edge/wildcard does not exist")
    );
    let _ = cluster
        .gantry(&["secret", "create", "edge/wildcard", &issue(&cluster, "original")])
        .ok();
    assert!(share("shop").ok().contains("edge/wildcard for shop"));
    until_trace_has(&cluster, "shop", "CN=original");
    until_trace_has(&cluster, "shop", "max-age=31536000");
    until_trace_has(&cluster, "blog", "unrecognized name");
    let explained = cluster.gantry(&["explain", "https://blog.apps.test/"]);
    assert!(explained.out.contains("no default certificate"), "{explained:?}");

    let _ = cluster
        .gantry(&["secret", "update", "edge/wildcard", &issue(&cluster, "renewed")])
        .ok();
    until_trace_has(&cluster, "shop", "CN=renewed");

    break_the_secret(&cluster);
    let stats = cluster.gantry(&["ingress", "stats", "-n", "blog"]).out;
    assert!(stats.contains("blog.apps") && !stats.contains("shop.apps"), "{stats}");

    let _ = share("blog").ok();
    until_trace_has(&cluster, "blog", "CN=renewed");
    until_trace_has(&cluster, "shop", "unrecognized name");
}
