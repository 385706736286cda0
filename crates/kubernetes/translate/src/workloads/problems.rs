//! What currently keeps a pod from running or from being ready. The event history has only the changes of phase, so each of these
//! is shown as an event for as long as it lasts.

use gantry_model::Timestamp;
use gantry_model::explain::{Blocker, WaitReason};
use gantry_model::object::{NodeStatus, Replica, ReplicaStatus, Service, StopCause};
use gantry_model::phase::{RunState, StateReason};
use gantry_state::State;

use super::pod_status::{self, Waiting};
use super::pods::{self, eviction};
use crate::messages;

/// The reasons of problems, named as in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The only one that is not a warning.
    Waiting,
    Preempted,
    NodeNotReady,
    FailedScheduling,
    Failed,
    BackOff,
    Unhealthy,
}

impl Reason {
    pub(crate) const ALL: [Self; 7] = [
        Self::Waiting,
        Self::Preempted,
        Self::NodeNotReady,
        Self::FailedScheduling,
        Self::Failed,
        Self::BackOff,
        Self::Unhealthy,
    ];

    pub(crate) fn name(self) -> String {
        format!("{self:?}")
    }
}

/// One problem of a pod.
pub(crate) struct Problem {
    pub reason: Reason,
    pub message: String,
    /// When it began or was last reported.
    pub at: Timestamp,
}

/// Returns the problems of a replica, at most one for each reason.
pub(crate) fn of(state: &State, replica: &Replica) -> Vec<Problem> {
    let Some(service) = state.service(replica.service) else {
        return Vec::new();
    };
    let node = replica.node.and_then(|id| state.node(id));
    let status = replica.status(node.is_some_and(|node| node.status == NodeStatus::Down));
    let (reason, message, at) = match (status, node) {
        (ReplicaStatus::Unreachable, Some(node)) => {
            let message = eviction::explain_unreachable(state, replica).unwrap_or_default();
            (Reason::NodeNotReady, message, node.status_since)
        }
        (ReplicaStatus::Draining | ReplicaStatus::Stopping, Some(_))
            if replica.desired_reason.is(StopCause::Preempted) =>
        {
            let at = replica.desired_since.get().unwrap_or(replica.created_at);
            (Reason::Preempted, messages::stop_reason(replica), at)
        }
        _ if !replica.is_active() || replica.is_ready() => return Vec::new(),
        (_, Some(_)) => return of_containers(state, service, replica),
        (_, None) => return Vec::from_iter(unplaced(service, replica)),
    };
    vec![Problem { reason, message, at }]
}

fn unplaced(service: &Service, replica: &Replica) -> Option<Problem> {
    let why = replica.explanation.as_deref()?;
    let is_pull_failing = service.pull.attempts > 0 && service.next_pull().is_some();
    let (reason, pull) = match why.blocker() {
        None => (Reason::FailedScheduling, None),
        Some(Blocker::Failed) => (Reason::Failed, None),
        Some(_) if is_pull_failing => (Reason::Failed, service.describe_pull()),
        Some(_) if why.reason == Some(WaitReason::Claim) => (Reason::FailedScheduling, None),
        Some(_) => (Reason::Waiting, None),
    };
    let message = pull.unwrap_or_else(|| messages::explanation(why));
    let at = replica.created_at;
    Some(Problem { reason, message, at })
}

fn of_containers(state: &State, service: &Service, replica: &Replica) -> Vec<Problem> {
    let Some(spec) = pods::spec_of(state, replica) else {
        return Vec::new();
    };
    let mut problems: Vec<Problem> = Vec::new();
    for container in replica.observed.container_statuses(&spec.template) {
        let (waiting, why) = pod_status::waiting(service, spec, replica, &container);
        let (reason, why) = match (container.state, waiting) {
            (RunState::Terminated, _) => continue,
            _ if container.reason == Some(StateReason::CheckFailing) => {
                (Reason::Unhealthy, container.message.to_string())
            }
            (RunState::Waiting, Waiting::CrashLoopBackOff) => (Reason::BackOff, why),
            (
                RunState::Waiting,
                Waiting::CreateContainerConfigError | Waiting::CreateContainerError | Waiting::RunContainerError,
            ) => (Reason::Failed, why),
            (RunState::Waiting | RunState::Running, _) => continue,
        };
        let why = if why.is_empty() { "restarting" } else { why.as_str() };
        let message = format!("container {}: {why}", container.name);
        let at = replica.observed.at;
        match problems.iter_mut().find(|warning| warning.reason == reason) {
            Some(known) => known.message = format!("{}; {message}", known.message),
            None => problems.push(Problem { reason, message, at }),
        }
    }
    problems
}
