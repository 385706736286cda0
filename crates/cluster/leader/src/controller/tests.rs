//! Tests of the controller, pass by pass.

mod relocations;

use super::op_effects::service_record;
use super::reports::REPORT_BYTES_MAX;
use super::*;
use gantry_model::event::EventKind;
use gantry_model::object::{Node, Replica, RevisionRecord, Service};
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::Mode;
use gantry_model::{ByteSize, MilliCpu, ObjectRef};
use gantry_state::{Outcome, PreconditionFailure};

/// Volatile state without any acknowledgements.
pub(super) const NO_ACKS: VolatileState<'_> = VolatileState {
    applied: &|_| 0,
    lease_deadline: &|_| DurationMs(u64::MAX),
};

pub(super) fn clocks(ms: u64) -> Clocks {
    Clocks {
        now: Timestamp(ms),
        monotonic: DurationMs(ms),
    }
}

pub(super) fn next(controller: &mut Controller, ms: u64) -> Option<Transaction> {
    controller.propose(clocks(ms), NO_ACKS, &mut |_| ReplicaId(ms))
}

/// A state with one node and a service of one replica.
pub(super) fn state() -> State {
    let node = serde_json::from_value::<Node>(serde_json::json!({
        "id": NodeId(1), "name": "alpha", "address": "192.0.2.1:7420", "subnet": "10.128.0.0/24", "status": "ready",
        "status_since": 1, "joined_at": 1,
        "facts": { "os": "linux", "arch": "amd64", "kernel": "", "version": "", "cpu": 4000, "memory": ByteSize::mib(1024) },
    }));
    let spec = serde_json::json!({ "mode": { "replicated": { "replicas": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] } });
    let revision = serde_json::from_value(serde_json::json!({
        "service": ServiceId(5), "number": 1, "spec": spec, "created_at": 1, "cause": "apply",
    }));
    let service = serde_json::from_value(serde_json::json!({
        "id": ServiceId(5), "namespace": "shop", "name": "web", "spec": spec, "revision": 1, "created_at": 1, "updated_at": 1,
    }));
    let objects = [
        Object::from(node.expect("a node")),
        Object::Revision(revision.expect("a revision")),
        Object::Service(service.expect("a service")),
    ];
    let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
    let mut state = State::default();
    state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
    state
}

#[test]
fn newly_ready_node_is_returned_once() {
    let mut controller = Controller::begin(1, state());
    assert_eq!(controller.take_arrived(), BTreeSet::from([NodeId(1)]));
    assert_eq!(controller.take_arrived(), BTreeSet::new());
    let mut state = state();
    let known = state.node(NodeId(1)).expect("it exists").clone();
    let mut write = |index, status, at| {
        let status_since = Timestamp(at);
        let node = Node {
            status,
            status_since,
            ..known.clone()
        };
        let put = Op::put(node);
        let (_, changes) = state.apply(index, 1, &Transaction::new(Timestamp(at), vec![put]));
        controller.changed(state.clone(), &changes);
        controller.take_arrived()
    };
    assert_eq!(write(2, NodeStatus::Down, 2), BTreeSet::new());
    assert_eq!(write(3, NodeStatus::Ready, 3), BTreeSet::from([NodeId(1)]));
    controller.resync(state);
    assert_eq!(
        controller.take_arrived(),
        BTreeSet::from([NodeId(1)]),
        "a resync returns all ready nodes"
    );
}

#[test]
fn only_a_service_with_a_current_status_is_postponed() {
    let mut state = state();
    let mut controller = Controller::begin(1, state.clone());
    controller.postpone_settled();
    assert!(controller.work.has_unreconciled(), "no leader has reconciled it");

    let service = state.service(ServiceId(5)).expect("it exists");
    let status = gantry_reconcile::assess(&state, service, Timestamp(2)).status;
    state.apply(
        2,
        1,
        &Transaction::new(Timestamp(2), vec![Op::put(Object::Status(status))]),
    );
    let mut controller = Controller::begin(1, state);
    controller.postpone_settled();
    assert!(!controller.work.has_unreconciled());
    controller.resume_settled();
    assert_eq!(controller.work.take(Timestamp(3), 10), [ServiceId(5)]);
}

