//! Power cuts, which lose what was not flushed: the servers lose no acknowledged write, and the whole cluster needs no operator.
//!
//! `GANTRY_POWER_ROUNDS` and `GANTRY_POWER_ROUNDS_3` set the number of rounds for one and three servers.

mod campaign;
mod site;
mod writers;

use std::collections::BTreeMap;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, FileSystem, Random, Stopwatch, machine_ms, setting, until};

/// The power is cut within this time after a round's first acknowledged write.
/// A write takes about a tenth of it.
const CUT_WITHIN_MS: usize = 500;

/// The writer's view of one key.
#[derive(Debug, Default, Clone, Copy)]
struct KeyState {
    /// The last value that was acknowledged.
    acknowledged: u64,
    /// The last value that was sent.
    sent: u64,
}

#[test]
fn one_server_loses_no_acknowledged_write() {
    lose_power(1, FileSystem::Ext4, setting("GANTRY_POWER_ROUNDS").unwrap_or(6));
}

#[test]
fn three_servers_lose_no_acknowledged_write() {
    lose_power(3, FileSystem::Xfs, setting("GANTRY_POWER_ROUNDS_3").unwrap_or(4));
}

fn lose_power(servers: usize, file_system: FileSystem, rounds: u64) {
    let shape = ClusterSpec {
        servers,
        agents: 1,
        lease_s: 20,
    };
    let cluster = Cluster::start_on_disks(shape, file_system);
    let lab = &cluster.lab;
    let hosts = cluster.servers();
    let victims: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let mut random = Random(machine_ms());
    let node = cluster.agents().remove(0);
    let mut keys: BTreeMap<String, KeyState> = BTreeMap::new();
    let watch = Stopwatch::start();
    for round in 1..=rounds {
        let written = keys.entry(format!("round{round}")).or_default();
        let mut write = || {
            written.sent += 1;
            let label = format!("round{round}={}", written.sent);
            let output = cluster.gantry(&["node", "update", &node, "--label-add", &label]);
            if output.code != 0 {
                return Err(output.err);
            }
            written.acknowledged = written.sent;
            Ok(())
        };
        until("a write is acknowledged", &mut write);
        let moment = Duration::from_millis(random.below(CUT_WITHIN_MS) as u64);
        std::thread::scope(|scope| {
            let power = scope.spawn(|| {
                std::thread::sleep(moment);
                lab.cut_power(&victims);
            });
            while !power.is_finished() && write().is_ok() {}
        });
        for host in &hosts {
            cluster.power_on(host);
        }
        let labels = until("the servers respond again", || {
            cluster
                .json(&["node", "inspect", &node])
                .map(|found| found["labels"].clone())
        });
        for (key, written) in &keys {
            let found = labels[key].as_str().and_then(|text| text.parse().ok()).unwrap_or(0);
            assert!(
                (written.acknowledged..=written.sent).contains(&found),
                "round {round}: {key} is {found}, {written:?}"
            );
        }
    }
    let acknowledged: u64 = keys.values().map(|written| written.acknowledged).sum();
    let ms = watch.ms();
    println!(
        "FIGURE lost power: {servers} server(s), {rounds} rounds in {ms} ms, {acknowledged} acknowledged writes, none lost"
    );
}
