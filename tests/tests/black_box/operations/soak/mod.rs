//! The soak test of `docs/design/soak-test.md`: PostgreSQL and a web service run while faults come at random.
//!
//! `GANTRY_SOAK_SECONDS` sets the duration, of which each file system gets half, and `GANTRY_SOAK_SEED` the sequence of faults.

mod faults;
mod images;
mod processes;
mod usage;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use gantry_tests::{
    Cluster, ClusterSpec, FileSystem, Lab, Load, Random, ReleaseKey, Stopwatch, binary, machine_ms,
    postgres_installation, setting,
};

use faults::Fault;
use processes::InstanceWatch;
use usage::Usage;
use workload::Workload;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 3,
    lease_s: 10,
};
/// The host of the clients, which no fault affects.
const CLIENT: &str = "h7";
/// Every host has its own binary, which an upgrade replaces.
const BINARY: &str = "/srv/gantry";
/// Runs the binary with the key that has signed it.
const LAUNCHER: &str = "/srv/launch";
/// A server and an agent that are not restarted in the second phase, so that a leak accumulates.
const MEASURED: [(&str, &str); 2] = [("server", "h3"), ("agent", "h6")];
/// The second phase has at least this many faults, however short the test is.
const SAMPLES_MIN: usize = 6;

/// The effect of all faults of one kind.
#[derive(Default)]
struct Impact {
    count: u32,
    requests: u64,
    failed: u64,
    recovery_ms_max: u128,
}

struct Soak<'a> {
    cluster: &'a Cluster,
    workload: Workload<'a>,
    random: Random,
    instances: InstanceWatch,
    impacts: BTreeMap<Fault, Impact>,
    violations: Vec<String>,
}

#[test]
#[ignore = "long: runs for 15 minutes"]
fn random_faults_on_ext4_lose_no_row_duplicate_no_instance_and_leak_nothing() {
    run(FileSystem::Ext4);
}

#[test]
#[ignore = "long: runs for 15 minutes"]
fn random_faults_on_xfs_lose_no_row_duplicate_no_instance_and_leak_nothing() {
    run(FileSystem::Xfs);
}

fn run(file_system: FileSystem) {
    let Some(postgres) = postgres_installation() else {
        eprintln!("SKIP: PostgreSQL is not installed");
        return;
    };
    let seconds = setting("GANTRY_SOAK_SECONDS").unwrap_or(30 * 60);
    let duration = Duration::from_secs(seconds) / FileSystem::ALL.len() as u32;
    let seed = setting("GANTRY_SOAK_SEED").unwrap_or_else(machine_ms);
    println!(
        "FIGURE soak: {}, GANTRY_SOAK_SEED={seed} GANTRY_SOAK_SECONDS={seconds}",
        file_system.name()
    );
    let cluster = start(file_system);
    let _diagnosis = Diagnosis(&cluster);
    let mut soak = Soak {
        cluster: &cluster,
        instances: InstanceWatch::start(cluster.lab.name()),
        workload: Workload::start(&cluster, &postgres),
        random: Random(seed),
        impacts: BTreeMap::new(),
        violations: Vec::new(),
    };
    let watch = Stopwatch::start();
    while soak.impacts.is_empty() || watch.elapsed() < duration / 3 {
        for fault in soak.random.shuffled(&Fault::ALL) {
            soak.inject(fault, &[]);
        }
    }
    let partial: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| !fault.restarts_all()).collect();
    let mut samples = Vec::new();
    while samples.len() < SAMPLES_MIN || watch.elapsed() < duration {
        let fault = soak.random.pick(&partial);
        soak.inject(fault, &MEASURED.map(|(_, host)| host));
        let sample = Usage::measure(&cluster);
        println!("  {sample:?}");
        samples.push(sample);
    }
    soak.violations.extend(usage::report(&samples));
    soak.finish(watch.elapsed());
}

fn start(file_system: FileSystem) -> Cluster {
    let lab = Lab::up_with_disks(SHAPE.servers + SHAPE.agents + 1, file_system);
    let key = ReleaseKey::generate(&lab.dir("h1"), "release");
    let public_key = std::fs::read_to_string(&key.public).expect("the key is readable");
    for index in 1..=SHAPE.servers + SHAPE.agents {
        let host = format!("h{index}");
        lab.set_clock_offset(&host, 0);
        let _ = lab.exec(&host, &["cp", &binary(), BINARY]).ok();
        let keys = lab.write(&host, "release.pub", &public_key);
        let script = format!("#!/bin/sh\nGANTRY_RELEASE_KEYS={keys} exec {BINARY} \"$@\"\n");
        let _ = lab
            .exec(&host, &["chmod", "+x", &lab.write(&host, "launch", &script)])
            .ok();
    }
    key.sign(&lab.srv("h1", "gantry"), ReleaseKey::RELEASE);
    // With fewer copies, a fault could move the database's image to the measured node at any time, which would look like a leak.
    let copies = SHAPE.agents.to_string();
    Cluster::launch(lab, SHAPE, &["--image-copies", &copies], LAUNCHER.to_string())
}

/// Prints the cluster's own view if the test fails, since a run is expensive to repeat.
struct Diagnosis<'a>(&'a Cluster);

impl Drop for Diagnosis<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.print_state();
        }
    }
}

impl Soak<'_> {
    /// Injects a fault under load, waits until everything has recovered, and checks the rows.
    fn inject(&mut self, fault: Fault, spared: &[&str]) {
        let loads = self.workload.load_web();
        let whole = Stopwatch::start();
        let (description, error) = fault.inject(self.cluster, &mut self.workload, &mut self.random, spared);
        let mut violations = Vec::from_iter(error);
        let recovery = Stopwatch::start();
        self.workload.until_healthy();
        let impact = self.impacts.entry(fault).or_default();
        impact.count += 1;
        impact.recovery_ms_max = impact.recovery_ms_max.max(recovery.ms());
        let mut failed = 0;
        for stats in loads.into_iter().map(Load::stop) {
            impact.requests += stats.requests;
            failed += stats.failed;
            if stats.failed > 0 && fault.drops_no_request() {
                violations.push(format!(
                    "{} requests through {} failed: {:?}",
                    stats.failed, stats.name, stats.failures
                ));
            }
        }
        impact.failed += failed;
        let (rows, lost) = self.workload.check_rows();
        // Printed at once, because a later timeout ends the test without a report.
        println!("  done after {} ms; {failed} requests failed; {rows} rows", whole.ms());
        for violation in violations {
            println!("  violation: {violation}");
            self.violations.push(format!("{description}: {violation}"));
        }
        assert!(lost.is_empty(), "{description}: acknowledged rows are lost: {lost:?}");
    }

    fn finish(mut self, elapsed: Duration) {
        for (fault, impact) in &self.impacts {
            println!(
                "FIGURE soak: {fault:?}: {} times, {} of {} requests failed, slowest recovery {} ms",
                impact.count, impact.failed, impact.requests, impact.recovery_ms_max
            );
        }
        let (acknowledged, lost) = self.workload.check_rows();
        let (scans, overlaps) = self.instances.stop();
        println!(
            "FIGURE soak: {} s, {} of {acknowledged} acknowledged rows lost, two instances in {} of {scans} scans",
            elapsed.as_secs(),
            lost.len(),
            overlaps.len()
        );
        self.violations
            .extend(lost.iter().map(|row| format!("row {row} is lost")));
        self.violations.extend(overlaps.into_iter().take(10));
        assert!(self.violations.is_empty(), "{}", self.violations.join("\n"));
    }
}
