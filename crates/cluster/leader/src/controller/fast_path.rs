//! The fast path: schedules new replicas inside the Raft entry of the API write that creates them, saving one of two
//! consensus rounds. Used only if the controller is idle and the write results in nothing but new replicas.
//!
//! **Invariant:** the entry is equivalent to the write followed by the controller's next pass, and is rejected whenever
//! the write would be.

use std::collections::BTreeSet;

use gantry_model::panic::contain;
use gantry_model::spec::Mode;
use gantry_model::{ReplicaId, ServiceId, Timestamp};
use gantry_reconcile::{View, reconcile};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Key, Object, Op, Outcome, Precondition, State, Transaction};

use super::op_effects::{assumed_replica, service_record};
use super::pass::Pass;
use super::write_state::{Planned, Proposal, WriteState};
use super::{Clocks, Controller, OPS_PER_PASS, VolatileState};

impl Controller {
    /// Whether the controller has seen all of its own writes and has no pending work.
    #[must_use]
    pub fn is_idle(&self, now: Timestamp) -> bool {
        self.write.may_decide(self.state.revision()) && self.reports.is_empty() && !self.work.is_pending(now)
    }

    /// Whether [`Controller::schedule_inline`] accepts this kind of write: it changes services, and nothing else that affects
    /// placement.
    #[must_use]
    pub fn can_schedule_inline(write: &Transaction) -> bool {
        let is_plain = |op: &Op| {
            matches!(op, Op::Record(_) | Op::Audit(_) | Op::Delete(Key::Release(..)))
                || matches!(op, Op::Put(object) if matches!(**object, Object::Service(_) | Object::Revision(_) | Object::Release(_)))
                || matches!(op, Op::Put(object) if matches!(&**object, Object::Resource(resource) if resource.data().is_some()))
        };
        write.ops.iter().all(is_plain) && write.ops.iter().any(|op| service_record(op).is_some())
    }

    /// Returns the transaction to propose in place of a write that was admitted at state revision `decided_at`, or
    /// `None` if the write must be proposed on its own. Report the outcome with [`Controller::proposed`].
    pub fn schedule_inline(
        &mut self,
        (write, decided_at): (&Transaction, u64),
        clocks: Clocks,
        volatile: VolatileState<'_>,
        ids: &mut dyn FnMut(ServiceId) -> ReplicaId,
    ) -> Option<Transaction> {
        // A user who drains a node and then applies expects nothing to be placed there.
        if !self.is_idle(clocks.now) || self.state.revision() < decided_at || !Self::can_schedule_inline(write) {
            return None;
        }
        let mut ahead = self.state.clone();
        let (Outcome::Committed { .. }, changes) = ahead.apply_or_reject(ahead.revision() + 1, self.term, write) else {
            return None;
        };
        let acks = self.acks.live(&ahead, volatile, clocks.monotonic);
        let view = View {
            state: &ahead,
            now: write.at,
            acks: &acks,
        };
        let mut created = Vec::new();
        let mut unscheduled = Vec::new();
        for service in write.ops.iter().filter_map(service_record).collect::<BTreeSet<_>>() {
            // Do not make the writer wait for a potentially large plan.
            if !ahead
                .service(service)
                .is_some_and(|service| service.quarantine.is_empty() && is_small(service.spec.mode, &ahead))
            {
                return None;
            }
            let plan = contain(|| reconcile(&view, service, &mut || ids(service))).ok()?;
            let only_creates = plan.require.is_empty() && plan.ops.iter().all(creates_replica);
            created.extend(plan.ops);
            unscheduled.extend(plan.place);
            if !only_creates || created.len() + unscheduled.len() > OPS_PER_PASS {
                return None;
            }
        }
        if unscheduled.is_empty() {
            return None;
        }
        let mut combined = write.clone().requiring(Precondition::Term(self.term));
        combined.ops.extend(created);
        let mut pass = Pass::new(&acks, &mut combined);
        pass.unscheduled = unscheduled;
        let placed = contain(|| {
            changes.iter().for_each(|change| self.cache.apply(change));
            self.place(&mut pass);
        });
        if placed.is_err() {
            // The next pass hits the same panic and quarantines the service.
            self.cache = SchedulerCache::from_state(&self.state);
            return None;
        }
        self.write = WriteState::InFlight(Proposal {
            decided_at: Some(self.state.revision()),
            planned: Planned {
                assumed_replicas: combined.ops.iter().filter_map(assumed_replica).collect(),
                assumed_objects: changes.into_iter().map(|change| change.key).collect(),
                ..Planned::default()
            },
            ..Proposal::default()
        });
        Some(combined)
    }
}

