//! Autoscaling by demand, in a closed loop with a queueing model of the service on a virtual clock.

use std::collections::VecDeque;

use gantry_model::demand::{DemandSample, UsageSample};
use gantry_model::object::NodeStatus;
use gantry_model::spec::{Autoscale, MetricTarget, ProbeAction, ScaleTarget, Usage};
use gantry_model::{DurationMs, MilliCpu, Name, ServiceId, Timestamp};
use gantry_reconcile::{DemandScaler, SCALE_DOWN_AFTER, ScaleClocks};

use crate::world::users::replicated;
use crate::world::{Rng, World};

const TICK_MS: u64 = 10;
/// The time that a replica takes for a request. It handles one at a time, and uses its whole CPU limit for that.
const REQUEST_MS: u64 = 250;
const CPU_LIMIT: u64 = 1000;

/// A service whose ingress queues what its replicas cannot take.
struct Model {
    world: World,
    service: ServiceId,
    scaler: DemandScaler,
    /// If set, requests arrive independently instead of evenly.
    rng: Option<Rng>,
    /// The time that a request takes.
    request_ms: u64,
    /// The requests that a replica handles at once.
    threads: usize,
    /// The time that a new replica takes to serve.
    start_ms: u64,
    /// The time after which a client gives up.
    patience_ms: u64,
    now: u64,
    /// Thousandths of the next request that have accrued.
    accrued: u64,
    /// The arrival times of the waiting requests.
    queue: VecDeque<u64>,
    /// The remaining time of each serving thread's request, and its busy time since the last sample.
    workers: Vec<(u64, u64)>,
    next_worker: usize,
    sample: DemandSample,
    ready_at: Option<u64>,
    failed: u64,
    replica_ms: u64,
    /// The time and the new count of each decision.
    decisions: Vec<(u64, u32)>,
}

impl Model {
    fn new(autoscale: Autoscale) -> Self {
        let (mut world, _) = World::with_nodes(3);
        let mut spec = replicated(1);
        spec.template.containers[0].resources.cpu_limit = Some(MilliCpu(CPU_LIMIT));
        spec.autoscale = Some(Box::new(Autoscale {
            min: 1,
            max: 40,
            ..autoscale
        }));
        let service = world.apply_spec("web", spec);
        world.rounds(6);
        Self {
            world,
            service,
            scaler: DemandScaler::default(),
            rng: None,
            request_ms: REQUEST_MS,
            threads: 1,
            start_ms: 200,
            patience_ms: 3000,
            now: 0,
            accrued: 0,
            queue: VecDeque::new(),
            workers: vec![(0, 0)],
            next_worker: 0,
            sample: DemandSample::default(),
            ready_at: None,
            failed: 0,
            replica_ms: 0,
            decisions: Vec::new(),
        }
    }

    fn count(&self) -> u32 {
        self.decisions.last().map_or(1, |(_, count)| *count)
    }

    fn peak(&self) -> u32 {
        self.decisions.iter().map(|(_, count)| *count).max().unwrap_or(1)
    }

    /// Sends `rate` requests a second.
    fn run(&mut self, seconds: u64, rate: u64) {
        for _ in 0..seconds * 1000 / TICK_MS {
            self.now += TICK_MS;
            self.replica_ms += u64::from(self.count()) * TICK_MS;
            self.arrive(rate);
            self.serve();
            if self.ready_at.take_if(|at| *at <= self.now).is_some() {
                self.world.rounds(6);
                let replicas = self.world.endpoints(self.service).len();
                self.workers.resize(replicas * self.threads, (0, 0));
            }
            if self.now.is_multiple_of(500) {
                self.report();
                self.decide();
            }
        }
    }

    fn arrive(&mut self, rate: u64) {
        self.accrued += match &mut self.rng {
            Some(rng) => (0..TICK_MS).map(|_| 1000 * u64::from(rng.below(1000) < rate)).sum(),
            None => rate * TICK_MS,
        };
        while self.accrued >= 1000 {
            self.accrued -= 1000;
            self.sample.requests.arrived += 1;
            self.queue.push_back(self.now);
        }
    }

