//! Holds the judge to its targets, over 1,000 seeded runs of each kind of release. `tests/bench/bad-releases` shows the figures.

mod other_trials;
mod world;

use gantry_model::DurationMs;
use gantry_model::spec::TrialConfig;
use gantry_model::trial::{Evidence, Outcomes, TrafficCount, Trial, TrialStep, TrialVerdict};
use gantry_verdict::{Judge, RecentTraffic, Situation};
use world::{Reply, Request, Rng, Run, Scenario};

const RUNS: u64 = 1_000;

/// The failure rate of a revision that works.
const USUAL_FAILURES: f64 = 0.001;

type Replica = fn(&Request, &mut Rng) -> Reply;

/// The runs of one scenario.
struct Runs(Vec<Run>);

impl Runs {
    /// Runs a release for services of 1 and of 8 replicas, and prints a line for each.
    fn of(name: &str, requests_per_second: f64, reply: Replica) -> [Self; 2] {
        [1, 8].map(|replicas| {
            let scenario = Scenario {
                replicas,
                requests_per_second,
                reply,
            };
            let runs = Self((0..RUNS).map(|seed| scenario.run(seed)).collect());
            println!(
                "| {name} | {requests_per_second} | {replicas} | {} | {:.1} / {:.1} | {} / {} |",
                runs.count(TrialVerdict::Failed),
                runs.seconds(50),
                runs.seconds(90),
                runs.failed(50),
                runs.failed(99)
            );
            runs
        })
    }

    fn count(&self, verdict: TrialVerdict) -> usize {
        self.0.iter().filter(|run| run.verdict == verdict).count()
    }

    fn stopped_within(&self, seconds: f64) -> usize {
        let stopped = self.0.iter().filter(|run| run.verdict == TrialVerdict::Failed);
        stopped.filter(|run| run.seconds <= seconds).count()
    }

    fn percentile(&self, percent: usize, value: fn(&Run) -> f64) -> f64 {
        let mut values: Vec<f64> = self.0.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() * percent / 100 - 1]
    }

    fn seconds(&self, percent: usize) -> f64 {
        self.percentile(percent, |run| run.seconds)
    }

    fn failed(&self, percent: usize) -> f64 {
        self.percentile(percent, |run| run.failed.into())
    }
}

fn failing(rate: f64, rng: &mut Rng) -> Reply {
    if rng.chance(rate) {
        Reply::Failure
    } else {
        Reply::Success(1.0)
    }
}

fn new_fails(rate: f64, request: &Request, rng: &mut Rng) -> Reply {
    failing(if request.is_new { rate } else { USUAL_FAILURES }, rng)
}

fn slowed(factor: f64, rng: &mut Rng) -> Reply {
    if rng.chance(USUAL_FAILURES) {
        Reply::Failure
    } else {
        Reply::Success(factor)
    }
}

fn good(_: &Request, rng: &mut Rng) -> Reply {
    failing(USUAL_FAILURES, rng)
}

fn fails_all(request: &Request, rng: &mut Rng) -> Reply {
    new_fails(1.0, request, rng)
}

fn fails_30_percent(request: &Request, rng: &mut Rng) -> Reply {
    new_fails(0.3, request, rng)
}

/// Fails everything for one second in a hundred. Replicas with the same `key` do so together.
fn bursting(key: u64, request: &Request, rng: &mut Rng) -> Reply {
    let second = (request.time + 10.0 + request.rng_for(key).uniform()) as u64;
    let is_burst = request.rng_for(second << 16 | key).chance(0.01);
    failing(if is_burst { 1.0 } else { USUAL_FAILURES }, rng)
}

/// Starts ten times as slow, and is warm after 10 to 20 s.
fn cold_start(request: &Request, rng: &mut Rng) -> Reply {
    let cold = 1.0 - request.time / (10.0 + 10.0 * request.rng_for(0).uniform());
    slowed(
        if request.is_new {
            10_f64.powf(cold.max(0.0))
        } else {
            1.0
        },
        rng,
    )
}

