//! Autoscaling by usage as in Kubernetes, and by schedules.

use std::collections::BTreeMap;

use gantry_model::spec::{Autoscale, Mode, RolloutStrategy, ScaleTarget, ScalingAlgorithm, ScheduledBounds, Usage};
use gantry_model::{ByteSize, DurationMs, MilliCpu, ServiceId, Timestamp};
use gantry_reconcile::{SCALE_DOWN_WINDOW, ScaleClocks, ScaleHistory};

use crate::world::World;
use crate::world::users::replicated;

/// 2026-11-23, 12:00 in UTC, a Monday.
const NOON: Timestamp = Timestamp(1_795_435_200_000);

struct Fixture {
    world: World,
    service: ServiceId,
    history: ScaleHistory,
    clock: u64,
}

impl Fixture {
    fn new(replicas: u32, autoscale: Autoscale) -> Self {
        let (mut world, _) = World::with_nodes(3);
        let mut spec = replicated(replicas);
        spec.template.containers[0].resources.cpu_reservation = MilliCpu(100);
        spec.template.containers[0].resources.memory_reservation = ByteSize::mib(64);
        spec.autoscale = Some(Box::new(autoscale));
        let service = world.apply_spec("web", spec);
        world.rounds(6);
        Self {
            world,
            service,
            history: ScaleHistory::default(),
            clock: 0,
        }
    }

    fn count(&self) -> u32 {
        match self.world.state.service(self.service).expect("the service").spec.mode {
            Mode::Replicated { replicas } => replicas,
            other => panic!("{other:?}"),
        }
    }

    /// Advances by `later_s` seconds and runs the autoscaler, with `known` serving replicas each reporting `cpu`
    /// millicores.
    fn step(&mut self, later_s: u64, cpu: u64, known: usize) -> Option<(u32, String)> {
        self.clock += later_s * 1000;
        let usage = Usage {
            cpu: MilliCpu(cpu),
            memory: ByteSize::mib(32),
        };
        let serving = self.world.endpoints(self.service);
        let metrics: BTreeMap<_, _> = serving.iter().take(known).map(|replica| (replica.id, usage)).collect();
        let moment = ScaleClocks {
            now: NOON,
            monotonic: DurationMs(self.clock),
        };
        let service = self.world.state.service(self.service).expect("the service").clone();
        let usage = |id| metrics.get(&id).copied();
        let scaling = self.history.step(&self.world.state, &service, &usage, moment)?;
        self.world.scale(self.service, scaling.replicas);
        self.world.rounds(6);
        Some((scaling.replicas, scaling.reason))
    }
}

fn cpu(percent: u32) -> Autoscale {
    Autoscale {
        min: 1,
        max: 20,
        cpu: Some(ScaleTarget::Percent(percent)),
        algorithm: ScalingAlgorithm::Kubernetes,
        ..Autoscale::default()
    }
}

/// Ten replicas with a target of 50 millicores.
#[test]
fn count_follows_ratio_of_usage_to_target() {
    for (used, count) in [
        (50, None),
        (55, None),      // 110 %, within the tolerance
        (45, None),      // 90 %
        (56, Some(12)),  // 112 %: 11.2 replicas, rounded up
        (100, Some(20)), // 200 %
        (500, Some(20)), // no more than max
    ] {
        let mut fixture = Fixture::new(10, cpu(50));
        let scaled = fixture.step(0, used, 10);
        assert_eq!(scaled.as_ref().map(|scaled| scaled.0), count, "{used}: {scaled:?}");
    }
    let mut fixture = Fixture::new(10, cpu(50));
    let (_, reason) = fixture.step(0, 100, 10).expect("it is scaled");
    assert_eq!(reason, "CPU usage is at 200 % of the target, 50 % of its reservation");
}

#[test]
fn scale_up_is_rate_limited() {
    let mut fixture = Fixture::new(2, cpu(50));
    assert_eq!(fixture.step(0, 1000, 99).map(|scaled| scaled.0), Some(6));
    assert_eq!(fixture.step(5, 1000, 99), None, "15 s between two steps");
    assert_eq!(fixture.step(10, 1000, 99).map(|scaled| scaled.0), Some(12));
    assert_eq!(fixture.step(15, 1000, 99).map(|scaled| scaled.0), Some(20));
}

#[test]
fn scale_down_waits_for_stabilization_window() {
    let mut fixture = Fixture::new(10, cpu(50));
    let mut steps = 0u64;
    let mut first = None;
    while first.is_none() && steps < 100 {
        // A short burst at 100 s is remembered.
        let used = if steps == 20 { 40 } else { 10 };
        first = fixture.step(5, used, 99);
        steps += 1;
    }
    assert_eq!(
        first.map(|scaled| scaled.0),
        Some(8),
        "the burst's recommendation is still in the window"
    );
    assert_eq!(steps, SCALE_DOWN_WINDOW.0 / 5000 + 1);
    let mut then = None;
    while then.is_none() {
        then = fixture.step(5, 10, 99);
        steps += 1;
    }
    assert_eq!(steps, 20 + SCALE_DOWN_WINDOW.0 / 5000 + 1);
    assert!(fixture.count() < 8);
}

