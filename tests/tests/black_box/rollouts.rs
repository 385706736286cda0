//! Rollout guarantees: dependency order on every apply, no dropped requests, and `--wait` returning with the outcome.

mod trials;

use std::path::Path;

use gantry_tests::{
    Cluster, ClusterSpec, CommandOutput, Container, DEADLINE, Lab, Stream, under_load, until, web_rootfs, within,
};
use serde_json::Value;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const LOAD: &str = env!("CARGO_BIN_EXE_load");

/// `--wait` must return well before this timeout.
const TIMEOUT: &str = "50s";

fn start(agents: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec { agents, ..SHAPE });
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn manifest(cluster: &Cluster, services: &str) -> String {
    let base = "x-base: &base {image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 1s, init: true}";
    cluster.manifest("compose.yaml", &format!("name: shop\n{base}\n{services}"))
}

fn apply(cluster: &Cluster, services: &str) -> CommandOutput {
    let path = manifest(cluster, services);
    cluster.gantry(&["apply", "-f", &path, "--wait", "--timeout", TIMEOUT])
}

/// Returns all replicas of a service, including stopped ones.
fn history(cluster: &Cluster, service: &str) -> Vec<Value> {
    let all = cluster.json(&["ps", "-a"]).expect("replicas");
    let all = all.as_array().into_iter().flatten();
    all.filter(|replica| replica["service_name"] == service)
        .cloned()
        .collect()
}

fn stream<'a>(target: &str) -> Stream<'a> {
    Stream {
        name: target.to_string(),
        host: "h1",
        inside: None,
        target: target.to_string(),
        path: "/",
        keep_alive: false,
        connections: 1,
    }
}

