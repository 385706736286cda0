//! Trials of connections, and trials in place. One node reports four times a second, and applies each decision at once.

use gantry_model::DurationMs;
use gantry_model::spec::TrialConfig;
use gantry_model::trial::{Evidence, Outcomes, SHARE_ALL, TrafficCount, Trial, TrialStep, TrialVerdict};
use gantry_verdict::{Crashes, Judge, RecentTraffic, Situation};

use crate::world::Rng;

const RUNS: u64 = 200;

/// What a replica does with a request or a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reply {
    Success,
    Failure,
    Refusal,
}

#[derive(Clone, Copy)]
struct Release {
    is_of_connections: bool,
    /// The share that the new replicas have in place; `None` beside the old ones.
    in_place: Option<f64>,
    /// The requests between two reports, by the seconds since the start.
    load: fn(f64) -> u32,
    old_failure_rate: f64,
    /// By the seconds since the start.
    new: fn(f64, &mut Rng) -> Reply,
    new_crashes: Crashes,
    is_recent_mixed: bool,
}

struct Run {
    trial: Trial,
    seconds: f64,
    failed: u32,
}

const CONNECTIONS: Release = Release {
    is_of_connections: true,
    in_place: None,
    load: |_| 12,
    old_failure_rate: 0.0,
    new: |_, _| Reply::Success,
    new_crashes: Crashes {
        restarted: 0,
        out_of_memory: 0,
    },
    is_recent_mixed: false,
};

/// The only replica has been replaced.
const ALONE: Release = Release {
    is_of_connections: false,
    in_place: Some(1.0),
    ..CONNECTIONS
};

fn failing(rate: f64, rng: &mut Rng) -> Reply {
    if rng.chance(rate) {
        Reply::Failure
    } else {
        Reply::Success
    }
}

impl Release {
    fn run(self, seed: u64) -> Run {
        let mut rng = Rng::new(seed);
        let mut trial = Trial {
            is_in_place: self.in_place.is_some(),
            ..Trial::default()
        };
        let mut judge = Judge::new(&trial, &TrialConfig::default());
        let situation = self.situation();
        let mut failed = 0;
        for now_ms in (0..).step_by(250) {
            let seconds = now_ms as f64 / 1000.0;
            trial = judge.decide(&situation, DurationMs(now_ms)).clone();
            if trial.verdict.is_some() {
                return Run { trial, seconds, failed };
            }
            let evidence = self.measure(&trial, seconds, &mut rng);
            failed += evidence.new.failed;
            judge.record(&evidence, DurationMs(now_ms + 250));
        }
        unreachable!("the deadline ends every trial")
    }

    fn situation(self) -> Situation {
        let history = TrafficCount {
            total: 1_000,
            failed: (1_000.0 * self.old_failure_rate) as u32,
        };
        let mut recent = RecentTraffic::default();
        match self.is_of_connections {
            true => recent.connections = history,
            false => recent.requests = history,
        }
        Situation {
            capacity: 1.0,
            recent: Some(recent),
            deadline: DurationMs::secs(600),
            new_crashes: self.new_crashes,
            is_recent_mixed: self.is_recent_mixed,
            ..Situation::default()
        }
    }

    fn measure(self, trial: &Trial, seconds: f64, rng: &mut Rng) -> Evidence {
        let mut evidence = Evidence {
            step: TrialStep {
                is_in_place: trial.is_in_place,
                attempt: trial.attempt,
                share_ppm: trial.share_ppm,
                ..TrialStep::default()
            },
            is_of_connections: self.is_of_connections,
            ..Evidence::default()
        };
        let share = self
            .in_place
            .unwrap_or(f64::from(trial.share_ppm) / f64::from(SHARE_ALL));
        for _ in 0..(self.load)(seconds) {
            match rng.chance(share) {
                true => count(&mut evidence.new, (self.new)(seconds, rng)),
                false => count(&mut evidence.old, failing(self.old_failure_rate, rng)),
            }
        }
        evidence
    }

    /// Asserts that at least 98 of 100 runs end with the verdict within the time, and returns the most failures of those.
    #[track_caller]
    fn assert_ends(self, verdict: TrialVerdict, seconds: f64) -> u32 {
        let runs = (0..RUNS).map(|seed| self.run(seed));
        let (expected, others): (Vec<Run>, Vec<Run>) =
            runs.partition(|run| run.trial.verdict == Some(verdict) && run.seconds <= seconds);
        if let Some(other) = others.get(RUNS as usize / 50) {
            panic!(
                "{} runs differ, such as after {} s: {:?}",
                others.len(),
                other.seconds,
                other.trial
            );
        }
        expected.iter().map(|run| run.failed).max().unwrap_or_default()
    }
}

