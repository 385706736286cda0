//! Moves one replica of a service at a time, if it must stop before its successor starts and no disruption budget decides.
//!
//! For example, a drained node has `db.1` and `db.2` of an exclusive service. `db.2` serves until `db.1` is ready on another node.
//!
//! Out of scope: replicas that move with their local volumes, which `volume_moves` orders.

use std::collections::BTreeSet;

use gantry_model::object::{Node, Replica, Slot, StopCause};
use gantry_model::{DurationMs, Timestamp};
use gantry_scheduler::has_budget;
use gantry_state::State;

use crate::builder::PlanBuilder;
use crate::requirements::budget::{serves, stops_first};
use crate::slots::placement_status::{PlacementStatus, node_is_live, node_placement_status};

/// How long a replica that has to move waits for the previous one of its service. One that keeps failing must not block a drain.
pub const TURN_WAIT_MAX: DurationMs = DurationMs::secs(300);

/// Whether a replica that has to move must serve until another one has moved. If so, requeues the service for the end of the wait.
pub(crate) fn waits_for_turn(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let state = builder.view.state;
    if replica.slot.index().is_none() || !serves(state, replica) || is_urgent(builder, replica) {
        return false;
    }
    let others = builder.replicas().filter(|other| other.slot != replica.slot);
    let Some(since) = others.filter_map(|other| disrupted_since(builder, other)).max() else {
        return false;
    };
    let deadline = builder.view.deadline(since, TURN_WAIT_MAX);
    if deadline <= builder.view.now || has_budget(builder.service) || shares_volume(state, replica) {
        return false;
    }
    builder.requeue_at(deadline);
    true
}

/// A shutdown stops the replica in any case, and a taint evicts at a time that the user has chosen.
fn is_urgent(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    let node = replica.node.and_then(|id| builder.view.state.node(id));
    let status = node_placement_status(builder, replica);
    node.is_some_and(Node::is_shutting_down)
        || matches!(status, PlacementStatus::MustMigrate(reason) if reason.is(StopCause::Tainted))
}

/// Whether another slot uses a single-node volume of the replica. No successor gets that volume until all of its users have stopped.
fn shares_volume(state: &State, replica: &Replica) -> bool {
    replica
        .csi_volumes()
        .filter(|volume| !volume.is_multi_node)
        .flat_map(|volume| state.csi_users(&volume.id))
        .any(|user| (user.service, user.slot) != (replica.service, replica.slot))
}

/// If the replica was taken out of service on purpose and its slot does not serve again yet, returns when the wait for that began.
/// The time that the replica needs to stop does not count.
fn disrupted_since(builder: &PlanBuilder<'_>, replica: &Replica) -> Option<Timestamp> {
    let is_retired = builder.is_retired(replica);
    if !(is_retired || was_disrupted(builder, replica)) || builder.service.spec.position_of(replica.slot).is_none() {
        return None;
    }
    let slot = builder.slot(replica.slot);
    if slot
        .iter()
        .any(|other| serves(builder.view.state, other) && !builder.is_retired(other))
    {
        return None;
    }
    if is_retired || (replica.holds_resources() && node_is_live(builder.view, replica)) {
        return Some(builder.view.now);
    }
    let successor = slot.iter().find(|other| other.created_at > replica.created_at);
    let ended_at = successor.map_or(replica.observed.at, |successor| successor.created_at);
    replica.desired_since.get().max(Some(ended_at))
}

fn was_disrupted(builder: &PlanBuilder<'_>, replica: &Replica) -> bool {
    use StopCause::{Evicted, Other, Relocated, Replaced, Tainted, VolumeMoved};
    match replica.desired_reason.cause() {
        Some(Evicted | Relocated | Replaced | Tainted | VolumeMoved) => true,
        // A node that no longer meets a constraint has no cause of its own.
        Some(Other) => matches!(node_placement_status(builder, replica), PlacementStatus::MustMigrate(_)),
        _ => false,
    }
}

/// Returns the evicted replica whose successor `replica` waits for: the latest one of another slot that does not serve again yet.
pub(crate) fn preceding_eviction<'a>(state: &'a State, replica: &Replica) -> Option<&'a Replica> {
    let service = state.service(replica.service)?;
    let spec = &service.spec;
    if spec.is_pinned() || !stops_first(state, service) {
        return None;
    }
    let serving = state.replicas_of(replica.service).filter(|other| serves(state, other));
    let served: BTreeSet<Slot> = serving.map(|other| other.slot).collect();
    state
        .replicas_of(replica.service)
        .filter(|other| other.slot != replica.slot && !served.contains(&other.slot))
        .filter(|other| other.desired_reason.is(StopCause::Evicted) && spec.position_of(other.slot).is_some())
        .max_by_key(|other| other.desired_since.get())
}
