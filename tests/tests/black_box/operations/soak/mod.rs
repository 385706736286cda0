//! The soak test of `docs/design/soak-test.md`: PostgreSQL and a web service run while actions and faults overlap at random.
//!
//! `GANTRY_SOAK_ROUNDS` sets the number of rounds, of which each file system gets half, and `GANTRY_SOAK_SEED` their steps.
//! `GANTRY_SOAK_REPLAY` runs the rounds in its text instead.

mod hosts;
mod images;
mod processes;
mod promises;
mod report;
mod rest;
mod round;
mod steps;
mod usage;
mod workload;

use std::collections::BTreeSet;
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_tests::{
    Cluster, ClusterSpec, FileSystem, Load, LoadStats, Random, Stopwatch, machine_ms, postgres_installation, setting,
    within,
};

use processes::{InstanceWatch, Sightings};
use report::Report;
use rest::Layout;
use round::{Kind, Round};
use steps::FailedCommand;
use usage::Usage;
use workload::{INSERT_TIMEOUT, Workload};

/// The default lease of 5 s is too short for the start of an unoptimized agent on a busy machine.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 3,
    lease_s: 8,
};
const ROUNDS_DEFAULT: u64 = 200;
/// A server and an agent that are not restarted in the last third of the rounds, so that a leak accumulates.
const MEASURED: [(&str, &str); 2] = [("server", "h3"), ("agent", "h6")];
/// With fewer samples, a trend cannot be distinguished from noise.
const SAMPLES_MIN: usize = 6;
/// How long the cluster may take to come to rest. It covers a promotion that waits 30 s for the source, fails, and is repeated.
const REST_TIMEOUT: Duration = Duration::from_secs(180);
/// A check for rest runs several commands, which would otherwise take the CPU from the recovery.
const REST_POLL_PAUSE: Duration = Duration::from_millis(400);
/// How the event of a promotion admits a loss.
const LOSS_EVENT: &str = "any later writes are lost";

#[test]
#[ignore = "long: runs 100 rounds"]
fn overlapping_faults_on_ext4_lose_no_row_duplicate_no_instance_and_leak_nothing() {
    run(FileSystem::Ext4);
}

#[test]
#[ignore = "long: runs 100 rounds"]
fn overlapping_faults_on_xfs_lose_no_row_duplicate_no_instance_and_leak_nothing() {
    run(FileSystem::Xfs);
}

fn run(file_system: FileSystem) {
    let Some(postgres) = postgres_installation() else {
        eprintln!("SKIP: PostgreSQL is not installed");
        return;
    };
    let replay = std::env::var("GANTRY_SOAK_REPLAY").ok().map(|text| parse_rounds(&text));
    let cluster = hosts::start(file_system);
    let _diagnosis = Diagnosis(&cluster);
    let mut soak = Soak::new(&cluster, Workload::start(&cluster, &postgres));
    match replay {
        Some(rounds) => rounds.iter().for_each(|round| soak.play(round)),
        None => soak.play_random_rounds(file_system),
    }
    soak.finish();
}

fn parse_rounds(text: &str) -> Vec<Round> {
    let rounds: Result<_, String> = text.split_whitespace().map(str::parse).collect();
    rounds.unwrap_or_else(|error| panic!("invalid GANTRY_SOAK_REPLAY: {error}"))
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

struct Soak<'a> {
    cluster: &'a Cluster,
    workload: Workload<'a>,
    /// As of the end of the last round.
    layout: Layout,
    /// The rows that earlier rounds have lost.
    lost_rows: BTreeSet<Timestamp>,
    report: Report,
}

impl<'a> Soak<'a> {
    fn new(cluster: &'a Cluster, workload: Workload<'a>) -> Self {
        let deployed_at = System.now();
        // A promotion of an earlier copy would lose the table itself.
        let layout = within(REST_TIMEOUT, "the standby copy has the table", || {
            let layout = check_rest(cluster, &workload, deployed_at)?;
            match layout.copied_at > deployed_at {
                true => Ok(layout),
                false => Err("it is older".to_string()),
            }
        });
        Self {
            cluster,
            layout,
            workload,
            lost_rows: BTreeSet::new(),
            report: Report::start(),
        }
    }

    fn play_random_rounds(&mut self, file_system: FileSystem) {
        let total = setting("GANTRY_SOAK_ROUNDS").unwrap_or(ROUNDS_DEFAULT);
        let count = (total as usize).div_ceil(FileSystem::ALL.len());
        let seed = setting("GANTRY_SOAK_SEED").unwrap_or_else(machine_ms);
        println!(
            "FIGURE soak: {}, GANTRY_SOAK_SEED={seed} GANTRY_SOAK_ROUNDS={total}",
            file_system.name()
        );
        // Each file system gets other rounds.
        let mut random = Random(seed.wrapping_mul(FileSystem::ALL.len() as u64) ^ file_system as u64);
        let mut samples = Vec::new();
        let mut due = Vec::new();
        while self.report.rounds() < count {
            if due.is_empty() {
                due = random.shuffled(&Kind::ALL);
            }
            let drawn = Round::draw(due.pop().expect("it was refilled"), &mut random);
            // Playing the parsed text proves that it is enough for a replay.
            let round: Round = drawn.to_string().parse().expect("a round can be read from its text");
            if self.report.rounds() < count - count / 3 {
                self.play(&round);
            } else if !self.restarts_measured_daemon(&round) {
                self.play(&round);
                samples.push(Usage::measure(self.cluster));
            }
        }
        if samples.len() >= SAMPLES_MIN {
            usage::report(&samples)
                .iter()
                .for_each(|growth| self.report.violate(growth));
        }
    }

