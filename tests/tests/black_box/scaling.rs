//! Scaling by demand: through overload, to zero and back.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, FileSystem, Lab, binary, until};

/// `site` is a web server that needs a moment before it listens. Its page `one` takes a second and fails if the replica has another such
/// request, `stream` sends a line a second, `visits` counts in the container's own files, `saved` in a volume, and `db` asks the service `db`.
const BASE: &str = r#"
name: shop
x-site: &site
  image: busybox:v1
  stop_grace_period: 0s
  environment: { VERSION: "1" }
  command:
    - sh
    - -c
    - |
      [ $$VERSION != broken ] || exit 1
      mkdir -p /www/cgi-bin; cd /www/cgi-bin; echo $$VERSION >../index.html
      page() { printf '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n%s\n' "$$2" >$$1; chmod +x $$1; }
      page one 'mkdir /tmp/busy && sleep 1 && rmdir /tmp/busy && echo alone'
      page stream 'for line in $$(seq $$QUERY_STRING); do echo $$line; sleep 1; done'
      page visits 'echo >>/visits; wc -l </visits'
      page saved 'echo >>/data/visits; wc -l </data/visits'
      page db 'wget -qO- http://db/cgi-bin/visits'
      sleep 0.5
      exec httpd -f -p 80 -h /www
services:
"#;

const SLEEPING_WEB: &str = "  web:
    <<: *site
    ports: ['8080:80']
    deploy: { update_config: { monitor: 1s }, rollback_config: { monitor: 0s } }
    x-gantry: { ingress: { host: web.test, port: 80 }, sleep_after: 2s }
";

fn shape(servers: usize, agents: usize) -> ClusterSpec {
    ClusterSpec {
        servers,
        agents,
        lease_s: 20,
    }
}

fn start(servers: usize, agents: usize, services: &str) -> Cluster {
    let cluster = Cluster::start(shape(servers, agents));
    cluster.import_replicated_busybox();
    let _ = apply(&cluster, &format!("{BASE}{services}")).ok();
    cluster
}

fn apply(cluster: &Cluster, manifest: &str) -> CommandOutput {
    cluster.gantry(&["apply", "-f", &cluster.manifest("shop.yaml", manifest), "--wait"])
}

/// Starts one request from the first host to the first node. `target` is what follows the node's address in the URL.
fn send(cluster: &Cluster, target: &str, options: &[&str]) -> Child {
    let url = format!("http://{}{target}", Lab::address(&cluster.agents()[0]));
    let mut command = cluster.lab.command("h1");
    command.args(["curl", "-fsS", "--noproxy", "*", "-m", "90", "-H", "Host: web.test"]);
    command
        .args(options)
        .arg(url)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().expect("curl is installed")
}

fn finish(request: Child) -> CommandOutput {
    CommandOutput::of(&request.wait_with_output().expect("curl ends"))
}

fn get(cluster: &Cluster, target: &str) -> String {
    finish(send(cluster, target, &[])).ok().trim().to_string()
}

fn until_asleep(cluster: &Cluster, service: &str) {
    until(&format!("{service} is asleep"), || {
        let replicas = cluster.json(&["ps", "-a"])?;
        let mut own = replicas.as_array().into_iter().flatten();
        let runs = own.any(|replica| replica["service_name"] == service && replica["observed"]["phase"] == "running");
        let why = cluster.gantry(&["explain", service]).out;
        (!runs && why.contains("asleep until the next request"))
            .then_some(())
            .ok_or(why)
    });
}

/// Returns the events of the autoscaler that contain a text.
fn decisions(cluster: &Cluster, text: &str) -> usize {
    let events = cluster.gantry(&["events", "--since", "1h"]).ok();
    events
        .lines()
        .filter(|line| line.contains("autoscaled") && line.contains(text))
        .count()
}

