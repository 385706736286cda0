//! Auxiliary containers, rebalancing to a returning node, and fencing of exclusive replicas.

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, DEADLINE, Stopwatch, until, within};

/// A lease that a busy machine does not miss.
const LONG_LEASE_S: u32 = 20;

/// The lease of the tests that wait for it to expire.
const SHORT_LEASE_S: u32 = 5;

fn start(agents: usize, lease_s: u32) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s,
    });
    cluster.import_replicated_busybox();
    cluster
}

/// Applies a manifest in namespace `name`, whose services run `busybox:v1` and stop immediately. Returns the output.
fn apply(cluster: &Cluster, name: &str, services: &str) -> String {
    let text = format!(
        "name: {name}\nx-base: &base {{image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 0s}}\n{services}"
    );
    let path = cluster.manifest(&format!("{name}.yaml"), &text);
    cluster.gantry(&["apply", "-f", &path, "--wait"]).ok()
}

fn delete(cluster: &Cluster, name: &str) {
    let everything = ["delete", "-n", name, "--all", "--wait", "--timeout", "60s"];
    let _ = cluster.gantry(&everything).ok();
}

/// Starts a cluster that runs the service `web` with the init container `prepare` and the sidecar `helper`.
fn start_with_sidecar() -> Cluster {
    let cluster = start(1, LONG_LEASE_S);
    let services = r#"services:
  web:
    <<: *base
    hostname: shared
    deploy: { update_config: { monitor: 200ms } }
    x-gantry:
      init:
        prepare:
          image: 'busybox:v1'
          command: ["sh", "-c", "echo prepared > /common/done; echo output of prepare"]
          volumes: ["common:/common"]
      sidecars:
        helper:
          image: 'busybox:v1'
          command: ["sh", "-c", "rm -f /common/ill; echo output of helper; httpd -p 8080 -h /common; until rm /common/end; do sleep 0.1; done 2>/dev/null"]
          volumes: ["common:/common"]
          stop_grace_period: 0s
          healthcheck: { test: "test ! -e /common/ill", interval: 300ms, retries: 2 }
volumes: { common: }
"#;
    let _ = apply(&cluster, "pair", services);
    until("the sidecar listens", || {
        let result = exec(
            &cluster,
            &["web", "--", "sh", "-c", "nc -w 2 127.0.0.1 8080 </dev/null"],
        );
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    cluster
}

fn exec(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    cluster.gantry(&[&["exec"][..], arguments].concat())
}

#[test]
fn init_containers_and_sidecars_share_the_replica_and_have_their_own_logs() {
    let cluster = &start_with_sidecar();
    let fetched = exec(cluster, &["web", "--", "wget", "-qO-", "http://127.0.0.1:8080/done"]).ok();
    assert_eq!(
        fetched.trim(),
        "prepared",
        "the containers share a network, and the init container ran first"
    );
    assert_eq!(
        exec(cluster, &["-c", "helper", "web", "--", "hostname"]).ok().trim(),
        "shared"
    );
    for name in ["prepare", "helper"] {
        let log = cluster.gantry(&["logs", "web.1", "--container", name]).ok();
        assert_eq!(log.trim(), format!("output of {name}"));
    }
    let refused = cluster.gantry(&["logs", "web.1", "-c", "other"]).fails_with(1);
    assert!(refused.contains("available containers: prepare, helper"), "{refused}");
}

#[test]
fn unhealthy_or_exited_sidecar_is_restarted_without_the_main_container() {
    let cluster = &start_with_sidecar();
    let [web] = &cluster.until_ready("web", 1)[..] else {
        panic!("one replica")
    };
    let starts = |count: usize| {
        until("the sidecar is restarted", || {
            let log = cluster.gantry(&["logs", "web.1", "-c", "helper"]).out;
            if log.matches("output of helper").count() == count {
                Ok(())
            } else {
                Err(log)
            }
        });
        cluster.until_ready("web", 1)
    };
    let _ = exec(cluster, &["-c", "helper", "web", "--", "touch", "/common/ill"]).ok();
    let _ = starts(2);
    let _ = exec(cluster, &["-c", "helper", "web", "--", "touch", "/common/end"]).ok();
    let [again] = &starts(3)[..] else { panic!("one replica") };
    assert_eq!(
        again["observed"]["pid"], web["observed"]["pid"],
        "the main container was not restarted"
    );
    let host = cluster.host_of(again);
    delete(cluster, "pair");
    assert!(cluster.containers(&host).is_empty(), "no containers remain");
}

#[test]
fn replicas_rebalance_to_a_returning_node() {
    let cluster = &start(2, LONG_LEASE_S);
    let services = "services:\n  even:\n    <<: *base\n    deploy: { replicas: 2, update_config: { monitor: 200ms } }\n    \
                    x-gantry: { placement: { rebalance: aggressive } }\n";
    let drained = cluster.gantry(&["node", "drain", "h3", "--wait"]);
    assert!(drained.err.ends_with("node h3 is drained\n"), "{}", drained.err);
    let _ = apply(cluster, "balance", services);
    let hosts = || {
        let replicas = cluster.replicas("even")?;
        let mut hosts: Vec<String> = replicas.iter().map(|replica| cluster.host_of(replica)).collect();
        hosts.sort();
        Ok::<_, String>(hosts)
    };
    assert_eq!(hosts(), Ok(vec!["h2".to_string(); 2]));
    let _ = cluster.gantry(&["node", "activate", "h3"]).ok();
    until("one of two replicas has moved", || match hosts()? {
        hosts if hosts == ["h2", "h3"] => Ok(()),
        hosts => Err(format!("{hosts:?}")),
    });
    let why = cluster.gantry(&["explain", "even.2"]).ok();
    assert!(
        why.contains("its slot was relocated from node h2: h3 runs 0 of its replicas, h2 2"),
        "{why}"
    );
    delete(cluster, "balance");
}

/// Starts a cluster of two nodes that runs the exclusive service `only`.
fn start_with_exclusive_replica() -> Cluster {
    let cluster = start(2, SHORT_LEASE_S);
    let services = "services:\n  only:\n    <<: *base\n    deploy: { update_config: { monitor: 500ms } }\n    \
                    x-gantry: { stateful: { exclusive: true } }\n";
    let _ = apply(&cluster, "fence", services);
    until("both nodes hold the image", || {
        let images = cluster.json(&["image", "ls"])?;
        match images[0]["nodes"].as_array().map(Vec::len) {
            Some(2) => Ok(()),
            _ => Err(images.to_string()),
        }
    });
    cluster
}

fn exclusive_host(cluster: &Cluster) -> String {
    cluster.host_of(&cluster.until_ready("only", 1)[0])
}

#[test]
fn exclusive_replica_of_a_disconnected_node_stops_before_its_successor_starts() {
    let cluster = &start_with_exclusive_replica();
    let first = exclusive_host(cluster);
    cluster.lab.disconnect(&first);
    let second = until_replaced(cluster, &first);
    cluster.lab.reconnect(&first);
    until("the node reports why the first replica stopped", || {
        let all = cluster.json(&["ps", "-a"])?.to_string();
        match all.contains("because the node lost its lease") {
            true => Ok(()),
            false => Err(all),
        }
    });
    assert_eq!(
        exclusive_host(cluster),
        second,
        "the returning node must not disturb the successor"
    );
}

/// Without an agent, the container's shim stops it.
#[test]
fn exclusive_replica_of_a_killed_agent_stops_before_its_successor_starts() {
    let cluster = &start_with_exclusive_replica();
    let first = exclusive_host(cluster);
    cluster.process("agent", &first).kill();
    let second = until_replaced(cluster, &first);
    cluster.start_agent(&first);
    cluster.until_nodes_ready(2);
    assert_eq!(exclusive_host(cluster), second);
    assert_eq!(cluster.all_containers().len(), 1);
    delete(cluster, "fence");
}

/// Waits until the single container on `host` has a successor on the other node, and asserts that it has stopped by
/// then.
fn until_replaced(cluster: &Cluster, host: &str) -> String {
    assert_eq!(cluster.containers(host).len(), 1);
    let mut agents = cluster.agents().into_iter();
    let other = agents.find(|other| other != host).expect("there are two");
    let watch = Stopwatch::start();
    within(DEADLINE, "the node is marked down", || {
        let why = cluster.gantry(&["explain", "only"]).out;
        match why.contains("it is exclusive: a replacement starts once node") {
            true => Ok(()),
            false => Err(why),
        }
    });
    within(DEADLINE, "its successor runs", || {
        match cluster.containers(&other).len() {
            0 => Err(format!("{:?} still runs", cluster.containers(host))),
            _ => Ok(()),
        }
    });
    assert!(cluster.containers(host).is_empty(), "two replicas run concurrently");
    println!(
        "FIGURE exclusive replica: {} ms from the loss of its node to its successor, lease {} s",
        watch.ms(),
        cluster.shape.lease_s
    );
    other
}
