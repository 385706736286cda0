//! Replicated services: slots 1 to n. Scale-in removes the highest slots first, after `renumber` has chosen their replicas.

use gantry_model::object::{Slot, StopCause, StopReason};
use gantry_model::phase::{Desired, Phase};

use crate::builder::{Disposition, PlanBuilder};
use crate::plan::DesiredSlots;
use crate::rollouts::{rollout, surplus, window};
use crate::slots::{reap, slot, stateful};
use crate::workloads::job_end;

/// Reconciles every desired slot towards its rollout goal.
pub(crate) fn reconcile_slots(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let slots: Vec<Slot> = wanted.slots.iter().copied().collect();
    let goals = window::goals(builder, &slots).unwrap_or_else(|| rollout::goals(builder, wanted, &slots));
    for (slot, goal) in goals {
        if stateful::may_fill(builder, slot, &slots) {
            slot::reconcile_slot(builder, slot, goal);
        }
    }
    stateful::replace_rejected(builder);
    stop_expired(builder);
}

/// Gives up the replicas that a deadline of their own has ended, so that the next plan replaces them. Their template has not failed.
fn stop_expired(builder: &mut PlanBuilder<'_>) {
    for replica in builder.replicas() {
        if replica.observed.phase == Phase::Failed && replica.metadata().changes.deadline.is_some() {
            builder.terminate(replica, "it has exceeded its deadline", Disposition::Stop);
        }
    }
}

/// Stops the replicas of slots that are no longer desired and deletes their history, except for records that locate
/// data for a later scale-out. The last replicas of a global service, or of one scaled to zero, are retained for their logs.
pub(crate) fn scale_in(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let kept = surplus::kept(builder, wanted);
    for replica in builder.replicas() {
        if wanted.contains(replica.slot)
            || kept.contains(&replica.id)
            || job_end::records_node_completion(builder, replica)
        {
            continue;
        }
        let reason = match replica.slot {
            Slot::Index(_) => StopReason::new(StopCause::ScaledIn, "scaled in"),
            Slot::Node(_) => StopReason::new(StopCause::NodeExcluded, "its node no longer runs this service"),
        };
        if replica.is_active() && !stateful::may_scale_in(builder, replica) {
            continue;
        }
        // Nothing is left to hand over to after a scale to zero.
        if replica.is_member() && !wanted.slots.is_empty() && builder.request_turn(replica).is_err() {
            continue;
        }
        let disposition = reap::disposition(builder, replica, wanted);
        if replica.is_active() {
            builder.force_stop(replica, reason, disposition);
        } else if replica.desired != Desired::Drain {
            builder.terminate(replica, reason, disposition);
        }
    }
}