#[test]
fn missing_metrics_never_cause_scaling() {
    let mut fixture = Fixture::new(10, cpu(50));
    assert_eq!(fixture.step(0, 1000, 0), None, "no metrics");
    // One of ten reports 400%: the others may be idle.
    assert_eq!(fixture.step(5, 200, 1), None);
    // Five of ten at 300 %: 15 if all others idle.
    assert_eq!(fixture.step(15, 150, 5).map(|scaled| scaled.0), Some(15));
    // One of fifteen reports idle: the others may be on target.
    for _ in 0..100 {
        assert_eq!(fixture.step(5, 0, 1), None);
    }
    // Half report idle: the others count as on target.
    let mut scaled = None;
    for _ in 0..100 {
        scaled = scaled.or(fixture.step(5, 0, 8));
    }
    assert_eq!(scaled.map(|scaled| scaled.0), Some(7));
}

#[test]
fn highest_recommendation_wins() {
    let both = Autoscale {
        memory: Some(ScaleTarget::Each(ByteSize::mib(16))),
        ..cpu(50)
    };
    let mut fixture = Fixture::new(5, both);
    let (count, reason) = fixture.step(0, 10, 99).expect("memory is at 200 %");
    assert_eq!(count, 10);
    assert!(
        reason.starts_with("memory is at 200 % of the target, 16 MiB"),
        "{reason}"
    );
}

#[test]
fn bounds_follow_schedule() {
    let from = |schedule: &str, min, max| ScheduledBounds {
        from: schedule.parse().expect("a schedule"),
        time_zone: "UTC".to_string(),
        min,
        max,
    };
    let scheduled = |schedule| Autoscale {
        min: 1,
        max: 2,
        schedule,
        ..Autoscale::default()
    };
    let mut fixture = Fixture::new(
        1,
        scheduled(vec![from("0 8 * * mon-fri", 6, 9), from("0 20 * * *", 2, 3)]),
    );
    let (count, reason) = fixture.step(0, 0, 0).expect("it is day");
    assert_eq!((count, reason.as_str()), (6, "at least 6 since '0 8 * * mon-fri'"));
    let mut fixture = Fixture::new(6, scheduled(vec![from("0 8 * * *", 6, 9), from("30 11 * * *", 2, 3)]));
    assert_eq!(
        fixture.step(0, 0, 0).map(|scaled| scaled.0),
        Some(2),
        "the later entry applies"
    );
    let mut fixture = Fixture::new(6, scheduled(Vec::new()));
    assert_eq!(fixture.step(0, 0, 0).map(|scaled| scaled.0), Some(1));

    let mut measured = cpu(50);
    measured.schedule = vec![from("0 8 * * *", 1, 4)];
    let mut fixture = Fixture::new(10, measured);
    let (count, reason) = fixture.step(0, 50, 99).expect("the count exceeds the maximum");
    assert_eq!((count, reason.as_str()), (4, "at most 4 since '0 8 * * *'"));
}

#[test]
fn reason_names_metric_at_upper_bound() {
    let autoscale = Autoscale { max: 2, ..cpu(50) };
    let mut fixture = Fixture::new(1, autoscale);
    let (count, reason) = fixture.step(0, 250, 1).expect("it scales up");
    let expected = "CPU usage is at 500 % of the target, 50 % of its reservation, at most 2";
    assert_eq!((count, reason.as_str()), (2, expected));
    assert_eq!(fixture.step(15, 250, 2), None, "it stays at the maximum");
}

#[test]
fn usage_never_scales_to_zero() {
    let mut fixture = Fixture::new(2, Autoscale { min: 0, ..cpu(50) });
    for _ in 0..3 {
        fixture.step(301, 0, 2);
    }
    assert_eq!(fixture.count(), 1, "its usage could never rise again");
}

#[test]
fn held_replicas_do_not_count_as_idle() {
    let mut fixture = Fixture::new(4, cpu(50));
    let mut spec = (*fixture.world.state.service(fixture.service).expect("the service").spec).clone();
    spec.update.batches_mut().strategy = RolloutStrategy::BlueGreen { hold: None };
    fixture.world.apply_spec("web", spec);
    fixture.world.rounds(30);
    assert_eq!(fixture.step(0, 100, 4).map(|scaled| scaled.0), Some(8));
}
