//! PostgreSQL on a CSI volume loses no acknowledged row when its node is drained, disconnected or loses its power.
//!
//! Each node has a client, so a database that still ran behind a partition would acknowledge rows that its successor lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use gantry_tests::{
    Cluster, DEADLINE, FileSystem, Kubernetes, Lab, Random, machine_ms, postgres_installation, postgres_rootfs,
    setting, until, within,
};

use super::driver::{self, DETACH, PUBLISH};
use super::site::{SHORT_LEASE, Site, other};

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
    stop_grace_period: 2s
    x-gantry: { stateful: { exclusive: true } }
volumes:
  data:
    x-gantry: { class: loop, size: 256m }
"#;

/// Inserts rows, and records the acknowledged ones in `/srv`, which a power cut spares. `$0` has the programs, and `$1` is the server.
const CLIENT: &str = r#"
while :; do
    read -r row </proc/sys/kernel/random/uuid
    if timeout 2 "$0/psql" -Xq -h "$1" -U web -c "insert into rows values ('$row')" postgres 2>/dev/null; then echo "$row" >>/srv/acknowledged; fi
    sleep 0.05
done
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Drain,
    Partition,
    PowerCut,
}

struct Bank {
    site: Site,
    programs: String,
}

impl Bank {
    fn start(installation: &Path) -> Option<Self> {
        let site = Site::new(Kubernetes::start_with(|| {
            Cluster::start_on_disks(SHORT_LEASE, FileSystem::Ext4)
        })?);
        site.install();
        site.declare_that_detach_fences();
        let tar = postgres_rootfs(site.cluster.dir(), installation);
        site.gantry(&format!("image import {} postgres:v1", tar.display()));
        let path = site.cluster.manifest("bank.yaml", MANIFEST);
        site.gantry(&format!("apply -f {path} --wait --timeout 100s"));
        let programs = format!("{}/bin", installation.display());
        let bank = Self { site, programs };
        bank.run(
            "psql",
            &["-Xc", "create table if not exists rows (id uuid primary key)"],
        );
        for node in ["h2", "h3"] {
            bank.start_client(node);
            bank.until_acknowledged(node);
        }
        Some(bank)
    }

    fn start_client(&self, node: &str) {
        let _ = self.site.cluster.lab.spawn(
            node,
            "client.log",
            &["sh", "-c", CLIENT, &self.programs, &Lab::address(node)],
        );
    }

    /// Runs a client program until it succeeds.
    fn run(&self, program: &str, arguments: &[&str]) -> String {
        let program = format!("{}/{program}", self.programs);
        let mut command = vec![
            "timeout",
            "20",
            program.as_str(),
            "-h",
            "10.77.0.2",
            "-U",
            "web",
            "-d",
            "postgres",
        ];
        command.extend_from_slice(arguments);
        until(&format!("{program} succeeds"), || {
            match self.site.cluster.lab.exec("h1", &command) {
                output if output.code == 0 => Ok(output.out),
                output => Err(format!("{output:?}")),
            }
        })
    }

    fn acknowledged(&self, node: &str) -> Vec<String> {
        let text = fs::read_to_string(self.site.cluster.lab.srv(node, "acknowledged")).unwrap_or_default();
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete.map(String::from).collect()
    }

    fn until_acknowledged(&self, node: &str) {
        let before = self.acknowledged(node).len();
        within(DEADLINE, &format!("the client on {node} has inserted a row"), || {
            (self.acknowledged(node).len() > before)
                .then_some(())
                .ok_or_else(|| format!("{before} rows"))
        });
    }

    fn inject(&self, fault: Fault, node: &str) {
        let lab = &self.site.cluster.lab;
        match fault {
            Fault::Drain => {
                self.site.gantry(&format!("node drain {node}"));
            }
            Fault::Partition => lab.disconnect(node),
            Fault::PowerCut => {
                lab.disconnect(node);
                let program = format!("{}/driver", driver::source());
                let state = self.site.driver.dir.display().to_string();
                let _ = lab.exec(node, &[&program, "power-cut", &state, node]).ok();
                lab.cut_power(&[node]);
            }
        }
    }

