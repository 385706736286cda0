//! Decides which rollouts have a trial and of which kind, and ends those that cannot reach a verdict.
//!
//! Where revisions may overlap, some slots have a held replica of the new revision beside their old one. The leader's judge
//! (`gantry-verdict`) sets their share of the traffic, and stores the verdict. The rollout then continues with those slots as its first
//! batch, or fails. Any other update has a trial in place: its first batch replaces old replicas as usual, and the rest waits.
//!
//! **Invariant:** until the verdict of a trial beside the old revision, no old replica stops for a new one, and slots that are filled get
//! the old revision.
//! **Invariant:** a verdict never starts an old revision on data that the new one may have written.

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, Replica, Rollout, RolloutKind, RolloutState, Service, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::{
    EndpointMode, IngressRule, Replacement, RolloutLimits, RolloutStrategy, ServiceSpec, UpdateConfig, WeightedBackend,
};
use gantry_model::trial::{Trial, TrialVerdict};
use gantry_model::version::ClusterVersion;

use crate::builder::PlanBuilder;
use crate::requirements::budget;
use crate::requirements::strategy::keeps_stable;
use crate::rollouts::test_job;
use crate::slots::overlap;
use crate::slots::progress::SlotProgress;

/// Opens the trial, advances its test, drops it or overrides its verdict. Returns whether the rollout must be stored before the plan acts
/// on that. A bad verdict gets here only if the failure action is to continue.
pub(crate) fn update(
    builder: &mut PlanBuilder<'_>,
    rollout: &mut Rollout,
    config: &UpdateConfig,
    stage: TrialStage,
) -> bool {
    let to = rollout.to;
    let Some(trial) = &rollout.trial else {
        return stage == TrialStage::Unbegun && open(builder, rollout, config);
    };
    let message = match trial.verdict {
        None if config.skips_trial => {
            rollout.trial = None;
            format!("revision {to} was not judged: its trial has been turned off")
        }
        None if !trial.is_in_place
            && let Some(obstacle) = obstacle(builder, rollout, config, stage) =>
        {
            // The rollout continues as if the revisions could not overlap, so a canary needs no room for a held replica either.
            let trial = rollout.trial.get_or_insert_default();
            trial.restart();
            trial.is_in_place = true;
            format!("revision {to} replaces old replicas before its verdict: {obstacle}")
        }
        None => return test_job::advance(builder, rollout, config),
        Some(TrialVerdict::Failed) => {
            let trial = rollout.trial.get_or_insert_default();
            let summary = format!("the failure action is to continue, although {}", trial.summary);
            trial.conclude(TrialVerdict::Overridden, summary);
            trial.describe(to)
        }
        Some(TrialVerdict::Passed | TrialVerdict::NotJudged | TrialVerdict::Overridden) => return false,
    };
    builder.record(EventKind::RolloutStage, message);
    true
}

/// Gives an update its trial, and returns whether that runs beside the old revision.
fn open(builder: &PlanBuilder<'_>, rollout: &mut Rollout, config: &UpdateConfig) -> bool {
    // The new replicas are standbys until the last step, and so have no clients.
    let has_no_evidence = builder.service.spec.has_roles() && config.trial.test.is_none();
    if config.skips_trial || has_no_evidence || !may_have_trial(builder, rollout) {
        return false;
    }
    let baseline = baseline(builder, rollout, config);
    rollout.from = baseline.unwrap_or(rollout.from);
    rollout.trial = Some(Trial {
        is_in_place: baseline.is_none(),
        awaits_test: config.trial.test.is_some(),
        ..Trial::default()
    });
    baseline.is_some()
}

fn may_have_trial(builder: &PlanBuilder<'_>, rollout: &Rollout) -> bool {
    builder.view.state.cluster_version() >= Some(ClusterVersion::TRIALS)
        && rollout.kind == RolloutKind::Update
        && rollout.stage == 0
        && rollout.from != rollout.to
        && rollout.from != 0
}