#[test]
fn a_revision_that_fails_many_requests_fails_at_most_20() {
    let releases: [(&str, Replica); 2] = [("fails all", fails_all), ("fails 30 %", fails_30_percent)];
    for (name, reply) in releases {
        for runs in [50.0, 2_000.0].into_iter().flat_map(|rate| Runs::of(name, rate, reply)) {
            assert!(
                runs.count(TrialVerdict::Failed) >= 990 && runs.failed(99) <= 20.0,
                "{name}"
            );
        }
    }
}

#[test]
fn a_revision_that_hangs_fails_at_most_35() {
    let hangs: Replica = |request, rng| {
        if request.is_new {
            Reply::Hang
        } else {
            good(request, rng)
        }
    };
    for runs in Runs::of("hangs", 50.0, hangs) {
        assert!(runs.count(TrialVerdict::Failed) >= 990 && runs.failed(99) <= 35.0);
    }
}

#[test]
fn a_revision_that_fails_3_percent_is_stopped_within_80_seconds() {
    for runs in Runs::of("fails 3 %", 50.0, |request, rng| new_fails(0.03, request, rng)) {
        assert!(runs.stopped_within(80.0) >= 900, "{}", runs.stopped_within(80.0));
    }
}

#[test]
fn a_revision_that_stays_slow_is_stopped_within_100_seconds() {
    let slow: Replica = |request, rng| slowed(if request.is_new { 3.0 } else { 1.0 }, rng);
    for runs in Runs::of("is three times as slow", 50.0, slow) {
        assert!(runs.stopped_within(100.0) >= 900, "{}", runs.stopped_within(100.0));
    }
}

#[test]
fn a_good_revision_is_rarely_stopped_by_its_surroundings() {
    let releases: [(&str, Replica); 6] = [
        ("meets common bursts", |request, rng| bursting(1, request, rng)),
        ("meets bursts of single replicas", |request, rng| {
            bursting(2 * request.slot as u64 + u64::from(request.is_new), request, rng)
        }),
        ("meets a crawler", |_, rng| failing(0.1, rng)),
        ("meets a common outage", |request, rng| {
            let since = request.time - 8.0 * request.rng_for(0).uniform();
            failing(
                if (0.0..20.0).contains(&since) {
                    1.0
                } else {
                    USUAL_FAILURES
                },
                rng,
            )
        }),
        ("meets a slow node", |request, rng| {
            let is_slow = request.node() == (request.rng_for(0).uniform() * 3.0) as usize;
            slowed(if is_slow { 3.0 } else { 1.0 }, rng)
        }),
        ("has 30 % long polls", |_, rng| {
            slowed(if rng.chance(0.3) { 500.0 } else { 1.0 }, rng)
        }),
    ];
    for (name, reply) in releases {
        for runs in Runs::of(name, 50.0, reply) {
            assert!(runs.count(TrialVerdict::Failed) <= 12, "{name}");
        }
    }
}

#[test]
fn a_good_revision_passes_soon() {
    for runs in Runs::of("is good", 50.0, good) {
        assert!(runs.count(TrialVerdict::Passed) >= 988 && runs.seconds(50) <= 15.0);
    }
    for runs in Runs::of("starts cold", 50.0, cold_start) {
        assert!(runs.count(TrialVerdict::Passed) >= 988 && runs.seconds(50) <= 25.0);
    }
}

#[test]
fn a_fix_passes_within_5_seconds() {
    let fix: Replica = |request, rng| failing(if request.is_new { USUAL_FAILURES } else { 1.0 }, rng);
    for runs in Runs::of("fixes a broken version", 50.0, fix) {
        assert!(
            runs.count(TrialVerdict::Passed) >= 990 && runs.seconds(99) <= 5.0,
            "{}",
            runs.seconds(99)
        );
    }
}

fn one_run(requests_per_second: f64, reply: Replica) -> Run {
    let scenario = Scenario {
        replicas: 1,
        requests_per_second,
        reply,
    };
    scenario.run(1)
}

#[test]
fn a_service_without_clients_waits_for_nothing() {
    let run = one_run(0.1, fails_all);
    assert_eq!((run.verdict, run.seconds), (TrialVerdict::NotJudged, 0.25));
}

