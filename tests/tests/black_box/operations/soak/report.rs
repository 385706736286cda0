//! Prints each round and each violation at once, because a later timeout ends the test, and sums them up at the end.

use std::collections::BTreeMap;
use std::time::Duration;

use gantry_tests::{LoadStats, Stopwatch};

use super::rest::Layout;
use super::round::{Kind, Round};

/// The rounds that had a step of one kind.
#[derive(Default)]
struct Tally {
    steps: u32,
    failed_commands: u32,
    recovery_max: Duration,
}

pub struct Report {
    watch: Stopwatch,
    /// The last one is in progress, or has just ended.
    rounds: Vec<Round>,
    tallies: BTreeMap<Kind, Tally>,
    requests: u64,
    failed_requests: u64,
    scans: u64,
    violations: Vec<String>,
    violations_before_round: usize,
}

impl Report {
    pub fn start() -> Self {
        Self {
            watch: Stopwatch::start(),
            rounds: Vec::new(),
            tallies: BTreeMap::new(),
            requests: 0,
            failed_requests: 0,
            scans: 0,
            violations: Vec::new(),
            violations_before_round: 0,
        }
    }

    pub fn rounds(&self) -> usize {
        self.rounds.len()
    }

    pub fn begin(&mut self, round: &Round, layout: &Layout) {
        self.rounds.push(round.clone());
        self.violations_before_round = self.violations.len();
        println!("round {}: {round}", self.rounds());
        println!("  after {:.0?}, with {layout}", self.watch.elapsed());
    }

    pub fn count_failed_command(&mut self, kind: Kind) {
        self.tallies.entry(kind).or_default().failed_commands += 1;
    }

    pub fn violate(&mut self, violation: &str) {
        println!("  violation: {violation}");
        let round = self.rounds.last().map(Round::to_string).unwrap_or_default();
        self.violations.push(format!("after {round}: {violation}"));
    }

    pub fn has_round_failed(&self) -> bool {
        self.violations.len() > self.violations_before_round
    }

    /// `recovery` is the time from the end of the last step until the cluster was at rest.
    pub fn end(&mut self, recovery: Duration, requests: &[LoadStats], scans: u64) {
        for step in &self.rounds.last().expect("a round has begun").steps {
            let tally = self.tallies.entry(step.kind).or_default();
            tally.steps += 1;
            tally.recovery_max = tally.recovery_max.max(recovery);
        }
        let failed: u64 = requests.iter().map(|stats| stats.failed).sum();
        self.requests += requests.iter().map(|stats| stats.requests).sum::<u64>();
        self.failed_requests += failed;
        self.scans += scans;
        println!("  at rest {recovery:.1?} after the last step; {failed} requests failed");
    }

    /// Prints the figures, and fails the test if there was any violation.
    pub fn finish(self, acknowledged_rows: usize, lost_rows: usize) {
        for (kind, tally) in &self.tallies {
            println!(
                "FIGURE soak: {}: {} times, {} commands failed, slowest recovery {:.0?}",
                kind.name(),
                tally.steps,
                tally.failed_commands,
                tally.recovery_max
            );
        }
        println!(
            "FIGURE soak: {} rounds in {:.0?}, {lost_rows} of {acknowledged_rows} acknowledged rows lost, {} of {} requests failed, \
             {} scans for second instances, {} violations",
            self.rounds(),
            self.watch.elapsed(),
            self.failed_requests,
            self.requests,
            self.scans,
            self.violations.len()
        );
        assert!(self.violations.is_empty(), "{}", self.violations.join("\n"));
    }
}
