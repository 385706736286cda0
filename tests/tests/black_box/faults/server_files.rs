//! Each class of a server's files is flipped, truncated, deleted and rolled back. The server then has every acknowledged write, or
//! refuses to start and names the file and the remedy. `docs/design/faults.md` has the table that these tests print.

use gantry_tests::{Cluster, Damage, until};

use super::servers::{configs, create_configs, data_dir, server_log, shell, start};

/// Patterns relative to the data directory, of which the last match is damaged. A directory is only deleted and rolled back.
const FILES: [&str; 15] = [
    "watermark",
    "raft/log/*.log",
    "raft/log/*.sst",
    "raft/log/MANIFEST-*",
    "raft/log/CURRENT",
    "raft/log/OPTIONS-*",
    "raft/snapshots/*.snapshot",
    "raft/log",
    "raft",
    "raft/FORMAT",
    "raft/CLUSTER_VERSION",
    "raft/ORIGIN",
    "keys",
    "identity/identity.pem",
    "advertise",
];

/// Files that each start replaces. Their content is not needed, so their damage may go without a message.
const DISPOSABLE: [&str; 2] = ["raft/log/OPTIONS-*", "raft/ORIGIN"];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Damage(Damage),
    RollBack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The server logs what it found, and has every write.
    Repaired,
    /// The server exits, and names the file and a remedy.
    Refused,
    /// The server has every write, because the changed bytes were not needed.
    Unaffected,
}

/// A cluster whose last server is damaged again and again.
struct Campaign {
    cluster: Cluster,
    host: String,
    written: usize,
}

impl Campaign {
    fn start(servers: usize) -> Self {
        let campaign = Self {
            cluster: start(servers),
            host: format!("h{servers}"),
            written: 0,
        };
        campaign.kill();
        campaign
    }

    fn kill(&self) {
        self.cluster.process("server", &self.host).kill();
    }

    fn shell(&self, script: &str) -> String {
        shell(&self.cluster, &self.host, script)
    }

    /// Writes through the server, which therefore has the entries when this returns.
    fn write(&mut self, count: usize) {
        create_configs(&self.cluster, &self.host, &format!("c{}", self.written), count);
        self.written += count;
    }

    /// Leaves the server stopped, with the copies `../older` and `../intact` of its directory.
    fn prepare(&mut self, pattern: &str) {
        let needs_snapshot = pattern.ends_with(".snapshot");
        let variables: &[&str] = if needs_snapshot {
            &["GANTRY_SNAPSHOT_ENTRIES=3"]
        } else {
            &[]
        };
        self.cluster.start_server_with(&self.host, variables);
        self.write(if needs_snapshot { 4 } else { 1 });
        self.cluster.process("server", &self.host).signal("STOP");
        self.shell("rm -rf ../older ../intact repairs; cp -a . ../older");
        self.cluster.process("server", &self.host).signal("CONT");
        self.write(if needs_snapshot { 10 } else { 2 });
        self.kill();
        // The server may have been killed before it removed the previous snapshot, which would stand in for the newest.
        self.shell("ls -d raft/snapshots/*.snapshot | head -n -1 | xargs -r rm");
        self.shell("cp -a . ../intact; rm ../intact/raft/ORIGIN");
    }

    fn inject(&self, pattern: &str, fault: Fault) {
        let path = self.shell(&format!("ls -d {pattern} | tail -n 1"));
        let path = data_dir(&self.cluster, &self.host).join(path.trim());
        match fault {
            Fault::Damage(_) if path.is_dir() => drop(self.shell(&format!("rm -r {pattern}"))),
            Fault::Damage(damage) => damage.apply(path),
            Fault::RollBack => {
                self.shell(&format!(
                    "rm -r {pattern}; cp -a ../older/{pattern} $(dirname '{pattern}')"
                ));
            }
        }
    }