fn assert_no_drop(cluster: &Cluster, streams: &[Stream<'_>], what: &str, change: impl FnOnce()) {
    for stats in under_load(cluster, Path::new(LOAD), streams, ("rollouts", what), change) {
        assert!(stats.failed == 0 && stats.requests > 0, "{what}: {stats:?}");
    }
}

#[test]
fn update_waits_for_its_migration_and_reruns_a_failed_one() {
    let cluster = start(1);
    let services = |version: u32, status: u32| {
        format!(
            r#"
services:
  migrate:
    <<: *base
    restart: "no"
    environment: {{ V: "{version}" }}
    command: [sh, -c, "sleep 2; exit {status}"]
    deploy: {{ update_config: {{ monitor: 200ms }} }}
  app:
    <<: *base
    environment: {{ V: "{version}" }}
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
    deploy: {{ update_config: {{ monitor: 200ms }} }}
"#
        )
    };
    let _ = apply(&cluster, &services(1, 0)).ok();
    let _ = apply(&cluster, &services(2, 0)).ok();
    let app = cluster.until_ready("app", 1).remove(0);
    let migration = history(&cluster, "migrate")
        .into_iter()
        .find(|replica| replica["revision"] == 2);
    let exited_at = migration.and_then(|replica| replica["observed"]["last_exit"]["at"].as_u64());
    assert!(
        exited_at.is_some() && exited_at <= app["observed"]["started_at"].as_u64(),
        "{exited_at:?} {app}"
    );

    for runs in [3, 4] {
        let error = apply(&cluster, &services(3, 1)).fails_with(1);
        assert!(error.contains("migrate") && !error.contains(TIMEOUT), "{error}");
        assert_eq!(history(&cluster, "migrate").len(), runs);
        assert_eq!(cluster.until_ready("app", 1)[0]["id"], app["id"]);
    }
    let restart = ["service", "restart", "app", "--wait", "--timeout", TIMEOUT];
    let error = cluster.gantry(&restart).fails_with(1);
    assert!(
        error.contains("error: service shop/migrate: ")
            && error.contains("waiting for it: app")
            && !error.contains(TIMEOUT),
        "{error}"
    );

    let _ = apply(&cluster, &services(3, 0)).ok();
    assert_eq!(
        cluster.gantry(&["exec", "app.1", "sh", "-c", "echo $V"]).ok().trim(),
        "3"
    );
    let _ = cluster
        .gantry(&["delete", "-n", "shop", "--all", "--wait", "--timeout", TIMEOUT])
        .ok();
}

#[test]
fn wait_returns_once_the_outcome_is_certain() {
    let cluster = start(1);
    let exhausted =
        "command: [sh, -c, 'exit 3'], deploy: {restart_policy: {condition: on-failure, delay: 100ms, max_attempts: 2}}";
    let unschedulable =
        "deploy: {placement: {constraints: [node.labels.zone == moon]}}, x-gantry: {rollout: {progress_deadline: 2s}}";
    for (name, settings, reason) in [
        ("exhausted", exhausted, "exhausted.1 exited with code 3"),
        (
            "unschedulable",
            unschedulable,
            "progress deadline of 2s: no suitable node",
        ),
    ] {
        let error = apply(&cluster, &format!("services: {{{name}: {{<<: *base, {settings}}}}}")).fails_with(1);
        assert!(error.contains(reason) && !error.contains(TIMEOUT), "{error}");
    }
}

#[test]
fn a_drain_stops_global_services_last() {
    let cluster = start(2);
    let services = r#"
services:
  shipper: { <<: *base, deploy: { mode: global, update_config: { monitor: 200ms } } }
  app: { <<: *base, init: false, deploy: { replicas: 2, update_config: { monitor: 200ms } } }
"#;
    let _ = apply(&cluster, services).ok();
    let app = cluster.until_ready("app", 2).remove(0);
    let host = cluster.host_of(&app);
    let shippers = cluster.until_ready("shipper", 2);
    let shipper = shippers
        .iter()
        .find(|shipper| shipper["node"] == app["node"])
        .expect("one per node");
    let _ = cluster.gantry(&["node", "drain", &host]).ok();
    within(DEADLINE, "the node is empty", || {
        let running = cluster.containers(&host);
        let runs = |replica: &Value| running.contains_key(replica["id"].as_str().expect("an id"));
        assert!(runs(shipper) || !runs(&app), "the global service stopped first");
        running.is_empty().then_some(()).ok_or(format!("{running:?}"))
    });
}

#[test]
fn a_scale_in_during_a_paused_rollout_drops_no_request() {
    let cluster = start(2);
    let services = |version: &str| {
        format!(
            r#"
services:
  web:
    <<: *base
    command: [sh, -c, "mkdir /w; echo {version} > /w/index.html; exec httpd -f -h /w"]
    healthcheck: {{ test: [CMD-SHELL, "test {version} != bad"], interval: 300ms, retries: 2 }}
    ports: ["8080:80"]
    deploy: {{ replicas: 3 }}
"#
        )
    };
    let _ = apply(&cluster, &services("good")).ok();
    let error = apply(&cluster, &services("bad")).fails_with(1);
    assert!(error.contains("paused"), "{error}");
    let streams = [stream(&format!("{}:8080", Lab::address("h2")))];
    assert_no_drop(&cluster, &streams, "scale-in", || {
        let _ = cluster.gantry(&["service", "scale", "web=1"]).ok();
        assert_eq!(cluster.until_ready("web", 1)[0]["revision"], 1);
    });
}

#[test]
fn adding_a_network_drops_no_request() {
    assert_change_drops_no_request("a network is added", ("[b]", ""), (80, "[a, b]", ""));
}

#[test]
fn removing_a_network_drops_no_request() {
    assert_change_drops_no_request("a network is removed", ("[a, b]", ""), (80, "[b]", ""));
}

#[test]
fn changing_the_endpoint_mode_drops_no_request() {
    assert_change_drops_no_request("DNS round robin", ("[b]", ""), (80, "[b]", "endpoint_mode: dnsrr"));
}

#[test]
fn changing_container_ports_drops_no_request() {
    assert_change_drops_no_request(
        "container ports",
        ("[b]", "endpoint_mode: dnsrr"),
        (81, "[b]", "replicas: 2"),
    );
}

/// Deploys a service on port 80 with the `old` networks and `deploy` keys, then changes all three under load.
fn assert_change_drops_no_request(what: &str, old: (&str, &str), (port, networks, deploy): (u16, &str, &str)) {
    let cluster = Cluster::start(SHAPE);
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "busybox:v1"])
        .ok();
    // The server starts slowly and listens on one port only; everything else is left at its default.
    let services = |port: u16, networks: &str, deploy: &str| {
        format!(
            r#"
networks: {{ a: {{}}, b: {{}} }}
services:
  client: {{ <<: *base, networks: [a, b], deploy: {{ update_config: {{ monitor: 500ms }} }} }}
  web:
    <<: *base
    command: [sh, -c, "mkdir /w; echo ok > /w/index.html; sleep 0.5; exec busybox httpd -f -p {port} -h /w"]
    ports: ['8080:{port}', '{port}']
    x-gantry: {{ ingress: {{ host: "*", port: {port} }} }}
    networks: {networks}
    deploy: {{ update_config: {{ monitor: 500ms }}, {deploy} }}
"#
        )
    };
    let _ = apply(&cluster, &services(80, old.0, old.1)).ok();
    let web = cluster.json(&["service", "inspect", "web"]).expect("the service");
    let mut ports = web["ports"].as_array().into_iter().flatten();
    let automatic = ports.find_map(|port| port["published"].as_u64().filter(|number| *number != 8080));
    let client = cluster.until_ready("client", 1).remove(0);
    let mut containers = cluster.all_containers().into_iter();
    let client: Container = containers
        .find(|container| client["id"] == container.replica)
        .expect("it runs");
    let published = [8080, automatic.expect("a number"), 80];
    let mut streams: Vec<Stream<'_>> = Vec::new();
    for number in published {
        let number = u16::try_from(number).expect("a port number");
        // The in-cluster client may be on either node.
        for host in cluster.agents() {
            until("the node routes to the service", || {
                match cluster.fetch(&host, number)? {
                    page if page == "ok" => Ok(()),
                    page => Err(page),
                }
            });
        }
        streams.push(stream(&format!("{}:{number}", Lab::address("h2"))));
    }
    // An in-cluster client uses the container port directly, so it is omitted when that port changes.
    if port == 80 {
        streams.push(Stream {
            host: &client.host,
            inside: Some(&client),
            ..stream("web:80")
        });
    }
    assert_no_drop(&cluster, &streams, what, || {
        let _ = apply(&cluster, &services(port, networks, deploy)).ok();
    });
}

