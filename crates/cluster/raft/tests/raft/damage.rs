//! Damaged logs and disks that were rolled back: a damaged server harms no other, and a torn write needs no operator.
//!
//! `GANTRY_DAMAGE_SEEDS` sets the number of seeds of the random campaign.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_env::{Env, Seeded};
use gantry_model::{ServerId, Timestamp};
use gantry_raft::{Options, Replicated, discard_state};
use tempfile::TempDir;

use crate::harness::{Cluster, TIMEOUT, eventually, id, put_all, tag};
use crate::recovery::{restore, save};

/// Longer than two elections and the precaution after a reboot.
const NO_ELECTION: Duration = Duration::from_secs(7);

/// Returns the files of a directory that have an extension, oldest first.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort();
    paths
}

fn newest_wal(cluster: &Cluster, server: ServerId) -> PathBuf {
    files(&cluster.dir(server).join("log"), "log").pop().unwrap()
}

/// Puts a copy back as a block device would: the server cannot distinguish it from its own files.
fn roll_back_disk(cluster: &Cluster, server: ServerId, copy: &Path) {
    restore(cluster, server, copy);
    fs::remove_file(cluster.dir(server).join("ORIGIN")).unwrap();
}

async fn stop_all(cluster: &Cluster) {
    // Otherwise the leader would hand over, and the others would write one more entry.
    let ids = cluster.ids();
    for id in &ids {
        cluster.net.partition(&[*id], &cluster.others(*id));
    }
    futures::future::join_all(ids.into_iter().map(|id| cluster.stop(id))).await;
    cluster.net.heal();
}

async fn assert_no_leader(cluster: &Cluster) {
    let elected = tokio::time::timeout(NO_ELECTION, cluster.leader()).await;
    assert!(elected.is_err(), "a leader without the writes was elected");
}