#[test]
fn sparse_traffic_lets_only_a_faultless_revision_go_on() {
    let run = one_run(1.0, good);
    assert!(
        run.verdict == TrialVerdict::NotJudged && run.seconds < 31.0,
        "{}",
        run.summary
    );
    let run = one_run(1.0, fails_30_percent);
    assert_eq!(run.verdict, TrialVerdict::Failed, "{}", run.summary);
}

#[test]
fn sparse_traffic_does_not_excuse_a_much_slower_revision() {
    let run = one_run(5.0, |request, _| {
        Reply::Success(if request.is_new { 2.0 } else { 0.02 })
    });
    assert!(run.summary.starts_with("it stays slower"), "{}", run.summary);
}

#[test]
fn a_lasting_outage_of_both_revisions_ends_at_the_deadline() {
    let run = one_run(50.0, |_, _| Reply::Failure);
    assert!(run.verdict == TrialVerdict::Failed && run.seconds >= 600.0);
    assert!(
        run.summary.starts_with("it was still in doubt after 10m"),
        "{}",
        run.summary
    );
}

/// Returns how many of 100 runs with the limits of a manifest end with the verdict.
fn count_with(config: &TrialConfig, reply: Replica, verdict: TrialVerdict) -> usize {
    let scenario = Scenario {
        replicas: 1,
        requests_per_second: 50.0,
        reply,
    };
    let runs = (0..100).map(|seed| scenario.run_with(seed, config.clone()));
    runs.filter(|run| run.verdict == verdict).count()
}

#[test]
fn a_limit_of_the_error_rate_replaces_the_comparison() {
    let limit = |permille| TrialConfig {
        max_error_permille: Some(permille),
        ..TrialConfig::default()
    };
    let fails_3_percent: Replica = |request, rng| new_fails(0.03, request, rng);
    let both_fail_10_percent: Replica = |_, rng| failing(0.1, rng);
    assert!(count_with(&limit(100), fails_3_percent, TrialVerdict::Passed) >= 98);
    assert!(count_with(&limit(100), fails_all, TrialVerdict::Failed) >= 98);
    assert!(count_with(&limit(20), both_fail_10_percent, TrialVerdict::Failed) >= 98);
}

#[test]
fn a_limit_of_the_latency_replaces_the_comparison() {
    let limit = |latency_ms| TrialConfig {
        max_latency: Some(DurationMs(latency_ms)),
        ..TrialConfig::default()
    };
    // The 95th percentile of the usual latencies is 104 ms.
    let slow: Replica = |request, rng| slowed(if request.is_new { 3.0 } else { 1.0 }, rng);
    assert!(count_with(&limit(1_000), slow, TrialVerdict::Passed) >= 98);
    assert!(count_with(&limit(40), good, TrialVerdict::Failed) >= 98);
}

#[test]
fn absurd_evidence_keeps_the_share_within_the_capacity() {
    let outcomes = |count| Outcomes {
        started: count,
        succeeded: count,
        failed: count,
        refused: count,
        overdue: count,
        latencies: vec![count; 1000],
    };
    let all = TrafficCount {
        total: u32::MAX,
        failed: u32::MAX,
    };
    let situation = Situation {
        capacity: 0.1,
        recent: Some(RecentTraffic {
            requests: all,
            connections: all,
        }),
        ..Situation::default()
    };
    let stored = Trial {
        attempt: u32::MAX,
        ..Trial::default()
    };
    let mut judge = Judge::new(&stored, &TrialConfig::default());
    for second in 0..5_000 {
        let evidence = Evidence {
            step: TrialStep {
                revision: 2,
                attempt: u32::MAX,
                share_ppm: u32::MAX,
                ..TrialStep::default()
            },
            is_of_connections: second % 2 == 0,
            old: outcomes(u32::MAX),
            new: outcomes(0),
            failing_paths: vec![format!("/{second}").repeat(100); 10],
        };
        judge.record(&evidence, DurationMs::secs(second));
        let trial = judge.decide(&situation, DurationMs::secs(second));
        assert!(trial.share_ppm <= 100_000 && trial.summary.len() < 600, "{trial:?}");
    }
}
