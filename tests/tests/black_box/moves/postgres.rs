//! PostgreSQL under `pgbench` is drained repeatedly, with a fault at a random step of each move, and survives random sequences of
//! operator commands and restores of the cluster.
//!
//! The processes that are killed during a drain keep their page cache; [`crate::power`] covers the loss of unflushed data there.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use gantry_tests::{
    Cluster, ClusterSpec, FileSystem, Stopwatch, postgres_installation, postgres_rootfs, until, within,
};

use super::recovery::{back_up, restore, run, until_done};
use super::{SHAPE, volumes_dir};

const CLIENT: &str = "h1";

const SHORT_LEASE: ClusterSpec = ClusterSpec { lease_s: 5, ..SHAPE };

/// A move that a fault has aborted is started again only after a delay.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(300);

const MANIFEST: &str = r#"
name: bank
services:
  db:
    image: postgres:v1
    user: web
    command: [/start-postgres]
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    stop_signal: SIGINT
volumes: { data: {} }
"#;

/// Runs `pgbench`, and inserts rows of which it records the acknowledged ones. `$0` is the directory of the programs.
const LOAD: &str = r#"
export PGUSER=web PGDATABASE=postgres PGCONNECT_TIMEOUT=2 PGHOST=10.77.0.2,10.77.0.3
while :; do timeout 20 "$0/pgbench" -n -c 2 -R 50 -T 10 >/dev/null 2>&1 || sleep 0.2; done &
row=0
while :; do
    row=$((row + 1))
    if timeout 5 "$0/psql" -Xq -c "insert into rows values ($row)" 2>/dev/null; then echo "$row" >>/srv/acknowledged; fi
    sleep 0.02
done
"#;

struct Bank {
    cluster: Cluster,
    programs: PathBuf,
}

