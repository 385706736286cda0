//! Carries out or cancels the relocations that the leader requests.
//!
//! A relocating replica is *misplaced* and handled as on a draining node: it serves until its successor does. Unlike a
//! drain, a relocation is optional, so it is cancelled if the successor fails or may not overlap it.
//!
//! **Invariant:** a cancelled relocation stays on its replica for a backoff, during which only relief or an eviction may move it.
//! An operator's one-time consolidation ends the backoff.
//! Out of scope: choosing which replicas to move, and rate limiting (`leader`).

use gantry_model::event::EventKind;
use gantry_model::explain::WaitReason;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{Relocation, RelocationCause, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_model::{DurationMs, Timestamp};
use gantry_scheduler::{NotRelocatable, check_service_relocatable};
use gantry_state::{NewEvent, Op, State};

use crate::builder::PlanBuilder;
use crate::calendar::utc_time;
use crate::plan::{Goal, HISTORY_PER_SLOT};
use crate::slots::placement_status::{PlacementStatus, node_placement_status};

/// How long the successor on a chosen target may take to serve, as Kubernetes' default progress deadline. Other moves wait for it.
const SUCCESSOR_TIMEOUT: DurationMs = DurationMs::secs(600);

/// The least time between the starts of a cancelled relocation and of the next. It doubles with each successor in the slot's history.
const BACKOFF_FIRST: DurationMs = DurationMs::secs(15 * 60);

/// Removes a cancelled relocation once its backoff has passed. That change also makes the leader look for moves again.
pub(crate) fn clear_cancelled(builder: &mut PlanBuilder<'_>, replicas: &[&Replica]) {
    for old in replicas.iter().filter(|replica| replica.is_active()) {
        let Some(relocation) = old.extra.relocation.as_ref().filter(|relocation| relocation.cancelled) else {
            continue;
        };
        let deadline = end_of_backoff(old, relocation, replicas.iter().copied());
        if builder.view.now < deadline {
            builder.requeue_at(deadline);
        } else {
            builder.push(Op::ClearRelocation { replica: old.id });
        }
    }
}

/// Returns when a replica may move again after its relocation was cancelled. `replicas` include those of its slot. A successor that
/// found no node leaves no record, and so does not count.
fn end_of_backoff<'a>(
    old: &Replica,
    relocation: &Relocation,
    replicas: impl Iterator<Item = &'a Replica>,
) -> Timestamp {
    let failures = replicas
        .filter(|later| later.slot == old.slot && later.created_at > old.created_at && later.node.is_some())
        .count();
    let backoff = BACKOFF_FIRST.doubled(failures.min(HISTORY_PER_SLOT) as u32);
    relocation.since.after(backoff)
}

/// Whether a relocation to a chosen target has timed out. If it still may, requeues the service for that time.
fn check_timeout(builder: &mut PlanBuilder<'_>, old: &Replica) -> bool {
    let Some(relocation) = old
        .relocation()
        .filter(|relocation| relocation.request.target.is_some())
    else {
        return false;
    };
    let deadline = relocation.since.after(SUCCESSOR_TIMEOUT);
    if builder.view.now < deadline {
        builder.requeue_at(deadline);
    }
    builder.view.now >= deadline
}

/// Cancels a relocation whose successor failed or cannot start first, and returns whether it did. `replicas` are the
/// slot's replicas, oldest first.
pub(crate) fn cancel_failed(builder: &mut PlanBuilder<'_>, replicas: &[&Replica], goal: Goal) -> bool {
    // A member stops first, after its handover.
    if builder.service.spec.template.replication.is_some() {
        return false;
    }
    let mut current = replicas
        .iter()
        .copied()
        .filter(|replica| replica.is_active() && !goal.replaces(replica));
    let Some(old) = current.find(|replica| replica.relocation().is_some()) else {
        return false;
    };
    // Those of an earlier relocation or rollout are meant to stop, or have another revision.
    let successors = replicas.iter().filter(|replica| {
        replica.created_at > old.created_at && replica.desired == Desired::Run && !goal.replaces(replica)
    });
    let successors: Vec<&Replica> = successors.copied().collect();
    let Some(cause) = failure(builder, old, &successors, goal) else {
        return false;
    };
    // Do not cancel if the replica must leave its node anyway.
    if node_placement_status(builder, old) != PlacementStatus::Valid {
        return false;
    }
    // One that has exited is stopped too, or it would count as the end of its slot.
    for successor in successors {
        builder.stop_redundant(successor, "relocation cancelled");
    }
    cancel(builder, old, &cause);
    true
}

