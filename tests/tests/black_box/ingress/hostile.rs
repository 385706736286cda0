//! What an anonymous client and the author of a rule cannot do to the ingress of a small node.

use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, Lab, until, web_rootfs};

use super::SHAPE;

/// The replica responds with the headers that a client might forge.
const ECHO: &str = r#"
name: echo
services:
  web:
    image: web:v1
    command: ["/usr/sbin/nginx", "-c", "/etc/nginx.conf"]
    configs: [{ source: site, target: /etc/nginx.conf }]
    x-gantry: { ingress: { host: echo.test, port: 80 } }
configs:
  site:
    content: |
      daemon off; user root; error_log stderr; pid /tmp/nginx.pid;
      events {}
      http {
        access_log off;
        server { return 200 "upgrade=$$http_upgrade port=$$http_x_forwarded_port prefix=$$http_x_forwarded_prefix"; }
      }
"#;

/// Makes the agent of a host see 2 GiB of memory.
const SHRINK: &str =
    "sed 's/^MemTotal:.*/MemTotal: 2097152 kB/' /proc/meminfo >/srv/meminfo; mount --bind /srv/meminfo /proc/meminfo";

#[test]
fn the_ingress_resists_forged_headers_unread_responses_and_many_expressions() {
    let lab = Lab::up(2);
    let _ = lab.exec("h2", &["sh", "-ec", SHRINK]).ok();
    let cluster = Cluster::start_on(lab, ClusterSpec { agents: 1, ..SHAPE });
    let tar = web_rootfs(cluster.dir(), Path::new(env!("CARGO_BIN_EXE_load")));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
        .ok();
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("echo.yaml", ECHO)])
        .ok();
    let address = Lab::address("h2");
    let get = |headers: &[&str]| {
        let mut curl = vec!["curl", "-s", "-m", "10", &address];
        curl.extend(headers.iter().flat_map(|header| ["-H", header]));
        cluster.lab.exec("h1", &curl).out
    };
    until("the replica is served", || {
        let page = get(&["Host: echo.test"]);
        if page.starts_with("upgrade=") {
            Ok(())
        } else {
            Err(page)
        }
    });

    let forged = get(&[
        "Host: echo.test",
        "Connection: upgrade",
        "Upgrade: unnamed",
        "X-Forwarded-Port: 666",
        "X-Forwarded-Prefix: /forged",
    ]);
    let bracketed = get(&["Host: [echo.test]"]);
    // 1,200 requests, of which a client may have 1,024 open.
    let unread = ["python3", "-c", include_str!("unread.py"), &address, "echo.test", "6"];
    let flooded = cluster.lab.exec("h1", &unread).ok();
    let expressions = apply_many_expressions(&cluster);
    assert_eq!(
        [forged.as_str(), bracketed.trim(), flooded.trim(), expressions.as_str()],
        ["upgrade= port=80 prefix=", "400 Bad Request", "429", "refused"]
    );
}

/// Applies 1,920 short expressions, whose caches take more than a namespace may have. Fewer long ones would do too, but an
/// unoptimized server on a busy machine cannot compile them before the request times out.
fn apply_many_expressions(cluster: &Cluster) -> String {
    let headers = Vec::from_iter((0..64).map(|number| format!("h{number}: '~a'"))).join(", ");
    let service = |name: &str| {
        let rule = |number| format!("{{ host: {name}.test, path: /{number}, port: 80, headers: {{ {headers} }} }}");
        let rules = Vec::from_iter((0..15).map(rule)).join(", ");
        format!("{name}: {{ image: 'web:v1', command: [sh], x-gantry: {{ ingress: [{rules}] }} }}")
    };
    let manifest = cluster.manifest(
        "many.yaml",
        &format!("{{ name: many, services: {{ {}, {} }} }}", service("a"), service("b")),
    );
    let applied = cluster.gantry(&["apply", "-f", &manifest]);
    if applied.err.contains("may compile to 64 MiB") {
        return "refused".to_string();
    }
    format!("exit status {}: {}", applied.code, applied.err)
}
