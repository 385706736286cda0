//! An exclusive slot gets a new replica only when its previous replicas have exited or are unreachable. Whether
//! unreachable replicas have stopped depends on timing, and can only be checked by observing the machines.

use gantry_model::object::Replica;
use gantry_state::State;

use super::Step;
use crate::is_exclusive;

pub(super) fn check(step: &Step<'_>) -> Option<String> {
    let state = step.after;
    let id = step.service.id;
    let was_exclusive = step.before.service(id).is_some_and(|was| is_exclusive(&was.spec));
    if !was_exclusive || !is_exclusive(&step.service.spec) {
        return None;
    }
    step.created().chain(step.placed()).find_map(|new| {
        let other = state
            .replicas_of(id)
            .find(|other| other.slot == new.slot && other.id != new.id && runs(state, other))?;
        Some(format!(
            "{} is created or placed while {} may run in its slot",
            new.object(),
            other.id
        ))
    })
}

/// Whether the replica holds resources on a node that is ready.
fn runs(state: &State, replica: &Replica) -> bool {
    replica.holds_resources() && replica.node.is_some_and(|node| state.is_ready(node))
}
