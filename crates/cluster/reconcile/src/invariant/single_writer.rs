//! A replica that writes private node-local data is not placed on a node where its predecessor may still run.

use super::Step;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    step.placed().find_map(|new| {
        let revision = step.before.revision_of(new.service, new.revision);
        let node = new
            .node
            .filter(|_| revision.is_some_and(|revision| revision.spec.is_single_writer()))?;
        let mut running = step.after.replicas_on(node).filter(|other| other.holds_resources());
        let other =
            running.find(|other| (other.service, other.slot) == (new.service, new.slot) && other.id != new.id)?;
        Some(format!(
            "{} is placed while {} may use its data",
            new.object(),
            other.id
        ))
    })
}