fn count(outcomes: &mut Outcomes, reply: Reply) {
    outcomes.started += 1;
    outcomes.succeeded += u32::from(reply == Reply::Success);
    outcomes.failed += u32::from(reply != Reply::Success);
    outcomes.refused += u32::from(reply == Reply::Refusal);
}

#[test]
fn a_revision_that_resets_connections_is_stopped_after_a_few() {
    let resets_all = Release {
        new: |_, _| Reply::Failure,
        ..CONNECTIONS
    };
    let resets_30_percent = Release {
        new: |_, rng| failing(0.3, rng),
        ..CONNECTIONS
    };
    assert!(resets_all.assert_ends(TrialVerdict::Failed, 15.0) <= 20);
    assert!(resets_30_percent.assert_ends(TrialVerdict::Failed, 25.0) <= 20);
}

#[test]
fn a_revision_that_resets_as_many_connections_as_the_old_one_passes() {
    CONNECTIONS.assert_ends(TrialVerdict::Passed, 9.0);
    let usual = Release {
        old_failure_rate: 0.1,
        new: |_, rng| failing(0.1, rng),
        ..CONNECTIONS
    };
    usual.assert_ends(TrialVerdict::Passed, 60.0);
}

#[test]
fn a_revision_may_refuse_connections_while_it_starts() {
    let alone_with_connections = Release {
        is_of_connections: true,
        ..ALONE
    };
    for release in [CONNECTIONS, ALONE, alone_with_connections] {
        let starts_slowly = Release {
            new: |seconds, _| if seconds < 40.0 { Reply::Refusal } else { Reply::Success },
            ..release
        };
        starts_slowly.assert_ends(TrialVerdict::Passed, 55.0);
        let never_listens = Release {
            new: |_, _| Reply::Refusal,
            ..starts_slowly
        };
        never_listens.assert_ends(TrialVerdict::Failed, 85.0);
        let opens_one_of_two_ports = Release {
            new: |_, rng| {
                if rng.chance(0.5) {
                    Reply::Refusal
                } else {
                    Reply::Success
                }
            },
            ..release
        };
        opens_one_of_two_ports.assert_ends(TrialVerdict::Failed, 90.0);
    }
}

#[test]
fn a_database_whose_pools_reconnect_after_its_start_is_not_held_up() {
    let database = Release {
        in_place: Some(1.0),
        load: |seconds| u32::from(seconds < 12.0),
        new: |seconds, _| if seconds < 10.0 { Reply::Refusal } else { Reply::Success },
        ..CONNECTIONS
    };
    database.assert_ends(TrialVerdict::NotJudged, 20.0);
}

#[test]
fn in_place_a_revision_is_compared_with_what_the_old_one_did_before() {
    ALONE.assert_ends(TrialVerdict::Passed, 2.0);
    let fails_30_percent = Release {
        new: |_, rng| failing(0.3, rng),
        ..ALONE
    };
    fails_30_percent.assert_ends(TrialVerdict::Failed, 25.0);
    let has_crawler = Release {
        old_failure_rate: 0.3,
        ..fails_30_percent
    };
    has_crawler.assert_ends(TrialVerdict::Passed, 20.0);
    let is_resumed = Release {
        is_recent_mixed: true,
        ..has_crawler
    };
    is_resumed.assert_ends(TrialVerdict::Failed, 25.0);
    let migrates = Release {
        new: |seconds, rng| failing(f64::from(seconds < 8.0), rng),
        ..ALONE
    };
    migrates.assert_ends(TrialVerdict::Passed, 15.0);
}

#[test]
fn in_place_an_outage_of_both_revisions_is_waited_for() {
    let outage = Release {
        in_place: Some(0.3),
        old_failure_rate: 1.0,
        new: |_, _| Reply::Failure,
        ..ALONE
    };
    assert!(outage.run(1).seconds >= 600.0);
    let fix = Release {
        new: |_, _| Reply::Success,
        ..outage
    };
    fix.assert_ends(TrialVerdict::Passed, 5.0);
}

#[test]
fn a_process_that_is_killed_for_lack_of_memory_fails_the_trial() {
    let new_crashes = Crashes {
        restarted: 0,
        out_of_memory: 1,
    };
    let trial = Release {
        new_crashes,
        ..CONNECTIONS
    }
    .run(1)
    .trial;
    assert_eq!(trial.verdict, Some(TrialVerdict::Failed));
    assert!(trial.summary.contains(", 1 replica out of memory; old:"), "{trial:?}");
}
