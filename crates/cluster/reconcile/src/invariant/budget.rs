//! Drains, relocations, preemption and rollouts together respect the disruption budget.

use std::collections::BTreeSet;

use gantry_model::object::Slot;
use gantry_model::spec::{Amount, Replacement, SharedBudget};
use gantry_scheduler::{Disruptions, is_available};

use super::Step;
use crate::requirements::budget::stops_first;
use crate::requirements::desired::wanted;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let spec = &step.service.spec;
    if follows_other_counts(step) {
        return None;
    }
    // A budget changed by this same write, as in a rollback, was unknown to the other decisions in it.
    let known = step.before.service(step.service.id)?.spec.placement.max_unavailable;
    let recreates = spec
        .update
        .limits()
        .is_some_and(|limits| limits.replacement == Replacement::Recreate);
    if known != spec.placement.max_unavailable || recreates {
        return None;
    }
    let budget = spec
        .placement
        .max_unavailable
        .filter(|_| !spec.mode.is_job() && !step.service.deleting && step.service.suspension.is_none())?;
    let slots = wanted(step.after, step.service).slots;
    let before = slots.difference(&available_before(step)).count();
    let after = slots.difference(&step.serving(step.after)).count();
    let least = u32::from(stops_first(step.before, step.service));
    let allowed = budget.of(u32::try_from(slots.len()).ok()?).max(least);
    (after > before && after > allowed as usize).then(|| {
        format!(
            "{after} of {} slots of {} are unavailable, {allowed} allowed",
            slots.len(),
            step.service.object()
        )
    })
}

/// Whether evictions follow a shared budget that may allow more than the service's own.
fn follows_other_counts(step: &Step<'_>) -> bool {
    let spec = &step.service.spec;
    let mut disruptions = Disruptions::default();
    spec.placement.shared_budgets.iter().any(|budget| {
        let status = disruptions.shared_status(step.before, step.service, budget);
        let has_other_slots = Some(status.wanted) != spec.mode.slots();
        let allows_other_number = spec.placement.max_unavailable != Some(Amount::Count(status.allowed()));
        has_other_slots || allows_other_number || has_other_members(step, budget)
    })
}

/// Whether another service shares the budget. Its slots may make up for those that the selector exempts.
fn has_other_members(step: &Step<'_>, budget: &SharedBudget) -> bool {
    step.before
        .services_in(&step.service.namespace)
        .filter(|other| other.id != step.service.id)
        .flat_map(|other| &other.spec.placement.shared_budgets)
        .any(|other| other.name == budget.name)
}

/// Returns the slots that served before the decision, and whose eviction had not been granted yet.
fn available_before(step: &Step<'_>) -> BTreeSet<Slot> {
    let replicas = step.before.replicas_of(step.service.id);
    let available = replicas.filter(|replica| is_available(step.before, replica));
    available.map(|replica| replica.slot).collect()
}
