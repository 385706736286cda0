//! Measures the time to plan and apply a single change.

use std::fs;
use std::process::Command;

use gantry_datapath::{Config, NodeDatapath};
use gantry_env::{Env, System};
use gantry_netplan::NodeNetwork;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::cluster;

pub fn run(rounds: u32, size: (u32, u32)) {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("root can create a network namespace");
    let none: Option<&str> = None;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("mounts can be made private");
    // The other nodes are reached through this link.
    for line in [
        "link set lo up",
        "link add eth0 type veth peer name eth1",
        "addr add 10.77.255.1/16 dev eth0",
        "link set eth0 up",
        "link set eth1 up",
    ] {
        let status = Command::new("ip").args(line.split(' ')).status();
        assert!(status.is_ok_and(|status| status.success()), "ip {line}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .expect("the runtime starts")
        .block_on(measure(rounds.max(1), size));
}

async fn measure(rounds: u32, (services, endpoints): (u32, u32)) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let config = Config {
        run_dir: dir.path().join("netns"),
        ..Config::default()
    };
    let datapath = NodeDatapath::new(config).expect("the datapath opens");
    let before = resident_kib();
    let mut network = cluster::node((services, endpoints));
    let start = System.monotonic_us();
    let mut plan = network.plan();
    let planned = System.monotonic_us();
    datapath.apply(&plan).await.expect("the first plan is applied");
    println!("{services} services with {endpoints} endpoints each");
    let applied = System.monotonic_us();
    println!(
        "initial sync: plan {}, apply {}",
        ms(planned - start),
        ms(applied - planned)
    );
    type Change = fn(&mut NodeNetwork, u32, u32);
    let changes: [(&str, Change); 4] = [
        ("endpoint added", |network, number, endpoints| {
            network.add_service(cluster::service(number, endpoints, true));
        }),
        ("endpoint removed", |network, number, endpoints| {
            network.add_service(cluster::service(number, endpoints, false));
        }),
        ("local replica added", |network, number, _| {
            let (id, replica) = cluster::replica(network.subnet, number);
            network.replicas.insert(id, replica);
        }),
        ("local replica removed", |network, number, _| {
            network.replicas.remove(&cluster::replica(network.subnet, number).0);
        }),
    ];
    for (what, change) in changes {
        let mut planned = Vec::new();
        let mut applied = Vec::new();
        for number in 0..rounds.min(services).min(cluster::EXTRA_REPLICAS) {
            let previous = network.clone();
            change(&mut network, number, endpoints);
            let start = System.monotonic_us();
            plan = network.plan_after(&previous, &plan);
            let middle = System.monotonic_us();
            let report = datapath.apply(&plan).await.expect("the plan is applied");
            assert!(report.changed, "{what}");
            planned.push(middle - start);
            applied.push(System.monotonic_us() - middle);
        }
        println!("{what}, {} times, median (min–max):", planned.len());
        println!("  plan rules and DNS zone: {}", summarize(&mut planned));
        println!("  apply: {}", summarize(&mut applied));
    }
    println!("memory: {} MiB", resident_kib().saturating_sub(before) / 1024);
    datapath.teardown().await.expect("teardown succeeds");
}

fn ms(us: u64) -> String {
    format!("{}.{} ms", us / 1000, us % 1000 / 100)
}

fn summarize(times: &mut [u64]) -> String {
    times.sort_unstable();
    let min = times[0];
    let max = times[times.len() - 1];
    format!("{} ({}–{})", ms(times[times.len() / 2]), ms(min), ms(max))
}

/// Returns the resident memory of this process.
fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.unwrap_or_default()
}
