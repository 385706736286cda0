//! Decides which rollouts have a trial, and ends those that cannot reach a verdict.
//!
//! During a trial, some slots have a held replica of the new revision beside their old one. The leader's judge (`gantry-verdict`) sets
//! their share of the ingress's requests, and stores the verdict. The rollout then continues with those slots as its first batch, or fails.
//!
//! **Invariant:** until the verdict, no old replica stops for a new one, and slots that are filled get the old revision.

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, Rollout, RolloutKind, Service, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::{IngressRule, RolloutStrategy, ServiceSpec, UpdateConfig, WeightedBackend};
use gantry_model::trial::{Trial, TrialVerdict};

use crate::builder::PlanBuilder;
use crate::requirements::budget;
use crate::requirements::strategy::keeps_stable;
use crate::slots::overlap;
use crate::slots::progress::SlotProgress;

/// Opens the trial, drops it or overrides its verdict, and returns whether it has. A bad verdict gets here only if the failure action
/// is to continue.
pub(crate) fn update(
    builder: &mut PlanBuilder<'_>,
    rollout: &mut Rollout,
    config: &UpdateConfig,
    stage: TrialStage,
) -> bool {
    let to = rollout.to;
    let message = match rollout.trial.as_ref().map(|trial| trial.verdict) {
        None if stage == TrialStage::Unbegun => {
            let Some(from) = baseline(builder, rollout, config) else {
                return false;
            };
            rollout.from = from;
            rollout.trial = Some(Trial::default());
            return true;
        }
        Some(None) if let Some(obstacle) = obstacle(builder, rollout, config, stage) => {
            // The rollout continues as if it had never had one, so a canary needs no room for a held replica either.
            rollout.trial = None;
            format!("revision {to} was not judged: {obstacle}")
        }
        Some(Some(TrialVerdict::Failed)) => {
            let trial = rollout.trial.get_or_insert_default();
            let summary = format!("the failure action is to continue, although {}", trial.summary);
            trial.conclude(TrialVerdict::Overridden, summary);
            trial.describe(to)
        }
        None | Some(_) => return false,
    };
    builder.record(EventKind::RolloutStage, message);
    true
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
    if rollout.trial.is_none() || !builder.is_runnable(rollout.from) {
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

/// Returns the revision that the new one is compared with, if the rollout can have a trial. That is its source, unless the rollout before
/// it had already replaced all replicas of that.
fn baseline(builder: &PlanBuilder<'_>, rollout: &Rollout, config: &UpdateConfig) -> Option<u32> {
    let is_update = rollout.kind == RolloutKind::Update && rollout.stage == 0 && rollout.from != rollout.to;
    if !is_update || builder.service.spec.ingress.is_empty() || !is_wanted(builder.service, config) {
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
        && has_comparable_rules(builder.spec_of(old.revision), &builder.service.spec)
        && overlap::may_surge(builder)
        && overlap::can_overlap(builder);
    is_possible.then_some(old.revision)
}

/// An explicit `stop-first` and a blue-green rollout both promise that the two revisions do not serve at the same time. A service with a
/// selector may adopt a replica of the new revision that serves already.
fn is_wanted(service: &Service, config: &UpdateConfig) -> bool {
    service.metadata.selector.is_none()
        && !config.skips_trial
        && !config.allow_downtime
        && !matches!(config.strategy, RolloutStrategy::BlueGreen { .. })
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

/// Returns why a running trial cannot reach a verdict. The loss of the old replicas is none: they may return, and the judge knows whether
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
    if !is_wanted(builder.service, config)
        || !has_comparable_rules(builder.spec_of(rollout.from), &builder.service.spec)
    {
        Some("its settings no longer allow a trial")
    } else if !builder.is_runnable(rollout.from) {
        Some("the old revision can no longer run")
    } else if new.peek().is_some() && new.all(overlap::is_unschedulable) {
        Some("no node has room for a new replica beside the old ones")
    } else {
        (stage == TrialStage::Spent).then_some("none of its replicas runs")
    }
}
