//! An agent whose data directory is on a completely full file system.

use gantry_tests::{Cluster, ClusterSpec, Lab, binary, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 20,
};
const NODE: &str = "h2";

/// Starts a cluster whose only node has 64 MiB of disk.
fn start() -> Cluster {
    let lab = Lab::up(2);
    let mount = ["mount", "-t", "tmpfs", "-o", "size=64m", "small", "/var/lib/gantry"];
    let _ = lab.exec(NODE, &mount).ok();
    let cluster = Cluster::start_on(lab, SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

/// Writes the manifest of a project with one service, both called `name`.
fn manifest(cluster: &Cluster, name: &str, script: &str) -> String {
    let service = format!("{{ image: 'busybox:v1', command: [sh, -c, '{script}'], stop_grace_period: 0s }}");
    cluster.manifest(
        &format!("{name}.yaml"),
        &format!("name: {name}\nservices: {{ {name}: {service} }}\n"),
    )
}

fn until_prints(cluster: &Cluster, arguments: &[&str], expected: &str) {
    until(&format!("{arguments:?} prints '{expected}'"), || {
        let text = cluster.gantry(arguments).out;
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn check_full(cluster: &Cluster) -> Result<(), String> {
    let free = cluster
        .lab
        .exec(NODE, &["stat", "-f", "-c", "%a", "/var/lib/gantry"])
        .ok();
    if free.trim() == "0" { Ok(()) } else { Err(free) }
}

#[test]
fn a_full_node_gets_no_replicas_until_the_replica_that_filled_it_is_deleted() {
    let cluster = start();
    let hog = manifest(
        &cluster,
        "hog",
        "sleep 1; while :; do cat /dev/zero >>/big; sleep 0.1; done",
    );
    let _ = cluster.gantry(&["apply", "-f", &hog]).ok();
    until("the disk is full", || check_full(&cluster));
    until_prints(&cluster, &["node", "ls"], "disk pressure");
    until_prints(&cluster, &["explain", NODE], "disk pressure");
    until_prints(&cluster, &["events"], "disk pressure");
    let usage = cluster
        .json(&["system", "df", "--node", NODE])
        .expect("the node responds");
    assert!(usage["containers_size"].as_u64() > Some(20 << 20), "{usage}");

    let _ = cluster
        .gantry(&["apply", "-f", &manifest(&cluster, "idle", "sleep 1000")])
        .ok();
    until_prints(&cluster, &["explain", "idle"], "1 node has disk pressure");
    let _ = cluster.gantry(&["delete", "-f", &hog]).ok();
    let _ = cluster.until_ready("idle", 1);
    assert!(!cluster.gantry(&["node", "ls"]).ok().contains("disk pressure"));
}

#[test]
fn containers_and_images_are_deleted_without_free_space() {
    let cluster = start();
    let on_node = |arguments: &[&str]| cluster.gantry_on(NODE, arguments).ok();
    let script = "trap 'exit 3' TERM; while :; do sleep 0.1; done";
    let _ = on_node(&["run", "-d", "--name", "job", "busybox:v1", "sh", "-c", script]);
    let _ = on_node(&["volume", "create", "scratch"]);
    // The agent or an exiting process may still free blocks after one pass.
    let fill = || {
        until("the disk is full", || {
            let _ = cluster
                .lab
                .exec(NODE, &["sh", "-c", "cat /dev/zero >>/var/lib/gantry/filler"]);
            check_full(&cluster)
        });
    };

    // The agent restarts on the full disk, and cannot write its log either.
    fill();
    cluster.process("agent", NODE).kill();
    let wrapper = format!(
        "printf '#!/bin/sh\\nexec {} \"$@\" 2>/dev/full\\n' >$0; chmod +x $0",
        binary()
    );
    let _ = cluster
        .lab
        .exec(NODE, &["sh", "-c", &wrapper, "/run/gantry/agent"])
        .ok();
    cluster.start_agent_from(NODE, "/run/gantry/agent");
    until("the agent responds", || {
        let result = cluster.gantry_on(NODE, &["top", "job"]);
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });

    fill();
    let _ = on_node(&["stop", "job"]);
    assert_eq!(on_node(&["wait", "job"]), "3\n");
    for delete in [
        &["rm", "job"][..],
        &["volume", "rm", "scratch"],
        &["image", "rm", "busybox:v1"],
    ] {
        fill();
        let _ = on_node(delete);
    }
    until("the image's blocks are free", || {
        let size = cluster
            .lab
            .exec(NODE, &["du", "-sk", "/var/lib/gantry/agent/images"])
            .out;
        let kib = size.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok());
        kib.filter(|kib| *kib < 100).ok_or(size)
    });
}

#[test]
fn a_pinned_replica_that_stops_for_an_update_gets_its_successor() {
    let cluster = start();
    let apply = |version: u32| {
        let service = format!(
            "{{ image: 'busybox:v1', command: [sleep, '100{version}'], stop_grace_period: 0s, volumes: [/data], \
             deploy: {{ update_config: {{ monitor: 500ms }} }}, \
             x-gantry: {{ stateful: {{ exclusive: true }} }} }}"
        );
        let path = cluster.manifest("db.yaml", &format!("name: db\nservices: {{ db: {service} }}\n"));
        let _ = cluster
            .gantry(&["apply", "-f", &path, "--wait", "--timeout", "30s"])
            .ok();
    };
    apply(1);
    // Leaves 2 MiB, which is below the threshold of 5%.
    let fill = "cat /dev/zero >$0; truncate -s -2M $0";
    let _ = cluster
        .lab
        .exec(NODE, &["sh", "-c", fill, "/var/lib/gantry/filler"])
        .ok();
    until_prints(&cluster, &["node", "ls"], "disk pressure");
    apply(2);
}
