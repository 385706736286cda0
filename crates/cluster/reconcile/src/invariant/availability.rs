//! A rollout takes no more slots out of service at once than a batch holds.

use std::collections::BTreeSet;

use gantry_model::object::{Replica, Slot, StopCause};
use gantry_model::spec::{Replacement, RolloutEngine};

use super::Step;
use crate::requirements::budget::serves;
use crate::requirements::desired::wanted;
use crate::requirements::strategy::engine_of;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let rollout = step.service.rollout.as_deref().filter(|rollout| rollout.is_running())?;
    let lost = &step.serving(step.before) - &step.serving(step.after);
    let taken: BTreeSet<Slot> = step
        .changed
        .iter()
        .filter(|replica| is_taken_out(step, replica, &lost))
        .map(|replica| replica.slot)
        .collect();
    let slots: BTreeSet<Slot> = step
        .before
        .replicas_of(step.service.id)
        .map(|replica| replica.slot)
        .collect();
    let size = wanted(step.before, step.service).slots.len();
    let batch = match engine_of(&step.service.spec, rollout.kind) {
        RolloutEngine::Window(limits) if limits.replacement == Replacement::Recreate => return None,
        RolloutEngine::Window(limits) => limits.surge(size).max(limits.unavailable(size)),
        RolloutEngine::Batches(config) => config.batch(slots.len()),
    };
    (taken.len() > batch).then(|| {
        format!(
            "{} slots of {} are taken out of service at once, {batch} allowed",
            taken.len(),
            step.service.object()
        )
    })
}

/// Whether the step stops a replica that served, in order to replace it, and its slot is among the `lost` ones.
fn is_taken_out(step: &Step<'_>, replica: &Replica, lost: &BTreeSet<Slot>) -> bool {
    // A replica that was replaced earlier may still advance to its stop while its successor is scaled in.
    let served_there = step
        .before
        .replica(replica.id)
        .is_some_and(|was| was.slot == replica.slot && serves(step.before, was));
    served_there && lost.contains(&replica.slot) && replica.desired_reason.is(StopCause::Replaced)
}
