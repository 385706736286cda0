//! Computes a service's replica count from usage and schedules, with the semantics of Kubernetes'
//! `horizontal-pod-autoscaler`: the ratio of usage to target across serving replicas, a 10% tolerance, immediate
//! scale-up by at most 100% or four replicas per 15 s, and scale-down only to the highest recommendation of the last 5
//! minutes. A spec with a `behavior` has its own pace instead; see `scaling_behavior`.
//!
//! **Invariant:** missing metrics never cause scaling: a replica without metrics counts as idle when scaling up, and as
//! on target when scaling down.
//! **Invariant:** a new leader's only recommendation is the current count, so it does not scale down within the window.
//! Out of scope: collecting and expiring metrics (`leader`), and the default algorithm of Compose services (`demand_scaler`).

use gantry_model::object::{Replica, Service};
use gantry_model::spec::{Autoscale, CronSpec, Mode, ScaleTarget, ScalingBehavior, ScheduledBounds, Usage};
use gantry_model::{DurationMs, ReplicaId, Timestamp};
use gantry_state::State;

use crate::calendar::latest_run;
use crate::scaling::scaling_behavior::Pace;

/// Tolerated deviation of usage from the target, in thousandths (`horizontal-pod-autoscaler-tolerance`).
pub const SCALE_TOLERANCE_PERMILLE: u64 = 100;
/// The scale-down stabilization window (`horizontal-pod-autoscaler-downscale-stabilization`).
pub const SCALE_DOWN_WINDOW: DurationMs = DurationMs::secs(300);
/// Minimum time between two scale-ups (`behavior.scaleUp.policies.periodSeconds`).
pub const SCALE_UP_PERIOD: DurationMs = DurationMs::secs(15);
/// One scale-up adds at most this many replicas or 100%, whichever is more (`behavior.scaleUp.policies`).
pub const SCALE_UP_MAX: u32 = 4;

/// The leader's two clocks.
#[derive(Debug, Clone, Copy)]
pub struct ScaleClocks {
    /// Wall-clock time, for schedules.
    pub now: Timestamp,
    /// Monotonic time.
    pub monotonic: DurationMs,
}

/// A decision to change the replica count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scaling {
    /// The new replica count.
    pub replicas: u32,
    /// Human-readable reason.
    pub reason: String,
}

/// Recent recommendations for one service, held in the leader's memory.
#[derive(Debug, Clone, Default)]
pub struct ScaleHistory {
    recommendations: Vec<(DurationMs, u32)>,
    raised_at: Option<DurationMs>,
    pace: Pace,
}

/// A recommended replica count with its reason.
pub(crate) struct Recommendation {
    pub(crate) replicas: u32,
    pub(crate) reason: String,
}

impl ScaleHistory {
    /// Returns a new replica count for the service, if it should change. `usage` returns the recent usage of a replica.
    pub fn step(
        &mut self,
        state: &State,
        service: &Service,
        usage: &dyn Fn(ReplicaId) -> Option<Usage>,
        clocks: ScaleClocks,
    ) -> Option<Scaling> {
        let autoscale = service.spec.autoscale.as_ref()?;
        let Mode::Replicated { replicas: current } = service.spec.mode else {
            return None;
        };
        let mut recommendation = by_usage(state, service, autoscale, current, usage);
        let behavior = autoscale.behavior.as_ref().filter(|_| autoscale.uses_metrics());
        if autoscale.uses_metrics() {
            recommendation.replicas = self.pace(behavior, current, recommendation.replicas, clocks.monotonic);
        }
        let scaling = within_bounds(autoscale, current, recommendation, clocks.now)?;
        self.record(behavior.is_some(), current, scaling.replicas, clocks.monotonic);
        Some(scaling)
    }

    /// Records that the count has changed.
    pub fn record(&mut self, has_behavior: bool, from: u32, to: u32, now: DurationMs) {
        if has_behavior {
            self.pace.record(from, to, now);
        }
        if to > from {
            self.raised_at = Some(now);
        }
    }

    /// Records a recommended count, and returns how far towards it the count may go now.
    pub fn pace(&mut self, behavior: Option<&ScalingBehavior>, current: u32, recommended: u32, now: DurationMs) -> u32 {
        if let Some(behavior) = behavior {
            return self.pace.limit(behavior, current, recommended, now);
        }
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
        self.recommendations
            .retain(|(at, _)| now.saturating_sub(*at) < SCALE_DOWN_WINDOW);
        self.recommendations.push((now, recommended));
        if recommended < current {
            let most = self.recommendations.iter().map(|(_, replicas)| *replicas).max();
            return most.unwrap_or(recommended).min(current);
        }
        let raised = self
            .raised_at
            .is_some_and(|at| now.saturating_sub(at) < SCALE_UP_PERIOD);
        let most = if raised {
            current
        } else {
            current.saturating_mul(2).max(current.saturating_add(SCALE_UP_MAX))
        };
        recommended.min(most)
    }
}

/// Limits a recommendation to the current bounds. Returns `None` if the count stays.
pub(crate) fn within_bounds(
    autoscale: &Autoscale,
    current: u32,
    recommendation: Recommendation,
    now: Timestamp,
) -> Option<Scaling> {
    let (min, max, since) = bounds(autoscale, now);
    let replicas = recommendation.replicas.clamp(min, max.max(min));
    if replicas == current {
        return None;
    }
    let reason = if replicas == recommendation.replicas && autoscale.uses_metrics() {
        recommendation.reason
    } else if replicas == min {
        format!("at least {min}{since}")
    } else if autoscale.uses_metrics() && replicas > current {
        format!("{}, at most {max}{since}", recommendation.reason)
    } else {
        format!("at most {max}{since}")
    };
    Some(Scaling { replicas, reason })
}

