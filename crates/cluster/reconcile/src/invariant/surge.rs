//! A slot has one active replica, and a second only while it is being replaced.

use std::collections::BTreeMap;

use gantry_model::object::Slot;

use super::Step;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let mut active: BTreeMap<Slot, usize> = step.created().map(|replica| (replica.slot, 0)).collect();
    for replica in step
        .after
        .replicas_of(step.service.id)
        .filter(|replica| replica.is_active())
    {
        active.entry(replica.slot).and_modify(|count| *count += 1);
    }
    let (slot, count) = active.into_iter().find(|(_, count)| *count > 2)?;
    Some(format!(
        "slot {slot} of {} has {count} active replicas",
        step.service.object()
    ))
}