/// Returns a stopped cluster in which servers 1 and 2 have five writes that server 3 lacks, and a copy of 2 from before them.
async fn cluster_with_a_lagging_server() -> (Cluster, TempDir) {
    let mut cluster = Cluster::new(3, |_| ()).await;
    cluster.converged().await;
    stop_all(&cluster).await;
    let copy = save(&cluster, id(2));
    cluster.start(id(1)).await;
    cluster.start(id(2)).await;
    put_all(&cluster.server(cluster.leader().await), 1..=5).await;
    cluster.converged().await;
    stop_all(&cluster).await;
    (cluster, copy)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_length_that_looks_like_a_torn_tail_elects_no_leader_without_the_writes() {
    let (mut cluster, _) = cluster_with_a_lagging_server().await;
    let wal = newest_wal(&cluster, id(2));
    let mut bytes = fs::read(&wal).unwrap();
    // The high byte of the first record's length.
    bytes[5] ^= 0x40;
    fs::write(&wal, &bytes).unwrap();
    // A new binary on trial leaves the repair to the previous one.
    let on_trial = cluster.try_start(id(2), |options| options.repairs_damage = false).await;
    assert!(matches!(on_trial, Err(gantry_raft::OpenError::Unrepaired(_))));
    assert_eq!(fs::read(&wal).unwrap(), bytes);
    assert!(cluster.start(id(2)).await.damage().is_some());
    // The loss is not forgotten with the damaged file.
    cluster.stop(id(2)).await;
    assert!(cluster.start(id(2)).await.is_recovering());
    cluster.start(id(3)).await;
    assert_no_leader(&cluster).await;
    cluster.start(id(1)).await;
    cluster.leader().await;
    assert_eq!(cluster.converged().await.tags().count(), 5);
    until_recovered(&cluster.server(id(2))).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_servers_without_a_log_are_repaired_from_the_third_only_if_it_has_every_write() {
    let (mut cluster, _) = cluster_with_a_lagging_server().await;
    let intact = save(&cluster, id(1));
    for server in [id(1), id(2)] {
        fs::remove_file(cluster.dir(server).join("log/CURRENT")).unwrap();
    }
    for server in 1..=3 {
        cluster.start(id(server)).await;
    }
    assert_no_leader(&cluster).await;
    stop_all(&cluster).await;

    restore(&cluster, id(1), intact.path());
    fs::remove_dir_all(cluster.dir(id(3)).join("log")).unwrap();
    for server in 1..=3 {
        cluster.start(id(server)).await;
    }
    assert_eq!(cluster.leader().await, id(1));
    assert_eq!(cluster.converged().await.tags().count(), 5);
    let set_aside = cluster.dir(id(2)).join("set-aside");
    eventually("the deletion of the damaged log", || async {
        (!set_aside.exists()).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_with_torn_writes_starts_after_a_power_cut() {
    let (mut cluster, _) = cluster_with_a_lagging_server().await;
    cluster.boot += 1;
    for server in [id(2), id(3)] {
        let wal = newest_wal(&cluster, server);
        let mut bytes = fs::read(&wal).unwrap();
        // A record whose header has reached the disk, but whose content has not.
        bytes.extend([1, 2, 3, 4, 100, 0, 1]);
        bytes.extend([0; 100]);
        fs::write(&wal, bytes).unwrap();
        assert_eq!(cluster.start(server).await.damage(), None);
    }
    assert_eq!(cluster.leader().await, id(2));
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_was_rolled_back_loses_nothing_if_the_other_servers_start_within_seconds() {
    let (mut cluster, copy) = cluster_with_a_lagging_server().await;
    roll_back_disk(&cluster, id(2), copy.path());
    cluster.boot += 1;
    // A restart must not end the precaution.
    for server in [id(2), id(3)] {
        cluster.start(server).await;
        cluster.stop(server).await;
    }
    cluster.start(id(2)).await;
    cluster.start(id(3)).await;
    let elected = tokio::time::timeout(Duration::from_secs(2), cluster.leader()).await;
    assert!(elected.is_err(), "a leader without the writes was elected");
    cluster.start(id(1)).await;
    assert_eq!(cluster.leader().await, id(1));
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_keeps_entries_that_the_leader_contradicts_until_its_state_is_discarded() {
    let (mut cluster, copy) = cluster_with_a_lagging_server().await;
    roll_back_disk(&cluster, id(2), copy.path());
    cluster.start(id(2)).await;
    cluster.start(id(3)).await;
    // Servers 1 and 2 have used a few terms at most, so the writes get later ones.
    for _ in 0..4 {
        let leader = cluster.server(cluster.leader().await);
        let term = leader.members().term;
        let successor = cluster.others(leader.members().leader.unwrap())[0];
        leader.transfer_leader(Some(successor)).await.unwrap();
        cluster.leader_after(term).await;
    }
    put_all(&cluster.server(cluster.leader().await), 11..=20).await;
    let minority = cluster.start(id(1)).await;
    tokio::time::timeout(TIMEOUT, minority.diverged()).await.unwrap();
    assert!(minority.state().tag(&tag(5)).is_some() && minority.state().tag(&tag(11)).is_none());

    cluster.stop(id(1)).await;
    discard_state(&Options::new(id(1), "server-1", cluster.dir(id(1)))).unwrap();
    assert!(cluster.start(id(1)).await.damage().is_none());
    assert_eq!(cluster.converged().await.tags().count(), 10);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_replaces_a_snapshot_that_was_damaged_while_it_ran() {
    let mut cluster = Cluster::new(1, snapshot_often).await;
    let leader = cluster.server(id(1));
    put_all(&leader, 1..=25).await;
    let snapshots = cluster.dir(id(1)).join("snapshots");
    let snapshot = eventually("a snapshot", || async { files(&snapshots, "snapshot").pop() }).await;
    let length = fs::metadata(&snapshot).unwrap().len();
    let file = fs::File::options().write(true).open(&snapshot).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", length / 2).unwrap();
    cluster.start(id(2)).await;
    leader.add_server(id(2), "server-2".to_string()).await.unwrap();
    assert_eq!(cluster.converged().await.tags().count(), 25);
    cluster.stop_all().await;
}

fn snapshot_often(options: &mut Options) {
    options.snapshot_every = 20;
    options.keep_entries = 2;
}

async fn until_recovered(server: &Replicated) {
    eventually("the end of the recovery", || async {
        (!server.is_recovering()).then_some(())
    })
    .await;
}

/// Damages one of a stopped server's files, or rolls back a part of them or all. Returns what it did.
fn damage_randomly(cluster: &Cluster, server: ServerId, older: &Path, random: &Seeded) -> String {
    let dir = cluster.dir(server);
    let pick = |count: usize| random.random_below(count as u64) as usize;
    let mut paths = [files(&dir.join("log"), "log"), files(&dir.join("log"), "sst")].concat();
    paths.extend(files(&dir.join("snapshots"), "snapshot"));
    paths.extend([dir.join("log/CURRENT"), dir.join("watermark")]);
    let manifest = fs::read_to_string(dir.join("log/CURRENT")).unwrap();
    paths.push(dir.join("log").join(manifest.trim()));
    let path = &paths[pick(paths.len())];
    let mut bytes = fs::read(path).unwrap();
    let position = pick(bytes.len());
    match pick(6) {
        0 | 1 if !bytes.is_empty() => {
            bytes[position] ^= 1 << pick(8);
            fs::write(path, bytes).unwrap();
            format!("flipped byte {position} of {}", path.display())
        }
        2 => {
            fs::write(path, &bytes[..position]).unwrap();
            format!("truncated {} to {position}", path.display())
        }
        3 => {
            let part = ["log", "snapshots"][pick(2)];
            fs::remove_dir_all(dir.join(part)).unwrap();
            crate::corruption::copy_all(&older.join(part), &dir.join(part));
            format!("rolled back {part}")
        }
        4 => {
            roll_back_disk(cluster, server, older);
            "rolled back the disk".to_string()
        }
        _ => {
            fs::remove_file(path).unwrap();
            format!("deleted {}", path.display())
        }
    }
}

/// Each round writes while one server is cut off, so that the damaged server is one of only two with those writes.
async fn run_campaign(seed: u64) {
    let random = Seeded::new(seed, Timestamp(0));
    let mut cluster = Cluster::new(3, snapshot_often).await;
    let mut written = 0;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let others = cluster.others(leader);
        let lagging = others[random.random_below(2) as usize];
        let victim = cluster.others(lagging)[random.random_below(2) as usize];
        cluster.stop(victim).await;
        let older = save(&cluster, victim);
        cluster.start(victim).await;
        cluster.converged().await;
        cluster.stop(lagging).await;
        let count = 1 + random.random_below(30);
        put_all(&cluster.server(cluster.leader().await), written..written + count).await;
        written += count;
        let intact = cluster.others(victim)[0];
        stop_all(&cluster).await;

        let fault = damage_randomly(&cluster, victim, older.path(), &random);
        println!("seed {seed}, round {round}: server {victim}: {fault}");
        cluster.boot += 1;
        for server in [victim, lagging, intact] {
            cluster.start(server).await;
        }
        cluster.leader().await;
        let state = cluster.converged().await;
        assert_eq!(
            state.tags().count() as u64,
            written,
            "seed {seed}, round {round}: {fault}"
        );
        until_recovered(&cluster.server(victim)).await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_damage_and_rollbacks_of_one_server_lose_no_acknowledged_write() {
    /// The clusters mostly wait for elections.
    const CONCURRENT: usize = 4;
    let seeds = std::env::var("GANTRY_DAMAGE_SEEDS").map_or(4, |count| count.parse().unwrap());
    let seeds: Vec<u64> = (0..seeds).collect();
    for group in seeds.chunks(CONCURRENT) {
        futures::future::join_all(group.iter().copied().map(run_campaign)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_entry_that_was_never_committed_does_not_hold_up_two_servers() {
    let mut cluster = Cluster::new(2, |_| ()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    put_all(&cluster.server(leader), 1..=5).await;
    cluster.converged().await;
    cluster.net.partition(&[leader], &[follower]);
    let proposed = tokio::time::timeout(
        Duration::from_millis(500),
        cluster.server(leader).propose(crate::harness::put(6)),
    )
    .await;
    assert!(!matches!(proposed, Ok(Ok(_))));
    stop_all(&cluster).await;
    fs::remove_file(newest_wal(&cluster, leader)).unwrap();
    assert!(cluster.start(leader).await.damage().is_some());
    cluster.start(follower).await;
    assert_eq!(cluster.leader().await, follower);
    assert_eq!(cluster.converged().await.tags().count(), 5);
    cluster.stop_all().await;
}
