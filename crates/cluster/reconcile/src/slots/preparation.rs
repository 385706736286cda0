//! Has the images of successors fetched and unpacked before the replicas that they replace stop.
//!
//! **Invariant:** a serving replica makes way for a successor with another image or node only once the node that is predicted for the
//! successor has reported the images as ready.
//! Out of scope: the prediction and preemption (`leader`), and volume moves, whose target fetches the images while it copies.
//!
//! # Example
//!
//! `db.1` serves on alpha, and revision 2 has a new image.
//!
//! 1. The plan asks where the successor would run. The controller stores the answer, alpha, with `db.1` as its [`Preparation`].
//! 2. The assignment of alpha now lists the image. The slot is unprepared, so the rollout leaves it alone.
//! 3. Alpha reports the image as ready. The rollout stops `db.1`, and the scheduler prefers alpha for the successor.
//! 4. The successor is placed, and keeps the image on the node from now on. The preparation is removed.

use gantry_model::object::{Availability, Preparation, Replica, Rollout, StopReason};
use gantry_model::spec::ServiceSpec;
use gantry_scheduler::Disruption;
use gantry_state::Op;

use crate::builder::PlanBuilder;
use crate::plan::DesiredSlots;
use crate::requirements::budget;
use crate::slots::placement_status::node_is_live;
use crate::slots::turns::waits_for_turn;

/// Requests and removes preparations, and finds the slots that wait for theirs.
pub(crate) fn advance(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    for replica in builder.replicas() {
        let revision = successor_revision(builder, replica).filter(|_| is_awaited(builder, replica, wanted));
        match (revision, replica.preparation()) {
            (Some(revision), _) => prepare(builder, replica, revision),
            (None, Some(stored)) if !is_kept(builder, replica, stored, wanted) => builder.push(Op::Prepare {
                replica: replica.id,
                preparation: None,
            }),
            (None, _) => {}
        }
    }
}

/// Stops a replica before its successor serves, once the images are prepared, its turn has come and its budgets allow it. Returns whether
/// it does.
pub(crate) fn stop_first(
    builder: &mut PlanBuilder<'_>,
    replica: &Replica,
    disruption: Disruption,
    reason: &StopReason,
) -> bool {
    let waits = replica.is_endpoint() && builder.unprepared.contains(&replica.slot);
    if waits || (disruption == Disruption::Eviction && waits_for_turn(builder, replica)) {
        return false;
    }
    builder.stop_within_budget(replica, disruption, reason)
}

/// Returns the revision of the successor of an active replica, if that is going to need another image or node.
fn successor_revision(builder: &mut PlanBuilder<'_>, replica: &Replica) -> Option<u32> {
    let service = builder.service;
    let node = builder.view.state.node(replica.node.filter(|_| replica.is_active())?)?;
    // The choice of another scheduler cannot be predicted.
    if !node.facts.prepares_images || service.spec.mode.is_job() || !service.spec.placement.scheduler.is_empty() {
        return None;
    }
    let is_rolling = service.rollout.as_deref().is_some_and(Rollout::is_open);
    if is_rolling && replica.revision != service.revision && !service.spec.image_pull.pending {
        let differs = has_new_image(&builder.effective_spec(replica), &service.spec)
            || !builder.would_free_node(replica, service.revision);
        return (differs && node_is_live(builder.view, replica)).then_some(service.revision);
    }
    (node.availability == Availability::Drain && stops_for_drain(builder, replica)).then_some(replica.revision)
}

fn has_new_image(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    new.images()
        .any(|(_, digest)| digest.is_some() && old.images().all(|(_, known)| known != digest))
}

/// Whether a replica leaves a drained node before its successor starts. Any other serves while its successor fetches the images.
fn stops_for_drain(builder: &mut PlanBuilder<'_>, replica: &Replica) -> bool {
    let slot = replica.slot;
    let moves = slot.index().is_some() && !builder.is_pinned(slot, replica.revision);
    moves
        && node_is_live(builder.view, replica)
        && (builder.is_exclusive()
            || builder.is_single_writer(slot, replica.revision)
            || builder.lacks_room_beside(replica))
}

/// Whether the replica's slot is to get a successor, and none is on a node.
fn is_awaited(builder: &PlanBuilder<'_>, replica: &Replica, wanted: &DesiredSlots) -> bool {
    // An active replica outlives the successors that fail, and then needs another.
    let is_succeeded = builder.slot(replica.slot).iter().any(|other| {
        other.created_at > replica.created_at && other.node.is_some() && (other.is_active() || !replica.is_active())
    });
    builder.service.suspension.is_none() && wanted.slots.contains(&replica.slot) && !is_succeeded
}

/// Whether a preparation is still needed by a replica that waits to preempt others, or by the successor of one that has stopped.
fn is_kept(builder: &PlanBuilder<'_>, replica: &Replica, stored: &Preparation, wanted: &DesiredSlots) -> bool {
    if replica.is_active() {
        return replica.node.is_none();
    }
    [builder.service.revision, replica.revision].contains(&stored.revision) && is_awaited(builder, replica, wanted)
}

fn prepare(builder: &mut PlanBuilder<'_>, replica: &Replica, revision: u32) {
    let state = builder.view.state;
    let is_waiting = match replica
        .preparation()
        .filter(|stored| is_current(builder, stored, revision))
    {
        Some(stored) => state.is_preparing(&replica.namespace, stored),
        None => {
            builder.predict_successor(replica, revision);
            true
        }
    };
    if is_waiting && budget::serves(state, replica) {
        builder.unprepared.insert(replica.slot);
    }
}

/// Whether a preparation is for this revision, and its node can still take the successor.
fn is_current(builder: &PlanBuilder<'_>, stored: &Preparation, revision: u32) -> bool {
    let placement = &builder.spec_of(revision).placement;
    let node = builder.view.state.node(stored.node);
    let is_usable = node.is_some_and(|node| node.is_schedulable_for(placement) && builder.tenant.may_use(node));
    stored.revision == revision && (stored.is_fallback || is_usable)
}
