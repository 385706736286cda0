//! Reconstructs past states from change records.
//!
//! Out of scope: objects whose changes are not given, events and audit records, which all stay as they are.

use crate::{Change, State, Stored};

impl State {
    /// Returns to `revision` by undoing `changes`, which are in the order in which they were applied and end at this state.
    pub fn rewind(&mut self, changes: &[Change], revision: u64) {
        for change in changes.iter().rev() {
            let before = change.before.clone().map(|object| Stored {
                modified: change.modified_before,
                object,
            });
            self.restore(change, before);
        }
        self.revision = revision;
    }

    /// Repeats changes that [`Self::rewind`] has undone.
    pub fn replay(&mut self, changes: &[Change]) {
        for change in changes {
            let after = change.after.clone().map(|object| Stored {
                modified: change.revision,
                object,
            });
            self.restore(change, after);
            self.revision = change.revision;
        }
    }

    fn restore(&mut self, change: &Change, stored: Option<Stored>) {
        if let Some(current) = self.objects.remove(&change.key) {
            self.indexes_mut().remove(&current.object);
        }
        if let Some(stored) = stored {
            self.indexes_mut().insert(&stored.object);
            self.objects.insert(&change.key, stored);
        }
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::resource::{Resource, Spec, UserSpec};
    use gantry_model::{Name, Timestamp};

    use super::*;
    use crate::{Key, Op, Transaction};

    #[test]
    fn every_past_state_is_reached_in_both_directions() {
        let name = |text: &str| Name::new(text).expect("valid name");
        let user = |text: &str| Resource::new(None, name(text), Spec::User(UserSpec::default()));
        let transactions = [
            vec![Op::put(user("a")), Op::put(user("b"))],
            vec![Op::put(user("a")), Op::put(user("a"))],
            vec![Op::Delete(Key::Resource(user("b").key())), Op::put(user("c"))],
        ];
        let mut state = State::default();
        let mut past = Vec::new();
        let mut changes = Vec::new();
        for (index, ops) in (1..).zip(transactions) {
            past.push((state.clone(), changes.len()));
            changes.extend(state.apply(index, 1, &Transaction::new(Timestamp(1), ops)).1);
        }
        for (expected, first) in past {
            let mut moved = state.clone();
            moved.rewind(&changes[first..], expected.revision());
            assert_eq!(moved.fingerprint(), expected.fingerprint());
            moved.replay(&changes[first..]);
            assert_eq!(moved.fingerprint(), state.fingerprint());
        }
    }
}
