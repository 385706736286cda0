//! Decides whether a service has converged, is progressing or has failed, as far as that does not depend on the time.

use gantry_model::explain::Blocker;
use gantry_model::object::{ConditionReason, Replica, Rollout, RolloutState, Service, Suspension};
use gantry_model::phase::{Desired, Phase};
use gantry_model::plural;
use gantry_model::spec::Replacement;
use gantry_state::State;

use crate::names::{display_name, not_serving_reason};
use crate::reports::roles;
use crate::reports::tally::Tally;
use crate::requirements::blocker::blocked;
use crate::requirements::initializer::may_run;
use crate::requirements::retry::job_failure;
use crate::requirements::unhealthy::is_kept_unhealthy;
use crate::requirements::{depends, strategy};
use crate::scaling::sleep;
use crate::slots::{closed_node, fence, preparation_status, stateful};

/// Consecutive rejections after which a slot counts as failed. The backoff reaches the third attempt after 15 s.
const REJECTIONS_MAX: usize = 3;

pub(crate) const NO_ELIGIBLE_NODE: &str = "no active node satisfies its constraints";

/// The state of a service, with its cause and a message that may be empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Converged(ConditionReason, String),
    Progressing(ConditionReason, String),
    Failed(ConditionReason, String),
}

pub(crate) fn verdict(state: &State, service: &Service, tally: &Tally<'_>) -> Verdict {
    if !service.quarantine.is_empty() {
        let message = format!("quarantined: {}", service.quarantine);
        return Verdict::Failed(ConditionReason::Quarantined, message);
    }
    // A job that is deleted after its TTL keeps its outcome.
    if service.deleting && (service.spec.job.ttl.is_none() || service.job.ended.is_none()) {
        return Verdict::Progressing(ConditionReason::Deleting, "is being deleted".to_string());
    }
    if let Some(suspended) = suspended(state, service) {
        return suspended;
    }
    if let Some(message) = service.describe_pull() {
        return match service.pull.failed {
            true => Verdict::Failed(ConditionReason::ImagePullFailed, message),
            false => Verdict::Progressing(ConditionReason::PullingImage, message),
        };
    }
    let rollout = service.rollout.as_deref();
    if let Some(paused) = rollout.filter(|rollout| rollout.state == RolloutState::Paused) {
        let message = format!("the rollout is paused: {}", rollout_cause(paused));
        return Verdict::Failed(ConditionReason::RolloutPaused, message);
    }
    if strategy::awaiting_promotion(service).is_some() {
        return Verdict::Converged(ConditionReason::AwaitingPromotion, String::new());
    }
    if let Some(failure) = job_failure(service) {
        return Verdict::Failed(ConditionReason::JobFailed, format!("the job failed: {failure}"));
    }
    if let Some(message) = preparation_status::failure(state, &tally.replicas) {
        return Verdict::Failed(ConditionReason::ImagePullFailed, message);
    }
    let is_rolling = rollout.is_some_and(Rollout::is_running);
    let has_ended_for_good = service.spec.behavior.job_outcome_is_final() && service.job.ended.is_some();
    let has_succeeded = (service.deleting || has_ended_for_good) && service.job.revision == service.revision;
    if has_succeeded || (!is_rolling && tally.is_settled(service) && !is_migrating(state, service, tally)) {
        return match roles::missing_primary(state, service) {
            Some(message) => Verdict::Progressing(ConditionReason::ReplicasPending, message),
            None => Verdict::Converged(ConditionReason::ReplicasReady, String::new()),
        };
    }
    if let Some((blocker, why)) = blocked(service, tally.replicas.iter().copied()) {
        let message = why.summary.clone();
        return match blocker {
            Blocker::Pending => Verdict::Progressing(ConditionReason::WaitingForDependency, message),
            Blocker::Promotion => Verdict::Converged(ConditionReason::AwaitingPromotion, message),
            Blocker::Failed => Verdict::Failed(ConditionReason::DependencyFailed, message),
        };
    }
    // A running rollout handles failures itself.
    if is_rolling {
        return Verdict::Progressing(ConditionReason::RollingOut, pending_reason(state, service, tally));
    }
    match permanent_failure(state, service, tally).or_else(|| unhealthy_replica(state, tally)) {
        Some(message) => Verdict::Failed(ConditionReason::ReplicaFailed, message),
        None => Verdict::Progressing(ConditionReason::ReplicasPending, pending_reason(state, service, tally)),
    }
}

