//! Gives each running trial a judge, passes it the reports of the nodes, and stores what it decides.
//!
//! **Invariant:** evidence is never stored. After a failover, a trial starts again from the smallest share.
//! Out of scope: the statistics (`gantry-verdict`), and the replicas and the test job of a trial (`gantry-reconcile`).

use std::collections::BTreeMap;

use gantry_model::event::EventKind;
use gantry_model::object::{Rollout, Service};
use gantry_model::spec::TrialConfig;
use gantry_model::trial::{RECENT_PERIOD, TrafficCount, Trial, TrialReport, TrialVerdict};
use gantry_model::{DurationMs, NodeId, ServiceId, Timestamp};
use gantry_reconcile::canary_percent;
use gantry_state::{Change, Frontend, Key, NewEvent, Object, Op, Precondition, State};
use gantry_verdict::{Crashes, Judge, RecentTraffic, Situation};

use crate::dispatch::{has_ingress_rules, is_routed_everywhere, ready_held, runs_ingress};
use crate::writes;

/// Interval between the decisions of a judge.
const CHECK_INTERVAL: DurationMs = DurationMs(50);

/// How long a trial waits for the first report of each node. Nodes repeat theirs every second, for a new leader.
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
    /// Each node's first counts of the service's recent traffic. Later ones include what the rollout itself has caused.
    recent: BTreeMap<NodeId, RecentTraffic>,
    /// See [`Situation::is_recent_mixed`]. It is determined before the first reports.
    is_recent_mixed: Option<bool>,
    first_checked_at: Option<DurationMs>,
    written_at: DurationMs,
}

/// What distinguishes a trial from earlier ones of its service.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TrialIdentity {
    revision: u32,
    started_at: Timestamp,
    resumed_at: Option<Timestamp>,
    is_in_place: bool,
    config: TrialConfig,
}

