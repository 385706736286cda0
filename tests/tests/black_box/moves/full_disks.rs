//! A disk fills up before or during a move. The replicas end up running on complete data.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use gantry_tests::{Cluster, Lab, until};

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
