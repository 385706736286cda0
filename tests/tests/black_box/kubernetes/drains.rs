//! What the stop of a pod waits for: requests in flight and proxies that watch the API, but neither peers nor pools.

use std::path::Path;

use gantry_tests::{ClusterSpec, Kubernetes, Lab, Stopwatch, Stream, under_load, until, web_rootfs};
use serde_json::Value;

const LOAD: &str = env!("CARGO_BIN_EXE_load");

/// Starts three servers. The Kubernetes clients use a follower, so that the leader must learn of their watches.
fn start(agents: usize) -> Option<Kubernetes> {
    let cluster = Kubernetes::start_as(ClusterSpec {
        servers: 3,
        agents,
        lease_s: 60,
    })?;
    let leader = cluster.leader();
    let follower = cluster.servers().into_iter().find(|host| *host != leader);
    let server = format!("--server=https://{}:7600", Lab::address(&follower.expect("a follower")));
    let name = cluster
        .kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].name}"])
        .ok();
    let _ = cluster.kubectl(&["config", "set-cluster", &name, &server]).ok();
    Some(cluster)
}

/// Deletes a ready pod of the StatefulSet, and returns the ID of its replica.
fn delete_peer(cluster: &Kubernetes, ordinal: u32) -> Value {
    let replicas = cluster.until_ready("peer", 2);
    let replica = replicas.iter().find(|replica| replica["slot"]["index"] == ordinal + 1);
    let pod = format!("peer-{ordinal}");
    let _ = cluster.kubectl(&["delete", "pod", &pod, "--wait=false"]).ok();
    replica.expect("the slot has a replica")["id"].clone()
}

/// Waits until a field of a replica's status starts with `expected`, and returns the replica.
fn until_observed(cluster: &Kubernetes, id: &Value, field: &str, expected: &str) -> Value {
    until(&format!("the {field} of replica {id} is '{expected}'"), || {
        let all = cluster.json(&["ps", "-a"])?;
        let replica = all
            .as_array()
            .into_iter()
            .flatten()
            .find(|replica| replica["id"] == *id);
        let replica = replica.ok_or("it is not listed")?;
        let text = replica["observed"][field].as_str().unwrap_or_default();
        let is_expected = text.starts_with(expected);
        is_expected.then(|| replica.clone()).ok_or_else(|| replica.to_string())
    })
}