#[test]
fn overload_is_queued_and_scaled_by_the_requests_that_arrive() {
    let services = "  web:
    <<: *site
    x-gantry:
      ingress: { host: web.test, port: 80 }
      max_concurrency: 1
      drain_timeout: 30s
      autoscale: { max: 3, requests_per_second: 1, scale_down_after: 5s }
";
    let cluster = &start(1, 2, services);
    until("the first node routes to the replica", || {
        let answer = finish(send(cluster, "/", &[]));
        (answer.code == 0).then_some(()).ok_or(answer.err)
    });
    // One replica completes only one of them per second, which is on target.
    let requests: Vec<Child> = (0..20).map(|_| send(cluster, "/cgi-bin/one", &[])).collect();
    for request in requests {
        assert_eq!(finish(request).ok(), "alone\n");
    }
    assert!(decisions(cluster, "3 replicas: request rate is at") > 0);
    let _ = cluster.until_ready("web", 1);
}

#[test]
fn abandoned_requests_are_demand() {
    let services = "  web:
    <<: *site
    x-gantry: { ingress: { host: web.test, port: 80 }, autoscale: { max: 2, requests_per_second: 1 } }
";
    let cluster = &start(1, 1, services);
    until("requests that get no response scale the service", || {
        let requests: Vec<Child> = (0..10).map(|_| send(cluster, "/cgi-bin/one", &["-m", "0.5"])).collect();
        requests.into_iter().for_each(|request| drop(finish(request)));
        let count = cluster.replicas("web")?.len();
        (count == 2).then_some(()).ok_or(format!("{count} replicas"))
    });
}

#[test]
fn a_request_or_a_connection_wakes_a_project_and_is_served() {
    let services = "  web:
    <<: *site
    ports: ['8080:80']
    depends_on: [db]
    x-gantry: { ingress: { host: web.test, port: 80 }, sleep_after: 2s }
  db:
    <<: *site
    x-gantry: { sleep_after: 1s }
  client: { image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 0s }
";
    let cluster = &start(1, 2, services);
    until_asleep(cluster, "db");
    for command in [&["ps"][..], &["service", "ls"], &["compose", "-p", "shop", "ps"]] {
        let shown = cluster.gantry(command).ok().to_lowercase();
        assert!(
            shown
                .lines()
                .any(|line| line.contains("web") && line.contains("asleep")),
            "{shown}"
        );
    }
    let probe = finish(send(cluster, "/", &["-A", "kube-probe/1.34"])).ok();
    let _ = apply(cluster, &format!("{BASE}{services}")).ok();
    assert_eq!((probe.as_str(), decisions(cluster, "awake")), ("", 0));

    // The database keeps its files while it sleeps.
    assert_eq!(get(cluster, "/cgi-bin/db"), "1");
    until_asleep(cluster, "db");
    assert_eq!(get(cluster, ":8080/cgi-bin/db"), "2");
    until_asleep(cluster, "db");
    let visits = cluster.gantry(&["exec", "client", "--", "wget", "-qO-", "http://db/cgi-bin/visits"]);
    assert_eq!(visits.ok().trim(), "3");
    assert!(cluster.replicas("web").expect("its replicas").is_empty());
}

#[test]
fn the_volume_of_a_sleeping_service_moves_with_a_drain_and_cannot_be_removed() {
    let services = format!("{SLEEPING_WEB}    volumes: ['data:/data']\nvolumes: {{ data: {{}} }}\n");
    let cluster = &start(1, 2, &services);
    assert_eq!(get(cluster, "/cgi-bin/saved"), "1");
    until_asleep(cluster, "web");
    let home = cluster.host_of(&cluster.json(&["ps"]).expect("the replicas")[0]);
    let other = cluster
        .agents()
        .into_iter()
        .find(|node| *node != home)
        .expect("two nodes");
    let _ = cluster.gantry(&["node", "drain", &home]).ok();
    until("the volume has moved", || {
        let volumes = cluster.gantry(&["volume", "ls", "-q", "--node", &home]).ok();
        (!volumes.lines().any(|name| name == "shop_data"))
            .then_some(())
            .ok_or(volumes)
    });
    let _ = cluster.gantry(&["volume", "prune", "-a", "-f", "--node", &other]).ok();
    let refused = cluster
        .gantry(&["volume", "rm", "shop_data", "--node", &other])
        .fails_with(1);
    assert!(refused.contains("is mounted by service shop/web"), "{refused}");
    assert_eq!(get(cluster, "/cgi-bin/saved"), "2");
    let _ = cluster
        .gantry(&["delete", "-n", "shop", "--all", "--volumes", "--wait"])
        .ok();
}