#[test]
fn a_replica_is_stored_once_until_its_node_reports() {
    let mut state = state();
    let mut service = state.service(ServiceId(5)).expect("it exists").clone();
    Arc::make_mut(&mut service.spec).mode = Mode::Replicated { replicas: 20 };
    state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(service)]));
    let mut controller = Controller::begin(1, state.clone());
    controller.set_busy(true);
    let mut ids = (1..).map(ReplicaId);
    let mut stored = Vec::new();
    while let Some(write) = controller.propose(clocks(10), NO_ACKS, &mut |_| ids.next().expect("an endless range")) {
        let (outcome, changes) = state.apply(state.revision() + 1, 1, &write);
        let replicas = changes
            .iter()
            .filter_map(|change| change.after.as_deref()?.as_replica());
        stored.extend(replicas.map(|replica| replica.observed.phase));
        assert!(state.revision() < 10, "the controller keeps writing");
        controller.changed(state.clone(), &changes);
        controller.proposed(Ok(outcome), DurationMs(10));
    }
    assert_eq!(stored, [Phase::Assigned; 20]);
}

#[test]
fn barrier_write_precedes_decisions() {
    let mut controller = Controller::begin(1, state());
    let barrier = next(&mut controller, 10).expect("the barrier write comes first");
    assert_eq!(barrier.ops, []);
    assert_eq!(next(&mut controller, 20), None, "one at a time");
    let verdict = controller.proposed(Ok(Outcome::Committed { revision: 2 }), DurationMs(30));
    assert_eq!(verdict, TermStatus::Continue);
    assert_eq!(next(&mut controller, 40), None, "its write has not been applied yet");
    let mut state = state();
    state.skip(2);
    controller.changed(state, &[]);
    let decision = next(&mut controller, 50).expect("a replica is wanted");
    assert!(
        decision.ops.iter().any(|op| matches!(op, Op::Assign { .. })),
        "{decision:?}"
    );

    controller.proposed(Err(OutcomeUnknown), DurationMs(60));
    assert_eq!(next(&mut controller, 70), None, "backoff after a failure");
    let barrier = next(&mut controller, 1_000).expect("the outcome of the last write must be resolved");
    assert_eq!(barrier.ops, []);
}

#[test]
fn a_rejected_barrier_is_repeated() {
    let mut controller = Controller::begin(1, state());
    next(&mut controller, 10).expect("the barrier write comes first");
    controller.proposed(Ok(Outcome::Rejected(PreconditionFailure::Failed)), DurationMs(10));
    let barrier = next(&mut controller, 20).expect("earlier writes may still commit");
    assert_eq!(barrier.ops, []);
}

#[test]
fn rejected_plan_is_reverted_and_recomputed() {
    let mut state = state();
    let mut controller = Controller::begin(1, state.clone());
    next(&mut controller, 10).expect("the barrier write comes first");
    controller.proposed(Ok(Outcome::Committed { revision: 1 }), DurationMs(10));
    next(&mut controller, 20).expect("a replica is wanted");
    assert!(
        *controller.cache() != SchedulerCache::from_state(&state),
        "the cache assumes the plan"
    );

    let conflict = Outcome::Rejected(PreconditionFailure::Changed(Key::Service(ServiceId(5))));
    assert_eq!(controller.proposed(Ok(conflict), DurationMs(20)), TermStatus::Continue);
    assert!(*controller.cache() == SchedulerCache::from_state(&state));
    let again = next(&mut controller, 30).expect("the replica is still wanted");
    let (outcome, _) = state.apply(2, 1, &again);
    assert_eq!(outcome, Outcome::Committed { revision: 2 });
    assert_eq!(state.replicas_of(ServiceId(5)).count(), 1);
}