#[test]
fn a_stop_waits_for_slow_requests_and_watchers_but_not_for_peers_and_pools() {
    let Some(cluster) = start(1) else { return };
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.apply(include_str!("drains.yaml")).ok();
    until("peer-0 has its three clients", || {
        let sockets = cluster.kubectl(&["exec", "peer-0", "--", "netstat", "-tn"]).out;
        let count = |port: &str| {
            let established = sockets.lines().filter(|line| line.contains("ESTABLISHED"));
            let local = established.filter_map(|line| line.split_whitespace().nth(3));
            local.filter(|address| address.ends_with(port)).count()
        };
        let is_complete = count(":7000") == 2 && count(":7001") == 1;
        is_complete.then_some(()).ok_or(sockets)
    });

    let id = delete_peer(&cluster, 0);
    let message = "draining: 1 connection in use (2 idle or persistent ignored), waiting at most 2h";
    until_observed(&cluster, &id, "message", message);
    let _ = cluster.kubectl(&["exec", "client", "--", "touch", "/tmp/done"]).ok();
    let stopped = until_observed(&cluster, &id, "phase", "stopped");
    assert_eq!(stopped["is_watched"], Value::Null, "nothing watches yet");

    let kubeconfig = format!("--kubeconfig={}", cluster.kubeconfig().display());
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?watch=true";
    let command = ["env", "NO_PROXY=*", "kubectl", &kubeconfig, "get", "--raw", path];
    let watcher = cluster.lab.spawn("h1", "watch.log", &command);
    let until_sent = |text: &str| {
        until(&format!("the watcher has received {text}"), || {
            let events = std::fs::read_to_string(cluster.lab.dir("h1").join("watch.log")).unwrap_or_default();
            events.contains(text).then_some(()).ok_or(events)
        });
    };
    until_sent(r#""type":"ADDED""#);
    // The leader learns of the watch a moment after it has begun.
    let elapsed_ms = until("a stop waits for the watcher", || {
        let stopwatch = Stopwatch::start();
        let id = delete_peer(&cluster, 1);
        let stopped = until_observed(&cluster, &id, "phase", "stopped");
        let is_watched = stopped["is_watched"] == true;
        is_watched.then(|| stopwatch.ms()).ok_or_else(|| stopped.to_string())
    });
    assert!(elapsed_ms >= 3_000, "the watcher had only {elapsed_ms} ms");
    until_sent(r#""terminating":true"#);
    watcher.kill();
}

/// `GANTRY_TRAEFIK_ROLLOUTS` sets the number of rollouts. The leader is killed during the second.
#[test]
#[ignore = "long: needs Traefik, and takes five minutes"]
fn rollouts_behind_traefik_drop_no_request_without_a_pre_stop_hook() {
    let traefik = format!(
        "{}/traefik/bin/traefik",
        std::env::var("GANTRY_CACHE").unwrap_or_default()
    );
    if !Path::new(&traefik).exists() {
        eprintln!("SKIP: traefik is not installed");
        return;
    }
    let rollouts = std::env::var("GANTRY_TRAEFIK_ROLLOUTS").map_or(20, |count| count.parse::<u32>().expect("a number"));
    let Some(cluster) = start(2) else { return };
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:1"])
        .ok();
    let _ = cluster.apply(include_str!("traefik.yaml")).ok();
    cluster.until_rolled_out("deployment/web");

    let host = cluster.agents().remove(0);
    let kubeconfig = format!("KUBECONFIG={}", cluster.kubeconfig().display());
    let options = [
        "--providers.kubernetesingress",
        "--entrypoints.web.address=:8000",
        "--global.checknewversion=false",
    ];
    let command = [&["env", "NO_PROXY=*", &kubeconfig, &traefik][..], &options].concat();
    let proxy = cluster.lab.spawn(&host, "traefik.log", &command);
    let target = format!("{}:8000", Lab::address(&host));
    until("Traefik routes to the pods", || {
        let page = cluster.run("curl", &["-sSfm2", &format!("http://{target}")], "");
        page.out.starts_with("web-").then_some(()).ok_or(page.err)
    });

    let stream = |path: &'static str, keep_alive| Stream {
        name: format!("{path}, keep-alive {keep_alive}"),
        host: &host,
        inside: None,
        target: target.clone(),
        path,
        keep_alive,
        connections: 1,
    };
    let streams = [stream("/", false), stream("/", true), stream("/slow", false)];
    for rollout in 1..=rollouts {
        // Odd rollouts have one request at a time.
        let streams = if rollout % 2 == 1 { &streams[..1] } else { &streams[..] };
        let what = format!("rollout {rollout}");
        let change = || replace_pods(&cluster, (rollout == 2).then(|| cluster.leader()));
        for stats in under_load(&cluster, Path::new(LOAD), streams, ("traefik", &what), change) {
            assert!(stats.failed == 0 && stats.requests > 0, "{what}: {stats:?}");
        }
    }
    proxy.kill();
}

/// Restarts the Deployment and waits until its old pods have gone. The server on `killed_host` is killed once the first is terminating.
fn replace_pods(cluster: &Kubernetes, killed_host: Option<String>) {
    let pods = ["pods", "-lapp=web"];
    let items = |list: &Value| list["items"].as_array().cloned().unwrap_or_default();
    let old = items(&cluster.get(&pods).expect("the pods can be listed"));
    let is_old = |pod: &Value| old.iter().any(|old| old["metadata"]["uid"] == pod["metadata"]["uid"]);
    let _ = cluster.kubectl(&["rollout", "restart", "deployment/web"]).ok();
    if let Some(host) = killed_host {
        cluster.until_get("an old pod is terminating", &pods, |list| {
            let is_running = |pod: &&Value| is_old(pod) && pod["metadata"]["deletionTimestamp"].is_null();
            items(list).iter().filter(is_running).count() < old.len()
        });
        cluster.process("server", &host).kill();
    }
    cluster.until_get("the old pods have stopped", &pods, |list| {
        !items(list).iter().any(is_old)
    });
    cluster.until_rolled_out("deployment/web");
}
