//! A replica that writes private node-local data is not placed on a node where its predecessor may still run.

use super::Step;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    step.placed().find_map(|new| {
        let spec = step.before.effective_spec(new);
        let node = new.node.filter(|_| spec.is_some_and(|spec| spec.is_single_writer()))?;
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
