//! Frontends that select replicas by label, and routes to them: no request fails during a rollout, a change of the selector, or the
//! deletion of a selected service.

use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, Lab, Stream, under_load, until, web_rootfs};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const LOAD: &str = env!("CARGO_BIN_EXE_load");

/// The frontend's published port, and the port of the ingress.
const PORTS: [u16; 2] = [8088, 80];

fn apply(cluster: &Cluster, blue: &str) {
    let service = |color: &str, page: &str| {
        format!(
            r#"
  {color}:
    <<: *base
    command: [sh, -c, "mkdir /w; echo {page} > /w/index.html; exec busybox httpd -f -p 8080 -h /w"]
    labels: {{ app: web, color: {color} }}
    healthcheck: {{ test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], start_period: 20s, start_interval: 100ms }}
    deploy: {{ endpoint_mode: none, update_config: {{ order: start-first, monitor: 200ms }} }}"#
        )
    };
    let blue = service("blue", blue);
    let green = service("green", "green");
    let text = format!(
        r#"
name: shop
x-base: &base {{ image: "web:v1", command: [sleep, "100000"], stop_grace_period: 1s, init: true }}
services:
  client: {{ <<: *base, deploy: {{ update_config: {{ monitor: 200ms }} }} }}{blue}{green}
"#
    );
    let path = cluster.manifest("compose.yaml", &text);
    let _ = run(cluster, &format!("apply -f {path} --wait --timeout 50s"));
}

fn run(cluster: &Cluster, command: &str) -> String {
    cluster.gantry(&command.split(' ').collect::<Vec<_>>()).ok()
}

/// Waits until the virtual IP, and the published port and the ingress of every node, serve the page.
fn until_served(cluster: &Cluster, expected: &str) {
    let check = |page: String| (page.trim() == expected).then_some(()).ok_or(page);
    for host in cluster.agents() {
        for port in PORTS {
            until("the node serves the page", || check(cluster.fetch(&host, port)?));
        }
    }
    until("the virtual IP serves the page", || {
        let wget = ["exec", "client.1", "--", "wget", "-q", "-O", "-", "http://web/"];
        check(cluster.gantry(&wget).out)
    });
}

#[test]
fn selected_replicas_change_without_a_failed_request() {
    let cluster = Cluster::start(SHAPE);
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
        .ok();
    apply(&cluster, "blue1");
    let _ = run(
        &cluster,
        "frontend create shop/web --selector color=blue --port 80:8080 --publish 8088:8080",
    );
    let _ = run(&cluster, "route create shop/site --host * --frontend web --port 80");
    until_served(&cluster, "blue1");

    for url in ["http://web:8080/", "http://blue:8080/"] {
        let result = cluster.gantry(&["exec", "client.1", "--", "timeout", "1", "wget", "-q", "-O", "-", url]);
        assert_ne!(result.code, 0, "{url} must not be reachable: {result:?}");
    }
    assert_eq!(run(&cluster, "frontend ls -o name"), "client\nweb\n");
    assert!(run(&cluster, "ingress ls").contains("web:80"));
    assert!(run(&cluster, "explain shop/site").contains("ready endpoint"));
    let error = cluster.gantry(&["frontend", "rm", "shop/client"]).fails_with(1);
    assert!(error.contains("owned by service shop/client"), "{error}");

    let client = cluster.until_ready("client", 1).remove(0);
    let mut containers = cluster.all_containers().into_iter();
    let client = containers
        .find(|container| client["id"] == container.replica)
        .expect("it runs");
    let stream = |target: String| Stream {
        name: target.clone(),
        host: "h1",
        inside: None,
        target,
        path: "/",
        keep_alive: false,
        connections: 1,
    };
    let mut streams = Vec::from(PORTS.map(|port| stream(format!("{}:{port}", Lab::address("h2")))));
    streams.push(Stream {
        host: &client.host,
        inside: Some(&client),
        ..stream("web:80".to_string())
    });
    let changes = || {
        apply(&cluster, "blue2");
        until_served(&cluster, "blue2");
        let _ = run(&cluster, "frontend update shop/web --selector color=green");
        until_served(&cluster, "green");
        let _ = run(&cluster, "frontend update shop/web --selector app=web");
        until_served(&cluster, "blue2");
        let _ = run(&cluster, "delete -n shop blue");
        until("blue is deleted", || {
            match cluster.gantry(&["service", "inspect", "blue"]).code {
                0 => Err("it exists".to_string()),
                _ => Ok(()),
            }
        });
    };
    let what = ("frontends", "rollout, selector change and deletion");
    for stats in under_load(&cluster, Path::new(LOAD), &streams, what, changes) {
        assert!(stats.failed == 0 && stats.requests > 0, "{stats:?}");
    }
}