impl Bank {
    fn start(cluster: Cluster, installation: PathBuf) -> Self {
        let tar = postgres_rootfs(cluster.dir(), &installation);
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "postgres:v1"])
            .ok();
        let path = cluster.manifest("bank.yaml", MANIFEST);
        let _ = cluster
            .gantry(&["apply", "-f", &path, "--wait", "--timeout", "100s"])
            .ok();
        let programs = installation.join("bin");
        let bank = Self { cluster, programs };
        bank.run(
            "psql",
            &["-Xc", "create table if not exists rows (id bigint primary key)"],
        );
        bank.run("pgbench", &["-i", "-q"]);
        let lab = &bank.cluster.lab;
        let _ = lab.write(CLIENT, "acknowledged", "");
        let _ = lab.spawn(
            CLIENT,
            "load.log",
            &["sh", "-c", LOAD, &bank.programs.to_string_lossy()],
        );
        bank
    }

    /// Runs a client program until it succeeds.
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let program = self.programs.join(program).display().to_string();
        let variables = ["PGUSER=web", "PGDATABASE=postgres", "PGHOST=10.77.0.2"];
        let command = [&["timeout", "50", "env"], &variables[..], &[&program], arguments].concat();
        until(&format!("{program} succeeds"), || {
            match self.cluster.lab.exec(CLIENT, &command) {
                output if output.code == 0 => Ok(output.out),
                output => Err(format!("{output:?}")),
            }
        })
    }

    fn acknowledged(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.lab.srv(CLIENT, "acknowledged")).expect("the file exists");
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete.map(String::from).collect()
    }

    /// Waits until a node records one of the steps of a move, or has passed it unnoticed.
    fn await_step(&self, host: &str, record: &str, target: &str) {
        let watch = Stopwatch::start();
        while watch.elapsed() < DRAIN_TIME_MAX && !volumes_dir(&self.cluster, target).join("bank_data").exists() {
            let moves = fs::read_dir(volumes_dir(&self.cluster, host).join(".moves"));
            if moves
                .into_iter()
                .flatten()
                .flatten()
                .any(|entry| entry.path().join(record).exists())
            {
                return;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn inject(&self, host: &str, is_partition: bool) {
        let cluster = &self.cluster;
        if is_partition {
            cluster.lab.disconnect(host);
            // Shorter or longer than the lease.
            std::thread::sleep(Duration::from_millis(random(8_000) as u64));
            cluster.lab.reconnect(host);
        } else if host == "h1" {
            cluster.process("server", host).kill();
            cluster.start_server(host);
        } else {
            cluster.process("agent", host).kill();
            cluster.start_agent(host);
        }
    }

    fn drain_with_fault(&self, source: &str, target: &str) {
        let cluster = &self.cluster;
        let _ = cluster.gantry(&["node", "drain", source]).ok();
        let steps = [
            (target, "copying"),
            (source, "sealed"),
            (target, "staged"),
            (target, "activated"),
        ];
        let (host, step) = steps[random(steps.len())];
        let victim = ["h1", source, target][random(3)];
        let is_partition = random(2) == 0;
        println!("{source} to {target}: at {step}, {victim}, partition: {is_partition}");
        self.await_step(host, &format!("{step}.json"), target);
        self.inject(victim, is_partition);
        within(DRAIN_TIME_MAX, "the database runs on the target alone", || {
            let replicas = cluster.replicas("db")?;
            let is_there = |replica: &serde_json::Value| {
                replica["observed"]["ready"] == true && cluster.host_of(replica) == target
            };
            let is_retired = !volumes_dir(cluster, source).join("bank_data").exists();
            (is_retired && replicas.iter().any(is_there))
                .then_some(())
                .ok_or(format!("{replicas:?}"))
        });
        let before = self.acknowledged().len();
        until("rows are acknowledged", || {
            (self.acknowledged().len() > before + 3)
                .then_some(())
                .ok_or(format!("{before} rows"))
        });
        let _ = cluster.gantry(&["node", "activate", source]).ok();
        let _ = cluster.gantry_on(source, &["volume", "prune", "--all", "--force"]).ok();
    }

    fn assert_no_row_is_lost(&self) {
        let acknowledged = self.acknowledged();
        let stored = self.run("psql", &["-XAtc", "select id from rows"]);
        let stored: BTreeSet<&str> = stored.lines().collect();
        let lost = acknowledged.iter().filter(|row| !stored.contains(row.as_str()));
        assert_eq!(lost.collect::<Vec<_>>(), Vec::<&String>::new(), "lost rows");
    }

    /// Waits until the database accepts writes, and returns its host and the other one.
    fn hosts(&self) -> [&'static str; 2] {
        let before = self.acknowledged().len();
        within(DRAIN_TIME_MAX, "rows are acknowledged", || {
            (self.acknowledged().len() > before + 3)
                .then_some(())
                .ok_or_else(|| self.cluster.gantry(&["explain", "db"]).out + &self.cluster.gantry(&["events"]).out)
        });
        match self.cluster.host_of(&self.cluster.until_ready("db", 1)[0]).as_str() {
            "h2" => ["h2", "h3"],
            _ => ["h3", "h2"],
        }
    }

    fn apply(&self) {
        let path = self.cluster.dir().join("bank.yaml");
        let _ = self.cluster.gantry(&["apply", "-f", &path.to_string_lossy()]).ok();
    }

    /// Performs one random operation after which no row may be missing. `backups` is the number of cluster backups so far.
    fn operate(&self, backups: usize) {
        let cluster = &self.cluster;
        let [home, other] = self.hosts();
        let operation = random(6);
        println!("operation {operation} with the database on {home}");
        match operation {
            0 | 1 => until_done(cluster, &format!("volume move bank_data {other}")),
            2 => {
                run(cluster, "delete bank/db --volumes");
                run(cluster, &format!("volume prune -a -f --now --node {home}"));
                run(cluster, "volume undelete bank_data");
                self.apply();
            }
            _ => {
                // The database's node is off during some restores, or the other one.
                let off = [None, Some(home), Some(other)][operation - 3];
                self.restore(random(backups), off);
            }
        }
    }

    /// Restores a backup of the cluster, while the host `off` has no power. Killing its processes would not do: the service has no
    /// restart policy, so it comes back after a reboot but not after a crash.
    fn restore(&self, backup: usize, off: Option<&str>) {
        let cluster = &self.cluster;
        println!("restoring backup {backup}");
        off.inspect(|host| cluster.lab.cut_power(&[host]));
        restore(cluster, &backup.to_string());
        self.apply();
        run(cluster, "cluster resume");
        off.inspect(|host| cluster.power_on(host));
        cluster.until_nodes_ready(2);
    }
}

fn random(below: usize) -> usize {
    RandomState::new().hash_one(()) as usize % below
}

#[test]
#[ignore = "takes several minutes; GANTRY_MOVE_ROUNDS sets the number of drains"]
fn postgres_loses_no_row_in_drains_with_faults() {
    let Some(installation) = postgres_installation() else {
        return eprintln!("SKIP: PostgreSQL is not installed");
    };
    let bank = Bank::start(Cluster::start(SHORT_LEASE), installation);
    let mut hosts = ["h2", "h3"];
    if bank.cluster.host_of(&bank.cluster.until_ready("db", 1)[0]) != hosts[0] {
        hosts.reverse();
    }
    let rounds = std::env::var("GANTRY_MOVE_ROUNDS")
        .ok()
        .and_then(|text| text.parse().ok());
    for _ in 0..rounds.unwrap_or(20) {
        bank.drain_with_fault(hosts[0], hosts[1]);
        hosts.reverse();
        bank.assert_no_row_is_lost();
    }
    assert_eq!(bank.run("pg_amcheck", &["--install-missing", "--heapallindexed"]), "");
}

#[test]
#[ignore = "takes several minutes"]
fn postgres_loses_no_row_in_deletions_moves_and_restores_of_any_age() {
    let Some(installation) = postgres_installation() else {
        return eprintln!("SKIP: PostgreSQL is not installed");
    };
    let bank = Bank::start(Cluster::start_on_disks(SHORT_LEASE, FileSystem::Ext4), installation);
    // Few random sequences restore a backup that knows the replica whose node is off.
    back_up(&bank.cluster, "0");
    bank.restore(0, Some(bank.hosts()[0]));
    for backups in 2..=12 {
        back_up(&bank.cluster, &(backups - 1).to_string());
        bank.operate(backups);
        bank.hosts();
        bank.assert_no_row_is_lost();
    }
    assert_eq!(bank.run("pg_amcheck", &["--install-missing", "--heapallindexed"]), "");
}