#[test]
fn a_stream_keeps_its_service_awake() {
    let cluster = &start(1, 1, &SLEEPING_WEB.replace("sleep_after: 2s", "sleep_after: 1s"));
    for target in ["/cgi-bin/stream?8", ":8080/cgi-bin/stream?8"] {
        assert_eq!(get(cluster, target).lines().count(), 8, "{target}");
    }
    until_asleep(cluster, "web");
}

#[test]
fn requests_that_race_with_the_last_stop_are_served() {
    let cluster = &start(1, 2, &SLEEPING_WEB.replace("sleep_after: 2s", "sleep_after: 1s"));
    // The pauses sweep the time in which the service begins to sleep, stops, and has stopped.
    for step in 0..24 {
        let target = if step % 2 == 0 {
            "/cgi-bin/stream?2"
        } else {
            ":8080/cgi-bin/stream?2"
        };
        let pause = format!("{}", 1.0 + f64::from(step) * 0.4);
        let _ = cluster.lab.exec("h1", &["sleep", &pause]).ok();
        assert_eq!(get(cluster, target), "1\n2", "after {pause} s");
    }
    assert!(decisions(cluster, "awake") >= 2);
}

#[test]
fn a_failover_a_drain_and_a_failed_rollout_at_zero_lose_no_request() {
    let cluster = &start(3, 3, SLEEPING_WEB);
    let both = || ["/", ":8080/"].map(|target| send(cluster, target, &[]));
    let answers = |requests: [Child; 2]| requests.map(|request| finish(request).ok());

    until_asleep(cluster, "web");
    let leader = cluster.leader();
    cluster.process("server", &leader).kill();
    assert_eq!(answers(both()), ["1\n", "1\n"]);
    cluster.start_server(&leader);
    cluster.until_servers(3);

    until_asleep(cluster, "web");
    let replicas = cluster.json(&["ps", "-a"]).expect("the replicas");
    let home = cluster.host_of(&replicas[0]);
    let _ = cluster.gantry(&["node", "drain", &home]).ok();
    assert_eq!(answers(both()), ["1\n", "1\n"]);

    for (version, succeeds) in [("broken", false), ("2", true)] {
        until_asleep(cluster, "web");
        let manifest = format!("{BASE}{SLEEPING_WEB}").replace("VERSION: \"1\"", &format!("VERSION: \"{version}\""));
        let path = cluster.manifest("shop.yaml", &manifest);
        let _ = cluster.gantry(&["apply", "-f", &path]).ok();
        let answered = answers(both());
        if !succeeds {
            // It does not sleep while the rollout is open.
            let _ = cluster.gantry(&["service", "rollback", "web", "--wait"]).ok();
        }
        assert!(
            answered
                .iter()
                .all(|answer| answer == "1\n" || (succeeds && answer == "2\n")),
            "{answered:?}"
        );
    }
    until_asleep(cluster, "web");
    assert_eq!(get(cluster, "/"), "2");
}

