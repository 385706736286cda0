//! Services that have failed permanently or completed: nothing restarts them until they are applied again.

use std::collections::BTreeMap;

use gantry_model::ReplicaId;
use gantry_model::explain::Blocker;
use gantry_model::object::{Replica, RolloutState, Service, Slot};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::RestartCondition;
use gantry_state::State;

use crate::names::{display_name, last_exit};
use crate::requirements::blocker::blocked;
use crate::requirements::desired::was_scaled_in;

/// What applying a service again does about its failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Retry {
    /// Roll out a new revision, because of this failure.
    Revision(String),
    /// Replace these replicas now, which were rejected or whose restart policy gave up, and keep the others.
    Replicas(Vec<ReplicaId>),
}

/// How to restart a service that has failed permanently; none if it has not.
#[must_use]
pub fn retry(state: &State, service: &Service) -> Option<Retry> {
    if let Some(failure) = failure(state, service) {
        return Some(Retry::Revision(failure));
    }
    let failed: Vec<ReplicaId> = latest(state, service)
        .into_values()
        .filter(|replica| is_down(service, replica))
        .map(|replica| replica.id)
        .collect();
    (!failed.is_empty()).then_some(Retry::Replicas(failed))
}

/// Whether nothing restarts the replica until the service is applied again. The failures of a job count for the job as a whole.
fn is_down(service: &Service, replica: &Replica) -> bool {
    let is_rejected = replica.desired == Desired::Run && replica.observed.phase == Phase::Rejected;
    is_rejected || (has_failed_permanently(replica) && !service.spec.mode.is_job())
}

/// Returns the replicas that have completed and that an apply runs again, as `docker compose up` does. A job runs once per revision.
#[must_use]
pub fn completed(state: &State, service: &Service) -> Vec<ReplicaId> {
    if service.spec.mode.is_job() || service.spec.restart.condition == RestartCondition::Any {
        return Vec::new();
    }
    let latest = latest(state, service).into_values();
    latest
        .filter(|replica| replica.desired == Desired::Run && replica.observed.phase == Phase::Completed)
        .map(|replica| replica.id)
        .collect()
}

/// Why the current revision of the service as a whole has failed, if it has.
pub(crate) fn failure(state: &State, service: &Service) -> Option<String> {
    if service.pull.failed {
        return service.describe_pull();
    }
    // Its replicas may still have the explanation of a pull that is now retried.
    if service.spec.image_pull.pending {
        return None;
    }
    if let Some((Blocker::Failed, why)) = blocked(service, state.replicas_of(service.id)) {
        return Some(why.summary.clone());
    }
    if service.spec.mode.is_job() {
        return job_failure(service).map(ToString::to_string);
    }
    let paused = service
        .rollout
        .as_deref()
        .filter(|rollout| rollout.state == RolloutState::Paused);
    if let Some(rollout) = paused {
        return (!rollout.paused_by_user).then(|| rollout.message.clone());
    }
    let latest = latest(state, service);
    let failed = latest.values().find(|replica| has_failed_permanently(replica))?;
    latest.values().all(|replica| is_over(service, replica)).then(|| {
        let how = last_exit(failed).unwrap_or_else(|| failed.observed.message.to_string());
        format!("{}: {how}", display_name(state, failed))
    })
}

/// Whether the replica is of the current revision and has ended.
fn is_over(service: &Service, replica: &Replica) -> bool {
    replica.revision == service.revision && replica.observed.phase.is_terminal()
}

fn has_failed_permanently(replica: &Replica) -> bool {
    replica.desired == Desired::Run && replica.observed.phase == Phase::Failed
}

/// Returns the newest replica of each slot, except for slots that were scaled in.
fn latest<'a>(state: &'a State, service: &Service) -> BTreeMap<Slot, &'a Replica> {
    let mut replicas: Vec<&Replica> = state.replicas_of(service.id).collect();
    replicas.sort_by_key(|replica| (replica.created_at, replica.id));
    let mut latest: BTreeMap<Slot, &Replica> = replicas.into_iter().map(|replica| (replica.slot, replica)).collect();
    latest.retain(|_, replica| !was_scaled_in(replica));
    latest
}

/// Returns why the job's current revision failed permanently, if it did.
pub(crate) fn job_failure(service: &Service) -> Option<&str> {
    let present = Some(&service.job).filter(|job| job.revision == service.revision);
    present?.ended.as_ref()?.failure.as_deref()
}
