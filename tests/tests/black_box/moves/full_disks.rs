//! A disk fills up. Deleted volumes make room, and after a move the replicas run on complete data.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use gantry_tests::{Cluster, ClusterSpec, Lab, until};

use super::recovery::{run, until_output};
use super::{SHAPE, Shop, mount_volumes, volumes_dir};

/// Starts a shop in which `host` has a small file system for its volumes.
fn with_small_disk(host: &str) -> Shop {
    let lab = Lab::up(3);
    mount_volumes(&lab, host, "-t tmpfs -o size=32m small");
    Shop::start(Cluster::start_on(lab, SHAPE))
}

/// Takes all free space on the host, and returns the file that holds it.
pub(super) fn fill(cluster: &Cluster, host: &str) -> PathBuf {
    let path = volumes_dir(cluster, host).join(".filler");
    let full = io::copy(&mut io::repeat(1), &mut File::create(&path).expect("there is space"));
    assert_eq!(full.expect_err("the disk is finite").kind(), ErrorKind::StorageFull);
    path
}

#[test]
#[ignore = "the transfer's own tests cover this in CI"]
fn a_target_that_fills_up_aborts_the_move() {
    let shop = with_small_disk("h3");
    let cluster = &shop.cluster;
    let running = cluster.containers("h2");
    let staging = shop.start_move("h3");
    let filler = fill(cluster, "h3");
    until("the move is aborted and its copy removed", || {
        let events = cluster.gantry(&["events"]).out;
        (events.contains("space") && !staging.exists())
            .then_some(())
            .ok_or(events)
    });
    assert_eq!(cluster.containers("h2"), running);
    shop.until_on("h2");
    fs::remove_file(filler).unwrap();
    let _ = cluster.gantry(&["volume", "move", "shop_data", "h3"]).ok();
    shop.until_on("h3");
}

#[test]
fn volumes_leave_a_full_source() {
    let shop = with_small_disk("h2");
    let spare = super::volumes_dir(&shop.cluster, "h2").join(".moves/spare/record");
    gantry_tests::until("the agent has seen its volumes", || {
        fs::metadata(&spare).map_err(|error| error.to_string())
    });
    fill(&shop.cluster, "h2");
    shop.start_move("h3");
    shop.until_on("h3");
    shop.old_copy("h2");
}

#[test]
fn deleted_volumes_leave_when_they_expire_and_oldest_first_when_the_disk_is_full() {
    let lab = Lab::up(2);
    mount_volumes(&lab, "h2", "-t tmpfs -o size=32m small");
    let cluster = Cluster::start_on(lab, ClusterSpec { agents: 1, ..SHAPE });
    cluster.import_busybox(&["busybox:v1"]);
    let write = "dd if=/dev/zero of=/data/file bs=1M count=4";
    let deleted = || run(&cluster, "volume ls --deleted -q --node h2");
    let mut copies: Vec<String> = Vec::new();
    // The last volume is anonymous, and on another file system than its container.
    for (mount, removal) in [("a:/data", "volume rm a"), ("b:/data", "volume rm b"), ("/data", "")] {
        run(
            &cluster,
            &format!("run --node h2 --name box -v {mount} busybox:v1 {write}"),
        );
        run(&cluster, "rm -v --node h2 box");
        if !removal.is_empty() {
            run(&cluster, &format!("{removal} --node h2"));
        }
        let listed = deleted();
        let copy = listed.lines().find(|name| !copies.iter().any(|known| known == name));
        copies.push(copy.expect("the volume has a deleted copy").to_string());
    }
    let until_only = |remaining: &[String]| {
        until("the oldest copy is removed", || {
            let listed = deleted();
            (listed.lines().count() <= remaining.len()).then_some(()).ok_or(listed)
        });
        let listed = deleted();
        assert!(remaining.iter().all(|copy| listed.contains(copy)), "{listed}");
    };

    let expired = File::open(volumes_dir(&cluster, "h2").join(&copies[0])).unwrap();
    expired.set_modified(UNIX_EPOCH).unwrap();
    // Only the time that the agent has seen pass counts.
    cluster.process("agent", "h2").kill();
    fs::write(
        volumes_dir(&cluster, "h2").with_file_name("clock-history"),
        "0 86400000\n\ncrc32 c85f3da6\n",
    )
    .unwrap();
    cluster.start_agent("h2");
    until("the agent responds", || cluster.json(&["volume", "ls", "--node", "h2"]));
    until_only(&copies[1..]);

    // This leaves 1 MiB, less than the reserve of 5 %. One copy frees enough.
    fs::write(volumes_dir(&cluster, "h2").join(".filler"), vec![1; 23 << 20]).unwrap();
    let events = until_output(&cluster, "events", &format!("removed {} before the end", copies[1]));
    assert!(!events.contains(&copies[0]), "{events}");
    until_only(&copies[2..]);
}