    fn serve(&mut self) {
        while self
            .queue
            .front()
            .is_some_and(|at| self.now + self.request_ms > at + self.patience_ms)
        {
            self.queue.pop_front();
            self.failed += 1;
        }
        // The ingress chooses among the free replicas in turn.
        let count = self.workers.len();
        let first = self.next_worker;
        for index in (first..first + count).map(|index| index % count) {
            let (left, busy) = &mut self.workers[index];
            if *left == 0 && self.queue.pop_front().is_some() {
                *left = self.request_ms;
                self.next_worker = index + 1;
            }
            if *left > 0 {
                *left -= TICK_MS;
                *busy += TICK_MS;
                self.sample.requests.busy_ms += TICK_MS;
                self.sample.requests.completed += u64::from(*left == 0);
            }
        }
    }

    fn report(&mut self) {
        let now = DurationMs(self.now);
        let mut sample = std::mem::take(&mut self.sample);
        sample.period = DurationMs(500);
        sample.requests.waiting = self.queue.len() as u32;
        let spec = &self.world.state.service(self.service).expect("the service exists").spec;
        let entry = self.world.node_ids()[0];
        self.scaler.record_demand(spec, (entry, self.service), &sample, now);
        if !self.now.is_multiple_of(1000) {
            return;
        }
        for (replica, (_, busy)) in self.world.endpoints(self.service).into_iter().zip(&mut self.workers) {
            let cpu = MilliCpu(std::mem::take(busy));
            let sample = UsageSample {
                period: DurationMs(1000),
                usage: Usage {
                    cpu,
                    ..Usage::default()
                },
                is_saturated: cpu.0 >= CPU_LIMIT * 85 / 100,
            };
            self.scaler.record_usage(replica.id, &sample, now);
        }
    }

    fn decide(&mut self) {
        let clocks = ScaleClocks {
            now: Timestamp(0),
            monotonic: DurationMs(self.now),
        };
        let state = &self.world.state;
        let service = state.service(self.service).expect("the service exists");
        if let Some(scaling) = self.scaler.step(state, service, clocks) {
            self.decisions.push((self.now, scaling.replicas));
            self.world.scale(self.service, scaling.replicas);
            self.ready_at.get_or_insert(self.now + self.start_ms);
        }
    }

    /// Returns how often the count has changed its direction.
    fn reversals(&self) -> usize {
        let rises: Vec<bool> = self.decisions.windows(2).map(|pair| pair[1].1 > pair[0].1).collect();
        rises.windows(2).filter(|pair| pair[0] != pair[1]).count()
    }
}

/// Returns the targets at which 14 requests a second need 5, 5 and 4 replicas.
fn targets() -> [Autoscale; 3] {
    let none = Autoscale::default;
    [
        Autoscale {
            requests_per_second: Some(3),
            ..none()
        },
        Autoscale {
            cpu: Some(ScaleTarget::Each(MilliCpu(700))),
            ..none()
        },
        Autoscale {
            concurrency: Some(1),
            ..none()
        },
    ]
}

#[test]
fn a_step_is_followed_within_seconds_and_no_request_fails() {
    for (target, needed) in targets().into_iter().zip([5, 5, 4]) {
        let mut model = Model::new(target.clone());
        model.run(30, 1);
        model.run(4, 14);
        assert_eq!(model.count(), needed, "{target:?}: {:?}", model.decisions);
        model.run(120, 14);
        assert!(model.peak() <= needed + 1, "{target:?}: {:?}", model.decisions);
        assert_eq!(model.failed, 0, "{target:?}");
    }
}