#[test]
fn a_service_sleeps_through_a_power_cut_and_a_restart_of_its_agent() {
    let cluster = &Cluster::start_on_disks(shape(1, 1), FileSystem::Ext4);
    cluster.import_replicated_busybox();
    let _ = apply(cluster, &format!("{BASE}{SLEEPING_WEB}")).ok();
    let node = &cluster.agents()[0];

    until_asleep(cluster, "web");
    cluster.process("agent", node).kill();
    let requests = ["/", ":8080/"].map(|target| send(cluster, target, &[]));
    cluster.start_agent(node);
    assert_eq!(requests.map(|request| finish(request).ok()), ["1\n", "1\n"]);

    until_asleep(cluster, "web");
    cluster.lab.cut_power(&["h1", node]);
    for host in ["h1", node] {
        cluster.power_on(host);
    }
    cluster.until_nodes_ready(1);
    until_asleep(cluster, "web");
    let answer = finish(send(
        cluster,
        "/",
        &["--retry", "30", "--retry-delay", "1", "--retry-connrefused"],
    ));
    assert_eq!(answer.ok(), "1\n");
}

/// Starts a request that the ingress of `h2` has accepted. Its body ends with [`finish`].
fn start_upload(cluster: &Cluster) -> Child {
    let mut command = cluster.lab.command("h1");
    command.args("curl -fsSv --noproxy * -m 90 --expect100-timeout 90 -H Host:web.test -X POST -T -".split(' '));
    command.arg(format!("http://{}/cgi-bin/visits", Lab::address("h2")));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut upload = command.spawn().expect("curl is installed");
    let trace = BufReader::new(upload.stderr.as_mut().expect("it is a pipe"));
    let is_accepted = trace
        .lines()
        .map_while(Result::ok)
        .any(|line| line.contains("100 Continue"));
    assert!(is_accepted);
    upload
}

fn until_ingress_processes(cluster: &Cluster, count: usize) {
    until(&format!("{count} ingress processes have been confined"), || {
        let found = cluster
            .lab
            .exec("h2", &["pgrep", "-u", "65520", "-f", "^gantry ingress serve"])
            .out;
        (found.lines().count() == count).then_some(()).ok_or(found)
    });
}

#[test]
fn an_upload_that_outlasts_an_upgrade_of_the_ingress_wakes_its_service() {
    let cluster = &start(
        1,
        1,
        &SLEEPING_WEB.replace("port: 80 }", "port: 80, body_buffer: true }"),
    );
    let other_build = cluster.dir().join("gantry");
    std::fs::copy(binary(), &other_build).expect("the program can be copied");
    until_asleep(cluster, "web");
    let upload = start_upload(cluster);

    cluster.process("agent", "h2").kill();
    cluster.start_agent_from("h2", &other_build.to_string_lossy());
    until_ingress_processes(cluster, 2);
    // This closes curl's input, which ends the body.
    assert_eq!(finish(upload).ok().trim(), "1");
    until_ingress_processes(cluster, 1);
}

fn label_for_ingress(cluster: &Cluster, is_included: bool) {
    let label = format!("gantry.ingress={is_included}");
    let _ = cluster.gantry(&["node", "update", "h2", "--label-add", &label]).ok();
}

fn until_listening(cluster: &Cluster, is_listening: bool) {
    until(&format!("the ingress listens: {is_listening}"), || {
        // A probe wakes no service.
        let probe = finish(send(cluster, "/", &["-A", "kube-probe/1.34"]));
        ((probe.code == 0) == is_listening).then_some(()).ok_or(probe.err)
    });
}

fn set_ingress(cluster: &Cluster, is_included: bool) {
    label_for_ingress(cluster, is_included);
    until_listening(cluster, is_included);
}

