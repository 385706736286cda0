//! Finds the nodes that joined after the recovered state, and may hold the newest data.
//!
//! The state knows of them only through the events of their refusal.

use std::collections::BTreeSet;

use gantry_model::NodeId;
use gantry_model::event::EventKind;
use gantry_state::State;

/// Returns the nodes that were refused, and have neither registered nor been revoked since. Reads all events.
#[must_use]
pub fn find(state: &State) -> BTreeSet<NodeId> {
    let refusals = state.events().filter(|event| event.kind == EventKind::UnknownNode);
    refusals
        .filter_map(|event| event.object.name.parse::<NodeId>().ok())
        .filter(|node| state.node(*node).is_none() && !state.is_revoked(&node.to_string()))
        .collect()
}

/// Like [`find`], but reads no events in a cluster that was never recovered.
pub(crate) fn find_if_recovered(state: &State) -> BTreeSet<NodeId> {
    state.recovery().map(|_| find(state)).unwrap_or_default()
}
