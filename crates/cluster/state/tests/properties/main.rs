//! Property tests of the state machine under random transactions.
//!
//! There are few ids and names, so that transactions often touch the same objects.

mod generate;
mod model;

use std::sync::Arc;

use gantry_model::ObjectRef;
use gantry_model::event::EventKind;
use gantry_state::{
    EVENTS_KEPT, NewEvent, Op, Outcome, Precondition, PreconditionFailure, SNAPSHOT_FORMAT, State, Transaction,
};
use proptest::prelude::*;

use crate::generate::{history, key, transaction};
use crate::model::{agree_with_naive_lookups, assert_equivalent, bytes};

fn applied(history: &[(u64, Transaction)]) -> State {
    let mut state = State::default();
    for (index, (term, transaction)) in history.iter().enumerate() {
        state.apply(index as u64 + 1, *term, transaction);
    }
    state
}

fn loaded(state: &State) -> State {
    rmp_serde::from_slice(&bytes(state)).expect("snapshot deserializes")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn invariants_hold_after_every_transaction(history in history()) {
        let mut state = State::default();
        for (index, (term, transaction)) in history.iter().enumerate() {
            let (_, changes) = state.apply(index as u64 + 1, *term, transaction);
            prop_assert_eq!(state.violations_of(&changes), vec![]);
            prop_assert_eq!(state.violations(), vec![]);
        }
    }

    #[test]
    fn rejected_transaction_changes_only_the_revision(history in history(), transaction in transaction(), key in key()) {
        let before = applied(&history);
        let mut after = before.clone();
        let index = before.revision() + 1;
        let exists = before.get(&key).is_some();
        let failing = if exists { Precondition::Absent(key.clone()) } else { Precondition::Unchanged { key: key.clone(), modified: 0 } };
        let reason = if exists { PreconditionFailure::Exists(key) } else { PreconditionFailure::Gone(key) };
        let mut rejected = transaction;
        rejected.require = vec![failing];
        let (outcome, changes) = after.apply(index, 1, &rejected);
        prop_assert_eq!(outcome, Outcome::Rejected(reason));
        prop_assert!(changes.is_empty());
        let mut skipped = before;
        skipped.skip(index);
        prop_assert_eq!(bytes(&after), bytes(&skipped));
        agree_with_naive_lookups(&after)?;
    }

    #[test]
    fn service_and_its_revision_share_one_spec(history in history()) {
        // Round-trip as a follower's log does, so that every object is deserialized separately.
        let bytes = rmp_serde::to_vec_named(&history).expect("history serializes");
        let state = applied(&rmp_serde::from_slice::<Vec<(u64, Transaction)>>(&bytes).expect("history deserializes"));
        for state in [&state, &loaded(&state)] {
            for service in state.services() {
                let revision = state.revision_of(service.id, service.revision);
                let equal = revision.filter(|revision| revision.spec == service.spec);
                prop_assert!(equal.is_none_or(|revision| Arc::ptr_eq(&revision.spec, &service.spec)));
            }
        }
    }

    #[test]
    fn reapplying_an_entry_changes_nothing(history in history(), transaction in transaction()) {
        let before = applied(&history);
        for index in 0..=before.revision() {
            let mut again = before.clone();
            let (_, changes) = again.apply(index, 1, &transaction);
            prop_assert!(changes.is_empty());
            prop_assert_eq!(bytes(&again), bytes(&before));
        }
    }

    #[test]
    fn transaction_encoding_round_trips(history in history(), last in transaction()) {
        // Duplicate each operation to exercise the delta encoding.
        let ops = history.into_iter().flat_map(|(_, transaction)| transaction.ops).flat_map(|op| [op.clone(), op]).collect();
        let all = Transaction { ops, ..last };
        let written = rmp_serde::to_vec_named(&all)?;
        prop_assert_eq!(&rmp_serde::from_slice::<Transaction>(&written)?, &all);
    }

    #[test]
    fn batched_operations_equal_sequential_operations(history in history()) {
        let entry = |ops| (1, Transaction::new(gantry_model::Timestamp(9), ops));
        let ops: Vec<Op> = history.into_iter().flat_map(|(_, transaction)| transaction.ops).collect();
        let singly = applied(&ops.iter().map(|op| entry(vec![op.clone()])).collect::<Vec<_>>());
        let together = applied(&[entry(ops)]);
        prop_assert_eq!(model::objects(&together), model::objects(&singly));
        prop_assert!(together.events().eq(singly.events()));
    }

    #[test]
    fn snapshot_round_trips(history in history()) {
        let state = applied(&history);
        let copy = loaded(&state);
        assert_equivalent(&copy, &state)?;
        prop_assert_eq!(copy.violations(), vec![]);
    }

    #[test]
    fn restored_state_evolves_like_the_original(earlier in history(), later in history()) {
        let mut original = applied(&earlier);
        let mut restored = loaded(&original);
        for (offset, (term, transaction)) in later.iter().enumerate() {
            let index = earlier.len() as u64 + offset as u64 + 1;
            let (left, left_changes) = original.apply(index, *term, transaction);
            let (right, right_changes) = restored.apply(index, *term, transaction);
            prop_assert_eq!(left, right);
            prop_assert_eq!(left_changes.len(), right_changes.len());
        }
        assert_equivalent(&restored, &original)?;
    }

    #[test]
    fn indexes_agree_with_table_scans(history in history()) {
        let mut state = State::default();
        for (index, (term, transaction)) in history.iter().enumerate() {
            state.apply(index as u64 + 1, *term, transaction);
            agree_with_naive_lookups(&state)?;
        }
    }

    #[test]
    fn replaying_changes_reproduces_the_state(history in history()) {
        let mut state = State::default();
        let mut copy = std::collections::BTreeMap::new();
        for (index, (term, transaction)) in history.iter().enumerate() {
            let (_, changes) = state.apply(index as u64 + 1, *term, transaction);
            for change in changes {
                prop_assert_eq!(change.revision, state.revision());
                prop_assert!(change.before.is_some() || change.after.is_some());
                let before = match change.after {
                    Some(after) => copy.insert(change.key, after),
                    None => copy.remove(&change.key),
                };
                prop_assert_eq!(before, change.before);
            }
            let stored = model::objects(&state);
            prop_assert_eq!(&copy, &stored);
        }
    }

    #[test]
    fn clones_are_unaffected_by_later_writes(earlier in history(), later in history()) {
        let mut state = applied(&earlier);
        let view = state.clone();
        let before = bytes(&view);
        for (offset, (term, transaction)) in later.iter().enumerate() {
            state.apply(earlier.len() as u64 + offset as u64 + 1, *term, transaction);
        }
        prop_assert_eq!(bytes(&view), before);
    }
}