#[test]
fn an_agent_without_a_server_replaces_the_excluded_ingress_of_a_node_that_is_included_again() {
    let cluster = &start(
        1,
        1,
        &SLEEPING_WEB.replace("port: 80 }", "port: 80, body_buffer: true }"),
    );
    until_asleep(cluster, "web");
    let mut upload = start_upload(cluster);
    set_ingress(cluster, false);
    let pid = cluster.lab.exec("h2", &["pgrep", "-f", "^gantry ingress serve"]).ok();
    // The agent saves the set, but cannot apply it.
    let _ = cluster.lab.exec("h2", &["kill", "-STOP", pid.trim()]).ok();
    label_for_ingress(cluster, true);
    until("the update of the ingress has failed", || {
        let log = std::fs::read_to_string(cluster.lab.dir("h2").join("agent.log")).expect("the agent has a log");
        log.contains("update the ingress routing table")
            .then_some(())
            .ok_or(log)
    });
    // A process that is still stopped when its parent exits gets SIGHUP.
    cluster.process("agent", "h2").signal("STOP");
    let _ = cluster.lab.exec("h2", &["kill", "-CONT", pid.trim()]).ok();
    cluster.process("agent", "h2").kill();
    cluster.process("server", "h1").kill();

    cluster.start_agent("h2");
    until_listening(cluster, true);
    // An exit of the excluded process would also have started a new one.
    let _ = cluster.lab.exec("h2", &["kill", "-0", pid.trim()]).ok();
    upload.kill().expect("curl can be killed");
    upload.wait().expect("curl exits");
}

#[test]
fn an_upload_that_outlasts_the_exclusion_of_its_node_wakes_its_service() {
    let cluster = &start(
        1,
        1,
        &SLEEPING_WEB.replace("port: 80 }", "port: 80, body_buffer: true }"),
    );
    let other_build = cluster.dir().join("gantry");
    std::fs::copy(binary(), &other_build).expect("the program can be copied");
    until_asleep(cluster, "web");
    let first = start_upload(cluster);
    let second = start_upload(cluster);

    set_ingress(cluster, false);
    cluster.process("agent", "h2").kill();
    cluster.start_agent_from("h2", &other_build.to_string_lossy());
    assert_eq!(finish(first).ok().trim(), "1");

    // A new process listens while the excluded one still drains.
    set_ingress(cluster, true);
    assert_eq!(finish(second).ok().trim(), "2");
    until_ingress_processes(cluster, 1);

    set_ingress(cluster, false);
    until_ingress_processes(cluster, 0);
}

#[test]
fn an_upload_in_a_replaced_ingress_outlasts_two_exclusions_of_its_node() {
    let cluster = &start(
        1,
        1,
        &SLEEPING_WEB.replace("port: 80 }", "port: 80, body_buffer: true }"),
    );
    until_asleep(cluster, "web");
    let upload = start_upload(cluster);

    set_ingress(cluster, false);
    set_ingress(cluster, true);
    until_ingress_processes(cluster, 2);
    // The current process is idle, and only the replaced one needs the woken replica.
    set_ingress(cluster, false);
    assert_eq!(finish(upload).ok().trim(), "1");
    until_ingress_processes(cluster, 1);

    // The process that lingers is replaced, and then exits.
    set_ingress(cluster, true);
    until_ingress_processes(cluster, 1);
}

/// A sleeping service on `h3` that admits only ingress nodes, and whose rule has a credential.
const RESTRICTED_WEB: &str = "  web:
    <<: *site
    deploy: { update_config: { monitor: 1s }, placement: { constraints: [node.hostname == h3] } }
    x-gantry:
      ingress: { host: web.test, port: PORT, body_buffer: true, request_headers: { set: { X-Key: key-for-PORT } } }
      policy: [{ from: [192.0.2.0/24] }]
      sleep_after: 2s
";

fn restricted_web(port: &str) -> String {
    format!("{BASE}{RESTRICTED_WEB}")
        .replace("-p 80", "-p PORT")
        .replace("PORT", port)
}

fn start_restricted_web() -> Cluster {
    let cluster = Cluster::start(shape(1, 2));
    cluster.import_replicated_busybox();
    let _ = apply(&cluster, &restricted_web("80")).ok();
    until_asleep(&cluster, "web");
    cluster
}

