//! A service with clients on a virtual clock. Three ingress nodes report to the real judge, and learn its decisions with a delay.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use gantry_model::DurationMs;
use gantry_model::id_map::mix;
use gantry_model::spec::TrialConfig;
use gantry_model::trial::{
    Evidence, OVERDUE_AFTER, Outcomes, RECENT_PERIOD, SHARE_ALL, TrafficCount, Trial, TrialStep, TrialVerdict,
};
use gantry_verdict::{Judge, RecentTraffic, Situation};

const NODES: usize = 3;
const TICK_MS: u64 = 50;
const REPORT_INTERVAL_MS: u64 = 250;
/// From a decision to its effect on requests.
const ROUTING_DELAY_MS: u64 = 250;
/// How long a new replica takes to start. The further ones of a trial are created when the first gets requests.
const START_MS: u64 = 1_000;
const DEADLINE: DurationMs = DurationMs::secs(600);
/// The median of the log-normal latencies.
const LATENCY_MS: f64 = 20.0;

/// SplitMix64.
pub struct Rng(u64);

impl Rng {
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number above 0 and below 1.
    pub fn uniform(&mut self) -> f64 {
        self.0 = mix(self.0);
        ((self.0 >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        self.uniform() < probability
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.uniform() * bound as f64) as usize
    }

    /// The Box-Muller transform.
    fn normal(&mut self) -> f64 {
        (-2.0 * self.uniform().ln()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos()
    }
}

/// A request as a replica sees it.
pub struct Request {
    pub is_new: bool,
    /// The replica's slot, from 0. A new replica runs on the node of the old one in its slot.
    pub slot: usize,
    /// Seconds since the first new replica became ready; negative before that.
    pub time: f64,
    /// The same for all requests of a run.
    seed: u64,
}

impl Request {
    pub const fn node(&self) -> usize {
        self.slot % NODES
    }

    /// Returns a generator whose numbers depend only on the run and on `key`.
    pub const fn rng_for(&self, key: u64) -> Rng {
        Rng(self.seed ^ mix(key))
    }
}

/// What a replica does with a request.
pub enum Reply {
    /// It succeeds, in this multiple of the usual time.
    Success(f64),
    Failure,
    Hang,
}

#[derive(Clone, Copy)]
pub struct Scenario {
    pub replicas: usize,
    pub requests_per_second: f64,
    pub reply: fn(&Request, &mut Rng) -> Reply,
}

pub struct Run {
    pub verdict: TrialVerdict,
    pub summary: String,
    /// From the readiness of the first new replica until the verdict takes effect.
    pub seconds: f64,
    /// The requests that the new revision has failed or never answered.
    pub failed: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    Started,
    Succeeded { latency_us: Option<u64> },
    Failed,
    Overdue,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    at_ms: u64,
    ingress: usize,
    is_new: bool,
    attempt: u32,
    share_ppm: u32,
    happening: Happening,
}

struct World {
    scenario: Scenario,
    seed: u64,
    rng: Rng,
    judge: Judge,
    /// The step that the nodes apply, and those on their way to them.
    step: TrialStep,
    sent: VecDeque<(u64, TrialStep)>,
    first_share_at_ms: Option<u64>,
    next_request_ms: f64,
    events: BinaryHeap<Reverse<Event>>,
    unreported: [Vec<Evidence>; NODES],
    failed: u32,
}

impl Scenario {
    pub fn run(self, seed: u64) -> Run {
        self.run_with(seed, TrialConfig::default())
    }

    pub fn run_with(self, seed: u64, config: TrialConfig) -> Run {
        let mut world = World {
            scenario: self,
            seed: mix(!seed),
            rng: Rng(seed),
            judge: Judge::new(&Trial::default(), &config),
            step: TrialStep::default(),
            sent: VecDeque::new(),
            first_share_at_ms: None,
            next_request_ms: 0.0,
            events: BinaryHeap::new(),
            unreported: Default::default(),
            failed: 0,
        };
        let mut now_ms = 0;
        loop {
            now_ms += TICK_MS;
            world.send_requests(now_ms);
            world.report(now_ms);
            if let Some(run) = world.decide(now_ms) {
                return run;
            }
        }
    }
}

impl World {
    fn ready_replicas(&self, now_ms: u64) -> usize {
        match self.first_share_at_ms {
            Some(at_ms) if now_ms >= at_ms + START_MS => self.scenario.replicas.div_ceil(3),
            Some(_) | None => usize::from(now_ms >= START_MS),
        }
    }

    fn send_requests(&mut self, until_ms: u64) {
        while self.next_request_ms < until_ms as f64 {
            let at_ms = self.next_request_ms as u64;
            while let Some((_, step)) = self.sent.pop_front_if(|(due_ms, _)| *due_ms <= at_ms) {
                self.step = step;
            }
            self.send_request(at_ms);
            self.next_request_ms -= self.rng.uniform().ln() * 1000.0 / self.scenario.requests_per_second;
        }
    }

    fn send_request(&mut self, at_ms: u64) {
        let ready = self.ready_replicas(at_ms);
        let is_new = self.rng.chance(f64::from(self.step.share_ppm) / f64::from(SHARE_ALL));
        let request = Request {
            is_new,
            slot: self.rng.below(if is_new { ready } else { self.scenario.replicas }),
            time: (at_ms as f64 - START_MS as f64) / 1000.0,
            seed: self.seed,
        };
        let reply = (self.scenario.reply)(&request, &mut self.rng);
        let usual_ms = LATENCY_MS * self.rng.normal().exp();
        let ingress = self.rng.below(NODES);
        let mut after = |delay_ms: u64, happening| {
            self.events.push(Reverse(Event {
                at_ms: at_ms + delay_ms,
                ingress,
                is_new,
                attempt: self.step.attempt,
                share_ppm: self.step.share_ppm,
                happening,
            }));
        };
        after(0, Happening::Started);
        match reply {
            Reply::Success(slowdown) => {
                let latency_ms = usual_ms * slowdown;
                let is_timed = request.node() < ready.max(1);
                let latency_us = is_timed.then_some((latency_ms * 1000.0) as u64);
                after(latency_ms as u64, Happening::Succeeded { latency_us });
                if latency_ms as u64 >= OVERDUE_AFTER.0 {
                    after(OVERDUE_AFTER.0, Happening::Overdue);
                }
            }
            Reply::Failure => after(usual_ms as u64, Happening::Failed),
            Reply::Hang => after(OVERDUE_AFTER.0, Happening::Overdue),
        }
        self.failed += u32::from(is_new && !matches!(reply, Reply::Success(_)));
    }

    fn report(&mut self, now_ms: u64) {
        while self.events.peek().is_some_and(|next| next.0.at_ms <= now_ms) {
            let Reverse(event) = self.events.pop().expect("there is a next event");
            let outcomes = self.outcomes_of(&event);
            match event.happening {
                Happening::Started => outcomes.started += 1,
                Happening::Succeeded { latency_us } => {
                    outcomes.succeeded += 1;
                    latency_us.inspect(|latency_us| outcomes.add_latency(*latency_us));
                }
                Happening::Failed => outcomes.failed += 1,
                Happening::Overdue => outcomes.overdue += 1,
            }
        }
        for (ingress, unreported) in (0..).zip(&mut self.unreported) {
            if now_ms % REPORT_INTERVAL_MS == ingress * 2 * TICK_MS {
                for evidence in unreported.drain(..) {
                    self.judge.record(&evidence, DurationMs(now_ms));
                }
            }
        }
    }

    fn outcomes_of(&mut self, event: &Event) -> &mut Outcomes {
        let step = TrialStep {
            attempt: event.attempt,
            share_ppm: event.share_ppm,
            ..TrialStep::default()
        };
        let unreported = &mut self.unreported[event.ingress];
        let evidence = match unreported.iter().position(|evidence| evidence.step == step) {
            Some(index) => &mut unreported[index],
            None => unreported.push_mut(Evidence {
                step,
                ..Evidence::default()
            }),
        };
        if event.is_new {
            &mut evidence.new
        } else {
            &mut evidence.old
        }
    }

    fn decide(&mut self, now_ms: u64) -> Option<Run> {
        let recent = self.scenario.requests_per_second * RECENT_PERIOD.to_std().as_secs_f64();
        let situation = Situation {
            capacity: self.ready_replicas(now_ms) as f64 / self.scenario.replicas as f64,
            recent: Some(RecentTraffic {
                requests: TrafficCount {
                    total: recent as u32,
                    failed: 0,
                },
                ..RecentTraffic::default()
            }),
            has_ingress: true,
            deadline: DEADLINE,
            ..Situation::default()
        };
        let trial = self.judge.decide(&situation, DurationMs(now_ms));
        let effective_ms = now_ms + ROUTING_DELAY_MS;
        if let Some(verdict) = trial.verdict {
            let summary = trial.summary.clone();
            self.send_requests(effective_ms);
            return Some(Run {
                verdict,
                summary,
                seconds: (effective_ms - START_MS) as f64 / 1000.0,
                failed: self.failed,
            });
        }
        if trial.share_ppm > 0 {
            self.first_share_at_ms.get_or_insert(now_ms);
        }
        let step = TrialStep {
            attempt: trial.attempt,
            share_ppm: trial.share_ppm,
            ..TrialStep::default()
        };
        self.sent.push_back((effective_ms, step));
        None
    }
}
