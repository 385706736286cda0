//! The replicas that no workload controls: those that stand for a pod, and those that a deleted workload has left in their slots.
//!
//! **Invariant:** such a replica gets a successor only if it never ran, or if a drain of its node or a move of its volumes takes it along.

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, Replica, Service, StopCause};
use gantry_model::phase::{Desired, Phase};

use crate::builder::PlanBuilder;
use crate::plan::{DesiredSlots, Goal};
use crate::slots::slot;
use crate::workloads::job;

/// Maintains the slots of a service that has outlived its workload, without a rollout. It is deleted with its last replica.
pub(crate) fn advance(builder: &mut PlanBuilder<'_>, wanted: &DesiredSlots) {
    let service: &Service = builder.service;
    let mut remains = builder.replicas().any(|replica| {
        replica.holds_resources() || (replica.desired == Desired::Run && replica.observed.phase != Phase::Stopped)
    });
    if service.spec.mode.is_job() {
        job::stop_misplaced(builder, wanted);
    } else {
        for &slot in &wanted.slots {
            let Some(last) = builder.slot(slot).last().filter(|last| continues(builder, last)) else {
                continue;
            };
            let revision = match builder.is_runnable(last.revision) {
                true => last.revision,
                false => service.revision,
            };
            let replacing = None;
            slot::reconcile_slot(builder, slot, Goal { revision, replacing });
            remains = true;
        }
    }
    if !remains {
        builder.record(EventKind::Deleting, "its workload was deleted, and no replica is left");
        builder.edit_service().deleting = true;
    }
}

/// Whether the slot of this replica, which is its latest, is still to be filled.
fn continues(builder: &PlanBuilder<'_>, last: &Replica) -> bool {
    if last.desired == Desired::Run {
        return !builder.is_retired(last) && last.observed.phase != Phase::Stopped;
    }
    let node = last.node.and_then(|id| builder.view.state.node(id));
    let is_drained = node.is_some_and(|node| node.availability == Availability::Drain);
    last.desired_reason.is(StopCause::VolumeMoved) || (last.desired_reason.is(StopCause::Evicted) && is_drained)
}