    fn restarts_measured_daemon(&self, round: &Round) -> bool {
        let mut restarts = round.steps.iter().filter(|step| step.kind.restarts_daemons());
        restarts.any(|step| MEASURED.iter().any(|(_, host)| self.layout.is_affected(step, host)))
    }

    /// Runs a round under load, waits until the cluster is at rest, and checks what was promised.
    fn play(&mut self, round: &Round) {
        self.report.begin(round, &self.layout);
        let began_at = System.now();
        let database_start = self.workload.database_start();
        let instances = InstanceWatch::start(&self.cluster.lab);
        let loads = self.workload.load_web();

        let failed_commands = steps::run(self.cluster, &self.workload, &self.layout, round);
        self.check_commands(round, &failed_commands);
        let recovery = Stopwatch::start();
        let layout = self.until_at_rest(round);
        let recovery = recovery.elapsed();

        let requests: Vec<LoadStats> = loads.into_iter().map(Load::stop).collect();
        let sightings = instances.stop();
        self.check_requests(round, &requests);
        self.check_rows(round, &sightings, began_at);
        for overlap in &sightings.overlaps {
            self.report.violate(overlap);
        }
        if promises::keeps_database_running(round) && self.workload.database_start() != database_start {
            self.report.violate("the database was restarted");
        }
        if self.report.has_round_failed() {
            println!("{}", self.events_since(began_at));
        }
        self.report.end(recovery, &requests, sightings.scans);
        self.layout = layout;
    }

    fn until_at_rest(&mut self, round: &Round) -> Layout {
        let ended_at = System.now();
        within(REST_TIMEOUT, &format!("the cluster is at rest after {round}"), || {
            self.restart_exited_daemons(round);
            check_rest(self.cluster, &self.workload, ended_at)
        })
    }

    /// Does what systemd would. Only a server that cannot write its log has a reason to exit.
    fn restart_exited_daemons(&mut self, round: &Round) {
        for host in hosts::members(self.cluster) {
            if hosts::daemon(self.cluster, &host).is_alive() {
                continue;
            }
            let mut full_disks = round.steps.iter().filter(|step| step.kind == Kind::FullDisk);
            if !full_disks.any(|step| step.disturbs_server() && self.layout.is_affected(step, &host)) {
                self.report.violate(&format!("the daemon of {host} has exited"));
            }
            hosts::start_daemon(self.cluster, &host);
        }
    }

    fn check_commands(&mut self, round: &Round, failed: &[FailedCommand]) {
        for command in failed {
            self.report.count_failed_command(command.step.kind);
            match promises::completes_commands(round) {
                true => self.report.violate(&command.output),
                false => println!("  {}", command.output),
            }
        }
    }

    fn check_requests(&mut self, round: &Round, requests: &[LoadStats]) {
        for stats in requests {
            if stats.failed > 0 && promises::serves_every_request(round, &self.layout, &stats.name) {
                self.report.violate(&format!(
                    "{} requests through {} failed: {:?}",
                    stats.failed, stats.name, stats.failures
                ));
            }
        }
    }

    /// Rows may be lost only if the database's node has failed, they are newer than the standby copy, and an event admits it.
    fn check_rows(&mut self, round: &Round, sightings: &Sightings, began_at: Timestamp) {
        let all_lost = self.workload.lost_rows();
        let lost: Vec<Timestamp> = all_lost.difference(&self.lost_rows).copied().collect();
        self.lost_rows = all_lost;
        let Some(oldest) = lost.first() else { return };
        let loss = format!("{} acknowledged rows are lost, from {oldest:?}", lost.len());
        let mut hosts = sightings.database_hosts.iter();
        if !hosts.any(|host| promises::may_lose_rows_of(round, &self.layout, host)) {
            self.report
                .violate(&format!("{loss}, although their node has not failed"));
        } else if oldest.after(INSERT_TIMEOUT) < self.layout.copied_at {
            self.report
                .violate(&format!("{loss}, although the standby copy had it"));
        } else if !self.events_since(began_at).contains(LOSS_EVENT) {
            self.report.violate(&format!("{loss}, and no event says so"));
        } else {
            println!("  {loss}, by a promotion after a failure");
        }
    }

    fn events_since(&self, time: Timestamp) -> String {
        let output = hosts::operate(self.cluster, &format!("events --since {}", time.0 / 1000));
        output.unwrap_or_else(|error| error)
    }

    fn finish(mut self) {
        if let Err(findings) = hosts::operate(self.cluster, "doctor") {
            self.report.violate(&findings);
        }
        self.report
            .finish(self.workload.acknowledged_count(), self.lost_rows.len());
    }
}

/// Returns the layout if the cluster is at rest, and its services have worked through every node since `time`.
fn check_rest(cluster: &Cluster, workload: &Workload<'_>, time: Timestamp) -> Result<Layout, String> {
    std::thread::sleep(REST_POLL_PAUSE);
    // A node that stays drained could keep the database from starting.
    rest::activate_nodes(cluster)?;
    workload.check_writes_since(time)?;
    let layout = rest::check(cluster)?;
    workload.check_web()?;
    Ok(layout)
}
