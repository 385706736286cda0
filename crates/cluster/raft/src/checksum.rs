//! The checksum of the state at a given index, which servers compare.
//!
//! It is the sum of the hashes of all objects, each with the revision that last changed it. A change therefore subtracts one hash and
//! adds another, and an object that changes many times between two comparisons is hashed twice. Hashing happens when a checksum is
//! requested, not while entries are applied, and a server that is never asked does no work.
//!
//! Out of scope: events and audit records, which no decision reads.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_env::{Env, System};
use gantry_model::DurationMs;
use gantry_state::{Change, Key, Object, State, StoredForm};
use siphasher::sip::SipHasher13;

/// Room for an encoded replica, the most common object, so that its buffer never grows.
const BUFFER_BYTES: usize = 1024;

/// Changes that are older than this are dropped, since they keep old objects in memory. The next checksum then reads the whole state.
const PENDING_AGE_MAX: DurationMs = DurationMs::secs(30);

/// The checksum of the state after one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    /// The index of the entry.
    pub index: u64,
    /// Equal on servers whose objects are equal.
    pub value: u64,
}

/// Returns the SipHash-1-3 of an object's stored form and of the revision that last changed it.
///
/// It detects faults, not forgery: a server could report any checksum. Unlike the standard library's hasher, it is the same in all builds.
///
/// # Errors
/// Fails if the object cannot be encoded.
pub fn object_hash(object: &Object, modified: u64) -> io::Result<u64> {
    let mut bytes = Vec::with_capacity(BUFFER_BYTES);
    bytes.extend_from_slice(&modified.to_le_bytes());
    object.append_to(&mut bytes)?;
    Ok(SipHasher13::new().hash(&bytes))
}

/// Keeps the last checksum, and the changes since.
#[derive(Debug, Default)]
pub struct Checksums {
    /// Locked during a computation. It is `None` before the first.
    last: Mutex<Option<Checksum>>,
    journal: Mutex<Journal>,
}

#[derive(Debug, Default)]
struct Journal {
    /// The newest state.
    state: Arc<State>,
    /// The changes up to `state` that the last checksum lacks; `None` while they are not recorded.
    pending: Option<Vec<Arc<[Change]>>>,
    /// When the first of them was recorded, on the monotonic clock.
    pending_since: DurationMs,
}

impl Checksums {
    /// Records a state that does not follow from the previous one.
    pub fn reset(&self, state: Arc<State>) {
        *self.journal() = Journal {
            state,
            ..Journal::default()
        };
    }

    /// Records the changes that led to a state.
    pub fn record(&self, state: Arc<State>, changes: &Arc<[Change]>) {
        let journal = &mut *self.journal();
        journal.state = state;
        let Some(pending) = &mut journal.pending else { return };
        let now = System.monotonic();
        if pending.is_empty() {
            journal.pending_since = now;
        }
        pending.push(changes.clone());
        if now - journal.pending_since > PENDING_AGE_MAX {
            journal.pending = None;
        }
    }

    /// Returns the result of the last computation.
    pub fn last(&self) -> Option<Checksum> {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the checksum at `index`, which must have been applied. If the changes since that index are not known, it returns the
    /// checksum at a later one. Blocking.
    pub fn at(&self, index: u64) -> io::Result<Checksum> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let base = last.take();
        let mut journal = self.journal();
        let state = journal.state.clone();
        let computed = match (base, journal.pending.as_mut()) {
            (Some(base), Some(pending)) => {
                let index = index.clamp(base.index, state.revision());
                let batches = take_up_to(pending, index);
                journal.pending_since = System.monotonic();
                drop(journal);
                advance(base, &batches, index)?
            }
            (None, _) | (_, None) => {
                journal.pending = Some(Vec::new());
                drop(journal);
                of_state(&state)?
            }
        };
        Ok(*last.insert(computed))
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns all batches, and keeps only those with a change after `index`.
fn take_up_to(pending: &mut Vec<Arc<[Change]>>, index: u64) -> Vec<Arc<[Change]>> {
    let batches = std::mem::take(pending);
    let is_needed = |batch: &&Arc<[Change]>| batch.last().is_some_and(|change| change.revision > index);
    pending.extend(batches.iter().filter(is_needed).cloned());
    batches
}

fn of_state(state: &State) -> io::Result<Checksum> {
    let mut value = 0_u64;
    for stored in state.objects() {
        value = value.wrapping_add(object_hash(&stored.object, stored.modified)?);
    }
    Ok(Checksum {
        index: state.revision(),
        value,
    })
}

/// Applies the changes after `base`, up to `index`.
fn advance(base: Checksum, batches: &[Arc<[Change]>], index: u64) -> io::Result<Checksum> {
    let mut first_and_last: BTreeMap<&Key, (&Change, &Change)> = BTreeMap::new();
    for change in batches.iter().flat_map(|batch| batch.iter()) {
        if change.revision > base.index && change.revision <= index {
            first_and_last.entry(&change.key).or_insert((change, change)).1 = change;
        }
    }
    let mut value = base.value;
    for (first, last) in first_and_last.into_values() {
        if let Some(before) = &first.before {
            value = value.wrapping_sub(object_hash(before, first.modified_before)?);
        }
        if let Some(after) = &last.after {
            value = value.wrapping_add(object_hash(after, last.revision)?);
        }
    }
    Ok(Checksum { index, value })
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;
    use gantry_model::object::TagRecord;
    use gantry_state::{Op, Transaction};

    use super::*;

    fn put(name: u64, content: u64) -> Op {
        Op::put(Object::Tag(TagRecord {
            reference: name.to_string(),
            digest: content.to_string(),
            updated_at: Timestamp(1),
            pushed: false,
        }))
    }

    fn apply(state: &mut State, op: Op) -> Vec<Change> {
        let transaction = Transaction::new(Timestamp(1), vec![op]);
        state.apply(state.revision() + 1, 1, &transaction).1
    }

    #[test]
    fn the_checksum_at_any_index_is_that_of_the_whole_state_however_entries_are_batched() {
        for (batch, step) in [(1, 1), (7, 3), (4, 10)] {
            let checksums = Checksums::default();
            let mut state = State::default();
            let mut expected = vec![checksums.at(0).unwrap()];
            let mut changes = Vec::new();
            let mut asked = 0;
            for number in 1..=140 {
                let op = match number % 5 {
                    0 => Op::Delete(Key::Tag((number % 3).to_string())),
                    _ => put(number % 3, number),
                };
                changes.extend(apply(&mut state, op));
                expected.push(of_state(&state).unwrap());
                if number % batch != 0 {
                    continue;
                }
                checksums.record(Arc::new(state.clone()), &std::mem::take(&mut changes).into());
                while asked + step <= number {
                    asked += step;
                    assert_eq!(checksums.at(asked).unwrap(), expected[asked as usize]);
                }
            }
            assert!(asked > 130);
        }
    }

    #[test]
    fn other_content_under_the_same_key_and_revision_has_another_checksum() {
        let checksum = |content| {
            let mut state = State::default();
            apply(&mut state, put(1, content));
            of_state(&state).unwrap()
        };
        assert_eq!(checksum(1), checksum(1));
        assert_ne!(checksum(1), checksum(2));
    }

    #[test]
    fn a_snapshot_starts_a_new_computation() {
        let checksums = Checksums::default();
        checksums.at(0).unwrap();
        let mut state = State::default();
        apply(&mut state, put(1, 1));
        checksums.reset(Arc::new(state.clone()));
        assert_eq!(checksums.at(0).unwrap(), of_state(&state).unwrap());
    }
}
