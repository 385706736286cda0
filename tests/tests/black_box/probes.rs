//! Probes, lifecycle hooks and shared volumes, with real containers.

use gantry_tests::{Cluster, ClusterSpec, until};
use serde_json::Value;

/// Starts a cluster with one node and applies the services, which may use `*base`.
fn start(services: &str) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let base = "x-base: &base {image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 0s}";
    let path = cluster.manifest("shop.yaml", &format!("name: shop\n{base}\n{services}"));
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    cluster
}

/// Runs a shell line in a container of the first replica of `web`.
fn shell(cluster: &Cluster, container: &str, line: &str) -> String {
    let output = cluster.gantry(&["exec", "-c", container, "web", "--", "sh", "-c", line]);
    output.ok().trim().to_string()
}

/// Waits until the status of the only replica of `web` satisfies `check`, and returns it.
fn until_observed(cluster: &Cluster, what: &str, check: impl Fn(&Value) -> bool) -> Value {
    until(what, || match &cluster.replicas("web")?[..] {
        [replica] if check(&replica["observed"]) => Ok(replica["observed"].clone()),
        other => Err(format!("{other:?}")),
    })
}

fn until_unready(cluster: &Cluster, reason: &str) -> Value {
    until_observed(cluster, reason, |observed| {
        observed["ready"] == false && observed["message"].as_str().is_some_and(|text| text.contains(reason))
    })
}

/// The sidecar answers each connection with the HTTP/2 frames of a gRPC health response. Its status is in a file:
/// 1 is serving, 2 is not. It answers after 100 bytes, which reach into the request's headers.
const PROBED: &str = r#"services:
  web:
    <<: *base
    command: [sh, -c, "httpd -p 80 -h /state; nc -ll -p 81 -e true; sleep 100000"]
    ports: ["8080:80"]
    x-gantry:
      shared_volumes: { state: { memory: true, size: 1m } }
      shared_mounts: ["state:/state"]
      probes:
        startup:
          exec: [sh, -c, "test -e /state/started && nc 127.0.0.1 81"]
          period: 100ms
          timeout: 10s
          failure_threshold: 10000
        readiness: { http: { port: 80, path: /ready }, period: 100ms, timeout: 10s, failure_threshold: 1 }
        liveness: { tcp: { port: 81 }, period: 100ms, timeout: 10s }
      init:
        fill:
          <<: *base
          user: web
          command: [sh, -c, "cd /in && echo up > index.html && touch ready && echo 1 > grpc"]
          shared_mounts: ["state:/in"]
      sidecars:
        rpc:
          <<: *base
          command: [nc, -ll, -p, "9000", -e, sh, /answer]
          configs: [{ source: answer, target: /answer }]
          shared_mounts: ["state:/state:ro"]
          probes:
            readiness: { grpc: { port: 9000 }, period: 200ms, timeout: 10s, failure_threshold: 1 }
configs:
  answer:
    content: |
      printf '\0\0\0\4\0\0\0\0\0'
      dd bs=1 count=100 of=/dev/null 2>/dev/null
      printf '\0\0\1\1\4\0\0\0\1\210'
      printf '\0\0\7\0\0\0\0\0\1\0\0\0\0\2\10'
      if grep -q 1 /state/grpc; then printf '\1'; else printf '\2'; fi
      printf '\0\0\17\1\5\0\0\0\1\0\13grpc-status\1'; printf 0
      cat >/dev/null
"#;