/// Cancels the relocation of a replica, and records an event with `cause`, which completes "cancelled, because".
pub(crate) fn cancel(builder: &mut PlanBuilder<'_>, old: &Replica, cause: &str) {
    let Some(relocation) = old.relocation() else { return };
    let retry_at = utc_time(end_of_backoff(old, relocation, builder.slot(old.slot).iter().copied()));
    let message =
        format!("keeps running, and may move again at {retry_at}: its relocation was cancelled, because {cause}");
    let event = NewEvent::new(
        old.reference(),
        EventKind::Warning,
        truncate(&message, MESSAGE_BYTES_MAX),
    );
    builder.push(Op::Relocate {
        replica: old.id,
        request: None,
    });
    builder.push(Op::Record(event));
}

/// Returns why a relocation has failed, if it has.
fn failure(builder: &mut PlanBuilder<'_>, old: &Replica, successors: &[&Replica], goal: Goal) -> Option<String> {
    let state = builder.view.state;
    if let Some(cause) = successors
        .iter()
        .find_map(|successor| successor_failure(state, successor))
    {
        return Some(cause);
    }
    if successors.iter().any(|successor| successor.is_endpoint()) {
        return None;
    }
    // The service may have become exclusive, or the replica may have modified a file, since the request.
    if builder.is_exclusive() || builder.is_single_writer(old.slot, goal.revision) {
        return Some("no successor may run beside it".to_string());
    }
    // It may also have been released by its workload, for example to debug it.
    if check_service_relocatable(state, builder.service) == Err(NotRelocatable::BarePod) {
        return Some(format!("it {}", NotRelocatable::BarePod));
    }
    check_timeout(builder, old).then(|| format!("its successor was not ready within {SUCCESSOR_TIMEOUT}"))
}

/// Describes a successor that is unschedulable, or that exited before it ever served.
fn successor_failure(state: &State, successor: &Replica) -> Option<String> {
    let Some(node) = successor.node else {
        let why = successor.explanation.as_deref()?;
        let is_refused = why.reason != Some(WaitReason::Scheduler);
        return is_refused.then(|| format!("its successor has no node: {}", why.summary));
    };
    let observed = &successor.observed;
    let has_failed = matches!(observed.phase, Phase::Failed | Phase::Rejected | Phase::Completed);
    // A power cut is no fault of the successor.
    let has_crashed = observed.total_restarts() > 0 && !observed.last_exit.is_some_and(|exit| exit.vanished);
    if observed.ready_since.is_some() || !(has_failed || has_crashed) {
        return None;
    }
    let failure = format!("its successor failed on node {}", state.node_name(node));
    Some(match observed.message.is_empty() {
        true => failure,
        false => format!("{failure}: {}", observed.message),
    })
}

/// Whether a replica that is not ready, as after a reboot, stays until its successor serves or times out. It may recover first.
pub(crate) fn awaits_successor(builder: &PlanBuilder<'_>, old: &Replica) -> bool {
    let is_planned = old.relocation().is_some_and(|relocation| {
        matches!(
            relocation.request.cause,
            RelocationCause::Room | RelocationCause::Consolidation
        )
    });
    is_planned && node_placement_status(builder, old) == PlacementStatus::Valid
}

/// Describes why a replica is relocating, or the relocation that created it.
pub(crate) fn explain(state: &State, replica: &Replica) -> Option<String> {
    if let Some(relocation) = &replica.extra.relocation {
        let reason = &relocation.request.reason;
        if relocation.request.cause == RelocationCause::Eviction && !relocation.cancelled {
            return Some("was evicted, and serves until it can be replaced".to_string());
        }
        if !relocation.cancelled {
            return Some(format!("is being relocated to a better node: {reason}"));
        }
        let retry_at = utc_time(end_of_backoff(replica, relocation, state.replicas_of(replica.service)));
        return Some(format!(
            "may move again at {retry_at}, or with `gantry cluster consolidate`: its relocation was cancelled ({reason})"
        ));
    }
    let same_slot = state
        .replicas_of(replica.service)
        .filter(|other| other.slot == replica.slot);
    let earlier = same_slot.filter(|other| (other.created_at, other.id) < (replica.created_at, replica.id));
    let before = earlier.max_by_key(|other| (other.created_at, other.id))?;
    let from = before.node.and_then(|node| state.node(node));
    let from = from.map_or_else(String::new, |node| format!(" from node {}", node.name));
    before
        .relocation_reason()
        .map(|reason| format!("its slot was relocated{from}: {reason}"))
}
