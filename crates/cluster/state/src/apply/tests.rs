//! Tests of applying single entries. `tests/properties` covers generated histories.

use super::*;
use gantry_model::phase::Exit;

#[test]
fn a_failing_readiness_check_is_not_the_reason_for_a_restart() {
    let mut unready = Observed {
        message: "readiness probe is failing".into(),
        reason: Some(StateReason::CheckFailing),
        ..Observed::default()
    };
    *unready.last_exit = Some(Exit {
        code: 3,
        oom_killed: false,
        oom_cause: None,
        vanished: false,
        at: Timestamp(1),
    });
    assert_eq!(restart_reason(&unready, &unready), "exited with code 3");
}

fn node(status_since: u64, labels: &[(&str, &str)]) -> Node {
    let labels = labels
        .iter()
        .map(|(key, value)| ((*key).to_string(), (*value).to_string()));
    Node {
        id: NodeId(1),
        name: "alpha".to_string(),
        address: "192.0.2.1:7420".to_string(),
        subnet: "10.128.0.0/24".parse().expect("valid network"),
        labels: labels.collect(),
        availability: gantry_model::object::Availability::Active,
        status: NodeStatus::Ready,
        status_since: Timestamp(status_since),
        facts: gantry_model::object::NodeFacts::default(),
        metadata: Default::default(),
        joined_at: Timestamp(1),
        keeps_volumes: false,
        ingress_draining_since: None,
    }
}

/// The write may be delayed, so it must preserve concurrent changes by users and by the node.
#[test]
fn lease_expiry_changes_only_the_status_and_only_if_the_node_is_unchanged() {
    let mut state = State::default();
    let mut write = |ops: Vec<Op>| {
        let index = state.revision() + 1;
        state.apply(index, 1, &Transaction::new(Timestamp(index * 100), ops));
        state.node(NodeId(1)).cloned()
    };
    let mark_node_down = |ready_since| Op::MarkNodeDown {
        node: NodeId(1),
        ready_since: Timestamp(ready_since),
    };
    write(vec![Op::put(node(5, &[]))]);
    write(vec![Op::put(node(5, &[("zone", "a")]))]);
    assert_eq!(
        write(vec![mark_node_down(4)]),
        Some(node(5, &[("zone", "a")])),
        "the node re-registered"
    );
    let down = write(vec![mark_node_down(5)]).expect("node exists");
    assert_eq!((down.status, down.status_since), (NodeStatus::Down, Timestamp(400)));
    assert_eq!(down.labels, node(5, &[("zone", "a")]).labels);
    assert_eq!(write(vec![mark_node_down(400)]), Some(down), "already down");
    write(vec![Op::Delete(Key::Node(NodeId(1)))]);
    assert_eq!(write(vec![mark_node_down(5)]), None, "a removed node is not recreated");
}

/// The eviction was decided while the node was down and committed after it recovered.
#[test]
fn replica_is_not_evicted_once_its_node_has_recovered() {
    let mut state = State::default();
    let mut write = |ops: Vec<Op>| {
        let index = state.revision() + 1;
        state.apply(index, 1, &Transaction::new(Timestamp(index * 100), ops));
        state.replica(ReplicaId(7)).map(|replica| replica.desired)
    };
    let name = |text| gantry_model::Name::new(text).expect("valid name");
    let replica = Replica {
        id: ReplicaId(7),
        service: gantry_model::ServiceId(1),
        namespace: name("shop"),
        service_name: name("web"),
        slot: gantry_model::object::Slot::Index(1),
        revision: 1,
        node: Some(NodeId(1)),
        address: None,
        desired: Desired::Run,
        desired_reason: Default::default(),
        held: false,
        is_watched: false,
        extra: Default::default(),
        observed: Observed::default(),
        explanation: None,
        created_at: Timestamp(1),
        assigned_at: Default::default(),
        desired_since: Default::default(),
    };
    let put = |object| Op::Put(Box::new(object));
    let evict = |down_since| Op::EvictUnreachable {
        replica: ReplicaId(7),
        desired: Desired::Stop,
        reason: "node alpha is down".into(),
        down_since: Timestamp(down_since),
    };
    let down = Node {
        status: NodeStatus::Down,
        ..node(5, &[])
    };
    write(vec![put(Object::from(node(5, &[]))), put(Object::Replica(replica))]);
    assert_eq!(write(vec![evict(5)]), Some(Desired::Run), "the node is ready");
    write(vec![put(Object::from(down))]);
    assert_eq!(
        write(vec![evict(4)]),
        Some(Desired::Run),
        "the node recovered in between"
    );
    assert_eq!(write(vec![evict(5)]), Some(Desired::Stop));
}

#[test]
fn restart_event_has_a_reason() {
    let exit = |code, oom_killed| {
        let at = Timestamp(1);
        Some(Exit {
            code,
            oom_killed,
            oom_cause: None,
            vanished: false,
            at,
        })
    };
    let observed = |message: &str, last_exit: Option<Exit>| Observed {
        message: message.to_string().into(),
        last_exit: last_exit.into(),
        ..Observed::default()
    };
    let waiting = observed("health check failed 3 times: no", exit(137, false));
    let cases = [
        (
            &waiting,
            observed("", exit(137, false)),
            "health check failed 3 times: no",
        ),
        (&observed("", None), observed("", exit(3, false)), "exited with code 3"),
        (
            &observed("", None),
            observed("", exit(137, true)),
            "killed by the OOM killer",
        ),
    ];
    for (before, after, reason) in cases {
        assert_eq!(restart_reason(before, &after), reason);
    }
}

#[test]
fn an_entry_that_panics_is_rolled_back_and_the_next_one_is_applied() {
    let mut state = State::default();
    let write = Transaction::new(Timestamp(1), vec![Op::put(node(5, &[]))]);
    let (outcome, changes) = state.roll_back_on_panic(1, write.at, |state| {
        state.apply_entry(1, 1, &write);
        panic!("injected")
    });
    assert_eq!(
        (outcome, changes.len()),
        (Outcome::Rejected(PreconditionFailure::Failed), 0)
    );
    assert_eq!((state.revision(), state.nodes().count()), (1, 0));
    assert!(state.node_named("alpha").is_none());
    let kinds: Vec<EventKind> = state.events().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::Warning]);

    let (outcome, _) = state.apply_or_reject(2, 1, &write);
    assert_eq!(outcome, Outcome::Committed { revision: 2 });
    assert!(state.node_named("alpha").is_some());
}
