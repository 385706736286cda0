//! Measures the leader's cost per replica, and whether it stays constant as the cluster grows.
//!
//! `cargo run --profile bench -p gantry-leader --example growth [NODES [REPLICAS]]`
//!
//! Runs the pure part of the control plane in one thread: applications are admitted, placed, applied to the state,
//! routed to the affected nodes and encoded; every node reports its replicas as running. There is no disk, network or
//! encryption, so it needs no quiet machine, and the results are CPU time.

mod cluster;
mod stopwatch;

use cluster::{Cluster, REPLICAS_PER_APPLICATION};
use stopwatch::{Stopwatch, resident_mib};

/// Nodes that join between two peer announcements.
const JOIN_BATCH: u64 = 50;

/// Applications admitted between two controller passes, simulating concurrent clients.
const CONCURRENT_APPLIES: u64 = 8;

/// Number of separately reported parts of the load. The last should cost as much as the first.
const PARTS: u64 = 5;

/// Single replicas added to the full cluster.
const SINGLE_REPLICAS: u64 = 200;

fn main() {
    let args: Vec<u64> = std::env::args().skip(1).filter_map(|word| word.parse().ok()).collect();
    let nodes = args.first().copied().unwrap_or(500);
    let replicas = args.get(1).copied().unwrap_or(50_000);
    let mut cluster = Cluster::default();
    join(&mut cluster, nodes);
    let before = resident_mib();
    load(&mut cluster, replicas / REPLICAS_PER_APPLICATION);
    cluster.idle();
    let grown = resident_mib().saturating_sub(before);
    let per = grown * 100_000 / cluster.running().max(1);
    println!("memory: {before} MiB before, {grown} more, {per} MiB per 100,000 replicas\n");
    one_more(&mut cluster);
    lose_nodes(&mut cluster, nodes / 10);
    fail_over(&mut cluster);
}

fn join(cluster: &mut Cluster, nodes: u64) {
    for number in 0..nodes {
        cluster.join(number);
        if number % JOIN_BATCH == 0 {
            cluster.announce_peers();
        }
    }
    cluster.announce_peers();
    cluster.settle();
    println!("{nodes} nodes join, each:\n{}", cluster.watch.take().per(nodes));
}

fn load(cluster: &mut Cluster, applications: u64) {
    let mut names = 0..applications;
    for part in 1..=PARTS {
        let count = applications / PARTS;
        for (index, name) in (1..=count).zip(names.by_ref()) {
            cluster.apply(&format!("a{name}"), cluster::SIZES);
            if index % CONCURRENT_APPLIES == 0 {
                cluster.step();
            }
        }
        cluster.settle();
        let replicas = count * REPLICAS_PER_APPLICATION;
        let spent = cluster.watch.take();
        if part == 1 || part == PARTS {
            println!("replicas of part {part} of {PARTS}, each:\n{}", spent.per(replicas));
        } else {
            println!("replicas of part {part} of {PARTS}: {}\n", spent.total(replicas));
        }
    }
}

fn one_more(cluster: &mut Cluster) {
    for number in 0..SINGLE_REPLICAS {
        cluster.apply(&format!("one{number}"), &[1]);
        cluster.settle();
    }
    println!(
        "one more replica, from apply until it is reported running:\n{}",
        cluster.watch.take().per(SINGLE_REPLICAS)
    );
}

fn lose_nodes(cluster: &mut Cluster, count: u64) {
    let moved = cluster.lose(count);
    cluster.settle();
    let spent: Stopwatch = cluster.watch.take();
    println!(
        "{count} nodes with {moved} replicas are lost, until all are rescheduled:\n{}",
        spent.per(1)
    );
}

fn fail_over(cluster: &mut Cluster) {
    cluster.fail_over();
    println!("failover, including all sessions:\n{}", cluster.watch.take().per(1));
}