    fn heal(&self, fault: Fault, node: &str) {
        let cluster = &self.site.cluster;
        match fault {
            Fault::Drain => {
                self.site.gantry(&format!("node activate {node}"));
            }
            Fault::Partition => cluster.lab.reconnect(node),
            Fault::PowerCut => {
                let booted_ms = machine_ms();
                cluster.power_on(node);
                self.start_client(node);
                self.site
                    .driver
                    .until_call_since(booted_ms, "NotifyRegistrationStatus", node, "OK");
            }
        }
        cluster.until_nodes_ready(2);
        self.site
            .until_field(&format!("csinode/{node}"), "/spec/drivers/0/name", driver::NAME);
        self.site.until_unmounted(node);
        self.until_acknowledged(node);
    }

    /// Takes the database from its node, and returns the milliseconds of each part of the takeover.
    fn survive(&self, fault: Fault) -> [(&'static str, u64); 3] {
        let Site { cluster, driver } = &self.site;
        let home = cluster.host_of(&cluster.until_ready("db", 1)[0]);
        let fault_ms = machine_ms();
        self.inject(fault, &home);
        let detach_ms = driver.until_call_since(fault_ms, DETACH, &home, "started");
        let publish_ms = driver.until_call_since(detach_ms, PUBLISH, other(&home), "OK");
        self.until_acknowledged(other(&home));
        let row_ms = machine_ms();
        self.heal(fault, &home);
        assert_eq!(driver.count("attachments"), 1);
        [
            ("fault to detach", detach_ms - fault_ms),
            ("detach to publish", publish_ms - detach_ms),
            ("fault to first row", row_ms - fault_ms),
        ]
    }

    /// Returns the number of acknowledged rows.
    fn assert_no_row_is_lost(&self) -> usize {
        let acknowledged = [self.acknowledged("h2"), self.acknowledged("h3")].concat();
        let stored = self.run("psql", &["-XAtc", "select id from rows"]);
        let stored: BTreeSet<&str> = stored.lines().collect();
        let lost: Vec<&String> = acknowledged
            .iter()
            .filter(|row| !stored.contains(row.as_str()))
            .collect();
        assert!(lost.is_empty(), "lost rows: {lost:?}");
        acknowledged.len()
    }
}

#[test]
#[ignore = "takes many minutes; GANTRY_CSI_FAULTS sets the number of faults"]
fn postgres_loses_no_row_in_drains_partitions_and_power_cuts() {
    let Some(installation) = postgres_installation() else {
        return eprintln!("SKIP: PostgreSQL is not installed");
    };
    let Some(bank) = Bank::start(&installation) else { return };
    let count = setting("GANTRY_CSI_FAULTS").unwrap_or(50) as usize;
    let seed = setting("GANTRY_CSI_SEED").unwrap_or_else(machine_ms);
    println!("GANTRY_CSI_SEED={seed}");
    // The first fault is a drain, after which both nodes have the image.
    let kinds = [Fault::Partition, Fault::PowerCut, Fault::Drain];
    let later: Vec<Fault> = kinds.into_iter().cycle().take(count.saturating_sub(1)).collect();
    let mut durations: BTreeMap<(Fault, &str), Vec<u64>> = BTreeMap::new();
    let mut rows = 0;
    for fault in std::iter::once(Fault::Drain).chain(Random(seed).shuffled(&later)) {
        let parts = bank.survive(fault);
        println!("{fault:?}: {parts:?}");
        for (part, ms) in parts {
            durations.entry((fault, part)).or_default().push(ms);
        }
        rows = bank.assert_no_row_is_lost();
    }
    assert_eq!(bank.run("pg_amcheck", &["--install-missing", "--heapallindexed"]), "");
    bank.site.gantry("delete bank/db");
    bank.site.until_released();

    println!(
        "FIGURE csi: none of {rows} rows lost in {count} faults, with a lease of {} s",
        SHORT_LEASE.lease_s
    );
    for ((fault, part), mut times) in durations {
        times.sort_unstable();
        let median = times[times.len() / 2];
        let longest = times.last().unwrap();
        println!(
            "FIGURE csi: {fault:?}, {part}: median {median} ms, longest {longest} ms of {}",
            times.len()
        );
    }
}