    fn run(&mut self, pattern: &str, fault: Fault) -> Outcome {
        self.prepare(pattern);
        self.inject(pattern, fault);
        let has_changed = self.shell("diff -rq -x ORIGIN . ../intact || true").contains(' ');
        let logged_before = server_log(&self.cluster, &self.host).len();
        let context = format!("{pattern}, {fault:?}");
        let served = self.start_damaged(&context);
        let logged = server_log(&self.cluster, &self.host).split_off(logged_before);
        let Some(served) = served else {
            // RocksDB does not always name the file of the log, and a missing key is found where it is needed.
            let name = if pattern.starts_with("raft/log") {
                "raft/log"
            } else {
                pattern
            };
            let name = name.split("/*").next().unwrap_or_default();
            assert!(
                logged.contains(name) && logged.contains("help: "),
                "{context}: {logged}"
            );
            self.shell("cd ..; rm -r server; mv intact server");
            return Outcome::Refused;
        };
        assert_eq!(served, self.written, "{context}: {logged}");
        if logged.contains("damaged") {
            return Outcome::Repaired;
        }
        assert!(
            !has_changed || is_harmless(pattern, fault) || DISPOSABLE.contains(&pattern),
            "{context} is silent: {logged}"
        );
        Outcome::Unaffected
    }

    /// Starts the server. Returns the number of configs that it serves, or `None` if it exits.
    fn start_damaged(&self, context: &str) -> Option<usize> {
        // The shell outlives a server that exits at once, so that the lab can report its PID.
        let script = format!(
            "{} server & echo $! >/run/gantry/pid; wait; sleep 0.2",
            gantry_tests::binary()
        );
        let supervisor = self.cluster.lab.spawn(&self.host, "server.log", &["sh", "-c", &script]);
        let served = until(&format!("the server starts or exits after {context}"), || {
            if !supervisor.is_alive() {
                return Ok(None);
            }
            // A client would retry for long.
            if self.shell("ss -Hltn 'sport = 7600'").is_empty() {
                return Err("it does not listen".to_string());
            }
            configs(&self.cluster, &self.host).map(|names| Some(names.len()))
        });
        if served.is_some() {
            self.shell("kill -9 $(cat /run/gantry/pid)");
            until("the server exits", || {
                (!supervisor.is_alive()).then_some(()).ok_or_else(String::new)
            });
        }
        served
    }
}

/// Returns whether a fault may leave everything that the server needs.
fn is_harmless(pattern: &str, fault: Fault) -> bool {
    match (pattern, fault) {
        // It is only a weaker bound.
        ("watermark", Fault::RollBack) => true,
        // A table may hold bytes that a snapshot has made obsolete.
        ("raft/log/*.sst", Fault::Damage(Damage::Flip)) => true,
        // These hit the line break after its one digit.
        ("raft/FORMAT", Fault::Damage(Damage::Flip | Damage::Truncate)) => true,
        // The membership has the address too.
        ("advertise", Fault::Damage(Damage::Delete)) => true,
        _ => false,
    }
}

fn run_all(servers: usize) {
    let mut campaign = Campaign::start(servers);
    for pattern in FILES {
        let is_directory = ["raft", "raft/log"].contains(&pattern);
        let damages = if is_directory {
            &[Damage::Delete][..]
        } else {
            &Damage::ALL
        };
        let mut row = Vec::new();
        for fault in damages.iter().copied().map(Fault::Damage).chain([Fault::RollBack]) {
            row.push(format!("{fault:?}: {:?}", campaign.run(pattern, fault)));
        }
        println!("FIGURE {servers} server(s), {pattern}: {}", row.join(", "));
    }
}

#[test]
fn every_file_of_one_of_three_servers_is_repaired_or_refused() {
    run_all(3);
}

#[test]
fn every_file_of_the_only_server_is_repaired_or_refused() {
    run_all(1);
}

#[test]
fn a_damaged_log_or_snapshot_is_repaired_from_the_other_servers() {
    let mut campaign = Campaign::start(3);
    for (pattern, fault) in [
        ("raft/log/*.log", Fault::Damage(Damage::Delete)),
        ("raft/log/MANIFEST-*", Fault::Damage(Damage::Flip)),
        ("raft/snapshots/*.snapshot", Fault::Damage(Damage::Truncate)),
        ("raft", Fault::RollBack),
    ] {
        assert_eq!(campaign.run(pattern, fault), Outcome::Repaired, "{pattern}");
    }
}

#[test]
fn the_only_server_refuses_what_it_cannot_repair() {
    let mut campaign = Campaign::start(1);
    for (pattern, fault, outcome) in [
        ("raft/log/*.log", Fault::RollBack, Outcome::Refused),
        ("raft", Fault::Damage(Damage::Delete), Outcome::Refused),
        ("identity/identity.pem", Fault::Damage(Damage::Flip), Outcome::Refused),
        ("watermark", Fault::Damage(Damage::Delete), Outcome::Repaired),
    ] {
        assert_eq!(campaign.run(pattern, fault), outcome, "{pattern}");
    }
}