/// Two passes of CPU-heavy replicas, then two of memory-heavy ones. A node fits 5 of one shape, or 4 of each.
#[test]
fn backlog_hint_improves_packing() {
    let mut state = state();
    let alpha = state.node(NodeId(1)).expect("it exists").clone();
    let nodes = (2..=1_000).map(|number: u32| Node {
        id: NodeId(number.into()),
        name: format!("n{number}"),
        subnet: format!("10.{}.{}.0/24", 129 + number / 256, number % 256)
            .parse()
            .expect("a subnet"),
        ..alpha.clone()
    });
    state.apply(2, 1, &Transaction::new(Timestamp(1), nodes.map(Op::put).collect()));
    let web = state.service(ServiceId(5)).expect("it exists").clone();
    let first = state.revision_of(web.id, 1).expect("it exists").clone();
    let services = (0..40).flat_map(|number| {
        let (cpu, mib) = if number < 20 { (750, 56) } else { (220, 192) };
        let mut spec = (*web.spec).clone();
        spec.mode = Mode::Replicated { replicas: 100 };
        spec.template.containers[0].resources.cpu_reservation = MilliCpu(cpu);
        spec.template.containers[0].resources.memory_reservation = ByteSize::mib(mib);
        let id = ServiceId(100 + number);
        let spec = std::sync::Arc::new(spec);
        let name = format!("s{number}").parse().expect("a name");
        let revision = RevisionRecord {
            service: id,
            spec: spec.clone(),
            ..first.clone()
        };
        [
            Op::put(Object::Revision(revision)),
            Op::put(Service {
                id,
                name,
                spec,
                ..web.clone()
            }),
        ]
    });
    let write = Transaction::new(Timestamp(2), services.collect());

    let nodes_used = |has_hint: bool| {
        let mut state = state.clone();
        let mut controller = Controller::begin(1, state.clone());
        let (_, changes) = state.apply(3, 1, &write);
        if has_hint {
            controller.changed(state.clone(), &changes);
        } else {
            controller.resync(state.clone());
        }
        let mut numbers = 1..;
        let mut ids = |_| ReplicaId(numbers.next().unwrap_or_default());
        while let Some(pass) = controller.propose(clocks(10), NO_ACKS, &mut ids) {
            let (outcome, changes) = state.apply(state.revision() + 1, 1, &pass);
            controller.proposed(Ok(outcome), DurationMs(10));
            controller.changed(state.clone(), &changes);
        }
        assert_eq!(controller.work.backlog(), Default::default());
        let nodes: Vec<NodeId> = state.replicas().filter_map(|replica| replica.node).collect();
        assert_eq!(nodes.len(), 4_001);
        BTreeSet::from_iter(nodes).len()
    };
    let unhinted = nodes_used(false);
    let hinted = nodes_used(true);
    assert!(hinted + 20 < unhinted, "{hinted} nodes against {unhinted}");
}

#[test]
fn postponed_replicas_stay_in_the_backlog() {
    let mut state = state();
    let mut web = state.service(ServiceId(5)).expect("it exists").clone();
    let spec = std::sync::Arc::make_mut(&mut web.spec);
    spec.mode = Mode::Replicated {
        replicas: OPS_PER_PASS as u32 + 7,
    };
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(1);
    let left = gantry_scheduler::Backlog::of(spec, 7);
    state.apply(2, 1, &Transaction::new(Timestamp(2), vec![Op::put(web)]));
    let mut controller = Controller::begin(1, state);
    next(&mut controller, 10).expect("the barrier write comes first");
    controller.proposed(Ok(Outcome::Committed { revision: 2 }), DurationMs(10));
    let mut numbers = 1..;
    controller.propose(clocks(20), NO_ACKS, &mut |_| {
        ReplicaId(numbers.next().unwrap_or_default())
    });
    assert_eq!(controller.work.backlog(), left);
}