/// Returns the verdict of a service that is stopped or asleep, or waits to start again.
pub(crate) fn suspended(state: &State, service: &Service) -> Option<Verdict> {
    if service.is_asleep() {
        return Some(match service.rollout.as_deref().is_some_and(Rollout::is_open) {
            true => Verdict::Progressing(ConditionReason::RollingOut, "waking up".to_string()),
            false => Verdict::Converged(ConditionReason::Asleep, sleep::ASLEEP.to_string()),
        });
    }
    if service.suspension? == Suspension::Starting {
        let gate = depends::start_gate(state, service).unwrap_or_default();
        return Some(match gate.blocker() {
            Some(Blocker::Failed) => Verdict::Failed(ConditionReason::DependencyFailed, gate.summary),
            Some(Blocker::Promotion) => Verdict::Converged(ConditionReason::AwaitingPromotion, gate.summary),
            Some(Blocker::Pending) | None => Verdict::Progressing(ConditionReason::WaitingForDependency, gate.summary),
        });
    }
    if !state.replicas_of(service.id).any(|replica| may_run(state, replica)) {
        return Some(Verdict::Converged(ConditionReason::Stopped, "stopped".to_string()));
    }
    let message = match depends::stopped_first(state, service) {
        Some(first) => format!("waiting for its dependant {} to stop", first.name),
        None => "being stopped".to_string(),
    };
    Some(Verdict::Progressing(ConditionReason::Stopped, message))
}

/// Returns why a rollout was paused or rolled back.
pub(crate) fn rollout_cause(rollout: &Rollout) -> &str {
    match rollout.message.as_str() {
        "" => "requested by a user",
        message => message,
    }
}

/// Whether the service is running while another depends on its completion, so that having started is not enough.
pub(crate) fn is_migrating(state: &State, service: &Service, tally: &Tally<'_>) -> bool {
    tally.counts.ready > 0 && depends::is_migration(state, service)
}

/// Returns why the current revision is not ready yet; empty if that is not known.
fn pending_reason(state: &State, service: &Service, tally: &Tally<'_>) -> String {
    if tally.has_no_node(service) {
        return NO_ELIGIBLE_NODE.to_string();
    }
    if let Some(progress) = preparation_status::progress(state, &tally.replicas) {
        return progress;
    }
    // An ordered rollout with limits also waits for old replicas.
    let awaits_old = service.spec.update.limits().is_some() && stateful::is_ordered(service);
    let mut current = tally
        .replicas
        .iter()
        .filter(|replica| (awaits_old || replica.revision == service.revision) && replica.is_active());
    let reason = current.find_map(|replica| {
        let reason = not_serving_reason(replica)?;
        Some(format!("{}: {reason}", display_name(state, replica)))
    });
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_running);
    let limits = service.spec.update.limits().filter(|_| is_rolling);
    match reason {
        None if limits.is_some_and(|limits| limits.partition > 0) => {
            "the rollout is paused or has a partition".to_string()
        }
        None if limits.is_some_and(|limits| limits.replacement == Replacement::OnDelete) => {
            "old replicas are replaced only when their pods are deleted".to_string()
        }
        // An exclusive slot has no successor that could explain the wait.
        None if crate::is_exclusive(&service.spec) => describe_unfenced(state, service)
            .or_else(|| closed_node::describe_rollout(state, service))
            .or_else(|| roles::describe_turn(state, service))
            .unwrap_or_default(),
        reason => reason
            .or_else(|| crate::slots::clients::describe_wait(state, service))
            .unwrap_or_default(),
    }
}

/// Explains why a stopped replica may still run on an unreachable node.
fn describe_unfenced(state: &State, service: &Service) -> Option<String> {
    let mut stopped = state
        .replicas_of(service.id)
        .filter(|replica| replica.desired > Desired::Run);
    stopped.find_map(|replica| {
        let (reason, _) = fence::explain(state, replica)?;
        Some(format!("{}: {reason}", display_name(state, replica)))
    })
}

/// Describes a replica that is unhealthy and that nothing restarts.
fn unhealthy_replica(state: &State, tally: &Tally<'_>) -> Option<String> {
    let replica = tally
        .replicas
        .iter()
        .find(|replica| is_kept_unhealthy(state, replica))?;
    let name = display_name(state, replica);
    Some(format!("{name} is unhealthy: {}", replica.observed.message))
}

/// Describes the slots that will not recover: their restart policy is exhausted, or nodes keep rejecting their replicas.
fn permanent_failure(state: &State, service: &Service, tally: &Tally<'_>) -> Option<String> {
    if tally.counts.failed == 0 {
        return None;
    }
    let mut history: Vec<&Replica> = tally.replicas.clone();
    history.retain(|replica| replica.revision == service.revision);
    history.sort_by_key(|replica| (replica.slot, std::cmp::Reverse((replica.created_at, replica.id))));
    let slots = history.chunk_by(|left, right| left.slot == right.slot);
    let mut failed = slots.filter_map(|slot| {
        let last = slot.first().filter(|last| last.desired == Desired::Run)?;
        let rejections = slot
            .iter()
            .take_while(|replica| replica.observed.phase == Phase::Rejected);
        // A job may retry a failed replica, so only its outcome counts.
        let gave_up = last.observed.phase == Phase::Failed && !service.spec.mode.is_job();
        (gave_up || rejections.count() >= REJECTIONS_MAX).then_some(*last)
    });
    let first = failed.next()?;
    let count = plural(failed.count() + 1, "replica");
    let name = display_name(state, first);
    Some(format!("{count} failed; {name}: {}", first.observed.message))
}
