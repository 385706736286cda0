//! Two nodes each run a replica of 40 % of their memory. One of them moves for a replica of 70 %, and no request fails.

use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, FileSystem, Kubernetes, Lab, Stream, under_load, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const SERVER: &str = r#"[sh, -c, "mkdir /w; echo served > /w/index.html; exec busybox httpd -f -p 8080 -h /w"]"#;

/// The two small services, with their published ports.
const SMALL: [(&str, u16); 2] = [("left", 30081), ("right", 30082)];

/// Deploys the small services, and returns the manifest of the large one. `text` returns the manifest for a name, a published port and a
/// reservation in MiB.
fn fill_both_nodes(cluster: &Cluster, text: fn(&str, u16, u64) -> String) -> String {
    cluster.import_replicated_busybox();
    let _ = cluster.gantry(&["cluster", "update", "--placement", "spread"]).ok();
    let nodes = cluster.json(&["node", "ls"]).expect("the nodes");
    let memory_mib = nodes[0]["facts"]["memory"].as_u64().expect("bytes") >> 20;
    for (name, port) in SMALL {
        apply(
            cluster,
            &cluster.manifest("small.yaml", &text(name, port, memory_mib * 40 / 100)),
        );
        until_serves(cluster, name, port);
    }
    assert_ne!(host(cluster, "left"), host(cluster, "right"));
    cluster.manifest("large.yaml", &text("large", 30083, memory_mib * 70 / 100))
}

/// Also lets the replicas of a [`gated`] service become healthy.
fn until_serves(cluster: &Cluster, service: &str, port: u16) {
    until("the service responds", || {
        for replica in cluster.replicas(service)? {
            if replica["observed"]["ready"] != true {
                let id = replica["id"].as_str().expect("an ID");
                let _ = cluster.gantry(&["exec", id, "sh", "-c", "touch /ready; sync /ready /"]);
            }
        }
        cluster.fetch("h2", port)
    });
}

fn apply(cluster: &Cluster, manifest: &str) {
    let _ = cluster.gantry(&["apply", "-f", manifest]).ok();
}

/// `planned` is how a plan describes the move.
fn check_room_is_made(cluster: &Cluster, text: fn(&str, u16, u64) -> String, planned: &str) {
    let large = fill_both_nodes(cluster, text);
    until("the plan shows a move", || {
        let plan = cluster.gantry(&["plan", "-f", &large]);
        let shown = plan.out + &plan.err;
        shown.contains(planned).then_some(()).ok_or(shown)
    });
    let streams = SMALL.map(|(name, port)| Stream {
        name: name.to_string(),
        host: "h1",
        inside: None,
        target: format!("{}:{port}", Lab::address("h2")),
        path: "/",
        keep_alive: false,
        connections: 1,
    });
    let load = Path::new(env!("CARGO_BIN_EXE_load"));
    let results = under_load(cluster, load, &streams, ("room", "a replica moves"), || {
        apply(cluster, &large);
        let _ = cluster.until_ready("large", 1);
    });
    for stats in results {
        assert!(stats.failed == 0 && stats.requests > 0, "{stats:?}");
    }
    assert_eq!(host(cluster, "left"), host(cluster, "right"));
    let events = cluster.gantry(&["events"]).ok();
    assert!(events.contains("makes room on"), "{events}");
}

fn host(cluster: &Cluster, service: &str) -> String {
    cluster.host_of(&cluster.until_ready(service, 1)[0])
}

fn compose(name: &str, port: u16, mib: u64) -> String {
    format!(
        r#"
name: {name}
services:
  {name}:
    image: busybox:v1
    command: {SERVER}
    stop_grace_period: 1s
    ports: ["{port}:8080"]
    healthcheck: {{ test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], start_period: 20s, start_interval: 100ms }}
    deploy: {{ update_config: {{ monitor: 200ms }}, resources: {{ reservations: {{ memory: {mib}m }} }} }}
"#
    )
}

fn deployment(name: &str, port: u16, mib: u64) -> String {
    format!(
        r"
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata:
      labels: {{app: {name}}}
      annotations: {{cluster-autoscaler.kubernetes.io/safe-to-evict: 'true'}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{{name: cache, emptyDir: {{}}}}]
      containers:
        - name: main
          image: busybox:v1
          command: {SERVER}
          volumeMounts: [{{name: cache, mountPath: /cache}}]
          readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 1}}
          resources: {{requests: {{memory: {mib}Mi}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{type: NodePort, selector: {{app: {name}}}, ports: [{{port: 8080, nodePort: {port}}}]}}
"
    )
}

#[test]
fn a_compose_replica_moves_to_make_room() {
    check_room_is_made(&Cluster::start(SHAPE), compose, "REPLICA TO MOVE");
}

#[test]
fn a_pod_of_a_deployment_moves_to_make_room() {
    let Some(cluster) = Kubernetes::start_as(SHAPE) else {
        return;
    };
    check_room_is_made(&cluster, deployment, "would move from h");
}

/// Like [`compose`], but a replica is unhealthy until it has the file `/ready`.
fn gated(name: &str, port: u16, mib: u64) -> String {
    let check = r#"[CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8080/"], start_period: 20s"#;
    let text = compose(name, port, mib);
    assert!(text.contains(check));
    text.replace(check, "[CMD, test, -e, /ready], start_period: 10m")
}

#[test]
fn a_move_to_make_room_is_completed_after_a_power_cut_of_all_machines() {
    let cluster = &Cluster::start_on_disks(ClusterSpec { lease_s: 60, ..SHAPE }, FileSystem::Ext4);
    apply(cluster, &fill_both_nodes(cluster, gated));
    until("a successor runs beside its predecessor", || {
        let mut replicas = cluster.replicas("left")?;
        replicas.extend(cluster.replicas("right")?);
        replicas.retain(|replica| replica["observed"]["phase"] == "running");
        (replicas.len() == 3).then_some(()).ok_or(format!("{replicas:?}"))
    });
    assert!(cluster.replicas("large").unwrap()[0]["node"].is_null());

    let hosts = ["h1", "h2", "h3"];
    cluster.lab.cut_power(&hosts);
    for host in hosts {
        cluster.power_on(host);
    }

    // The successor is still unhealthy, so only the predecessor can respond.
    for (_, port) in SMALL {
        until("the service responds again", || cluster.fetch("h2", port));
    }
    until("the large replica is placed", || {
        for (name, port) in SMALL {
            until_serves(cluster, name, port);
        }
        let large = cluster.replicas("large")?;
        let is_placed = large.iter().any(|replica| !replica["node"].is_null());
        is_placed.then_some(()).ok_or(format!("{large:?}"))
    });
    until_serves(cluster, "large", 30083);
    assert_eq!(host(cluster, "left"), host(cluster, "right"));
    assert_ne!(host(cluster, "left"), host(cluster, "large"));
    let events = cluster.gantry(&["events"]).ok();
    assert_eq!(events.matches("makes room on").count(), 1, "{events}");
}
