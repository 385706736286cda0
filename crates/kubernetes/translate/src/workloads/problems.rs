//! What currently keeps a pod from running or from being ready. The event history has only the changes of phase, so each of these
//! is shown as an event for as long as it lasts.

use gantry_model::Timestamp;
use gantry_model::object::{NodeStatus, Replica, Service, StopCause};
use gantry_model::phase::RunState;
use gantry_reconcile::Blocker;
use gantry_state::State;

use super::{eviction, pod_status, pods};
use crate::wording;

/// The reason of the only problem that is not a warning.
pub(crate) const WAITING: &str = "Waiting";

/// The reason of the events of a pod that makes room for another.
pub(crate) const PREEMPTED: &str = "Preempted";

/// The reason of the events of a pod whose node is down.
pub(crate) const NODE_NOT_READY: &str = "NodeNotReady";

const FAILED_SCHEDULING: &str = "FailedScheduling";
const FAILED: &str = "Failed";
const BACK_OFF: &str = "BackOff";
const UNHEALTHY: &str = "Unhealthy";

/// All reasons of problems.
pub(crate) const REASONS: [&str; 7] = [
    WAITING,
    PREEMPTED,
    NODE_NOT_READY,
    FAILED_SCHEDULING,
    FAILED,
    BACK_OFF,
    UNHEALTHY,
];

/// One problem of a pod.
pub(crate) struct Problem {
    /// One of [`REASONS`].
    pub reason: &'static str,
    pub message: String,
    /// When it began or was last reported.
    pub at: Timestamp,
}

/// Returns the problems of a replica, at most one for each reason.
pub(crate) fn of(state: &State, replica: &Replica) -> Vec<Problem> {
    let service = state.service(replica.service);
    let Some(service) = service.filter(|_| !replica.observed.phase.is_terminal()) else {
        return Vec::new();
    };
    let (reason, message, at) = match replica.node.and_then(|id| state.node(id)) {
        Some(node) if node.status == NodeStatus::Down => {
            let message = eviction::explain_unreachable(state, replica).unwrap_or_default();
            (NODE_NOT_READY, message, node.status_since)
        }
        Some(_) if replica.desired_reason.is(StopCause::Preempted) => {
            let at = replica.desired_since.get().unwrap_or(replica.created_at);
            (PREEMPTED, wording::stop_reason(replica), at)
        }
        _ if !replica.is_active() || replica.is_ready() => return Vec::new(),
        Some(_) => return of_containers(state, service, replica),
        None => return Vec::from_iter(unplaced(service, replica)),
    };
    vec![Problem { reason, message, at }]
}

fn unplaced(service: &Service, replica: &Replica) -> Option<Problem> {
    let why = replica.explanation.as_deref()?;
    let explained = || wording::explanation(service, why);
    let is_pull_failing = service.pull.attempts > 0 && service.next_pull().is_some();
    let (reason, message) = match Blocker::of(why) {
        None => (FAILED_SCHEDULING, explained()),
        Some(Blocker::Failed) => (FAILED, explained()),
        Some(_) if is_pull_failing => (FAILED, service.describe_pull()?),
        Some(_) if why.summary.starts_with("persistentvolumeclaim ") => (FAILED_SCHEDULING, explained()),
        Some(Blocker::Pending | Blocker::Promotion) => (WAITING, explained()),
    };
    let at = replica.created_at;
    Some(Problem { reason, message, at })
}

fn of_containers(state: &State, service: &Service, replica: &Replica) -> Vec<Problem> {
    let Some(spec) = pods::spec_of(state, replica) else {
        return Vec::new();
    };
    let mut problems: Vec<Problem> = Vec::new();
    for container in replica.observed.container_statuses(&spec.template) {
        let waiting = pod_status::waiting(service, spec, replica, &container);
        let (reason, why) = match (container.state, waiting) {
            (RunState::Terminated, _) => continue,
            _ if container.message.contains(" is failing") => (UNHEALTHY, container.message.to_string()),
            (RunState::Waiting, ("CrashLoopBackOff", why)) => (BACK_OFF, why),
            (RunState::Waiting, (kind, why)) if kind.ends_with("Error") => (FAILED, why),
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
