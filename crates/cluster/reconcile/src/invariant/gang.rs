//! A decision that fills an empty slot of a gang leaves the gang with all the slots that it needs.

use gantry_model::object::Service;

use super::Step;
use crate::requirements::gang_slots::GangSlots;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let gang = step.service.gang()?;
    step.placed().next()?;
    let members: Vec<&Service> = step
        .before
        .gang_members(step.before.service(step.service.id)?)
        .collect();
    let before = GangSlots::of(step.before, &members);
    before.vacancies.get(&step.service.id)?;
    let filled = step
        .placed()
        .find(|replica| !before.filled.contains(&(replica.service, replica.slot)))?;
    let present = GangSlots::of(step.after, &members).present;
    let required = before.required();
    (present < required).then(|| {
        format!(
            "{} is placed while gang {} has {present} of {required} replicas",
            filled.object(),
            gang.name
        )
    })
}
