//! Power loss: servers killed at random moments lose no acknowledged write.
//!
//! Not covered: loss of unflushed data. The kernel outlives these servers and keeps their writes.
//!
//! `GANTRY_POWER_ROUNDS` and `GANTRY_POWER_ROUNDS_3` set the number of rounds for one and three servers.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Process, Stopwatch, until};

/// The servers are killed within this time after a round's first acknowledged write.
/// A write takes about a tenth of it.
const KILL_WITHIN_MS: u64 = 500;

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
    lose_power(1, rounds("GANTRY_POWER_ROUNDS", 10));
}

#[test]
fn three_servers_lose_no_acknowledged_write() {
    lose_power(3, rounds("GANTRY_POWER_ROUNDS_3", 4));
}

fn rounds(variable: &str, default: usize) -> usize {
    std::env::var(variable)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

fn lose_power(servers: usize, rounds: usize) {
    let cluster = Cluster::start(ClusterSpec {
        servers,
        agents: 1,
        lease_s: 20,
    });
    let node = cluster.agents().remove(0);
    let mut keys: BTreeMap<String, KeyState> = BTreeMap::new();
    let watch = Stopwatch::start();
    for round in 1..=rounds {
        let victims: Vec<Process> = cluster
            .servers()
            .iter()
            .map(|host| cluster.process("server", host))
            .collect();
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
        let moment = Duration::from_millis(random() % KILL_WITHIN_MS);
        let power = std::thread::spawn(move || {
            std::thread::sleep(moment);
            victims.iter().for_each(|victim| victim.signal("KILL"));
            victims.iter().for_each(|victim| victim.kill());
        });
        while !power.is_finished() {
            let _ = write();
        }
        power.join().expect("the servers can be killed");
        for host in cluster.servers() {
            cluster.start_server(&host);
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

/// Returns a random number from the kernel.
fn random() -> u64 {
    let mut bytes = [0; 8];
    let mut source = std::fs::File::open("/dev/urandom").expect("open /dev/urandom");
    source.read_exact(&mut bytes).expect("read random bytes");
    u64::from_ne_bytes(bytes)
}
