//! What keeps a service awake apart from its own demand, and how a sleeping one is updated.
//!
//! **Invariant:** an update of a sleeping service first wakes the revision that went to sleep, and then rolls out like any other. A new
//! revision that fails therefore costs no request.
//! Out of scope: measuring idleness, and the transitions (`leader`).

use gantry_model::Timestamp;
use gantry_model::explain::{Blocker, Explanation, WaitReason};
use gantry_model::object::{Replica, Rollout, Service, Suspension};
use gantry_model::spec::{EndpointMode, QUEUE_TIMEOUT, VolumePolicy};
use gantry_state::State;

use crate::scaling::autoscale::bounds;
use crate::scaling::waking::{has_slept, is_first_start};

/// The status message of a sleeping service.
pub(crate) const ASLEEP: &str = "asleep until the next request or connection";

/// Returns why a service must be awake even without demand, such as `its dependant web runs`.
#[must_use]
pub fn reason_to_be_awake(state: &State, service: &Service) -> Option<String> {
    if service.spec.sleep_after().is_none() {
        return Some("it is no longer set to sleep".to_string());
    }
    if service.rollout.as_deref().is_some_and(Rollout::is_open) {
        return Some(format!("revision {} is being rolled out", service.revision));
    }
    if !service.can_sleep() {
        return Some("it is scaled to zero".to_string());
    }
    let mut policies = service.spec.volume_policies.iter();
    if let Some(policy) = policies.find(|policy| has_backup_command(policy)) {
        return Some(format!(
            "the backup of volume {} runs its `before` command in it",
            policy.volume
        ));
    }
    let mut dependants = state.dependents_of(&service.namespace, &service.name);
    if let Some(dependant) = dependants.find(|dependant| needs_dependencies(state, dependant)) {
        return Some(format!("{} depends on it", dependant.name));
    }
    unseen_traffic(state, service)
}

/// Whether a volume's backup runs a command in the service. During sleep it would skip the command, and save an outdated dump.
fn has_backup_command(policy: &VolumePolicy) -> bool {
    policy.backup.as_ref().is_some_and(|backup| !backup.before.is_empty())
}

/// Returns why the schedule of a service that scales to zero keeps it awake at this time.
#[must_use]
pub fn scheduled_awake(service: &Service, now: Timestamp) -> Option<String> {
    let autoscale = service
        .spec
        .autoscale
        .as_deref()
        .filter(|autoscale| autoscale.min == 0)?;
    let (min, _, since) = bounds(autoscale, now);
    (min > 0).then(|| format!("at least {min}{since}"))
}

/// Returns whether a service runs or is about to.
fn needs_dependencies(state: &State, service: &Service) -> bool {
    let is_rolling = service.suspension.is_none() && service.rollout.as_deref().is_some_and(Rollout::is_running);
    is_rolling
        || service.suspension == Some(Suspension::Starting)
        || state
            .replicas_of(service.id)
            .any(|replica| is_active_or_stopping(state, replica))
}

/// Whether a replica is active, or has yet to exit on a node that is ready.
fn is_active_or_stopping(state: &State, replica: &Replica) -> bool {
    replica.is_active() || (replica.holds_resources() && replica.node.is_some_and(|node| state.is_ready(node)))
}

/// Returns why the nodes cannot see or hold the connections of a workload that only selectors lead to. Validation covers the others.
fn unseen_traffic(state: &State, service: &Service) -> Option<String> {
    let frontends = state.frontends_selecting(service.id);
    if let Some(direct) = frontends
        .iter()
        .find(|frontend| frontend.endpoint_mode == EndpointMode::Dnsrr)
    {
        return Some(format!(
            "the clients of the headless Service {} connect to its replicas directly",
            direct.name
        ));
    }
    let is_unreachable = frontends.is_empty() && service.spec.endpoint_mode == EndpointMode::None;
    is_unreachable.then(|| "no Service selects it, so nothing could wake it".to_string())
}

/// Holds back a rollout while the replicas of the revision that went to sleep start again, but no longer than their clients wait.
/// Returns the reason and that time. `replicas` are in order of slot, and then of age.
pub(crate) fn wake_up_gate(
    service: &Service,
    replicas: &[&Replica],
    now: Timestamp,
) -> Option<(Explanation, Timestamp)> {
    let until = service
        .updated_at
        .after(service.spec.demand.queue_timeout.unwrap_or(QUEUE_TIMEOUT));
    if !service.rollout.as_deref().is_some_and(Rollout::is_running) || now >= until || now < service.updated_at {
        return None;
    }
    let mut slots = replicas.chunk_by(|left, right| left.slot == right.slot);
    let waking = slots.find_map(|slot| waking_replica(slot).filter(|replica| is_outdated(service, replica)))?;
    let summary = format!("waiting for revision {} to wake up", waking.revision);
    Some((
        Explanation::new(WaitReason::Service(Blocker::Pending), summary, ""),
        until,
    ))
}

/// Returns the last replica of a slot if it went to sleep, or if it is the first start after that and has neither served nor failed.
fn waking_replica<'a>(slot: &[&'a Replica]) -> Option<&'a Replica> {
    match *slot {
        [.., last] if has_slept(last) => Some(last),
        [.., earlier, last] if has_slept(earlier) && is_first_start(last) => Some(last),
        _ => None,
    }
}

fn is_outdated(service: &Service, replica: &Replica) -> bool {
    replica.revision != service.revision && service.spec.position_of(replica.slot).is_some()
}

/// Describes when an awake service sleeps, if it does.
pub(crate) fn describe(state: &State, service: &Service) -> Option<String> {
    let after = service.spec.sleep_after()?;
    let reason = reason_to_be_awake(state, service).map(|reason| format!(", but stays awake: {reason}"));
    Some(format!(
        "sleeps after {after} without requests or connections{}",
        reason.unwrap_or_default()
    ))
}
