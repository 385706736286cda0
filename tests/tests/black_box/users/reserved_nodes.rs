//! Nodes that are reserved for namespaces, as the editors of those and of other namespaces see them.

use std::collections::BTreeSet;

use gantry_tests::{Cluster, CommandOutput, until};
use serde_json::json;

use super::isolated::start_slow_build;
use super::{SLEEPER, User, admin, assert_denied, assert_fails, parse, start};

const TOLERATION: &str = "x-gantry: { placement: { tolerations: [{ key: dedicated }] } }";

/// Applies a project whose services are given by their names and further keys.
fn apply(user: &User<'_>, namespace: &str, services: &[(&str, &str)]) {
    let mut text = format!("name: {namespace}\nvolumes: {{ data: {{}} }}\nservices:\n");
    for (name, keys) in services {
        text += &format!("  {name}: {{ image: 'busybox:1', {SLEEPER}, {TOLERATION}, {keys} }}\n");
    }
    let file = user
        .cluster
        .lab
        .write("h1", &format!("{namespace}/compose.yaml"), &text);
    let _ = user.run(&format!("apply -f {file}")).ok();
}

fn build(user: &User<'_>, options: &str, step: &str) -> CommandOutput {
    let text = format!("FROM busybox:1\nRUN {step}\n");
    let path = user.cluster.lab.write("h1", "build/Dockerfile", &text);
    user.run(&format!("build {options} {}", path.trim_end_matches("/Dockerfile")))
}

fn hosts(cluster: &Cluster, service: &str, count: usize) -> BTreeSet<String> {
    let replicas = cluster.until_ready(service, count);
    replicas.iter().map(|replica| cluster.host_of(replica)).collect()
}

/// Returns the hosts in a field of the image that has these references, such as `nodes`.
fn holders(cluster: &Cluster, references: &[&str], field: &str) -> BTreeSet<String> {
    let images = parse(admin(cluster, "image ls -o json"));
    let mut all = images.as_array().into_iter().flatten();
    let image = all.find(|image| image["references"] == json!(references));
    let image = image.unwrap_or_else(|| panic!("no image has the references {references:?}: {images}"));
    let ids = image[field].as_array().into_iter().flatten();
    ids.map(|id| cluster.host_of(&json!({ "node": id }))).collect()
}

/// Waits until exactly these hosts keep the cluster's copies of an image.
fn until_pinned_on(cluster: &Cluster, references: &[&str], expected: &[&str]) {
    until(&format!("the copies are on {expected:?}"), || {
        let found = holders(cluster, references, "pinned_on");
        found.iter().eq(expected).then_some(()).ok_or(format!("{found:?}"))
    });
}

fn until_shows(cluster: &Cluster, line: &str, text: &str) {
    until(&format!("`{line}` shows '{text}'"), || {
        let output = admin(cluster, line).out;
        output.contains(text).then_some(()).ok_or(output)
    });
}

#[test]
fn a_reserved_node_takes_the_replicas_builds_and_data_of_its_namespaces_only() {
    let cluster = &start(3);
    let alice = &User::add(cluster, "alice", "--role edit -n team");
    let _ = admin(cluster, "node update h2 --label-add disk=ssd").ok();
    let everywhere = ("everywhere", "deploy: { mode: global }");
    let db = (
        "db",
        "volumes: ['data:/data'], deploy: { placement: { constraints: [node.labels.disk == ssd] } }",
    );
    apply(alice, "team", &[everywhere, db]);
    assert_eq!(hosts(cluster, "everywhere", 3).len(), 3);
    assert!(hosts(cluster, "db", 1).contains("h2"));
    let _ = alice.run("exec -n team db -- touch /data/kept").ok();

    let running = start_slow_build(alice, "h2");
    let labels = "--label-add gantry.reserved-for/bank=true --label-add gantry.taint.dedicated=no_schedule";
    let _ = admin(cluster, &format!("node update h2 {labels}")).ok();
    assert_fails(
        build(alice, "--node h2 -t gantry.local/team/web", "true"),
        "node h2: is reserved for other namespaces",
    );
    let ended = running.wait_with_output().expect("the build runs");
    assert_fails(CommandOutput::of(&ended), "is reserved for other namespaces");
    assert_denied(alice.run("node update h2 --reserve-add team"));
    until_shows(cluster, "node ls", "active, reserved for bank");
    assert!(!hosts(cluster, "everywhere", 2).contains("h2"));
    until_pinned_on(cluster, &["busybox:1"], &["h3", "h4"]);
    let on_h2 = "deploy: { placement: { constraints: [node.hostname == h2] } }";
    apply(alice, "team", &[everywhere, db, ("intruder", on_h2)]);
    until_shows(cluster, "explain -n team intruder", "is reserved for other namespaces");

    // Data stays until an admin moves it, and does not come back.
    until_shows(cluster, "doctor", "still has replicas or volumes of team");
    until_shows(cluster, "explain -n team db", "volume move VOLUME NODE");
    let _ = admin(cluster, "node update h3 --label-add disk=ssd").ok();
    let _ = admin(cluster, "volume move team_data h3").ok();
    assert!(hosts(cluster, "db", 1).contains("h3"));
    let _ = alice.run("exec -n team db -- ls /data/kept").ok();
    assert_fails(
        admin(cluster, "volume move team_data h2"),
        "reserved for other namespaces",
    );

    let bob = &User::add(cluster, "bob", "--role edit -n bank");
    let _ = build(bob, "-t gantry.local/bank/web", "touch /bank").ok();
    assert!(holders(cluster, &["gantry.local/bank/web:latest"], "nodes").contains("h2"));
    apply(bob, "bank", &[("ledger", on_h2)]);
    assert!(hosts(cluster, "ledger", 1).contains("h2"));

    assert_imports_stay_on_given_nodes(cluster);

    assert_fails(
        admin(cluster, "node update h2 --reserve-rm bnak"),
        "is not reserved for bnak",
    );
    let misspelled = admin(cluster, "node update h2 --reserve-add bank,bnak").err;
    assert!(misspelled.contains("namespace bnak does not exist"), "{misspelled}");
    assert!(!misspelled.contains("namespace bank does not exist"), "{misspelled}");
    let _ = admin(cluster, "node update h2 --reserve-rm bank,bnak").ok();
    assert!(hosts(cluster, "intruder", 1).contains("h2"));
    assert_fails(
        build(alice, "--node h2 -t gantry.local/team/web", "true"),
        "has the taint",
    );
    let _ = admin(cluster, "node cordon h3").ok();
    assert_fails(
        build(alice, "--node h3 -t gantry.local/team/web", "true"),
        "is cordoned",
    );
}

/// Deploys project files in a namespace that is isolated on `h4`.
fn assert_imports_stay_on_given_nodes(cluster: &Cluster) {
    let _ = admin(cluster, "namespace update guest --isolated --add-node h4").ok();
    let carol = &User::add(cluster, "carol", "--role edit -n guest");
    let _ = cluster.lab.write("h1", "guest/site/index.html", "private\n");
    apply(carol, "guest", &[("site", "volumes: ['./site:/site:ro']")]);
    assert!(hosts(cluster, "site", 1).contains("h4"));
    until_pinned_on(cluster, &[], &["h4"]);
    assert_eq!(Vec::from_iter(holders(cluster, &[], "nodes")), ["h4"]);
}