#[test]
fn old_events_are_evicted_and_sequence_numbers_continue() {
    let mut state = State::default();
    let count = EVENTS_KEPT as u64 + 100;
    for index in 1..=count {
        let event = Op::Record(NewEvent::new(
            ObjectRef::cluster(),
            EventKind::from("counted"),
            index.to_string(),
        ));
        state.apply(index, 1, &Transaction::new(gantry_model::Timestamp(index), vec![event]));
    }
    assert_eq!(state.events().count(), EVENTS_KEPT);
    assert_eq!(state.events().next().map(|event| event.sequence), Some(101));
    assert_eq!(state.events().next_back().map(|event| event.sequence), Some(count));
    assert_eq!(
        loaded(&state).events().next_back().map(|event| event.sequence),
        Some(count)
    );
}

#[test]
fn write_from_another_term_is_rejected() {
    let mut state = State::default();
    let write = Transaction::default().requiring(Precondition::Term(3));
    assert_eq!(
        state.apply(1, 4, &write).0,
        Outcome::Rejected(PreconditionFailure::Term { expected: 3, actual: 4 })
    );
    assert_eq!(state.apply(2, 3, &write).0, Outcome::Committed { revision: 2 });
}

#[test]
fn snapshot_of_another_format_is_rejected() {
    #[derive(serde::Serialize)]
    struct Other {
        format: u32,
        revision: u64,
        events_recorded: u64,
        objects: Vec<u8>,
        events: Vec<u8>,
    }
    for format in [SNAPSHOT_FORMAT - 1, SNAPSHOT_FORMAT + 1] {
        let other = Other {
            format,
            revision: 1,
            events_recorded: 0,
            objects: vec![],
            events: vec![],
        };
        let bytes = rmp_serde::to_vec_named(&other).expect("snapshot serializes");
        let error = rmp_serde::from_slice::<State>(&bytes).expect_err("the format is rejected");
        assert!(error.to_string().contains(&format!("has format {format},")), "{error}");
    }
}