impl TrialIdentity {
    fn of(service: &Service, rollout: &Rollout, trial: &Trial) -> Self {
        let config = service.spec.update.batches().map(|config| config.trial.clone());
        Self {
            revision: rollout.to,
            started_at: rollout.started_at,
            resumed_at: rollout.resumed_at,
            is_in_place: trial.is_in_place,
            config: config.unwrap_or_default(),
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
        let identity = TrialIdentity::of(service, rollout, trial);
        if self
            .running
            .get(&service.id)
            .is_none_or(|known| known.identity != identity)
        {
            let fresh = RunningTrial {
                judge: Judge::new(trial, &identity.config),
                identity,
                recent: BTreeMap::new(),
                is_recent_mixed: None,
                first_checked_at: None,
                written_at: DurationMs::ZERO,
            };
            self.running.insert(service.id, fresh);
        }
    }

    /// Passes a node's report to the judge. Whatever the node cannot have seen is forged, and is left out.
    pub(crate) fn record(
        &mut self,
        state: &State,
        service: ServiceId,
        node: NodeId,
        report: &TrialReport,
        at: DurationMs,
    ) {
        let Some(running) = self.running.get_mut(&service) else {
            return;
        };
        let frontends = frontends_of(state, service);
        if !routes_to(state, node, &frontends) {
            return;
        }
        let sees_requests = runs_ingress(state, node) && has_ingress(state, &frontends);
        let recent = RecentTraffic {
            requests: match sees_requests {
                true => report.recent_requests,
                false => TrafficCount::default(),
            },
            connections: report.recent_connections,
        };
        running.recent.entry(node).or_insert(recent);
        for evidence in &report.evidence {
            let step = evidence.step;
            let is_current =
                step.revision == running.identity.revision && step.is_in_place == running.identity.is_in_place;
            if is_current && (evidence.is_of_connections || sees_requests) {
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
        if TrialIdentity::of(service, rollout, stored) != self.identity {
            return None;
        }
        let frontends = frontends_of(state, service.id);
        let situation = Situation {
            capacity: capacity(state, service, stored),
            recent: self.recent_traffic(state, &frontends, now),
            is_recent_mixed: *self
                .is_recent_mixed
                .get_or_insert_with(|| has_later_revision_served(state, service, rollout)),
            has_ingress: has_ingress(state, &frontends),
            deadline: service.spec.update.progress_deadline(),
            new_crashes: crashes(state, service, rollout, rollout.to),
            old_crashes: crashes(state, service, rollout, rollout.from),
        };
        let trial = Trial {
            awaits_test: stored.awaits_test,
            test_run: stored.test_run.clone(),
            ..self.judge.decide(&situation, now).clone()
        };
        let is_urgent = trial.verdict.is_some()
            || trial.attempt != stored.attempt
            || trial.share_ppm != stored.share_ppm
            || trial.is_awaited() != stored.is_awaited();
        if trial == *stored || !(is_urgent || now >= self.written_at + SUMMARY_INTERVAL) {
            return None;
        }
        self.written_at = now;
        // The failure action reports a bad verdict, but a rollout that only observes its trial has none.
        let obeys_trial = service.spec.update.limits().map(|limits| limits.obeys_trial);
        let kind = match trial
            .verdict
            .filter(|_| trial.is_notable() || obeys_trial == Some(true))
        {
            Some(TrialVerdict::Failed) => {
                (obeys_trial == Some(false) || !rollout.is_running()).then_some(EventKind::Warning)
            }
            verdict => verdict.map(|_| EventKind::RolloutStage),
        };
        let event = kind.map(|kind| Op::Record(NewEvent::new(service.reference(), kind, trial.describe(rollout.to))));
        let mut changed = service.clone();
        changed.rollout.as_mut()?.trial = Some(trial);
        Some([Op::put(changed)].into_iter().chain(event).collect())
    }

    /// Returns the recent traffic of all nodes, or `None` while some have yet to report.
    fn recent_traffic(&mut self, state: &State, frontends: &[Frontend<'_>], now: DurationMs) -> Option<RecentTraffic> {
        let has_waited = now >= *self.first_checked_at.get_or_insert(now) + FIRST_REPORTS_WAIT;
        let is_missing = |node| !self.recent.contains_key(&node) && routes_to(state, node, frontends);
        let is_complete = has_waited || !state.nodes().any(|node| is_missing(node.id));
        is_complete.then(|| RecentTraffic {
            requests: self.recent.values().map(|recent| recent.requests).sum(),
            connections: self.recent.values().map(|recent| recent.connections).sum(),
        })
    }
}

/// A service that is stopped gets a new judge when it starts again, so that the time counts towards no deadline.
fn running_trial(service: &Service) -> Option<(&Rollout, &Trial)> {
    let rollout = service
        .rollout
        .as_deref()
        .filter(|_| !service.deleting && service.suspension.is_none())?;
    Some((rollout, rollout.running_trial()?))
}

/// Returns the service's own frontend, and those that select its replicas.
fn frontends_of(state: &State, service: ServiceId) -> Vec<Frontend<'_>> {
    let mut frontends = state.frontends_selecting(service);
    frontends.extend(state.frontend(service));
    frontends
}

fn has_ingress(state: &State, frontends: &[Frontend<'_>]) -> bool {
    frontends.iter().any(|frontend| has_ingress_rules(state, *frontend))
}

/// Returns whether a node passes traffic to any of the frontends, for its own replicas or for clients outside the cluster.
fn routes_to(state: &State, node: NodeId, frontends: &[Frontend<'_>]) -> bool {
    let is_client = |frontend: &Frontend<'_>| {
        let running = state.replicas_on(node).filter(|replica| replica.holds_resources());
        let mut services = running.filter_map(|replica| state.service(replica.service));
        services.any(|service| service.networks.keys().any(|name| frontend.networks.contains_key(name)))
    };
    state.is_ready(node)
        && frontends
            .iter()
            .any(|frontend| is_routed_everywhere(state, *frontend) || is_client(frontend))
}

/// Returns the largest share for the new revision: what its ready replicas will get after the rollout, and what a canary allows.
fn capacity(state: &State, service: &Service, trial: &Trial) -> f64 {
    if trial.awaits_test {
        return 0.0;
    }
    if trial.is_in_place {
        let mut replicas = state.replicas_of(service.id);
        return f64::from(replicas.any(|replica| replica.revision == service.revision && replica.is_endpoint()));
    }
    let slots = service.spec.mode.slots().unwrap_or(1).max(1);
    let of_replicas = ready_held(state, service).count() as f64 / f64::from(slots);
    of_replicas.min(f64::from(canary_percent(service).unwrap_or(100)) / 100.0)
}

/// Returns whether a later revision than the old one has served recently: before a failover, before the rollout was resumed, or in a
/// rollout that this one has superseded. Its failures must not become the standard.
fn has_later_revision_served(state: &State, service: &Service, rollout: &Rollout) -> bool {
    state.replicas_of(service.id).any(|replica| {
        let observed = &replica.observed;
        let is_recent = !observed.phase.is_terminal() || observed.at.after(RECENT_PERIOD) >= rollout.started_at;
        replica.revision > rollout.from && observed.last_started_at().is_some() && is_recent
    })
}

/// Counts the crashes of one revision since the rollout started or was resumed. Their times are by the nodes' clocks.
fn crashes(state: &State, service: &Service, rollout: &Rollout, revision: u32) -> Crashes {
    let since = rollout.resumed_at.unwrap_or(rollout.started_at);
    let mut crashes = Crashes::default();
    for replica in state
        .replicas_of(service.id)
        .filter(|replica| replica.revision == revision)
    {
        let observed = &replica.observed;
        let exited_at = observed
            .last_exit
            .filter(|_| observed.restarts > 0 && replica.is_active());
        crashes.restarted += usize::from(exited_at.is_some_and(|exit| exit.at >= since));
        // An old replica that ran out of memory before the rollout shows just as well that the fault is not new.
        let is_counted = |at: Timestamp| at >= since || revision == rollout.from;
        crashes.out_of_memory += usize::from(observed.oom_killed_at().is_some_and(is_counted));
    }
    crashes
}
