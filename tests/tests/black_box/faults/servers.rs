//! A damaged server harms no other, and servers whose states differ notice it.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Lab, Stopwatch, until};
use serde_json::Value;

pub const SERVER_DIR: &str = "/var/lib/gantry/server";

/// Appends each request's body to the file `received` in the directory of its argument.
const WEBHOOK: &str = r#"
import http.server, sys
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open(sys.argv[1] + "/received", "ab") as file:
            file.write(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(204)
        self.end_headers()
http.server.HTTPServer(("0.0.0.0", 8025), Hook).serve_forever()
"#;

pub fn start(servers: usize) -> Cluster {
    Cluster::start(ClusterSpec {
        servers,
        agents: 0,
        lease_s: 20,
    })
}

pub fn shell(cluster: &Cluster, host: &str, script: &str) -> String {
    let script = format!("cd {SERVER_DIR}; {script}");
    cluster.lab.exec(host, &["sh", "-ec", &script]).ok()
}

/// Returns the path on this machine of a server's data directory.
pub fn data_dir(cluster: &Cluster, host: &str) -> PathBuf {
    cluster.lab.dir(host).join("data/server")
}

pub fn server_log(cluster: &Cluster, host: &str) -> String {
    fs::read_to_string(cluster.lab.dir(host).join("server.log")).unwrap_or_default()
}

fn address(host: &str) -> String {
    format!("{}:7600", Lab::address(host))
}

fn json_via(cluster: &Cluster, host: &str, arguments: &[&str]) -> Result<Value, String> {
    cluster.json(&[&["--server", &address(host)], arguments].concat())
}

/// Creates the configs `PREFIX-0`, `PREFIX-1` and so on.
pub fn create_configs(cluster: &Cluster, host: &str, prefix: &str, count: usize) {
    until_configs(cluster, host);
    let file = cluster.manifest("content", prefix);
    for number in 0..count {
        let name = format!("{prefix}-{number}");
        let arguments = [
            "--server",
            &address(host),
            "-n",
            "default",
            "config",
            "create",
            &name,
            &file,
        ];
        let _ = cluster.gantry(&arguments).ok();
    }
}

/// Returns the names of the configs as one server has them.
pub fn configs(cluster: &Cluster, host: &str) -> Result<Vec<String>, String> {
    let listed = json_via(cluster, host, &["-n", "default", "config", "ls"])?;
    let names = listed.as_array().into_iter().flatten();
    Ok(names
        .filter_map(|config| Some(config["name"].as_str()?.to_string()))
        .collect())
}

fn until_configs(cluster: &Cluster, host: &str) -> Vec<String> {
    until(&format!("{host} lists the configs"), || configs(cluster, host))
}

fn kill(cluster: &Cluster, hosts: &[&str]) {
    for host in hosts {
        cluster.process("server", host).signal("KILL");
    }
    for host in hosts {
        cluster.process("server", host).kill();
    }
}

fn start_servers(cluster: &Cluster, hosts: &[&str]) {
    for host in hosts {
        cluster.start_server(host);
    }
}

fn until_logged(cluster: &Cluster, host: &str, text: &str) {
    until(&format!("{host} logs '{text}'"), || {
        let logged = server_log(cluster, host);
        logged.contains(text).then_some(()).ok_or(logged)
    });
}

fn until_doctor_says(cluster: &Cluster, text: &str) -> String {
    until(&format!("doctor says '{text}'"), || {
        let output = cluster.gantry(&["doctor"]).out;
        if output.contains(text) { Ok(output) } else { Err(output) }
    })
}

fn metrics(cluster: &Cluster, host: &str) -> String {
    let identity = cluster.context().join("identity.pem").display().to_string();
    let url = format!("https://{}/metrics", address(host));
    let curl = ["curl", "-sSk", "--http1.1", "--noproxy", "*", "--cert", &identity, &url];
    cluster.lab.exec("h1", &curl).ok()
}

/// Makes the first record of the newest write-ahead log seem to reach beyond the end of the file, like a torn write.
fn change_first_length(cluster: &Cluster, host: &str) {
    let newest = shell(cluster, host, "ls raft/log/*.log | tail -n 1");
    let path = data_dir(cluster, host).join(newest.trim());
    let mut bytes = fs::read(&path).expect("the log can be read");
    bytes[5] ^= 0x40;
    fs::write(path, bytes).expect("the log can be written");
}

fn term(cluster: &Cluster, host: &str) -> u64 {
    let status = until("there is a leader", || json_via(cluster, host, &["cluster", "status"]));
    status["term"].as_u64().expect("a term")
}

/// Transfers the leadership between the two running servers until the term is reached.
fn advance_term(cluster: &Cluster, host: &str, wanted: u64) {
    while term(cluster, host) < wanted {
        let _ = cluster.gantry(&["--server", &address(host), "cluster", "transfer-leader"]);
    }
}

#[test]
fn a_server_that_has_lost_the_end_of_its_log_elects_no_leader_without_those_writes() {
    let cluster = start(3);
    kill(&cluster, &["h1", "h2", "h3"]);
    start_servers(&cluster, &["h1", "h2"]);
    create_configs(&cluster, "h1", "acked", 10);
    kill(&cluster, &["h1", "h2"]);
    change_first_length(&cluster, "h2");

    start_servers(&cluster, &["h2", "h3"]);
    let watch = Stopwatch::start();
    while watch.elapsed() < Duration::from_secs(6) {
        let status = cluster.gantry(&["--server", &address("h3"), "cluster", "status"]);
        assert_ne!(status.code, 0, "a leader without the writes was elected: {status:?}");
    }
    let report = until_doctor_says(&cluster, "server 10.77.0.2:7600: may have lost acknowledged writes");
    assert!(report.contains("no quorum"), "{report}");

    cluster.start_server("h1");
    for host in cluster.servers() {
        assert_eq!(until_configs(&cluster, &host).len(), 10, "{host}");
    }
    let report = until_doctor_says(
        &cluster,
        ": 3 of 3\n         - server 10.77.0.2:7600: found at its start",
    );
    assert!(report.contains("raft/log is damaged"), "{report}");
    assert!(metrics(&cluster, "h2").contains("gantry_raft_repairs{cause=\"damage\"} 1"));
    shell(&cluster, "h2", "rm -r repairs/damage");
    until_doctor_says(&cluster, "ok       state");
}

#[test]
fn the_only_server_refuses_to_start_without_acknowledged_writes_until_the_operator_accepts_the_loss() {
    let cluster = start(1);
    create_configs(&cluster, "h1", "kept", 2);
    kill(&cluster, &["h1"]);
    cluster.start_server("h1");
    create_configs(&cluster, "h1", "lost", 2);
    kill(&cluster, &["h1"]);
    change_first_length(&cluster, "h1");

    let contents = || shell(&cluster, "h1", "find . -type f | sort | xargs sha256sum");
    let before = contents();
    let error = cluster.gantry(&["server"]).fails_with(1);
    let is_helpful = ["raft/log is damaged", "--force-new-cluster", "cluster restore"].map(|text| error.contains(text));
    assert_eq!(is_helpful, [true; 3], "{error}");
    assert_eq!(contents(), before);

    let forced = [&gantry_tests::binary(), "server", "--force-new-cluster"];
    let _ = cluster.lab.spawn("h1", "server.log", &forced);
    assert_eq!(until_configs(&cluster, "h1"), ["kept-0", "kept-1"]);
    let events = cluster.gantry(&["events"]).ok();
    assert!(events.contains("raft/log is damaged"), "{events}");
}

/// Rolls back h2 in a way that cannot be detected while h1 is away, so that h2 and h3 use h1's term a second time. The logs then match
/// by Raft's rules. Returns with h2 and h3 running.
fn split_the_states() -> Cluster {
    let cluster = start(3);
    let reused = term(&cluster, "h1") + 4;
    kill(&cluster, &["h1", "h2", "h3"]);
    shell(&cluster, "h2", "cp -a . ../older; rm ../older/raft/ORIGIN");
    start_servers(&cluster, &["h1", "h2"]);
    advance_term(&cluster, "h1", reused);
    create_configs(&cluster, "h1", "acked", 3);
    kill(&cluster, &["h1", "h2"]);
    shell(&cluster, "h2", "cd ..; rm -r server; mv older server");

    start_servers(&cluster, &["h2", "h3"]);
    advance_term(&cluster, "h2", reused);
    create_configs(&cluster, "h2", "other", 12);
    advance_term(&cluster, "h2", reused + 1);
    cluster
}

#[test]
fn a_minority_that_differs_exports_its_objects_and_is_rebuilt() {
    let cluster = split_the_states();
    cluster.start_server("h1");
    until_logged(&cluster, "h1", "this server votes again");
    assert_eq!(until_configs(&cluster, "h1"), until_configs(&cluster, "h2"));
    let exported = shell(&cluster, "h1", "cat repairs/divergence-*/objects.json");
    let missing = ["acked-0", "acked-1", "acked-2"].map(|name| exported.contains(name));
    assert!(missing == [true; 3] && !exported.contains("BEGIN"), "{exported}");

    let report = until_doctor_says(
        &cluster,
        ": 3 of 3\n         - server 10.77.0.1:7600: its state differed",
    );
    assert!(report.contains("objects.json"), "{report}");
    assert!(metrics(&cluster, "h1").contains("gantry_raft_repairs{cause=\"divergence\"} 1"));

    let script = cluster.manifest("webhook.py", WEBHOOK);
    let dir = cluster.dir().display().to_string();
    let _ = cluster.lab.spawn("h1", "webhook.log", &["python3", &script, &dir]);
    let _ = cluster
        .run_line("notify add --delay 1s --interval 1s hook http://10.77.0.1:8025/")
        .ok();
    until("the notification arrives", || {
        let received = fs::read_to_string(cluster.dir().join("received")).unwrap_or_default();
        received.contains("state_diverged").then_some(()).ok_or(received)
    });
}

#[test]
fn without_a_majority_a_difference_is_only_reported() {
    let cluster = split_the_states();
    kill(&cluster, &["h3"]);
    cluster.start_server("h1");
    until_doctor_says(&cluster, "no majority agrees");
    assert!(metrics(&cluster, &cluster.leader()).contains("gantry_raft_state_differing_servers 1"));
    assert!(until_configs(&cluster, "h1").contains(&"acked-0".to_string()));
    assert!(!data_dir(&cluster, "h1").join("repairs").exists());

    cluster.start_server("h3");
    until_logged(&cluster, "h1", "this server votes again");
    assert_eq!(until_configs(&cluster, "h1").len(), 12);
}

#[test]
fn a_first_server_that_is_rolled_back_to_when_it_was_alone_gives_way_to_the_others() {
    let shape = ClusterSpec {
        servers: 1,
        agents: 0,
        lease_s: 20,
    };
    let cluster = Cluster::start_on(Lab::up(3), shape);
    create_configs(&cluster, "h1", "first", 1);
    shell(&cluster, "h1", "cp -a . ../older; rm ../older/raft/ORIGIN");
    for (count, host) in [(2, "h2"), (3, "h3")] {
        cluster.renew_token("server");
        cluster.start_server(host);
        cluster.until_servers(count);
    }
    kill(&cluster, &["h1"]);
    create_configs(&cluster, "h2", "later", 1);
    shell(&cluster, "h1", "cd ..; rm -r server; mv older server");
    cluster.lab.disconnect("h1");
    cluster.start_server("h1");
    create_configs(&cluster, "h1", "split", 1);

    cluster.lab.reconnect("h1");
    until_logged(&cluster, "h1", "this server votes again");
    assert_eq!(until_configs(&cluster, "h1"), ["first-0", "later-0"]);
    let exported = shell(&cluster, "h1", "cat repairs/divergence-*/objects.json");
    assert!(exported.contains("split-0"), "{exported}");
}