#[test]
fn probes_gate_traffic_and_restart_the_container() {
    let cluster = &start(PROBED);
    let host = &cluster.agents()[0];
    let until_serving = |is_serving: bool| {
        until("the port follows readiness", || match cluster.fetch(host, 8080) {
            result if result.is_ok() == is_serving => Ok(()),
            result => Err(format!("{result:?}")),
        });
    };

    let _ = until_unready(cluster, "startup probe");
    assert!(cluster.fetch(host, 8080).is_err(), "it listens, but has not started");
    let _ = shell(cluster, "web", "touch /state/started");
    until_serving(true);

    let _ = shell(cluster, "web", "rm /state/ready");
    let _ = until_unready(cluster, "GET /ready on port 80: status 404");
    until_serving(false);
    let _ = shell(cluster, "web", "touch /state/ready; echo 2 > /state/grpc");
    let _ = until_unready(cluster, "NOT_SERVING");
    let observed = until_observed(cluster, "only the sidecar fails", |observed| {
        observed["containers"][2]["ready"] == true
    });
    assert_eq!(observed["restarts"], 0, "readiness restarts nothing: {observed}");
    let why = cluster.gantry(&["explain", "web.1"]).ok();
    assert!(why.contains("container rpc is running and not ready"), "{why}");
    let listed = cluster.gantry(&["ps"]).ok();
    assert!(listed.contains("(not ready: rpc)"), "{listed}");
    let _ = shell(cluster, "web", "echo 1 > /state/grpc");
    until_serving(true);

    let _ = shell(cluster, "web", "killall nc");
    let observed = until_observed(cluster, "the liveness probe restarts it", |observed| {
        observed["restarts"] == 1 && observed["ready"] == true
    });
    let containers = observed["containers"].as_array().expect("the status of each container");
    let shown = |container: &Value| {
        format!("{} {} {}", container["name"], container["state"], container["restarts"]).replace('"', "")
    };
    assert_eq!(
        containers.iter().map(shown).collect::<Vec<_>>(),
        ["fill terminated 0", "rpc running 0", "web running 1"]
    );
    assert_eq!(
        shell(cluster, "rpc", "touch /state/new 2>/dev/null || echo read-only"),
        "read-only"
    );
}

const HOOKED: &str = r#"services:
  web:
    <<: *base
    command: [sh, -c, "trap 'echo signal >> /log/events; exit' TERM; sleep 100000 & wait"]
    stop_grace_period: 30s
    volumes: ["log:/log"]
    deploy: { update_config: { order: stop-first, monitor: 200ms } }
    post_start:
      - command: [sh, -c, "sleep 0.2; echo $$(whoami) $$WORD $$PWD > /scratch/user"]
        user: web
        working_dir: /www
        environment: [WORD=in]
      - command: [sh, -c, "cat /scratch/user >> /log/events"]
    pre_stop:
      - command: [sh, -c, "sleep 0.2; echo first >> /log/events"]
      - x-gantry: { sleep: 100ms }
      - command: [sh, -c, "echo second >> /log/events"]
    x-gantry:
      shared_volumes: { scratch: }
      shared_mounts: ["scratch:/scratch"]
      sidecars:
        reader: { <<: *base, shared_mounts: ["scratch:/in"] }
volumes: { log: }
"#;

#[test]
fn hooks_run_in_order_and_a_shared_volume_lasts_as_long_as_its_replica() {
    let cluster = &start(HOOKED);
    let _ = cluster.until_ready("web", 1);
    assert_eq!(shell(cluster, "reader", "touch /in/old; cat /in/user"), "web in /www");

    let _ = cluster.gantry(&["service", "restart", "web", "--wait"]).ok();
    let _ = cluster.until_ready("web", 1);
    assert_eq!(
        shell(cluster, "web", "cat /log/events"),
        "web in /www\nfirst\nsecond\nsignal\nweb in /www"
    );
    assert_eq!(shell(cluster, "reader", "ls /in"), "user");
}

#[test]
fn the_event_of_a_failed_hook_has_no_value_from_the_env_file() {
    let cluster = &start(HOOKED);
    let manifest = "services: {api: {image: 'busybox:v1', command: [sleep, '1000'], stop_grace_period: 2s, \
                    pre_stop: [{command: ['${PROGRAM}']}]}}";
    cluster.lab.write("h1", "hidden/.env", "PROGRAM=Canary-0123456789\n");
    let path = cluster.lab.write("h1", "hidden/compose.yaml", manifest);
    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    let _ = cluster.gantry(&["service", "restart", "hidden/api", "--wait"]).ok();
    let events = until("the hook has failed", || {
        let events = cluster.gantry(&["events", "-n", "hidden"]).ok();
        events.contains("hook").then(|| events.clone()).ok_or(events)
    });
    assert!(!events.contains("Canary"), "{events}");
}
