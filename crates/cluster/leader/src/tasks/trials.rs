//! Gives each running trial a judge, passes it the reports of the ingress nodes, and stores what it decides.
//!
//! **Invariant:** evidence is never stored. After a failover, a trial starts again from the smallest share.
//! Out of scope: the statistics (`gantry-verdict`), and the replicas of a trial (`gantry-reconcile`).

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Rollout, Service};
use gantry_model::trial::{Trial, TrialReport, TrialVerdict};
use gantry_model::{DurationMs, NodeId, ServiceId, Timestamp};
use gantry_reconcile::canary_percent;
use gantry_state::{Change, Key, NewEvent, Object, Op, Precondition, State};
use gantry_verdict::{Judge, Situation};

use crate::dispatch::{ready_held, runs_ingress};
use crate::writes;

/// Interval between the decisions of a judge.
const CHECK_INTERVAL: DurationMs = DurationMs(50);

/// How long a trial waits for the first report of each ingress node. Nodes repeat theirs every second, for a new leader.
const FIRST_REPORTS_WAIT: DurationMs = DurationMs::secs(2);

/// Interval between writes that only update the figures.
const SUMMARY_INTERVAL: DurationMs = DurationMs::secs(5);

/// The running trials.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    running: BTreeMap<ServiceId, RunningTrial>,
    check_at: DurationMs,
}

#[derive(Debug)]
struct RunningTrial {
    identity: TrialIdentity,
    judge: Judge,
    /// Each node's count of the service's recent requests.
    recent_requests: BTreeMap<NodeId, u32>,
    first_checked_at: Option<DurationMs>,
    written_at: DurationMs,
}

/// What distinguishes a trial from earlier ones of its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TrialIdentity {
    revision: u32,
    started_at: Timestamp,
    resumed_at: Option<Timestamp>,
}

impl TrialIdentity {
    const fn of(rollout: &Rollout) -> Self {
        Self {
            revision: rollout.to,
            started_at: rollout.started_at,
            resumed_at: rollout.resumed_at,
        }
    }
}

impl Trials {
    pub(crate) fn begin(state: &State) -> Self {
        let mut trials = Self::default();
        for service in state.services() {
            trials.follow(service);
        }
        trials
    }

    /// Processes a state change.
    pub(crate) fn on_change(&mut self, change: &Change) {
        match (&change.key, change.after.as_deref()) {
            (_, Some(Object::Service(service))) => self.follow(service),
            (Key::Service(id), _) => drop(self.running.remove(id)),
            (_, _) => {}
        }
    }

    fn follow(&mut self, service: &Service) {
        let Some((rollout, trial)) = running_trial(service) else {
            self.running.remove(&service.id);
            return;
        };
        let identity = TrialIdentity::of(rollout);
        if self
            .running
            .get(&service.id)
            .is_none_or(|known| known.identity != identity)
        {
            let fresh = RunningTrial {
                identity,
                judge: Judge::new(trial.attempt),
                recent_requests: BTreeMap::new(),
                first_checked_at: None,
                written_at: DurationMs::ZERO,
            };
            self.running.insert(service.id, fresh);
        }
    }

    /// Passes a node's report to the judge. Only the ingress sees requests, so the report of any other node is forged.
    pub(crate) fn record(
        &mut self,
        state: &State,
        service: ServiceId,
        node: NodeId,
        report: &TrialReport,
        at: DurationMs,
    ) {
        let Some(running) = self.running.get_mut(&service).filter(|_| runs_ingress(state, node)) else {
            return;
        };
        running.recent_requests.insert(node, report.recent_requests);
        for evidence in &report.evidence {
            if evidence.step.revision == running.identity.revision {
                running.judge.record(evidence, at);
            }
        }
    }

    /// Returns the writes for the trials whose stored state differs from their judge's decision.
    pub(crate) fn decide(&mut self, state: &State, monotonic: DurationMs) -> Vec<(Precondition, Vec<Op>)> {
        if self.running.is_empty() || monotonic < self.check_at {
            return Vec::new();
        }
        self.check_at = monotonic + CHECK_INTERVAL;
        let writes = self.running.iter_mut().filter_map(|(id, running)| {
            let ops = running.decide(state, state.service(*id)?, monotonic)?;
            Some((writes::unchanged(state, Key::Service(*id)), ops))
        });
        writes.collect()
    }
}

impl RunningTrial {
    fn decide(&mut self, state: &State, service: &Service, now: DurationMs) -> Option<Vec<Op>> {
        let (rollout, stored) = running_trial(service)?;
        if TrialIdentity::of(rollout) != self.identity {
            return None;
        }
        let situation = Situation {
            capacity: capacity(state, service),
            recent_requests: self.recent_requests(state, now),
            deadline: service.spec.update.progress_deadline(),
        };
        let trial = self.judge.decide(&situation, now);
        let is_urgent =
            trial.verdict.is_some() || trial.attempt != stored.attempt || trial.share_ppm != stored.share_ppm;
        if trial == stored || !(is_urgent || now >= self.written_at + SUMMARY_INTERVAL) {
            return None;
        }
        self.written_at = now;
        let mut changed = service.clone();
        changed.rollout.as_mut()?.trial = Some(trial.clone());
        let mut ops = vec![Op::put(changed)];
        // The failure action reports a bad verdict.
        if trial.verdict.is_some_and(|verdict| verdict != TrialVerdict::Failed) {
            let event = NewEvent::new(service.reference(), EventKind::RolloutStage, trial.describe(rollout.to));
            ops.push(Op::Record(event));
        }
        Some(ops)
    }

    /// Returns the recent requests of all nodes, or `None` while some have yet to report.
    fn recent_requests(&mut self, state: &State, now: DurationMs) -> Option<u64> {
        let has_waited = now >= *self.first_checked_at.get_or_insert(now) + FIRST_REPORTS_WAIT;
        let is_missing =
            |node| !self.recent_requests.contains_key(&node) && state.is_ready(node) && runs_ingress(state, node);
        let is_complete = has_waited || !state.nodes().any(|node| is_missing(node.id));
        is_complete.then(|| self.recent_requests.values().copied().map(u64::from).sum())
    }
}

fn running_trial(service: &Service) -> Option<(&Rollout, &Trial)> {
    let rollout = service.rollout.as_deref().filter(|_| !service.deleting)?;
    Some((rollout, rollout.running_trial()?))
}

/// Returns the largest share for the new revision: what its ready replicas will get after the rollout, and what a canary allows.
fn capacity(state: &State, service: &Service) -> f64 {
    let slots = service.spec.mode.slots().unwrap_or(1).max(1);
    let of_replicas = ready_held(state, service).count() as f64 / f64::from(slots);
    of_replicas.min(f64::from(canary_percent(service).unwrap_or(100)) / 100.0)
}
