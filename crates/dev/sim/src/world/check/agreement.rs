//! All servers have the same entry at each index, and the same state after applying it.

use gantry_state::{Change, State};

use super::Checker;
use crate::world::node::Node;
use crate::world::raft::Entry;

/// Number of entries between state comparisons.
const COMPARE_EVERY: usize = 8;

impl Checker {
    /// Checks an entry that a server has applied.
    pub(crate) fn applied(
        &mut self,
        now: u64,
        index: usize,
        entry: &Entry,
        state: &State,
        changes: &[Change],
        nodes: &[Node],
    ) {
        let name = (entry.term, entry.write.as_ref().map(|(id, _)| *id));
        match self.entries.get(index - 1) {
            Some(known) if *known != name => {
                let message = format!("entry {index} is {known:?} on one server and {name:?} on another");
                self.violation(now, "one-log", message);
            }
            Some(_) => {}
            None => {
                self.entries.push(name);
                self.before = std::mem::replace(&mut self.state, state.clone());
                self.first_applied(now, index, changes, nodes);
            }
        }
        self.compare(now, index, state);
    }

    fn compare(&mut self, now: u64, index: usize, state: &State) {
        if index.is_multiple_of(COMPARE_EVERY) {
            let own = state.fingerprint();
            if *self.fingerprints.entry(index).or_insert(own) != own {
                self.violation(now, "equal-states", format!("states differ at entry {index}"));
            }
        }
    }
}
