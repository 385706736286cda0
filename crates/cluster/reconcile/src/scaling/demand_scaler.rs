//! Computes a service's replica count from the load that arrives, rather than from what its replicas get done.
//!
//! Suppose that one replica answers 4 requests a second, and 14 begin to arrive. With `requests_per_second: 3`, two seconds hold far more
//! arrivals than chance explains, and the rate of the last second gives 5 replicas. With a target for CPU or concurrency, the replica
//! is saturated and shows only 4 of the 14, so its usage is multiplied by 14/4. The five then work off a backlog: they complete more
//! than arrives, and their usage is ignored until that is over. When the load falls, the count follows after `scale_down_after`.
//!
//! A backlog counts only as far as new replicas can still help with it, so the scaler measures how long they take to start.
//!
//! Knative's autoscaler has a 6 s window for surges of 200 %, and a 60 s window otherwise. Here the threshold depends on the number of
//! requests instead, so that a large surge needs no longer to be recognized than the statistics demand.
//!
//! **Invariant:** missing metrics never cause scaling, and a new leader removes no replica before `scale_down_after` has passed.
//! Out of scope: the last replica, which only sleep removes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gantry_model::demand::{DemandSample, Flow, UsageSample};
use gantry_model::object::{NodeStatus, Service};
use gantry_model::spec::{Autoscale, Mode, ServiceSpec};
use gantry_model::{ByteSize, DurationMs, MilliCpu, NodeId, ReplicaId, ServiceId};
use gantry_state::State;

use crate::scaling::autoscale::{Recommendation, ScaleClocks, Scaling, amount_of, within_bounds};
use crate::scaling::load_series::{SILENCE_MAX, Series, WINDOW_MAX};

/// How long the demand must stay lower before replicas are removed, unless the service sets that.
pub const SCALE_DOWN_AFTER: DurationMs = DurationMs::secs(120);

/// How long after its last report the clients of a node that [is silent](is_silent) are assumed to remain.
pub const SILENT_NODE_WAIT: DurationMs = DurationMs::secs(3600);

/// The window whose rate gives the size of a surge.
const INSTANT: DurationMs = DurationMs::secs(1);
/// The window in which a surge is recognized.
const SHORT: DurationMs = DurationMs::secs(2);
/// The window in which a gradual rise is recognized.
const MEDIUM: DurationMs = DurationMs::secs(10);

/// How long the number of serving replicas must have been the same until the [`SHORT`] window describes them.
const SETTLE: DurationMs = DurationMs::secs(3);
/// How long after a scale-out its replicas are awaited. Some may never start.
const START_MAX: DurationMs = DurationMs::secs(60);

/// The load, as a percentage of the target, up to which no replica is added. The same margin remains after a scale-in.
const TOLERANCE_PERCENT: u64 = 110;
/// The share of the [`MEDIUM`] window's load, in percent, that a scale-in leaves room for. The rest may be chance.
const BURST_PERCENT: u64 = 80;
/// The most that a CPU target may be of the CPU limit, in percent. Usage cannot exceed the limit, so a higher target would never be missed.
const CPU_TARGET_PERCENT_MAX: u64 = 80;
/// The seconds for which replicas must be saturated, since less may be a garbage collection, and their assumed demand in percent of their usage.
const SATURATED: (u32, u64) = (3, 150);
/// The same if they complete as many requests as arrive. That is chance, unless their clients wait for each response.
const SATURATED_WITH_REQUESTS: (u32, u64) = (5, 120);
/// The CPU usage, in percent of the target, that adds replicas if it lasts for a window.
const CPU_THRESHOLDS: [(DurationMs, u64); 3] = [(SETTLE, 150), (MEDIUM, 130), (WINDOW_MAX, TOLERANCE_PERCENT)];
/// The most that unanswered requests multiply the usage by in one step, in percent.
const OVERLOAD_PERCENT_MAX: u64 = 1000;