#[test]
fn a_policy_admits_an_excluded_node_across_a_restart_of_the_server_until_its_drain_ends() {
    let cluster = &start_restricted_web();
    let upload = start_upload(cluster);
    set_ingress(cluster, false);
    cluster.fake_clock("h1");
    cluster.until_servers(1);
    assert_eq!(finish(upload).ok().trim(), "1");

    let _ = apply(cluster, &restricted_web("80").replace("sleep_after: 2s", "")).ok();
    until_policy_admits(cluster, true);
    cluster.lab.set_clock_offset("h1", 11 * 60);
    until_policy_admits(cluster, false);
}

/// Waits until a process on `h2` can connect to the replica, or cannot although the replica's own node can.
fn until_policy_admits(cluster: &Cluster, is_admitted: bool) {
    until(&format!("the policy admits h2: {is_admitted}"), || {
        let replicas = cluster.json(&["ps"])?;
        let address = replicas[0]["address"].as_str().ok_or(replicas.to_string())?;
        let command = ["curl", "-fsS", "--noproxy", "*", "-m", "2", address];
        let connects = ["h2", "h3"].map(|host| cluster.lab.exec(host, &command).code == 0);
        (connects == [is_admitted, true])
            .then_some(())
            .ok_or(format!("{connects:?}"))
    });
}

#[test]
fn an_upload_on_an_excluded_node_follows_its_service_to_another_port() {
    let cluster = &start_restricted_web();
    let upload = start_upload(cluster);
    let _ = cluster
        .gantry(&["cluster", "update", "--ingress-nodes", "labeled"])
        .ok();
    until_listening(cluster, false);
    let _ = apply(cluster, &restricted_web("81")).ok();
    until_asleep(cluster, "web");
    assert_eq!(finish(upload).ok().trim(), "1");
}

#[test]
fn a_queue_wakes_and_scales_its_worker_and_a_failing_source_removes_nothing() {
    let services = "  queue:
    <<: *site
    expose: [80]
  worker:
    image: busybox:v1
    stop_grace_period: 0s
    command: [sleep, '600']
    x-gantry:
      sleep_after: 1s
      autoscale: { min: 0, max: 3, scale_down_after: 1s, metric: { service: queue, per_replica: 5, SOURCE } }
";
    let cluster = &start(1, 1, &services.replace("SOURCE", "exec: [cat, /www/length]"));
    let set_length = |text: &str| {
        let script = format!("echo {text} >/www/next; mv /www/next /www/length");
        let _ = cluster.gantry(&["exec", "queue.1", "--", "sh", "-c", &script]).ok();
    };
    let until_explained = |expected: &str| {
        until(&format!("explain has '{expected}'"), || {
            let why = cluster.gantry(&["explain", "worker"]).out;
            why.contains(expected).then_some(()).ok_or(why)
        });
    };
    set_length("0");
    until_asleep(cluster, "worker");
    set_length("12");
    let ids = |replicas: Vec<serde_json::Value>| {
        BTreeSet::from_iter(replicas.iter().map(|replica| replica["id"].to_string()))
    };
    let workers = ids(cluster.until_ready("worker", 3));
    set_length("many");
    until_explained("no replica is removed: queue.1: expected one number of at least 0, but got 'many'");

    let by_http = services.replace("SOURCE", "http: { port: 80, path: /length }");
    let _ = apply(cluster, &format!("{BASE}{by_http}")).ok();
    assert_eq!(ids(cluster.until_ready("worker", 3)), workers);
    set_length("0");
    until_asleep(cluster, "worker");

    // The new revision never becomes ready, so the old one still takes the jobs.
    let serving = cluster.until_ready("queue", 1).remove(0);
    let stuck = by_http.replace(
        "expose: [80]",
        "expose: [80]\n    healthcheck: { test: 'false', start_period: 10m }",
    );
    let _ = cluster
        .gantry(&[
            "apply",
            "-f",
            &cluster.manifest("stuck.yaml", &format!("{BASE}{stuck}")),
        ])
        .ok();
    let id = serving["id"].as_str().expect("an id");
    let _ = cluster
        .gantry(&["exec", id, "--", "sh", "-c", "echo 1 >/www/length"])
        .ok();
    let _ = cluster.until_ready("worker", 1);
}

