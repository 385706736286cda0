//! Volumes and bind mounts.

use gantry_tests::{SharedCluster, until};

use crate::options::{NODE, on_node, start, stdout, try_run};

#[test]
fn volumes_outlive_containers() {
    let cluster = &SharedCluster::take();
    let volume = |arguments: &[&str]| cluster.gantry_on(NODE, &[&["volume"], arguments].concat());
    assert_eq!(volume(&["create", "--label", "tier=back", "data"]).ok(), "data\n");
    let _ = stdout(cluster, &["-v", "data:/data"], "echo kept > /data/file");
    let writer = ["-d", "--name", "writer", "-v", "data:/data", "-v", "/cache"];
    let _ = try_run(
        cluster,
        &writer,
        &["sh", "-c", "echo old > /cache/file; cat /data/file; sleep 1000"],
    )
    .ok();
    until("the other container's file is seen", || {
        let output = cluster.gantry_on(NODE, &["logs", "writer"]);
        if output.out.trim() == "kept" {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
    let shown = cluster
        .json_via(NODE, &["volume", "inspect", "data"])
        .expect("the volume exists");
    assert_eq!(
        (&shown["users"][0], &shown["labels"]["tier"], &shown["size"]),
        (&"writer".into(), &"back".into(), &5.into())
    );
    let refused = volume(&["rm", "data"]);
    assert!(
        refused.code != 0 && refused.err.contains("mounted by writer"),
        "{refused:?}"
    );
    // Without -v, the anonymous volume remains until the next prune.
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "writer"]).ok();
    let listed = volume(&["ls", "-q"]).ok();
    let anonymous: Vec<&str> = listed.lines().filter(|name| *name != "data").collect();
    assert_eq!(anonymous.len(), 1, "{listed}");
    assert_eq!(volume(&["prune", "-f"]).ok().lines().collect::<Vec<_>>(), anonymous);
    assert_eq!(volume(&["ls", "-q"]).ok(), "data\n");
    assert_eq!(volume(&["rm", "data"]).ok(), "data\n");
    assert_ne!(volume(&["inspect", "data"]).code, 0);
}

#[test]
fn volumes_from_shares_mounts() {
    let cluster = &SharedCluster::take();
    let volumes = [
        "--name",
        "store",
        "-v",
        "/inner",
        "-v",
        "shared:/named",
        "--tmpfs",
        "/memory",
    ];
    let script = "echo inner > /inner/file; echo named > /named/file; echo memory > /memory/file";
    let _ = try_run(cluster, &volumes, &["sh", "-c", script]).ok();
    let files = "cat /inner/file /named/file; ls /memory 2>/dev/null || echo alone";
    let from = ["--name", "reader", "--volumes-from", "store"];
    assert_eq!(
        try_run(cluster, &from, &["sh", "-c", files]).ok(),
        "inner\nnamed\nalone\n"
    );
    let read_only = ["--volumes-from", "store:ro"];
    assert_eq!(
        stdout(
            cluster,
            &read_only,
            "cat /inner/file; echo more > /inner/file || echo refused"
        ),
        "inner\nrefused\n"
    );
    let _ = cluster.gantry_on(NODE, &["rm", "-v", "store"]).ok();
    let again = cluster.gantry_on(NODE, &["start", "-a", "reader"]);
    assert_eq!(
        again.ok(),
        "inner\nnamed\nalone\n",
        "the volume remains while a container mounts it"
    );
    let _ = cluster.gantry_on(NODE, &["rm", "-v", "reader"]).ok();
    let missing = try_run(cluster, &["--volumes-from", "store"], &["true"]);
    assert!(missing.err.contains("store") && missing.code != 0, "{missing:?}");
}

/// An anonymous volume shared by `--volumes-from` gets a name, and is deleted with its last container if requested.
#[test]
fn anonymous_volume_is_in_use_while_its_container_exists() {
    let cluster = &SharedCluster::take();
    let volume = |arguments: &[&str]| cluster.gantry_on(NODE, &[&["volume"], arguments].concat());
    let before = volume(&["ls", "-q"]).ok();
    let _ = try_run(cluster, &["-d", "--name", "owner", "-v", "/own"], &["sleep", "1000"]).ok();
    let borrow = ["--rm", "--volumes-from", "owner"];
    let _ = try_run(cluster, &borrow, &["sh", "-c", "echo kept > /own/file"]).ok();
    let all = volume(&["ls", "-q"]).ok();
    let name = all
        .lines()
        .find(|name| !before.contains(name))
        .expect("it has a name now");
    let unused = volume(&["ls", "-q", "--filter", "dangling=true"]).ok();
    assert!(!unused.contains(name), "{unused}");
    let refused = volume(&["rm", name]);
    assert!(refused.err.contains("is mounted by owner"), "{refused:?}");
    let _ = volume(&["prune", "--force"]).ok();
    let _ = cluster.gantry_on(NODE, &["restart", "-t", "0", "owner"]).ok();
    let read = cluster.gantry_on(NODE, &["exec", "owner", "cat", "/own/file"]);
    assert_eq!(read.ok(), "kept\n");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "-v", "owner"]).ok();
    assert_eq!(volume(&["ls", "-q"]).ok(), before);
}

#[test]
fn first_mount_of_a_volume_can_be_read_only() {
    let cluster = &SharedCluster::take();
    let reader = try_run(
        cluster,
        &["--rm", "-v", "unread:/unread:ro"],
        &["sh", "-c", "echo fine"],
    );
    assert_eq!(reader.ok(), "fine\n");
}

#[test]
fn zero_shm_size_means_the_default() {
    let cluster = &SharedCluster::take();
    let shared = stdout(
        cluster,
        &["--shm-size", "0"],
        "df -k /dev/shm | awk 'NR > 1 {print $2}'",
    );
    assert_eq!(shared, "65536\n", "zero means the default size");
}

#[test]
fn mount_propagation_is_applied_on_request() {
    let cluster = &start();
    let outside = "mkdir -p /var/lib/gantry/outside && mount -t tmpfs outside /var/lib/gantry/outside && mount --make-shared /var/lib/gantry/outside && \
                   mkdir /var/lib/gantry/outside/later";
    let _ = on_node(cluster, outside).ok();
    let waits = ["sh", "-c", "until test -e /in/later/file; do sleep 0.05; done"];
    for (name, volume) in [
        ("slave", "/var/lib/gantry/outside:/in:rslave"),
        ("private", "/var/lib/gantry/outside:/in"),
    ] {
        let _ = try_run(cluster, &["-d", "--name", name, "-v", volume], &waits).ok();
    }
    let later = "mount -t tmpfs later /var/lib/gantry/outside/later && touch /var/lib/gantry/outside/later/file";
    let _ = on_node(cluster, later).ok();
    assert_eq!(cluster.gantry_on(NODE, &["wait", "slave"]).ok(), "0\n");
    let private = cluster.gantry_on(NODE, &["exec", "private", "ls", "/in/later"]);
    assert_eq!(
        (private.out.as_str(), private.code),
        ("", 0),
        "a private mount shows the underlying directory"
    );
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "slave", "private"]).ok();
    let _ = on_node(cluster, "umount /var/lib/gantry/outside/later /var/lib/gantry/outside").ok();
}