/// The load history of one service and its recent recommendations, held in the leader's memory.
#[derive(Debug, Clone, Default)]
pub struct DemandScaler {
    /// By node and frontend.
    traffic: BTreeMap<(NodeId, ServiceId), Series<4>>,
    usage: BTreeMap<ReplicaId, ReplicaLoad>,
    /// When each node last reported traffic, unless it has reported the end of that.
    busy_nodes: BTreeMap<(NodeId, ServiceId), DurationMs>,
    /// The counts that were needed within the delay of a scale-in. Each is lower than the one before.
    recommendations: VecDeque<(DurationMs, u32)>,
    serving: BTreeSet<ReplicaId>,
    serving_since: DurationMs,
    raised_at: Option<DurationMs>,
    /// The count before that scale-out.
    raised_from: u32,
    /// When the replicas were added of which none serves yet.
    awaited_since: Option<DurationMs>,
    /// How long the first replica of the last scale-out took to serve.
    start_time: DurationMs,
    /// The readings of the metric within the [`MEDIUM`] window, in thousandths. Empty after a failure.
    readings: VecDeque<(DurationMs, u64)>,
}

#[derive(Debug, Clone, Default)]
struct ReplicaLoad {
    /// In millicores.
    cpu: Series<1>,
    memory: ByteSize,
    /// The number of consecutive samples in which it lacked CPU time.
    saturated: u32,
}

/// The mean traffic of a service within a window, in thousandths.
#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    /// Per second.
    arrived: u64,
    /// Per second.
    completed: u64,
    /// In progress at replicas.
    busy: u64,
    waiting: u64,
}

/// What the requests say about the backlog of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backlog {
    /// The arrivals, as a percentage of the completions.
    Growing(u64),
    Shrinking,
    /// Or unknown.
    Steady,
}

/// The load of a whole service by one target, in the unit of `each`.
struct Estimate {
    metric: &'static str,
    target: String,
    /// The target per replica.
    each: u64,
    /// The load, if it is known to need more replicas.
    rise: Option<u64>,
    /// The load that a scale-in must leave room for.
    steady: u64,
}

/// What one evaluation is based on.
struct Moment {
    now: DurationMs,
    current: u64,
    /// The window of [`Estimate::steady`].
    long: DurationMs,
    backlog: Backlog,
    /// Whether the last scale-out has taken effect, so that a high usage is no longer what caused it.
    is_settled: bool,
}

impl DemandScaler {
    /// Records a node's sample for a frontend that leads to the service.
    pub fn record_demand(
        &mut self,
        spec: &ServiceSpec,
        source: (NodeId, ServiceId),
        sample: &DemandSample,
        now: DurationMs,
    ) {
        let requests = sample.requests;
        // The pooled connections of other services say little about a service that is scaled by its requests.
        let connections = if spec.ingress.is_empty() {
            sample.connections
        } else {
            Flow::default()
        };
        let busy = per_second(requests.busy_ms, sample.period) / 1000 + u64::from(connections.active) * 1000;
        let values = [
            per_second(requests.arrived, sample.period),
            per_second(requests.completed, sample.period),
            busy,
            (u64::from(requests.waiting) + u64::from(connections.waiting)) * 1000,
        ];
        if values == [0; 4] {
            self.busy_nodes.remove(&source);
        } else {
            self.busy_nodes.insert(source, now);
        }
        self.traffic.entry(source).or_default().push(now, sample.period, values);
    }

    /// Records the usage of a replica.
    pub fn record_usage(&mut self, replica: ReplicaId, sample: &UsageSample, now: DurationMs) {
        let load = self.usage.entry(replica).or_default();
        load.cpu.push(now, sample.period, [sample.usage.cpu.0]);
        load.memory = sample.usage.memory;
        load.saturated = if sample.is_saturated {
            load.saturated.saturating_add(1)
        } else {
            0
        };
    }

    /// Records a reading of the service's metric, in thousandths, or that it has failed.
    pub fn record_metric(&mut self, value: Option<u64>, now: DurationMs) {
        self.readings
            .retain(|(at, _)| value.is_some() && now.saturating_sub(*at) <= MEDIUM);
        self.readings.extend(value.map(|value| (now, value)));
    }

    /// Returns a new replica count for the service, if it should change.
    pub fn step(&mut self, state: &State, service: &Service, clocks: ScaleClocks) -> Option<Scaling> {
        let autoscale = service.spec.autoscale.as_deref()?;
        let Mode::Replicated { replicas: current } = service.spec.mode else {
            return None;
        };
        let now = clocks.monotonic;
        self.follow(state, service, now);
        let delay = autoscale.scale_down_after.unwrap_or(SCALE_DOWN_AFTER);
        let is_awaited = self.serving.len() < current as usize && self.has_raised_within(now, START_MAX);
        let moment = Moment {
            now,
            current: current.into(),
            long: delay.clamp(SHORT, WINDOW_MAX),
            backlog: self.backlog(now),
            is_settled: !self.serving.is_empty() && !is_awaited && self.has_same_replicas(now),
        };
        let estimates = self.estimates(&service.spec, autoscale, &moment);
        let recommendation = match self.scale_out(&estimates, &moment) {
            Some(more) => more,
            None => self.scale_in(&estimates, &moment, delay)?,
        };
        let scaling = within_bounds(autoscale, current, recommendation, clocks.now)?;
        if scaling.replicas > current {
            self.raised_at = Some(now);
            self.raised_from = current;
            self.awaited_since.get_or_insert(now);
            self.remember(now, scaling.replicas);
        }
        Some(scaling)
    }