fn is_small(mode: Mode, state: &State) -> bool {
    let slots = match mode {
        Mode::Replicated { replicas: slots } | Mode::ReplicatedJob { completions: slots, .. } => slots.into(),
        Mode::Global | Mode::GlobalJob => state.counts().nodes_ready,
    };
    slots <= OPS_PER_PASS as u64
}

fn creates_replica(op: &Op) -> bool {
    matches!(op, Op::Put(object) if matches!(**object, Object::Replica(_)))
}

#[cfg(test)]
mod tests {
    use gantry_model::object::{RevisionRecord, Service};
    use gantry_model::{DurationMs, NodeId, QualifiedName};
    use gantry_scheduler::SchedulerCache;

    use super::super::tests::{NO_ACKS, clocks, next, state};
    use super::*;

    fn store(controller: &mut Controller, write: &Transaction) -> Outcome {
        let mut state = controller.state().clone();
        let (outcome, changes) = state.apply(state.revision() + 1, 1, write);
        controller.changed(state, &changes);
        outcome
    }

    fn commit(controller: &mut Controller, write: &Transaction) {
        let outcome = store(controller, write);
        controller.proposed(Ok(outcome), DurationMs(10));
        assert!(*controller.cache() == SchedulerCache::from_state(controller.state()));
    }

    fn idle() -> Controller {
        let mut controller = Controller::begin(1, state());
        while let Some(write) = next(&mut controller, 10) {
            commit(&mut controller, &write);
        }
        controller
    }

    /// Builds a write that creates `shop/db` with this ID.
    fn create(id: u64) -> Transaction {
        let state = state();
        let id = ServiceId(id);
        let service = Service {
            id,
            name: "db".parse().expect("a name"),
            ..state.services().next().expect("web").clone()
        };
        let revision = RevisionRecord {
            service: id,
            ..state.revisions().next().expect("web's").clone()
        };
        let name = QualifiedName {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
        };
        let ops = vec![Op::put(Object::Revision(revision)), Op::put(service)];
        Transaction::new(Timestamp(20), ops).requiring(Precondition::ServiceNameFree(name))
    }

    fn schedule_inline(controller: &mut Controller, write: &Transaction, decided_at: u64) -> Option<Transaction> {
        controller.schedule_inline((write, decided_at), clocks(20), NO_ACKS, &mut |_| ReplicaId(20))
    }

    #[test]
    fn one_entry_is_equivalent_to_two() {
        let mut once = idle();
        let mut twice = idle();
        let combined = schedule_inline(&mut once, &create(6), 0).expect("it is idle");
        assert_eq!(schedule_inline(&mut once, &create(7), 0), None, "one at a time");
        commit(&mut once, &combined);
        let status = next(&mut once, 30).expect("the new service has no status yet");
        assert!(matches!(&status.ops[..], [Op::Put(object)] if matches!(**object, Object::Status(_))));
        commit(&mut once, &status);
        assert_eq!(next(&mut once, 30), None, "writing a status causes no further write");
        assert_eq!(once.state().replicas_on(NodeId(1)).count(), 2);
        store(&mut twice, &create(6));
        let pass = next(&mut twice, 20).expect("a replica is wanted");
        commit(&mut twice, &pass);
        assert!(once.state().replicas().eq(twice.state().replicas()));
    }

    #[test]
    fn rejected_write_leaves_no_trace() {
        let mut controller = idle();
        let combined = schedule_inline(&mut controller, &create(6), 0).expect("it is idle");
        store(&mut controller, &create(7));
        commit(&mut controller, &combined);
        assert_eq!(controller.state().replicas().count(), 1);
    }

    #[test]
    fn stale_controller_declines_fast_path() {
        let mut controller = idle();
        let known = controller.state().revision();
        assert_eq!(schedule_inline(&mut controller, &create(6), known + 1), None);
        assert_eq!(schedule_inline(&mut Controller::begin(1, state()), &create(6), 0), None);
        assert!(schedule_inline(&mut controller, &create(6), known).is_some());
    }
}
