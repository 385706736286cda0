//! Carries out or cancels the relocations that the leader requests.
//!
//! A relocating replica is *misplaced* and handled as on a draining node: it serves until its successor does. Unlike a
//! drain, a relocation is optional, so it is cancelled if the successor fails or may not overlap it.
//!
//! **Invariant:** a cancelled relocation stays on its replica for a backoff, during which only relief or an eviction may move it.
//! Out of scope: choosing which replicas to move, and rate limiting (`leader`).

use gantry_model::DurationMs;
use gantry_model::explain::{Explanation, WaitReason};
use gantry_model::object::{RelocationCause, Replica};
use gantry_model::phase::{Desired, Phase};
use gantry_state::{Op, State};

use crate::builder::PlanBuilder;
use crate::placement_status::{PlacementStatus, node_placement_status};
use crate::plan::{Goal, HISTORY_PER_SLOT};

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
        let failures = replicas
            .iter()
            .filter(|later| later.created_at > old.created_at)
            .count();
        let backoff = DurationMs(BACKOFF_FIRST.0 << failures.min(HISTORY_PER_SLOT));
        let deadline = relocation.since.after(backoff);
        if builder.view.now < deadline {
            builder.requeue_at(deadline);
        } else {
            builder.push(Op::ClearRelocation { replica: old.id });
        }
    }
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
    let moves =
        |replica: &&&Replica| replica.is_active() && replica.relocation_reason().is_some() && !goal.replaces(replica);
    let Some(old) = replicas.iter().copied().find(|replica| moves(&replica)) else {
        return false;
    };
    // Those of an earlier relocation or rollout are meant to stop, or have another revision.
    let successors = replicas.iter().filter(|replica| {
        replica.created_at > old.created_at && replica.desired == Desired::Run && !goal.replaces(replica)
    });
    let successors: Vec<&Replica> = successors.copied().collect();
    // The service may have become exclusive, or the replica may have modified a file, since the request.
    let must_stop_first = builder.is_exclusive() || builder.is_single_writer(old.slot, goal.revision);
    let is_stuck =
        !successors.iter().any(|replica| replica.is_endpoint()) && (must_stop_first || check_timeout(builder, old));
    let has_failed = is_stuck || successors.iter().any(|replica| has_successor_failed(replica));
    // Do not cancel if the replica must leave its node anyway.
    if !has_failed || node_placement_status(builder, old) != PlacementStatus::Valid {
        return false;
    }
    // One that has exited is stopped too, or it would count as the end of its slot.
    for successor in successors {
        builder.stop_redundant(successor, "relocation cancelled");
    }
    builder.push(Op::Relocate {
        replica: old.id,
        request: None,
    });
    true
}

/// Whether the successor is unschedulable or exited before it ever served.
fn has_successor_failed(successor: &Replica) -> bool {
    let observed = &successor.observed;
    let is_refused = |why: &Explanation| why.reason != Some(WaitReason::Scheduler);
    let is_unschedulable = successor.node.is_none() && successor.explanation.as_deref().is_some_and(is_refused);
    let has_failed = matches!(observed.phase, Phase::Failed | Phase::Rejected | Phase::Completed);
    // A power cut is no fault of the successor.
    let has_crashed = observed.total_restarts() > 0 && !observed.last_exit.is_some_and(|exit| exit.vanished);
    let never_served = observed.ready_since.is_none() && (has_failed || has_crashed);
    is_unschedulable || never_served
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
        return Some(match relocation.cancelled {
            false => format!("is being relocated to a better node: {reason}"),
            true => format!("its relocation was cancelled because the successor did not become ready: {reason}"),
        });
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