    /// Notes which replicas serve, and forgets the sources that no window includes.
    fn follow(&mut self, state: &State, service: &Service, now: DurationMs) {
        let endpoints = state.replicas_of(service.id).filter(|replica| replica.is_endpoint());
        let serving: BTreeSet<ReplicaId> = endpoints.map(|replica| replica.id).collect();
        if serving.len() != self.serving.len() && !self.recommendations.is_empty() {
            self.serving_since = now;
        }
        let has_grown = serving.len() > self.serving.len();
        if let Some(since) = self
            .awaited_since
            .take_if(|since| has_grown || now.saturating_sub(*since) > START_MAX)
        {
            self.start_time = now.saturating_sub(since).min(START_MAX);
        }
        self.serving = serving;
        self.traffic.retain(|_, series| series.age(now) <= WINDOW_MAX);
        self.usage.retain(|_, load| load.cpu.age(now) <= WINDOW_MAX);
        self.busy_nodes
            .retain(|_, at| now.saturating_sub(*at) <= SILENT_NODE_WAIT);
        let lacks_reports = self.busy_nodes.keys().any(|(node, _)| is_silent(state, *node));
        if self.recommendations.is_empty() || lacks_reports {
            self.remember(now, service.spec.mode.slots().unwrap_or(0));
        }
    }

    fn has_raised_within(&self, now: DurationMs, period: DurationMs) -> bool {
        self.raised_at.is_some_and(|at| now.saturating_sub(at) < period)
    }

    fn has_same_replicas(&self, now: DurationMs) -> bool {
        now.saturating_sub(self.serving_since) >= SETTLE
    }

    fn remember(&mut self, now: DurationMs, replicas: u32) {
        while self
            .recommendations
            .back()
            .is_some_and(|(_, earlier)| *earlier <= replicas)
        {
            self.recommendations.pop_back();
        }
        self.recommendations.push_back((now, replicas));
    }

    /// Returns the highest count that a target needs, if that is more than there are.
    fn scale_out(&self, estimates: &[Estimate], moment: &Moment) -> Option<Recommendation> {
        let rising = estimates
            .iter()
            .filter_map(|estimate| Some(estimate.recommend(estimate.rise?, 100, moment)));
        let most = rising.max_by_key(|recommendation| recommendation.replicas);
        let is_awaited = moment.current == 0 && self.traffic(moment.now, INSTANT).waiting > 0;
        let first = is_awaited.then(|| Recommendation {
            replicas: 1,
            reason: "a request or connection is waiting".to_string(),
        });
        most.filter(|most| u64::from(most.replicas) > moment.current).or(first)
    }

    /// Returns the highest count that was needed within `delay`, and at most the current one.
    fn scale_in(&mut self, estimates: &[Estimate], moment: &Moment, delay: DurationMs) -> Option<Recommendation> {
        let needed = estimates
            .iter()
            .map(|estimate| estimate.recommend(estimate.steady, TOLERANCE_PERCENT, moment));
        let mut most = needed.max_by_key(|recommendation| recommendation.replicas)?;
        let current = u32::try_from(moment.current).unwrap_or(u32::MAX);
        self.remember(moment.now, most.replicas.max(1).min(current));
        while self.recommendations.len() > 1 && moment.now.saturating_sub(self.recommendations[0].0) >= delay {
            self.recommendations.pop_front();
        }
        // A burst is not over until its queue is empty.
        let has_queue = self.traffic(moment.now, INSTANT).waiting > 0;
        let highest = if has_queue {
            current
        } else {
            self.recommendations.front()?.1.min(current)
        };
        if highest < current && highest > most.replicas.max(1) {
            most.reason = format!("{}, but {highest} were needed within {delay}", most.reason);
        }
        most.replicas = highest;
        Some(most)
    }

