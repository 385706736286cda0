//! Server membership and leadership changes in a running cluster.

use gantry_tests::{Cluster, ClusterSpec, Lab, until};
use serde_json::Value;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 1,
    lease_s: 20,
};

#[test]
fn leadership_is_transferred_to_the_chosen_server() {
    let cluster = Cluster::start(SHAPE);
    let first = cluster.leader();
    let successor = cluster
        .servers()
        .into_iter()
        .find(|host| *host != first)
        .expect("three servers");
    let _ = cluster
        .gantry(&["cluster", "transfer-leader", &address(&successor)])
        .ok();
    assert_eq!(cluster.leader(), successor);
    assert_writable(&cluster, "transferred");
}

#[test]
fn follower_is_demoted_and_promoted() {
    let cluster = Cluster::start(SHAPE);
    let leader = cluster.leader();
    let follower = cluster
        .servers()
        .into_iter()
        .find(|host| *host != leader && host != "h1")
        .expect("three servers");
    let _ = cluster.gantry(&["cluster", "demote", &address(&follower)]).ok();
    assert_eq!(server(&cluster, &follower)["voter"], false);
    assert_writable(&cluster, "demoted");
    let _ = cluster.gantry(&["cluster", "promote", &address(&follower)]).ok();
    assert_eq!(server(&cluster, &follower)["voter"], true);
}

#[test]
fn cluster_accepts_writes_after_a_follower_is_removed() {
    let cluster = Cluster::start(SHAPE);
    let _ = cluster.gantry(&["cluster", "transfer-leader", &address("h1")]);
    until("h1 is the leader", || {
        if cluster.leader() == "h1" {
            Ok(())
        } else {
            Err(String::new())
        }
    });
    let _ = cluster.gantry(&["cluster", "remove", &address("h3")]).ok();
    let status = cluster.json(&["cluster", "status"]).expect("a status");
    assert_eq!(status["servers"].as_array().map(Vec::len), Some(2), "{status}");
    assert_writable(&cluster, "removed");
}

#[test]
fn removing_an_unknown_server_is_an_error() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 0,
        ..SHAPE
    });
    let unknown = cluster.gantry(&["cluster", "remove", "10.9.9.9:7600"]).fails_with(1);
    assert!(
        unknown.contains("10.9.9.9:7600") && unknown.contains("not a member"),
        "{unknown}"
    );
}

#[test]
fn rotated_token_is_refused_and_joined_nodes_stay_ready() {
    let cluster = Cluster::start_on(Lab::up(3), ClusterSpec { servers: 1, ..SHAPE });
    let old = cluster.token("agent");
    let rotated = cluster
        .json(&["cluster", "token", "rotate", "agent"])
        .expect("a new token");
    let fresh = rotated["token"].as_str().expect("it is printed");
    assert_ne!(fresh, old);
    let join = [
        "agent",
        "--join",
        "10.77.0.1:7600",
        "--token-file",
        &cluster.token_file(&old),
        "--name",
        "h3",
        "--advertise",
        "10.77.0.3:7601",
    ];
    let error = cluster.gantry_on("h3", &join).fails_with(1);
    assert!(error.contains("token"), "{error}");
    cluster.until_nodes_ready(1);
}

fn address(host: &str) -> String {
    format!("{}:7600", Lab::address(host))
}

fn server(cluster: &Cluster, host: &str) -> Value {
    let status = cluster.json(&["cluster", "status"]).expect("a status");
    let servers = status["servers"].as_array().cloned().unwrap_or_default();
    let found = servers.into_iter().find(|server| server["address"] == address(host));
    found.expect("the server is a member")
}

/// Asserts that a write is accepted and can be read back.
fn assert_writable(cluster: &Cluster, value: &str) {
    let label = format!("step={value}");
    let _ = cluster.gantry(&["node", "update", "h4", "--label-add", &label]).ok();
    let node = cluster.json(&["node", "inspect", "h4"]).expect("the node is known");
    assert_eq!(node["labels"]["step"], value, "{node}");
}