/// Returns the current bounds and a human-readable note on the schedule that set them.
pub(crate) fn bounds(autoscale: &Autoscale, now: Timestamp) -> (u32, u32, String) {
    let began = autoscale
        .schedule
        .iter()
        .filter_map(|window| Some((latest_start(window, now)?, window)));
    match began.max_by_key(|(at, _)| *at) {
        Some((_, window)) => (window.min, window.max, format!(" since '{}'", window.from)),
        None => (autoscale.min, autoscale.max, String::new()),
    }
}

/// Returns when scheduled bounds last took effect.
fn latest_start(bounds: &ScheduledBounds, now: Timestamp) -> Option<Timestamp> {
    let mut cron = CronSpec::with_defaults(bounds.from.clone());
    cron.time_zone.clone_from(&bounds.time_zone);
    latest_run(&cron, Timestamp::default(), now)
}

/// Returns a target in the unit of the reservation.
pub(crate) fn amount_of<T>(target: ScaleTarget<T>, reservation: u64, amount: fn(T) -> u64) -> u64 {
    match target {
        ScaleTarget::Percent(percent) => reservation.saturating_mul(percent.into()) / 100,
        ScaleTarget::Each(each) => amount(each),
    }
}

/// Returns the highest recommendation of all targets, or 0 without any. A target without metrics recommends the current count.
fn by_usage(
    state: &State,
    service: &Service,
    autoscale: &Autoscale,
    current: u32,
    usage: &dyn Fn(ReplicaId) -> Option<Usage>,
) -> Recommendation {
    let reserved = &service.spec.template.first().resources;
    let cpu = autoscale.cpu.map(|target| {
        let each = amount_of(target, reserved.cpu_reservation.0, |cpu| cpu.0);
        let count = desired(state, service, current, each, &|id| Some(usage(id)?.cpu.0));
        ("CPU usage", target.to_string(), count)
    });
    let memory = autoscale.memory.map(|target| {
        let each = amount_of(target, reserved.memory_reservation.0, |memory| memory.0);
        let count = desired(state, service, current, each, &|id| Some(usage(id)?.memory.0));
        ("memory", target.to_string(), count)
    });
    let mut best = Recommendation {
        replicas: 0,
        reason: String::new(),
    };
    for (what, target, count) in [cpu, memory].into_iter().flatten() {
        let (replicas, percent) = count.unwrap_or((current, 100));
        // With zero replicas there is no usage that could scale the service up again.
        let replicas = replicas.max(1);
        if replicas >= best.replicas {
            best = Recommendation {
                replicas,
                reason: format!("{what} is at {percent} % of the target, {target}"),
            };
        }
    }
    best
}

/// Returns the replica count for one target and the usage as a percentage of it, or `None` without metrics.
fn desired(
    state: &State,
    service: &Service,
    current: u32,
    target: u64,
    used: &dyn Fn(ReplicaId) -> Option<u64>,
) -> Option<(u32, u64)> {
    // Held replicas take no load.
    let own = state
        .replicas_of(service.id)
        .filter(|replica| replica.is_active() && !replica.held);
    let (serving, waiting): (Vec<&Replica>, Vec<&Replica>) = own.partition(|replica| replica.is_endpoint());
    let samples: Vec<u64> = serving.iter().filter_map(|replica| used(replica.id)).collect();
    let behavior = service.spec.autoscale.as_ref()?.behavior.as_ref();
    let others = (serving.len() - samples.len(), waiting.len());
    count_for_average(behavior, current, target, &samples, others)
}

/// Returns whether a value is so close to its target that the count stays.
#[must_use]
pub fn is_within_tolerance(behavior: Option<&ScalingBehavior>, value: u64, target: u64) -> bool {
    let rules = behavior.map(|behavior| if value > target { &behavior.up } else { &behavior.down });
    let tolerance = rules.and_then(|rules| rules.tolerance_permille);
    (value.saturating_mul(1000) / target.max(1)).abs_diff(1000) <= tolerance.unwrap_or(SCALE_TOLERANCE_PERMILLE)
}

/// Returns the count at which the average of the samples meets a target, and that average as a percentage of it; `None` without
/// samples. `unknown` serving replicas have no sample, and `waiting` ones do not serve yet.
#[must_use]
pub fn count_for_average(
    behavior: Option<&ScalingBehavior>,
    current: u32,
    target: u64,
    samples: &[u64],
    (unknown, waiting): (usize, usize),
) -> Option<(u32, u64)> {
    if samples.is_empty() || target == 0 {
        return None;
    }
    let sum = samples.iter().copied().fold(0, u64::saturating_add);
    let known = samples.len() as u64;
    let ratio = permille_of_target(sum, known, target);
    let unknown = unknown as u64;
    let more = ratio > 1000;
    // Replicas without metrics count as idle when scaling up, and as on target when scaling down.
    let (sum, count) = if more {
        (sum, known + unknown + waiting as u64)
    } else {
        (sum.saturating_add(unknown.saturating_mul(target)), known + unknown)
    };
    let filled = permille_of_target(sum, count, target);
    let percent = ratio / 10;
    if is_within_tolerance(behavior, sum, count.saturating_mul(target)) || (filled > 1000) != more {
        return Some((current, percent));
    }
    let recommended = u32::try_from(sum.div_ceil(target)).unwrap_or(u32::MAX);
    let recommended = if more {
        recommended.max(current)
    } else {
        recommended.min(current)
    };
    Some((recommended, percent))
}

/// Returns the average of `count` samples in thousandths of the target.
fn permille_of_target(sum: u64, count: u64, target: u64) -> u64 {
    sum.saturating_mul(1000) / count.saturating_mul(target).max(1)
}