    fn estimates(&self, spec: &ServiceSpec, autoscale: &Autoscale, moment: &Moment) -> Vec<Estimate> {
        let resources = &spec.template.first().resources;
        let mut estimates = Vec::new();
        if let Some(target) = autoscale.cpu {
            let wanted = amount_of(target, resources.cpu_reservation.0, |cpu| cpu.0);
            let most = percent_of(resources.cpu_limit.unwrap_or_default().0, CPU_TARGET_PERCENT_MAX);
            estimates.push(match most > 0 && most < wanted && autoscale.cpu_containers.is_empty() {
                true => self.by_cpu(most, format!("{}, just below its limit", MilliCpu(most)), moment),
                false => self.by_cpu(wanted, target.to_string(), moment),
            });
        }
        if let Some(target) = autoscale.memory {
            let each = amount_of(target, resources.memory_reservation.0, |memory| memory.0);
            estimates.push(self.by_memory(each, target.to_string(), moment));
        }
        estimates.extend(autoscale.concurrency.map(|each| self.by_concurrency(each, moment)));
        estimates.extend(autoscale.requests_per_second.map(|each| self.by_rate(each, moment)));
        estimates.extend(
            autoscale
                .metric
                .as_ref()
                .map(|target| self.by_metric(target.per_replica, moment)),
        );
        estimates
    }

    fn by_rate(&self, target: u32, moment: &Moment) -> Estimate {
        let each = u64::from(target) * 1000;
        let capacity = each.saturating_mul(moment.current);
        let rate = |window| self.traffic(moment.now, window).arrived;
        // A surge may have begun within the window that gave its size. After a gradual rise, this window would only add its noise.
        let is_surging = self.has_raised_within(moment.now, SETTLE)
            && exceeds(rate(SHORT), capacity)
            && is_significant(rate(SHORT), each.saturating_mul(self.raised_from.into()), SHORT, 4);
        let rise = if is_significant(rate(SHORT), capacity, SHORT, 4) {
            Some(rate(INSTANT))
        } else if is_surging {
            Some(rate(SHORT))
        } else if is_significant(rate(MEDIUM), capacity, MEDIUM, 2) {
            Some(rate(MEDIUM))
        } else {
            Some(rate(WINDOW_MAX)).filter(|rate| exceeds(*rate, capacity))
        };
        Estimate {
            metric: "request rate",
            target: format!("{target} per second"),
            each,
            rise,
            steady: moment.steady(rate),
        }
    }

    fn by_metric(&self, target: u32, moment: &Moment) -> Estimate {
        let each = u64::from(target) * 1000;
        let capacity = each.saturating_mul(moment.current);
        let is_fresh = |(at, _): &&(DurationMs, u64)| moment.now.saturating_sub(*at) <= SILENCE_MAX;
        let latest = self.readings.back().filter(is_fresh).map(|(_, value)| *value);
        let after_start = latest.map(|value| value.saturating_sub(self.decline_during_start()));
        Estimate {
            metric: "its metric",
            target: format!("{target} per replica"),
            each,
            rise: after_start.filter(|load| exceeds(*load, capacity)),
            steady: latest.unwrap_or(capacity),
        }
    }

    /// Returns by how much the metric will have fallen when a new replica serves, if it goes on falling as it has.
    fn decline_during_start(&self) -> u64 {
        let (Some((since, before)), Some((until, after))) = (self.readings.front(), self.readings.back()) else {
            return 0;
        };
        let period = until.saturating_sub(*since).max(INSTANT);
        before.saturating_sub(*after).saturating_mul(self.start_time.0) / period.0
    }

    /// Returns the concurrency that the arrivals need, plus what works off the queue within the time of a start. Replicas for more than
    /// that would find it empty.
    fn lasting_concurrency(&self, now: DurationMs, window: DurationMs) -> u64 {
        let traffic = self.traffic(now, window);
        let level = traffic.busy.saturating_add(traffic.waiting);
        let recent = self.traffic(now, MEDIUM);
        // Without completions, the requests are streams. A queue that stays is one of clients that wait for each response.
        let is_queue_lasting = now.saturating_sub(self.serving_since) >= MEDIUM + self.start_time;
        if traffic.waiting == 0 || recent.completed == 0 || is_queue_lasting {
            return level;
        }
        // Little's law.
        let service_ms = recent.busy.saturating_mul(1000) / recent.completed;
        let drain_ms = self.start_time.0.max(service_ms).max(1);
        let for_arrivals = traffic.arrived.saturating_mul(service_ms) / 1000;
        let for_queue = traffic.waiting.saturating_mul(service_ms) / drain_ms;
        level.min(for_arrivals.saturating_add(for_queue))
    }

