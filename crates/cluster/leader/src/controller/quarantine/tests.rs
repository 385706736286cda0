//! With a bad service and a good one, the good one gets its replica and the controller becomes idle.

use std::sync::Arc;

use gantry_env::Seeded;
use gantry_model::event::EventKind;
use gantry_model::object::RevisionRecord;
use gantry_model::spec::Mode;
use gantry_model::{Name, NodeId, ObjectRef};
use gantry_state::{Object, Transaction};

use super::*;
use crate::Controller;
use crate::admission::{self, DeleteScope};
use crate::controller::tests::{NO_ACKS, clocks, state};

const GOOD: ServiceId = ServiceId(5);
const BAD: ServiceId = ServiceId(4);

struct Leader {
    controller: Controller,
    state: State,
    ids: u64,
    /// Decides which transactions do not fit into an entry.
    is_too_large: fn(&Transaction) -> bool,
    /// Decides which transactions `apply` cannot process.
    fails: fn(&Transaction) -> bool,
    /// Planning this service panics.
    panics_for: Option<ServiceId>,
}

impl Leader {
    /// A new leader that finds a second service, stored without validation.
    fn with_bad(replicas: u32) -> Self {
        let mut state = state();
        let mut bad = state.service(GOOD).expect("it exists").clone();
        bad.id = BAD;
        bad.name = Name::new("bad").expect("a name");
        Arc::make_mut(&mut bad.spec).mode = Mode::Replicated { replicas };
        let revision = RevisionRecord {
            service: BAD,
            spec: bad.spec.clone(),
            ..state.revision_of(GOOD, 1).expect("it exists").clone()
        };
        let ops = vec![Op::put(Object::Revision(revision)), Op::put(bad)];
        state.apply(2, 1, &Transaction::new(Timestamp(1), ops));
        Self {
            controller: Controller::begin(1, state.clone()),
            state,
            ids: 0,
            is_too_large: |_| false,
            fails: |_| false,
            panics_for: None,
        }
    }

    fn write(&mut self, transaction: &Transaction) -> gantry_state::Outcome {
        let (outcome, changes) = self.state.apply(self.state.revision() + 1, 1, transaction);
        self.controller.changed(self.state.clone(), &changes);
        outcome
    }

    fn settle(&mut self, ms: u64) {
        for _ in 0..1000 {
            let mut ids = |service| {
                assert_ne!(Some(service), self.panics_for, "injected");
                self.ids += 1;
                ReplicaId(self.ids << 32).with_service_bits(service)
            };
            match self.controller.propose(clocks(ms), NO_ACKS, &mut ids) {
                Some(transaction) if (self.is_too_large)(&transaction) => self.controller.too_large(),
                Some(transaction) if (self.fails)(&transaction) => {
                    let outcome = gantry_state::Outcome::Rejected(gantry_state::PreconditionFailure::Failed);
                    self.controller.proposed(Ok(outcome), DurationMs(ms));
                }
                Some(transaction) => {
                    let outcome = self.write(&transaction);
                    self.controller.proposed(Ok(outcome), DurationMs(ms));
                }
                None if self.controller.has_more() => {}
                None => return assert_eq!(self.placed(GOOD), 1),
            }
        }
        panic!("the controller does not become idle");
    }

    fn placed(&self, service: ServiceId) -> usize {
        let replicas = self.state.replicas_of(service);
        replicas.filter(|replica| replica.node == Some(NodeId(1))).count()
    }

    fn reason(&self) -> &str {
        &self.state.service(BAD).expect("it exists").quarantine
    }

    fn events(&self) -> usize {
        self.state
            .events()
            .filter(|event| event.kind == EventKind::Quarantined)
            .count()
    }
}

#[test]
fn a_stored_invalid_service_is_quarantined_once_and_can_be_deleted() {
    let mut leader = Leader::with_bad(4_000_000_000);
    leader.settle(10);
    assert!(leader.reason().contains("limit of 100000"), "{}", leader.reason());
    leader.settle(10 + RETRY_AFTER.0);
    assert_eq!(leader.events(), 1);
    let diagnosis = gantry_reconcile::explain(&leader.state, gantry_reconcile::Target::Service(BAD));
    assert!(diagnosis.expect("it exists").summary.contains("quarantined"));

    let name = |text| Name::new(text).expect("a name");
    let env = Seeded::new(1, Timestamp(20));
    let scope = DeleteScope::Named(vec![name("bad")]);
    let decision = admission::delete(&leader.state, &env, &name("shop"), &scope).expect("it exists");
    leader.write(&decision.transaction);
    leader.settle(20 + RETRY_AFTER.0);
    assert!(leader.state.service(BAD).is_none());
}

#[test]
fn a_stored_invalid_service_can_be_corrected() {
    let mut leader = Leader::with_bad(4_000_000_000);
    leader.settle(10);
    let bad = leader.state.service(BAD).expect("it exists");
    let decision = admission::scale(&leader.state, &Seeded::new(1, Timestamp(20)), bad, 2).expect("2 is valid");
    leader.write(&decision.transaction);
    leader.settle(20);
    assert_eq!((leader.reason(), leader.placed(BAD)), ("", 2));
}

#[test]
fn a_panic_quarantines_its_service_until_a_retry_succeeds() {
    let mut leader = Leader::with_bad(1);
    leader.panics_for = Some(BAD);
    leader.settle(10);
    assert!(leader.reason().contains("injected"), "{}", leader.reason());
    leader.panics_for = None;
    leader.settle(10 + RETRY_AFTER.0);
    assert_eq!((leader.reason(), leader.placed(BAD)), ("", 1));
}

#[test]
fn a_plan_that_exceeds_an_entry_is_written_in_parts() {
    let mut leader = Leader::with_bad(50);
    leader.is_too_large = |transaction| transaction.ops.len() > 8;
    leader.settle(10);
    assert_eq!((leader.events(), leader.placed(BAD)), (0, 50));
}

#[test]
fn an_operation_that_never_fits_quarantines_its_service() {
    let mut leader = Leader::with_bad(3);
    leader.is_too_large = creates_bad_replica;
    leader.settle(10);
    assert!(leader.reason().contains("too large"), "{}", leader.reason());
}

fn creates_bad_replica(transaction: &Transaction) -> bool {
    let is_bad = |object: &Object| matches!(object, Object::Replica(replica) if replica.service == BAD);
    let mut ops = transaction.ops.iter();
    ops.any(|op| matches!(op, Op::Put(object) if is_bad(object)))
}

#[test]
fn an_operation_that_cannot_be_applied_quarantines_its_service() {
    let mut leader = Leader::with_bad(3);
    leader.fails = creates_bad_replica;
    leader.settle(10);
    assert!(leader.reason().contains("cannot be applied"), "{}", leader.reason());
}

#[test]
fn a_report_that_cannot_be_applied_is_dropped_and_the_others_are_written() {
    let mut leader = Leader::with_bad(1);
    leader.fails = |transaction| {
        let mut ops = transaction.ops.iter();
        ops.any(|op| matches!(op, Op::Record(event) if event.message == "bad"))
    };
    let reports = ["first", "bad", "last"].map(|message| {
        Op::Record(NewEvent::new(
            ObjectRef::node("alpha"),
            EventKind::from("report"),
            message,
        ))
    });
    leader.controller.report(reports.into());
    leader.settle(10);
    let written = leader
        .state
        .events()
        .filter(|event| event.kind == EventKind::from("report"));
    let written: Vec<String> = written.map(|event| event.message).collect();
    assert_eq!(written, ["first", "last"]);
    assert_eq!((leader.reason(), leader.placed(BAD)), ("", 1));
}