/// A run finishes while its cron job is being deleted, so both plans write the run's record from the same base.
#[test]
fn record_is_written_once_per_pass() {
    let service = |id: u64, more: serde_json::Value| -> Op {
        let spec = serde_json::json!({
            "mode": { "replicated_job": { "completions": 1, "parallelism": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] },
        });
        let mut service = serde_json::json!({
            "id": ServiceId(id), "namespace": "shop", "name": format!("s{id}"), "spec": spec, "revision": 1, "created_at": 1,
            "updated_at": 1,
        });
        service
            .as_object_mut()
            .expect("a map")
            .extend(more.as_object().cloned().expect("a map"));
        Op::put(serde_json::from_value::<Service>(service).expect("a service"))
    };
    for (owner, run) in [(3, 7), (7, 3)] {
        let mut state = state();
        let revision = serde_json::json!({
            "service": ServiceId(run), "number": 1, "created_at": 1, "cause": "apply",
            "spec": { "mode": { "replicated_job": { "completions": 1, "parallelism": 1 } }, "template": { "containers": [{ "name": "main", "spec": { "image": "app:1" } }] } },
        });
        let replica = serde_json::json!({
            "id": ReplicaId(9), "service": ServiceId(run), "namespace": "shop", "service_name": format!("s{run}"),
            "slot": { "index": 1 }, "revision": 1, "created_at": 1, "node": NodeId(1), "address": "10.128.0.2",
        });
        let revision: RevisionRecord = serde_json::from_value(revision).expect("a revision");
        let replica: Replica = serde_json::from_value(replica).expect("a replica");
        let observed = Observed {
            phase: Phase::Completed,
            sequence: 9,
            ..Observed::default()
        };
        let replica_id = replica.id;
        let ops = vec![
            service(owner, serde_json::json!({ "deleting": true })),
            service(run, serde_json::json!({ "owner": ServiceId(owner) })),
            Op::put(Object::Revision(RevisionRecord {
                service: ServiceId(owner),
                ..revision.clone()
            })),
            Op::put(Object::Revision(revision)),
            Op::put(Object::Replica(replica)),
            Op::Observe {
                replica: replica_id,
                observed,
            },
        ];
        let (outcome, _) = state.apply(2, 1, &Transaction::new(Timestamp(2), ops));
        assert_eq!(outcome, Outcome::Committed { revision: 2 });
        let mut controller = Controller::begin(1, state.clone());
        for index in 3..30 {
            let Some(transaction) = next(&mut controller, index * 1_000) else {
                continue;
            };
            let mut records: Vec<ServiceId> = transaction.ops.iter().filter_map(service_record).collect();
            let count = records.len();
            records.sort_unstable();
            records.dedup();
            assert_eq!(records.len(), count, "{transaction:?}");
            let (outcome, changes) = state.apply(index, 1, &transaction);
            controller.changed(state.clone(), &changes);
            controller.proposed(Ok(outcome), DurationMs(index * 1_000));
        }
        let run = state.service(ServiceId(run));
        assert!(
            run.is_none_or(|run| run.deleting),
            "it is deleted with its cron job: {run:?}"
        );
    }
}

/// Every node acknowledges, and only the laggard is checked while it is behind.
#[test]
fn nodes_are_scanned_once_per_laggard() {
    let mut state = State::default();
    let node = |id: u64| -> Op {
        let node: Node = serde_json::from_value(serde_json::json!({
            "id": NodeId(id), "name": format!("n{id}"), "address": "192.0.2.1:7420", "subnet": format!("10.128.{id}.0/24"),
            "status": "ready", "status_since": 1, "joined_at": 1, "facts": gantry_model::object::NodeFacts::default(),
        }))
        .expect("a node");
        Op::put(node)
    };
    state.apply(1, 1, &Transaction::new(Timestamp(1), (0..100).map(node).collect()));
    let mut controller = Controller::begin(1, state);
    controller.work.set_draining(ServiceId(5), Some(7));
    let queries = std::cell::Cell::new(0);
    let mut check = |reached: u64| {
        queries.set(0);
        controller.check_acknowledgements(&|node| {
            queries.set(queries.get() + 1);
            if node.0 < reached { 7 } else { 6 }
        });
        (queries.get(), controller.work.is_pending(Timestamp(0)))
    };
    assert_eq!(check(0), (100, false), "node 0 is the first laggard");
    assert_eq!(check(0), (1, false));
    assert_eq!(check(60), (101, false), "node 0 caught up and node 60 is behind");
    assert_eq!(check(60), (1, false));
    assert_eq!(check(100), (101, true));
    assert_eq!(check(100), (0, true), "no drain is waiting");
}