    fn by_concurrency(&self, target: u32, moment: &Moment) -> Estimate {
        let each = u64::from(target) * 1000;
        let capacity = each.saturating_mul(moment.current);
        let level = |window| self.lasting_concurrency(moment.now, window);
        let rise = match moment.backlog {
            // The level grows for as long as the overload lasts, so it is only an upper bound.
            Backlog::Growing(percent) if self.has_same_replicas(moment.now) => {
                let enough = percent_of(each.saturating_mul(self.serving.len() as u64), percent);
                Some(level(INSTANT).min(percent_of(enough, TOLERANCE_PERCENT)))
            }
            Backlog::Steady if moment.is_settled => {
                let recent = level(SHORT).min(level(INSTANT));
                let is_sudden = is_significant(recent, capacity, INSTANT, 3);
                Some(if is_sudden { recent } else { recent.min(level(MEDIUM)) })
            }
            Backlog::Growing(_) | Backlog::Shrinking | Backlog::Steady => None,
        };
        Estimate {
            metric: "concurrency",
            target: format!("{target} per replica"),
            each,
            rise: rise.filter(|load| exceeds(*load, capacity)),
            steady: moment.steady(level),
        }
    }

    fn by_cpu(&self, each: u64, target: String, moment: &Moment) -> Estimate {
        let now = moment.now;
        let capacity = each.saturating_mul(moment.current);
        let has_requests = self.traffic(now, SHORT).completed > 0;
        let (samples, percent) = if has_requests {
            SATURATED_WITH_REQUESTS
        } else {
            SATURATED
        };
        let (metric, rise) = match moment.backlog {
            Backlog::Growing(percent) if self.is_saturated_for(1, now) => {
                ("CPU demand", Some(percent_of(self.cpu(now, INSTANT), percent)))
            }
            Backlog::Shrinking => ("CPU usage", None),
            Backlog::Growing(_) | Backlog::Steady if self.is_saturated_for(samples, now) => {
                ("CPU demand", Some(percent_of(self.cpu(now, INSTANT), percent)))
            }
            Backlog::Growing(_) | Backlog::Steady => {
                let load = self.sustained_cpu(capacity, now);
                ("CPU usage", load.filter(|_| self.has_same_replicas(now)))
            }
        };
        Estimate {
            metric,
            target,
            each,
            rise: rise.filter(|load| exceeds(*load, capacity)),
            steady: moment
                .steady(|window| self.cpu(now, window))
                .saturating_add(self.unmeasured(each, moment)),
        }
    }

    /// Returns the CPU usage in millicores that has lasted for the window of one of the [`CPU_THRESHOLDS`], and exceeds its share
    /// of `capacity`.
    fn sustained_cpu(&self, capacity: u64, now: DurationMs) -> Option<u64> {
        CPU_THRESHOLDS.into_iter().find_map(|(window, percent)| {
            let load = self
                .cpu(now, window)
                .min(self.cpu(now, SETTLE))
                .min(self.cpu(now, INSTANT));
            (load > percent_of(capacity, percent)).then_some(load)
        })
    }

    /// Whether three quarters of an unchanged set of replicas have been saturated for this many samples.
    fn is_saturated_for(&self, samples: u32, now: DurationMs) -> bool {
        let saturated = self.measured(now).filter(|load| load.saturated >= samples).count();
        saturated > 0 && saturated * 4 >= self.serving.len() * 3 && self.has_same_replicas(now)
    }

    fn by_memory(&self, each: u64, target: String, moment: &Moment) -> Estimate {
        let used = self
            .measured(moment.now)
            .map(|load| load.memory.0)
            .fold(0, u64::saturating_add);
        // Memory moves to new replicas slowly, if at all.
        let may_rise = moment.is_settled && !self.has_raised_within(moment.now, WINDOW_MAX);
        Estimate {
            metric: "memory",
            target,
            each,
            rise: Some(used).filter(|used| may_rise && exceeds(*used, each.saturating_mul(moment.current))),
            steady: used.saturating_add(self.unmeasured(each, moment)),
        }
    }

