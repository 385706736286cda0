//! Preconditions and events that admission and the background tasks both add to their transactions.

use gantry_state::{Key, NewEvent, Op, Precondition, State};

/// Returns a precondition that the object is unchanged since `state`.
#[must_use]
pub fn unchanged(state: &State, key: Key) -> Precondition {
    match state.modified(&key) {
        0 => Precondition::Absent(key),
        modified => Precondition::Unchanged { key, modified },
    }
}

/// How many of the latest events are searched for a repetition.
const RECENT_EVENTS: usize = 200;

/// Returns the operation that records `event`, unless the same event was recorded recently.
#[must_use]
pub fn record_once(state: &State, event: NewEvent) -> Option<Op> {
    let mut recent = state.events().rev().take(RECENT_EVENTS);
    let is_repeated = recent.any(|known| known.object == event.object && known.message == event.message);
    (!is_repeated).then_some(Op::Record(event))
}