#[test]
fn wait_returns_when_a_new_service_keeps_crashing() {
    let cluster = start(1);
    let error = apply(
        &cluster,
        "services: {app: {<<: *base, restart: always, command: [sh, -c, 'exit 3']}}",
    )
    .fails_with(1);
    assert!(error.contains("is in a crash loop: app.1 exited with code"), "{error}");
}

#[test]
fn wait_does_not_wait_for_a_global_replica_on_a_paused_node() {
    let cluster = start(2);
    let services = |version: u32| {
        let deploy = "{mode: global, update_config: {monitor: 200ms}}";
        format!("services: {{shipper: {{<<: *base, environment: {{V: '{version}'}}, deploy: {deploy}}}}}")
    };
    let _ = apply(&cluster, &services(1)).ok();
    let _ = cluster.gantry(&["node", "pause", "h2"]).ok();
    let result = apply(&cluster, &services(2));
    assert_eq!(result.code, 0, "{result:?}");
    assert!(result.err.contains("shipper.h2 stays at revision 1"), "{result:?}");
}

#[test]
fn drained_global_replica_keeps_its_logs_under_its_ps_name() {
    let cluster = start(2);
    let services = r#"
services:
  shipper:
    <<: *base
    command: [sh, -c, "echo shipping; exec sleep 100000"]
    deploy: { mode: global, update_config: { monitor: 500ms } }
"#;
    let _ = apply(&cluster, services).ok();
    let _ = cluster.gantry(&["node", "drain", "h2", "--timeout", TIMEOUT]).ok();
    let all = cluster.gantry(&["logs", "shipper"]).ok();
    assert_eq!(all.matches("shipping").count(), 2, "{all}");
    let single = cluster.gantry(&["logs", "shipper.h2"]).ok();
    assert_eq!(single.matches("shipping").count(), 1, "{single}");
}