#[test]
fn reports_are_written_in_bounded_entries_without_loss() {
    let mut controller = Controller::begin(1, State::default());
    let op = |number: usize| {
        Op::Record(gantry_state::NewEvent::new(
            ObjectRef::node(number.to_string()),
            EventKind::Joined,
            "",
        ))
    };
    let all: Vec<Op> = (0..10_000).map(op).collect();
    controller.report(all.clone());
    let mut written = Vec::new();
    for ms in 1.. {
        let Some(transaction) = next(&mut controller, ms) else {
            break;
        };
        assert!(
            transaction.ops.len() <= REPORT_BYTES_MAX / 384,
            "{}",
            transaction.ops.len()
        );
        written.extend(transaction.ops);
        controller.proposed(Ok(Outcome::Committed { revision: ms }), DurationMs(ms));
        assert_eq!(next(&mut controller, ms), None, "its write has not been applied yet");
        let mut state = State::default();
        state.skip(ms);
        controller.changed(state, &[]);
    }
    assert!(written == all);
}

#[test]
fn large_service_is_created_in_several_passes() {
    let mut state = state();
    let mut service = state.service(ServiceId(5)).expect("it exists").clone();
    let mut spec = (*service.spec).clone();
    spec.mode = gantry_model::spec::Mode::Replicated { replicas: 5_000 };
    service.spec = std::sync::Arc::new(spec);
    let put = Op::put(service);
    state.apply(2, 1, &Transaction::new(Timestamp(2), vec![put]));
    let mut controller = Controller::begin(1, state.clone());
    let mut created = 0;
    for index in 3..30 {
        let mut id = 0;
        let transaction = controller.propose(clocks(index), NO_ACKS, &mut |_| {
            id += 1;
            ReplicaId(index * 100_000 + id)
        });
        let Some(transaction) = transaction else { break };
        let new = |op: &&Op| matches!(op, Op::Put(object) if matches!(object.as_ref(), Object::Replica(_)));
        let count = transaction.ops.iter().filter(new).count();
        assert!(count <= OPS_PER_PASS, "{count}");
        created += count;
        let (outcome, changes) = state.apply(index, 1, &transaction);
        controller.changed(state.clone(), &changes);
        controller.proposed(Ok(outcome), DurationMs(index));
    }
    assert_eq!(created, 5_000);
}

#[test]
fn reports_are_retried_after_a_failure() {
    let mut controller = Controller::begin(1, State::default());
    let op = Op::Record(gantry_state::NewEvent::new(
        ObjectRef::node("alpha"),
        EventKind::Joined,
        "",
    ));
    controller.report(vec![op.clone()]);
    let first = next(&mut controller, 10).expect("a report to write");
    assert_eq!(first.ops, std::slice::from_ref(&op));
    controller.proposed(Err(OutcomeUnknown), DurationMs(10));
    let second = next(&mut controller, 1_000).expect("the report again");
    assert_eq!(second.ops, [op]);
}

#[test]
fn busy_controller_reconciles_starts_together_and_failures_at_once() {
    let mut controller = Controller::begin(1, state());
    controller.set_busy(true);
    let store = |controller: &mut Controller, transaction: &Transaction| {
        let mut state = controller.state().clone();
        let (outcome, changes) = state.apply(state.revision() + 1, 1, transaction);
        controller.changed(state, &changes);
        controller.proposed(Ok(outcome), DurationMs(10));
    };
    while let Some(transaction) = next(&mut controller, 10) {
        store(&mut controller, &transaction);
    }
    assert_eq!(controller.state().status_of(ServiceId(5)), None, "the status waits");
    let report = |phase| {
        let observed = Observed {
            phase,
            ready: phase == Phase::Running,
            ..Observed::default()
        };
        let replica = ReplicaId(10);
        Transaction::new(Timestamp(20), vec![Op::Observe { replica, observed }])
    };
    store(&mut controller, &report(Phase::Running));
    assert!(!controller.work.has_unreconciled());
    controller.resume_starting();
    assert!(controller.work.has_unreconciled());
    let status = next(&mut controller, 1_010).expect("the status is due");
    store(&mut controller, &status);
    let status = controller.state().status_of(ServiceId(5)).expect("it was written");
    assert_eq!((status.replicas.ready, controller.work.has_unreconciled()), (1, false));
    store(&mut controller, &report(Phase::Failed));
    assert!(controller.work.has_unreconciled());
}