    /// Iterates over the serving replicas that have reported recently.
    fn measured(&self, now: DurationMs) -> impl Iterator<Item = &ReplicaLoad> {
        let loads = self.serving.iter().filter_map(|replica| self.usage.get(replica));
        loads.filter(move |load| load.cpu.age(now) <= SILENCE_MAX)
    }

    /// Returns the load of the serving replicas without metrics, which count as on target. So do all, while none serves.
    fn unmeasured(&self, each: u64, moment: &Moment) -> u64 {
        let unknown = match self.serving.len() {
            0 => moment.current,
            serving => (serving - self.measured(moment.now).count()) as u64,
        };
        each.saturating_mul(unknown)
    }

    /// Returns the mean CPU usage of the service in millicores, including that of replicas that have stopped since.
    fn cpu(&self, now: DurationMs, window: DurationMs) -> u64 {
        let mut total: u64 = 0;
        for (replica, load) in &self.usage {
            let [mean] = match self.serving.contains(replica) {
                true => load.cpu.mean(now, window),
                false => load.cpu.mean_after_end(now, window),
            };
            total = total.saturating_add(mean);
        }
        total
    }

    fn traffic(&self, now: DurationMs, window: DurationMs) -> Traffic {
        let mut total = Traffic::default();
        for series in self.traffic.values() {
            let [arrived, completed, busy, waiting] = series.mean(now, window);
            total.arrived = total.arrived.saturating_add(arrived);
            total.completed = total.completed.saturating_add(completed);
            total.busy = total.busy.saturating_add(busy);
            total.waiting = total.waiting.saturating_add(waiting);
        }
        total
    }

    fn backlog(&self, now: DurationMs) -> Backlog {
        let Traffic { arrived, completed, .. } = self.traffic(now, SHORT);
        // Without completions, the requests are streams, or slower than the window.
        if completed > 0 && exceeds(arrived, completed) && arrived - completed > 2 * deviation(arrived, SHORT) {
            let latest = self.traffic(now, INSTANT);
            let percent = latest.arrived.saturating_mul(100) / latest.completed.max(completed);
            Backlog::Growing(percent.clamp(100, OVERLOAD_PERCENT_MAX))
        } else if exceeds(completed, arrived) {
            Backlog::Shrinking
        } else {
            Backlog::Steady
        }
    }
}

/// Converts a count during `period` to thousandths per second.
fn per_second(count: u64, period: DurationMs) -> u64 {
    count.saturating_mul(1_000_000) / period.0.max(1)
}

impl Moment {
    /// Returns the load that a scale-in must leave room for, given its mean by window. The long window alone would dilute a burst, so
    /// that bursts within the delay of each other would lose their replicas in between.
    fn steady(&self, mean: impl Fn(DurationMs) -> u64) -> u64 {
        mean(self.long).max(percent_of(mean(MEDIUM.min(self.long)), BURST_PERCENT))
    }
}

impl Estimate {
    /// Returns the count for `percent` of a load.
    fn recommend(&self, load: u64, percent: u64, moment: &Moment) -> Recommendation {
        let each = self.each.max(1);
        let share = load.saturating_mul(100) / each.saturating_mul(moment.current.max(1));
        Recommendation {
            replicas: u32::try_from(percent_of(load, percent).div_ceil(each)).unwrap_or(u32::MAX),
            reason: format!("{} is at {share} % of the target, {}", self.metric, self.target),
        }
    }
}

const fn percent_of(amount: u64, percent: u64) -> u64 {
    amount.saturating_mul(percent) / 100
}

/// Returns whether a load is beyond the tolerance of a capacity.
const fn exceeds(load: u64, capacity: u64) -> bool {
    load > percent_of(capacity, TOLERANCE_PERCENT)
}

/// Returns whether a rate [`exceeds`] the expected one by more than this many [`deviation`]s.
fn is_significant(rate: u64, expected: u64, window: DurationMs, deviations: u64) -> bool {
    exceeds(rate, expected) && rate - expected > deviation(expected, window) * deviations
}

/// Returns the standard deviation of a rate of independent arrivals, whose number within a window varies by its square root. Both are in
/// thousandths per second.
fn deviation(rate: u64, window: DurationMs) -> u64 {
    (rate.saturating_mul(1_000_000) / window.0).isqrt()
}

/// Returns whether a node is down, but may still pass clients on: only its agent need have stopped.
#[must_use]
pub fn is_silent(state: &State, node: NodeId) -> bool {
    state
        .node(node)
        .is_some_and(|node| node.status == NodeStatus::Down && !node.was_shut_down())
}
