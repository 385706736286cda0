//! A job that a rollback has left with the spec of an undone release.
//!
//! **Invariant:** an attempt that is running may finish, and one that has failed is not repeated.

use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::{Replica, ReplicaStatus, Service};
use gantry_model::phase::Phase;
use gantry_model::{Remedy, hint};
use gantry_state::State;

use crate::remedies;

/// Returns whether a container of the service runs at the moment, as opposed to waiting for its start or restart.
#[must_use]
pub fn is_executing(state: &State, service: &Service) -> bool {
    state
        .replicas_of(service.id)
        .any(|replica| replica.is_active() && replica.observed.phase == Phase::Running && !is_restarting(replica))
}

fn is_restarting(replica: &Replica) -> bool {
    matches!(replica.status(false), ReplicaStatus::Restarting(_))
}

/// Returns whether the service is an undone job between two attempts.
pub(crate) fn has_failed(state: &State, service: &Service) -> bool {
    if !service.is_undone() || is_executing(state, service) {
        return false;
    }
    let latest = state.replicas_of(service.id).max_by_key(|replica| replica.created_at);
    latest.is_some_and(|replica| {
        matches!(replica.observed.phase, Phase::Failed | Phase::Rejected) || is_restarting(replica)
    })
}

/// Explains that the rollback of a service would interrupt an undone job. A service that does not serve is of no use to the job.
pub(crate) fn gate(state: &State, service: &Service) -> Option<Explanation> {
    let mut dependants = state.dependents_of(&service.namespace, &service.name);
    let job = dependants.find(|other| other.is_undone() && is_executing(state, other))?;
    state.replicas_of(service.id).any(Replica::is_endpoint).then(|| {
        let summary = format!("waiting for the job {}, which uses it, to finish", job.name);
        let hint = hint!(
            "to interrupt the job, run {}",
            Remedy::StopService(remedies::target(job))
        );
        Explanation::new(WaitReason::Service(Blocker::Pending), summary, hint)
    })
}