#[test]
fn a_running_replica_gets_the_restart_policy_that_scaling_implies() {
    let services = "  worker:
    image: busybox:v1
    stop_grace_period: 0s
    command: [sh, -c, 'until rm /tmp/crash; do sleep 0.1; done 2>/dev/null; exit 1']
";
    let cluster = &start(1, 1, services);
    let first = cluster.until_ready("worker", 1).remove(0);
    let _ = apply(cluster, &format!("{BASE}{services}    deploy: {{ replicas: 2 }}\n")).ok();
    let _ = cluster.gantry(&["exec", "worker.1", "--", "sh", "-c", "mkdir -p /tmp; touch /tmp/crash"]);
    until("the first replica has restarted", || {
        let replicas = cluster.json(&["ps", "-a"])?;
        let mut all = replicas.as_array().into_iter().flatten();
        let has_restarted = all.any(|replica| replica["id"] == first["id"] && replica["observed"]["restarts"] == 1);
        has_restarted.then_some(()).ok_or(replicas.to_string())
    });
}

#[test]
fn a_scale_in_removes_idle_replicas_and_waits_for_a_stream_longer_than_an_update() {
    let services = "  web:
    <<: *site
    stop_grace_period: 1s
    stop_signal: KILL
    deploy: { replicas: 3, update_config: { monitor: 0s } }
    x-gantry: { ingress: { host: web.test, port: 80 } }
";
    let cluster = &start(1, 1, services);
    let replicas = cluster.until_ready("web", 3);
    // The ingress prefers a replica without requests, so the streams have one each.
    let mut streams = [0; 2].map(|_| send(cluster, "/cgi-bin/stream?12", &["-N"]));
    for stream in &mut streams {
        let mut first = [0; 4];
        let output = stream.stdout.as_mut().expect("it is piped");
        output.read_exact(&mut first).expect("the stream has two lines");
    }
    let _ = cluster.gantry(&["service", "scale", "shop/web=1"]).ok();
    for stream in streams {
        assert_eq!(finish(stream).ok().lines().count(), 10);
    }
    until("one of the replicas remains", || {
        let left = cluster.replicas("web")?;
        let is_kept = matches!(&left[..], [only] if replicas.iter().any(|replica| replica["id"] == only["id"]));
        is_kept.then_some(()).ok_or(format!("{left:?}"))
    });
}

#[test]
fn the_ingress_outweighs_a_reservation_and_that_outweighs_a_smaller_one() {
    let services = "  large:
    <<: *site
    deploy: { resources: { reservations: { cpus: '0.5' } } }
  small:
    <<: *site
    deploy: { resources: { reservations: { cpus: '0.1' } } }
  web:
    <<: *site
    x-gantry: { ingress: { host: web.test, port: 80 } }
";
    let cluster = &start(1, 1, services);
    let host = &cluster.agents()[0];
    // Prints the weight of a sibling of the cgroup of process `$1`, with cgroup v1 or v2.
    let script = r#"group=$(sed -n 's/^[0-9]*:cpu\(,cpuacct\)\?://p' /proc/$1/cgroup)
        if [ "$group" ]; then cat /sys/fs/cgroup/cpu$group/../$2/cpu.shares
        else cat /sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$1/cgroup)/../$2/cpu.weight; fi"#;
    let replicas = ["large", "small", "web"].map(|service| cluster.until_ready(service, 1).remove(0));
    let pid = replicas[0]["observed"]["pid"].to_string();
    let names = replicas.iter().filter_map(|replica| replica["id"].as_str());
    let weights = Vec::from_iter(["ingress"].into_iter().chain(names).map(|name| {
        let weight = cluster.lab.exec(host, &["sh", "-c", script, "sh", &pid, name]).ok();
        weight.trim().parse::<u64>().expect("a weight")
    }));
    assert!(
        weights.len() == 4 && weights.is_sorted_by(|first, next| first > next),
        "{weights:?}"
    );
}