/// Opens the trial of a rollout with limits, or pauses the rollout after a bad verdict. Returns the rollout if it has changed.
pub(crate) fn update_window(
    builder: &mut PlanBuilder<'_>,
    stored: &Rollout,
    limits: &RolloutLimits,
) -> Option<Rollout> {
    if let Some(trial) = stored.failed_trial().filter(|_| limits.obeys_trial) {
        let message = trial.describe(stored.to);
        builder.record(EventKind::RolloutPaused, message.clone());
        return Some(Rollout {
            state: RolloutState::Paused,
            ended_at: Some(builder.view.now),
            message,
            ..stored.clone()
        });
    }
    // Such a rollout may never replace anything, and the nodes would report for as long.
    let is_halted = limits.replacement == Replacement::OnDelete || limits.partition == u32::MAX;
    if stored.trial.is_some() || is_halted || !may_have_trial(builder, stored) {
        return None;
    }
    let has_frontend = !builder.view.state.frontends_selecting(builder.service.id).is_empty();
    has_frontend.then(|| Rollout {
        trial: Some(Trial {
            is_in_place: true,
            ..Trial::default()
        }),
        ..stored.clone()
    })
}

/// Whether a trial in place keeps the rollout from its next batch, its next stage or its end. It does once there is a replica to judge.
pub(crate) fn holds_back(builder: &PlanBuilder<'_>, rollout: &Rollout) -> bool {
    // A rollout with limits has no monitor period in which clients could be noticed, so it waits for a verdict even without any.
    let trial = match builder.service.spec.update.limits() {
        Some(limits) => rollout.running_trial().filter(|_| limits.obeys_trial),
        None => rollout.awaited_trial(),
    };
    let Some(trial) = trial.filter(|trial| trial.is_in_place) else {
        return false;
    };
    // The held replicas of a blue-green rollout can be tested, but have no clients.
    let mut new = builder.replicas().filter(|replica| replica.revision == rollout.to);
    new.any(|replica| replica.is_endpoint() || (trial.awaits_test && replica.is_ready()))
}

/// Ends a trial whose rollout has not waited for it. A rollout with limits often ends within seconds, so its trial continues if there is
/// traffic to judge, and the verdict is only reported.
pub(crate) fn close(builder: &PlanBuilder<'_>, rollout: &mut Rollout) {
    let may_continue = builder.service.spec.update.limits().is_some() && builder.replicas().any(Replica::is_endpoint);
    let open = rollout.trial.as_mut().filter(|trial| trial.verdict.is_none());
    let Some(trial) = open.filter(|trial| !(may_continue && trial.has_clients)) else {
        return;
    };
    let summary = match trial.summary.as_str() {
        "" => "the rollout ended first".to_string(),
        figures => format!("the rollout ended first ({figures})"),
    };
    trial.conclude(TrialVerdict::NotJudged, summary);
}

/// Whether a bad verdict must not roll back, because the old revision would start on what the new one has written.
pub(crate) fn forbids_rollback(builder: &PlanBuilder<'_>, rollout: &Rollout) -> bool {
    rollout.failed_trial().is_some_and(|trial| trial.is_in_place) && !overlap::is_service_stateless(builder)
}

/// How far the replicas of a rollout have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrialStage {
    /// None has been created.
    Unbegun,
    Begun,
    /// All that the trial may create have failed, or the service has no slot.
    Spent,
}

/// Whether the slot's new replica has failed and takes no requests, which the failure ratio tolerates. One that its node has stopped is
/// replaced instead.
pub(crate) fn has_failed(builder: &PlanBuilder<'_>, slot: Slot, progress: SlotProgress) -> bool {
    let newest = builder.slot(slot).iter().rfind(|replica| replica.held);
    progress == SlotProgress::Settled
        && newest.is_none_or(|new| !new.is_ready() && !matches!(new.observed.phase, Phase::Stopped | Phase::Lost))
}

