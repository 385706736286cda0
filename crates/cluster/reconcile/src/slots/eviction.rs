//! Evicts the replicas that cannot move: those that are pinned to a node, and those that stand for a pod without a workload.
//!
//! Out of scope: all others, which `slot` and `job` replace according to their placement status.

use gantry_model::event::EventKind;
use gantry_model::object::{Replica, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};
use gantry_scheduler::Disruption;

use crate::builder::PlanBuilder;
use crate::slots::placement_status::{device_eviction, node_is_live, taint_eviction};

/// Carries out the `NoExecute` taints that are due, and requeues the service for the others. The successor of a pinned replica waits for
/// its node. Returns whether the service is now being deleted, as a single replica is once it is preempted, evicted by a taint or by the
/// deletion of its node, or lost.
pub(crate) fn evict(builder: &mut PlanBuilder<'_>) -> bool {
    let is_single = builder.service.metadata.single_replica.is_some();
    for replica in builder.replicas() {
        if let Some((due, _)) = device_eviction(builder, replica).filter(|(due, _)| *due > builder.view.now) {
            builder.requeue_at(due);
        }
        let reason = match replica.desired_reason.cause() {
            Some(StopCause::Preempted | StopCause::Tainted) => Some(replica.desired_reason.clone()),
            _ => loss(builder, replica)
                .or_else(|| evict_tainted(builder, replica))
                .or_else(|| is_single.then(|| evict_from_deleted_node(builder, replica))?),
        };
        if let Some(reason) = reason.filter(|_| is_single) {
            builder.record(EventKind::Deleting, reason.to_string());
            builder.edit_service().deleting = true;
            return true;
        }
    }
    false
}

/// Returns why the latest replica of a slot has ended with its node, unless it is replaced. One that its node has evicted stays while an
/// object shows that.
fn loss(builder: &PlanBuilder<'_>, replica: &Replica) -> Option<StopReason> {
    if builder.recovers_replicas() || builder.slot(replica.slot).last()?.id != replica.id {
        return None;
    }
    if replica.is_stopped_by_node() && builder.service.managing_owner().is_none() {
        return Some(replica.observed.message.to_string().into());
    }
    let has_ended = replica.observed.phase == Phase::Lost || replica.desired == Desired::Run;
    let is_removed = has_ended && builder.view.state.node(replica.node?).is_none();
    if is_removed && replica.desired == Desired::Run {
        return Some("its node was removed".into());
    }
    (is_removed || replica.desired_reason.is(StopCause::NodeDown)).then(|| replica.desired_reason.clone())
}

/// Stops a replica that cannot move if a taint evicts it now, and returns the reason.
fn evict_tainted(builder: &mut PlanBuilder<'_>, replica: &Replica) -> Option<StopReason> {
    let node = builder.view.state.node(replica.node.filter(|_| replica.is_active())?)?;
    if node.metadata.tainted_at.is_empty() {
        return None;
    }
    let spec = &*builder.effective_spec(replica);
    let (due, reason) = taint_eviction(builder.view, node, spec, replica)?;
    if due > builder.view.now {
        builder.requeue_at(due);
        return None;
    }
    let is_pinned = spec.behavior.evicts_pinned_replicas() && replica.slot.index().is_some() && spec.is_pinned();
    let cannot_move = is_pinned || builder.service.metadata.single_replica.is_some() || builder.service.is_orphan();
    if !cannot_move || !node_is_live(builder.view, replica) {
        return None;
    }
    builder
        .stop_within_budget(replica, Disruption::Eviction, &reason)
        .then_some(reason)
}

/// Stops a single replica if its node is being deleted, and returns the reason. Its pod cannot change its node.
fn evict_from_deleted_node(builder: &mut PlanBuilder<'_>, replica: &Replica) -> Option<StopReason> {
    let node = builder
        .view
        .state
        .node(replica.node.filter(|_| replica.desired == Desired::Run)?)?;
    let is_latest = builder.slot(replica.slot).last()?.id == replica.id;
    let is_deleted = node.metadata.deleted_at.is_some() && node_is_live(builder.view, replica);
    if !is_deleted || !is_latest {
        return None;
    }
    let reason = StopReason::new(StopCause::Evicted, format!("node {} is deleted", node.name));
    builder
        .stop_within_budget(replica, Disruption::Eviction, &reason)
        .then_some(reason)
}
