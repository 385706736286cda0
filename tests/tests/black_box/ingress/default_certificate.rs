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

/// A certificate with another's key is refused as a renewal, and reported as a first version.
fn break_the_secret(cluster: &Cluster) {
    let read = |subject: &str| std::fs::read_to_string(issue(cluster, subject)).expect("the file exists");
    let other = read("other");
    let (key, _) = other.split_once("-----BEGIN CERT").expect("the key comes first");
    let path = cluster.manifest("mismatched.pem", &format!("{key}{}", read("broken")));
    let refused = cluster.gantry(&["secret", "update", "edge/wildcard", &path]);
    assert!(refused.err.contains("lacks a certificate"), "{refused:?}");
    until_trace_has(cluster, "shop", "CN=renewed");
    let refused = cluster.gantry(&["secret", "rm", "edge/wildcard"]);
    assert!(refused.err.contains("default certificate"), "{refused:?}");

    let apply = |file: &str| {
        let site = SITE
            .replace("NAME", "wiki")
            .replace("tls: default", "tls: { secret: own }");
        let manifest = format!("{site}secrets: {{ own: {{ file: '{file}' }} }}\n");
        cluster.gantry(&["apply", "-f", &cluster.manifest("wiki.yaml", &manifest)])
    };
    let _ = apply(&path).ok();
    for command in [
        &["explain", "https://wiki.apps.test/"][..],
        &["route", "ls"],
        &["doctor"],
    ] {
        until(&format!("{command:?} names the cause"), || {
            let output = cluster.gantry(command);
            let text = output.out + &output.err;
            text.contains("has no matching key").then_some(()).ok_or(text)
        });
    }
    let _ = apply(&issue(cluster, "repaired")).ok();
    let refused = apply(&path);
    assert!(refused.err.contains("lacks a certificate"), "{refused:?}");
    until_trace_has(cluster, "wiki", "CN=repaired");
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
    let stats = cluster.gantry(&["ingress", "stats", "--rules", "-n", "blog"]).out;
    assert!(stats.contains("blog.apps") && !stats.contains("shop.apps"), "{stats}");

    let _ = share("blog").ok();
    until_trace_has(&cluster, "blog", "CN=renewed");
    until_trace_has(&cluster, "shop", "unrecognized name");
}