/// Returns the slots whose old replica has to stay in service, but is on a node that is drained. A slot has room for only two replicas,
/// so its held one gives way until the old one has moved.
pub(crate) fn moving_slots(builder: &PlanBuilder<'_>, rollout: &Rollout) -> Vec<Slot> {
    if rollout.trial_beside().is_none() || !builder.is_runnable(rollout.from) {
        return Vec::new();
    }
    let state = builder.view.state;
    let moving = builder.replicas().filter(|old| {
        let node = old.node.and_then(|id| state.node(id));
        !old.held
            && old.is_active()
            && node.is_some_and(|node| node.availability == Availability::Drain)
            && keeps_stable(builder.service, old.slot, rollout.to)
    });
    moving.map(|old| old.slot).collect()
}

/// Returns the revision that the new one runs beside, if it can. That is the rollout's source, unless the rollout before it had already
/// replaced all replicas of that.
fn baseline(builder: &PlanBuilder<'_>, rollout: &Rollout, config: &UpdateConfig) -> Option<u32> {
    if !is_wanted(builder.service, config) {
        return None;
    }
    let serving = builder
        .replicas()
        .filter(|old| budget::serves(builder.view.state, old) && builder.is_runnable(old.revision));
    let old = serving.max_by_key(|old| (old.revision == rollout.from, old.created_at))?;
    let has_new = builder
        .replicas()
        .any(|replica| replica.revision == rollout.to && replica.is_active());
    let is_possible = !has_new
        && can_split_traffic(builder.spec_of(old.revision), &builder.service.spec)
        && overlap::may_surge(builder)
        && overlap::should_overlap(builder);
    is_possible.then_some(old.revision)
}

/// An explicit `stop-first` and a blue-green rollout both promise that the two revisions do not serve at the same time. A service with a
/// selector may adopt a replica of the new revision that serves already.
fn is_wanted(service: &Service, config: &UpdateConfig) -> bool {
    service.metadata.selector.is_none()
        && !config.allow_downtime
        && !matches!(config.strategy, RolloutStrategy::BlueGreen { .. })
}

/// Whether nodes can give each of the revisions a share of the traffic. Clients that resolve the replicas' own addresses choose for themselves.
fn can_split_traffic(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let is_balanced = |spec: &ServiceSpec| spec.endpoint_mode == EndpointMode::Vip && !spec.networks.is_empty();
    match old.ingress.is_empty() && new.ingress.is_empty() {
        true => is_balanced(old) && is_balanced(new),
        false => has_comparable_rules(old, new),
    }
}

/// Whether the ingress sends HTTP requests to both revisions, and in the same protocol, of which a rule can use only one at a time.
fn has_comparable_rules(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let protocol = |backend: &WeightedBackend| (backend.protocol, backend.tls.is_some());
    let mut pairs = http_rules(new).flat_map(|rule| {
        let same = http_rules(old).filter(|earlier| earlier.has_same_match(rule));
        same.map(move |earlier| [earlier, rule].map(|side| side.own_backend().map(protocol)))
    });
    pairs.next().is_some_and(|[before, after]| before == after) && pairs.all(|[before, after]| before == after)
}

fn http_rules(spec: &ServiceSpec) -> impl Iterator<Item = &IngressRule> {
    let rules = spec.ingress.iter();
    rules.filter(|rule| !rule.is_stream && rule.own_port().is_some())
}

/// Returns why a trial cannot continue beside the old revision. The loss of the old replicas is none: they may return, and the judge knows whether
/// anything speaks against the new ones.
fn obstacle(
    builder: &PlanBuilder<'_>,
    rollout: &Rollout,
    config: &UpdateConfig,
    stage: TrialStage,
) -> Option<&'static str> {
    let mut new = builder
        .replicas()
        .filter(|replica| replica.revision == rollout.to && replica.is_active())
        .peekable();
    if !is_wanted(builder.service, config) || !can_split_traffic(builder.spec_of(rollout.from), &builder.service.spec) {
        Some("its settings no longer let it run beside them")
    } else if !builder.is_runnable(rollout.from) {
        Some("the old revision can no longer run")
    } else if new.peek().is_some() && new.all(overlap::is_unschedulable) {
        Some("no node has room for a new replica beside them")
    } else {
        (stage == TrialStage::Spent).then_some("none of its replicas runs")
    }
}