#[test]
fn the_backlog_of_patient_clients_is_not_mistaken_for_load() {
    for target in targets() {
        let mut model = Model::new(target.clone());
        model.start_ms = 20_000;
        model.patience_ms = 60_000;
        model.run(30, 1);
        model.run(120, 14);
        assert!((4..=6).contains(&model.peak()), "{target:?}: {:?}", model.decisions);
        assert_eq!(model.failed, 0, "{target:?}");
    }
}

#[test]
fn replicas_are_removed_only_after_the_delay_also_by_a_new_leader() {
    let delay = SCALE_DOWN_AFTER.0 / 1000;
    for target in targets() {
        let mut model = Model::new(target.clone());
        model.run(60, 14);
        let count = model.count();
        model.run(delay - 5, 0);
        assert_eq!(model.count(), count, "{target:?}: {:?}", model.decisions);
        model.scaler = DemandScaler::default();
        model.run(delay - 5, 0);
        assert_eq!(model.count(), count, "{target:?}: {:?}", model.decisions);
        model.run(10, 0);
        assert_eq!(model.count(), 1, "{target:?}: {:?}", model.decisions);
    }
}

#[test]
fn repeated_bursts_keep_their_replicas() {
    let [by_rate, by_cpu, _] = targets();
    for target in [by_rate, by_cpu] {
        let mut model = Model::new(target.clone());
        for _ in 0..4 {
            model.run(80, 1);
            model.run(10, 14);
        }
        let is_kept = model.decisions.iter().all(|(_, count)| *count >= 4);
        assert!(is_kept && model.failed == 0, "{target:?}: {:?}", model.decisions);
    }
}

#[test]
fn a_chance_peak_right_after_a_gradual_rise_adds_no_replica() {
    let [by_rate, ..] = targets();
    let mut model = Model::new(by_rate);
    model.run(60, 12);
    assert_eq!(model.count(), 4, "{:?}", model.decisions);
    for _ in 0..30 {
        if model.count() == 4 {
            model.run(1, 14);
        }
    }
    model.run(2, 19);
    assert_eq!(model.count(), 5, "{:?}", model.decisions);
}

#[test]
fn a_slow_ramp_fails_no_request() {
    for target in targets() {
        let mut model = Model::new(target.clone());
        (1..=14).for_each(|rate| model.run(9, rate));
        assert_eq!(
            (model.failed, model.reversals()),
            (0, 0),
            "{target:?}: {:?}",
            model.decisions
        );
    }
}

#[test]
fn random_arrivals_at_a_steady_rate_do_not_make_the_count_flap() {
    let [by_rate, by_cpu, _] = targets();
    for target in [by_rate, by_cpu] {
        for rate in [2, 8, 28] {
            let mut model = Model::new(target.clone());
            model.rng = Some(Rng::new(rate));
            model.run(300, rate);
            model.decisions.drain(..model.decisions.len().saturating_sub(1));
            model.replica_ms = 0;
            model.run(1800, rate);
            let summary = format!("{target:?} at {rate}: {:?}", model.decisions);
            assert!(model.reversals() <= 6, "{summary}");
            assert!(
                model.replica_ms / 1000 <= rate.div_ceil(3) * 1800 * 3 / 2 + 1800,
                "{summary}"
            );
        }
    }
}

#[test]
fn a_cpu_target_above_the_limit_is_still_followed() {
    let mut model = Model::new(Autoscale {
        cpu: Some(ScaleTarget::Each(MilliCpu(2 * CPU_LIMIT))),
        ..Autoscale::default()
    });
    model.run(30, 1);
    model.run(60, 14);
    assert_eq!(model.failed, 0, "{:?}", model.decisions);
}

#[test]
fn missing_metrics_change_nothing() {
    let [_, by_cpu, _] = targets();
    let mut model = Model::new(by_cpu);
    model.run(60, 14);
    let decisions = model.decisions.clone();
    for _ in 0..100 {
        model.now += 5000;
        model.decide();
    }
    assert_eq!(model.decisions, decisions);
}