#[test]
fn an_update_waits_for_an_optional_migration_that_failed_before() {
    let cluster = start(1);
    let services = |script: &str| {
        format!(
            r#"
services:
  migrate:
    <<: *base
    restart: "no"
    command: [sh, -c, "{script}"]
    deploy: {{ update_config: {{ monitor: 200ms }} }}
  app:
    <<: *base
    environment: {{ V: "{script}" }}
    depends_on: {{ migrate: {{ condition: service_completed_successfully, required: false }} }}
    deploy: {{ update_config: {{ monitor: 200ms }} }}
"#
        )
    };
    let _ = apply(&cluster, &services("exit 1")).fails_with(1);
    let old = cluster.until_ready("app", 1).remove(0);
    // The new migration never completes, so the old app must keep running.
    let path = manifest(&cluster, &services("exec sleep 100000"));
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    let _ = cluster.until_ready("migrate", 1);
    let app = history(&cluster, "app");
    assert!(
        app.len() == 1 && app[0]["id"] == old["id"] && app[0]["desired"] == "run",
        "{app:?}"
    );
}

#[test]
fn a_version_that_never_listens_is_rolled_back_and_drops_no_request() {
    let cluster = start(1);
    let services = |command: &str| {
        format!(
            r#"
services:
  web:
    <<: *base
    command: [sh, -c, "mkdir /w; echo ok > /w/index.html; exec {command}"]
    ports: ["8080:80"]
    deploy: {{ update_config: {{ failure_action: rollback }} }}
    x-gantry: {{ ingress: {{ host: "*", port: 80 }}, rollout: {{ progress_deadline: 14s }} }}
"#
        )
    };
    let _ = apply(&cluster, &services("httpd -f -h /w")).ok();
    until("the ingress routes to the service", || {
        let page = cluster.fetch("h2", 80)?;
        if page == "ok" { Ok(()) } else { Err(page) }
    });
    let streams = [8080, 80].map(|port| stream(&format!("{}:{port}", Lab::address("h2"))));
    assert_no_drop(&cluster, &streams, "never listens", || {
        let error = apply(&cluster, &services("sleep 1000")).fails_with(1);
        assert!(error.contains("is not listening on published port 80"), "{error}");
        assert!(
            !error.contains("port 80; web.1 is not"),
            "the reason is repeated: {error}"
        );
        assert_eq!(cluster.until_ready("web", 1)[0]["revision"], 1);
    });
}

#[test]
fn a_health_check_runs_as_soon_as_a_port_opens() {
    let cluster = start(1);
    // The program listens once its sixth check has failed. The seventh is due 6.4 s later.
    let services = r#"
services:
  web:
    <<: *base
    command: [sh, -c, "mkdir /w; echo ok > /w/index.html; until [ -e /6 ]; do sleep 0.1; done; exec httpd -f -h /w"]
    healthcheck: { test: "wget -qO- 127.0.0.1 || { date +%s >> /failed; touch /$$(wc -l < /failed); exit 1; }" }
"#;
    let _ = apply(&cluster, services).ok();
    let failed = cluster.gantry(&["exec", "shop/web", "--", "cat", "/failed"]).ok();
    let sixth_s: u64 = failed
        .lines()
        .nth(5)
        .and_then(|line| line.parse().ok())
        .expect("six checks have failed");
    let ready_ms = cluster.until_ready("web", 1)[0]["observed"]["ready_since"].as_u64();
    let delay_s = ready_ms.expect("it has a time") / 1000 - sixth_s;
    assert!(
        delay_s < 6,
        "ready {delay_s} s after the last check before the port opened"
    );
}
