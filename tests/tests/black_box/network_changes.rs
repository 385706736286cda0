//! A client and its server change their network in one `apply`, and their rollouts advance independently.

use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, Lab, Stream, under_load, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

/// A replica of version 2 becomes healthy only once the test has created `/tmp/2` in it.
const GATED: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sh, -c, "touch /tmp/1; echo VERSION > /tmp/index.html; exec httpd -f -h /tmp"]
  stop_grace_period: 0s
  healthcheck: { test: [CMD, test, -e, /tmp/VERSION], interval: 5s, start_period: 10m, start_interval: 200ms }
  deploy: { update_config: { order: start-first, monitor: 100ms } }
services:
  api: { <<: *base, networks: { netVERSION: { aliases: [aliasVERSION] } } }
  front: { <<: *base, networks: [netVERSION] }
  bystander: { image: "busybox:v1", command: [sleep, "1000"], stop_grace_period: 0s, networks: [net1] }
networks: { net1: {}, net2: {} }
"#;

/// Each request to `front` makes one to `api`.
const CHAINED: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  init: true
  command:
    - sh
    - -c
    - |
      mkdir /tmp/cgi-bin; echo ok > /tmp/index.html
      cat > /tmp/cgi-bin/api <<'END'
      #!/bin/sh
      reply=$$(wget -q -O /dev/null http://api/ 2>&1) && status='200 OK' || status="502 $$reply"
      printf 'HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok' "$$status"
      END
      chmod +x /tmp/cgi-bin/api; exec httpd -f -h /tmp
  healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 5s, start_period: 1m, start_interval: INTERVAL }
  networks: [NETWORK]
  deploy: { replicas: 2, update_config: { order: start-first, monitor: 100ms }, placement: { max_replicas_per_node: 1 } }
services:
  api: { <<: *base }
  front: { <<: *base, ports: ["8080:80"] }
networks: { NETWORK: {} }
"#;

/// Waits until the replica of `service` at `revision` runs, and returns its ID.
fn running(cluster: &Cluster, service: &str, revision: u32) -> String {
    until(&format!("revision {revision} of {service} runs"), || {
        let replicas = cluster.replicas(service)?;
        let mut candidates = replicas.iter().filter(|replica| replica["revision"] == revision);
        let found = candidates.find(|replica| replica["observed"]["phase"] == "running");
        let id = found.and_then(|replica| replica["id"].as_str());
        id.map(str::to_string).ok_or(format!("{replicas:?}"))
    })
}

/// Waits until a replica gets `expected` from `target`. A failed request yields `failed`.
fn until_response(cluster: &Cluster, client: &str, target: &str, expected: &str) {
    let script = format!("timeout 5 wget -q -O - http://{target}/ || echo failed");
    until(&format!("{client} gets {expected} from {target}"), || {
        let output = cluster.gantry(&["exec", client, "--", "sh", "-c", &script]);
        (output.out.trim() == expected)
            .then_some(())
            .ok_or(format!("{output:?}"))
    });
}

#[test]
fn old_and_new_replicas_reach_each_other_while_a_network_is_renamed() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let apply = |version: &str| {
        let path = cluster.manifest("compose.yaml", &GATED.replace("VERSION", version));
        let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    };
    let make_healthy = |replica: &str| cluster.gantry(&["exec", replica, "--", "touch", "/tmp/2"]).ok();
    apply("1");
    let old_front = running(&cluster, "front", 1);
    let bystander = running(&cluster, "bystander", 1);
    let _ = cluster.until_ready("front", 1);
    until_response(&cluster, &bystander, "api", "1");
    let api = cluster.json(&["service", "inspect", "api"]).expect("the service");
    let vip = api["networks"]["shop_net1"]["vip"].as_str().expect("a virtual IP");

    apply("2");
    let new_front = running(&cluster, "front", 2);
    for target in ["api", "alias2"] {
        until_response(&cluster, &new_front, target, "1");
    }

    make_healthy(&running(&cluster, "api", 2));
    until("the rollout of the server is complete", || {
        let api = cluster.json(&["service", "inspect", "api"])?;
        let rollout = &api["rollout"];
        (rollout["state"] == "completed")
            .then_some(())
            .ok_or(rollout.to_string())
    });
    for target in ["api", "alias1", vip] {
        until_response(&cluster, &old_front, target, "2");
    }

    make_healthy(&new_front);
    until_response(&cluster, &bystander, vip, "failed");
    until_response(&cluster, &new_front, vip, "2");
}

#[test]
#[ignore = "takes about ten minutes; GANTRY_NETWORK_RENAMES sets the number of renames"]
fn a_hundred_renames_of_a_network_drop_no_request() {
    let renames = std::env::var("GANTRY_NETWORK_RENAMES").map_or(100, |count| count.parse().expect("a number"));
    let cluster = Cluster::start(ClusterSpec { agents: 3, ..SHAPE });
    cluster.import_busybox(&["busybox:v1"]);
    let apply = |round: u32| {
        // The interval varies the order in which the replicas of the two services become ready.
        let text = CHAINED
            .replace("NETWORK", &format!("net{round}"))
            .replace("INTERVAL", &format!("{}ms", 100 + round % 4 * 100));
        let path = cluster.manifest("compose.yaml", &text);
        let _ = cluster
            .gantry(&["apply", "-f", &path, "--wait", "--timeout", "2m"])
            .ok();
    };
    apply(0);
    let stream = |host: &String| {
        until("the node routes to the service", || cluster.fetch(host, 8080));
        Stream {
            name: host.clone(),
            host: "h1",
            inside: None,
            target: format!("{}:8080", Lab::address(host)),
            path: "/cgi-bin/api",
            keep_alive: false,
            connections: 1,
        }
    };
    let streams: Vec<Stream<'_>> = cluster.agents().iter().map(stream).collect();
    let load = Path::new(env!("CARGO_BIN_EXE_load"));
    let what = format!("{renames} renames");
    let rename_all = || (1..=renames).for_each(apply);
    for stats in under_load(&cluster, load, &streams, ("network_changes", &what), rename_all) {
        assert!(stats.failed == 0 && stats.requests > u64::from(renames), "{stats:?}");
    }
}