#[test]
fn the_silence_of_a_node_that_is_down_is_not_taken_for_the_end_of_its_traffic() {
    let [by_rate, ..] = targets();
    let mut model = Model::new(by_rate);
    model.run(60, 14);
    let decisions = model.decisions.clone();
    let entry = model.world.node_ids()[0];
    model.world.edit_node(entry, |node| node.status = NodeStatus::Down);
    for _ in 0..100 {
        model.now += 5000;
        model.decide();
    }
    assert_eq!(model.decisions, decisions);
}

#[test]
fn no_replica_is_removed_while_requests_wait() {
    let mut model = Model::new(Autoscale {
        requests_per_second: Some(100),
        scale_down_after: Some(DurationMs::secs(5)),
        ..Autoscale::default()
    });
    model.patience_ms = 600_000;
    model.run(2, 300);
    model.run(30, 0);
    assert!(
        !model.queue.is_empty() && model.count() == model.peak() && model.peak() > 1,
        "{:?}",
        model.decisions
    );
}

/// The case is a server with four threads, requests of a second and a start of six seconds, on a day that is compressed into 300 s.
#[test]
fn a_slow_start_costs_little_more_than_the_ideal_on_a_day() {
    const RATES: [u64; 30] = [
        3, 2, 2, 1, 1, 1, 1, 2, 3, 5, 8, 11, 13, 15, 12, 10, 12, 16, 18, 15, 11, 8, 6, 6, 7, 7, 6, 5, 4, 3,
    ];
    let ideal_ms: u64 = RATES.iter().map(|rate| rate.div_ceil(3) * 10_000).sum();
    let mut percents = Vec::new();
    for seed in 1..=4 {
        let mut model = Model::new(Autoscale {
            concurrency: Some(3),
            scale_down_after: Some(DurationMs::secs(15)),
            ..Autoscale::default()
        });
        model.rng = Some(Rng::new(seed));
        model.request_ms = 1000;
        model.threads = 4;
        model.workers.resize(4, (0, 0));
        model.start_ms = 6000;
        model.patience_ms = 30_000;
        for rate in RATES {
            model.run(10, rate);
        }
        assert_eq!(model.failed, 0);
        assert!(model.peak() <= 9, "seed {seed}: {:?}", model.decisions);
        percents.push(model.replica_ms * 100 / ideal_ms);
    }
    assert!(percents.iter().all(|percent| *percent <= 140), "{percents:?}");
}

fn by_queue() -> Model {
    Model::new(Autoscale {
        metric: Some(MetricTarget {
            service: Name::new("queue").expect("a valid name"),
            action: ProbeAction::Exec(vec!["length".to_string()]),
            per_replica: 5,
        }),
        scale_down_after: Some(DurationMs::secs(10)),
        ..Autoscale::default()
    })
}

impl Model {
    /// Passes a reading of the metric each second.
    fn read(&mut self, lengths: impl IntoIterator<Item = Option<u64>>) {
        for length in lengths {
            self.scaler
                .record_metric(length.map(|length| length * 1000), DurationMs(self.now));
            self.run(1, 0);
        }
    }
}

#[test]
fn a_metric_scales_in_one_step_and_a_source_that_fails_or_is_silent_removes_nothing() {
    let mut model = by_queue();
    model.read([Some(100)]);
    assert_eq!(model.count(), 20);
    model.read([None; 30]);
    model.run(30, 0);
    model.read([Some(0); 9]);
    assert_eq!(model.decisions.len(), 1, "{:?}", model.decisions);
    model.read([Some(0); 2]);
    assert_eq!(model.count(), 1);
}

#[test]
fn no_replica_is_added_for_a_queue_that_is_gone_before_it_starts() {
    let mut model = by_queue();
    model.start_ms = 20_000;
    model.read([Some(10); 25]);
    assert_eq!(model.count(), 2);
    model.read([None]);
    model.scaler.record_metric(Some(50_000), DurationMs(model.now - 1000));
    model.read((0..=45).rev().step_by(5).map(Some));
    assert_eq!(model.peak(), 2, "{:?}", model.decisions);
}
