//! Preemption of lower-priority replicas.

use std::collections::BTreeMap;

use gantry_model::object::{Node, NodeStatus, Slot};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::{Amount, Mode, Preference, ServiceAffinity, ServiceAffinityRule, ServiceSpec, SharedBudget};
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId};
use gantry_scheduler::{Disruptions, Preemption, Request, SchedulerCache};
use gantry_state::{Object, Op, State};
use proptest::prelude::{Just, prop_assert, prop_oneof, proptest};
use proptest::strategy::Strategy;

use crate::support::{NOW, host_port, labelled, node, put, replica, request, revision, service, spec, write};

fn sized(milli: u64, priority: i32) -> ServiceSpec {
    let mut spec = spec();
    spec.mode = Mode::Replicated { replicas: 4 };
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(milli);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(64);
    spec.placement.priority = priority;
    spec
}

/// Builds a cluster of serving replicas from (node, service, spec) triples.
fn cluster(nodes: &[Node], running: &[(u64, u64, ServiceSpec)]) -> State {
    let mut state = State::default();
    let mut objects: Vec<Object> = nodes.iter().cloned().map(Object::from).collect();
    let specs: BTreeMap<u64, &ServiceSpec> = running.iter().map(|(_, number, spec)| (*number, spec)).collect();
    for (number, spec) in specs {
        objects.push(service(number, &format!("s{number}"), spec));
        objects.push(revision(number, 1, spec));
    }
    for (id, (at, number, spec)) in (1..).zip(running) {
        let mut replica = replica(id, *number, &node(*at), Phase::Running);
        let earlier = running[..id as usize].iter().filter(|(_, other, _)| other == number);
        replica.slot = if spec.mode == Mode::Global {
            Slot::Node(NodeId(*at))
        } else {
            Slot::Index(earlier.count() as u32)
        };
        replica.observed.ready = true;
        objects.push(Object::Replica(replica));
    }
    write(&mut state, objects.into_iter().map(put).collect());
    state
}

fn preempt(state: &State, wants: &ServiceSpec) -> Option<Preemption> {
    let mut cache = SchedulerCache::from_state(state);
    let request = request(900, 900, wants);
    let refused = cache.place(std::slice::from_ref(&request), NOW)[0].result.is_err();
    assert!(refused, "the request fits without preemption");
    cache.preempt(state, &mut Disruptions::default(), &request, NOW)
}

fn victims(preemption: Option<Preemption>) -> Vec<u64> {
    preemption.map_or_else(Vec::new, |replica| replica.victims.iter().map(|id| id.0).collect())
}

#[test]
fn never_preempts_own_service_or_affinity_target() {
    let mut wants = sized(2000, 10);
    wants.placement.service_affinity.push(ServiceAffinity {
        service: "s10".parse().expect("a name"),
        within: None,
        rule: ServiceAffinityRule::Affinity,
    });
    let with_service = |service| cluster(&[node(1)], &[(1, 10, sized(2000, 0)), (1, service, sized(2000, 5))]);
    assert_eq!(victims(preempt(&with_service(11), &wants)), [2]);
    assert_eq!(preempt(&with_service(900), &wants), None);
}

#[test]
fn preempts_fewest_replicas_of_lowest_priority() {
    let state = cluster(
        &[node(1), node(2)],
        &[
            (1, 10, sized(2000, 5)),
            (1, 11, sized(2000, 1)),
            (2, 12, sized(1000, 0)),
            (2, 12, sized(1000, 0)),
            (2, 13, sized(2000, 5)),
        ],
    );
    assert_eq!(
        victims(preempt(&state, &sized(1000, 10))),
        [3],
        "one of priority 0 is enough"
    );
    assert_eq!(
        victims(preempt(&state, &sized(2000, 10))),
        [3, 4],
        "two of 0 before one of 1"
    );
    assert_eq!(victims(preempt(&state, &sized(3000, 10))).len(), 2);
    assert!(
        victims(preempt(&state, &sized(1000, 0))).is_empty(),
        "equal priority is not preempted"
    );
}

#[test]
fn no_preemption_while_enough_replicas_are_terminating() {
    let mut state = cluster(&[node(1)], &[(1, 10, sized(2000, 0)), (1, 11, sized(2000, 0))]);
    let leaves = Op::SetDesiredState {
        replica: ReplicaId(1),
        desired: Desired::Drain,
        reason: Default::default(),
    };
    write(&mut state, vec![leaves]);
    assert_eq!(preempt(&state, &sized(1000, 10)), None);
    assert_eq!(
        victims(preempt(&state, &sized(3000, 10))),
        [2],
        "the terminating replica does not free enough"
    );
}

#[test]
fn preemption_does_not_cascade() {
    let state = cluster(&[node(1)], &[(1, 10, sized(4000, 0))]);
    let wants = sized(1000, 10);
    let mut request = request(900, 900, &wants);
    request.may_preempt = false;
    assert_eq!(
        SchedulerCache::from_state(&state).preempt(&state, &mut Disruptions::default(), &request, NOW),
        None
    );
}

#[test]
fn respects_disruption_budget() {
    let budgeted = |budget| {
        let mut spec = sized(1000, 0);
        spec.placement.max_unavailable = Some(budget);
        let running: Vec<_> = (0..4).map(|_| (1, 10, spec.clone())).collect();
        cluster(&[node(1)], &running)
    };
    assert_eq!(victims(preempt(&budgeted(Amount::Count(2)), &sized(2000, 10))).len(), 2);
    assert_eq!(preempt(&budgeted(Amount::Count(1)), &sized(2000, 10)), None);
    assert_eq!(preempt(&budgeted(Amount::Percent(25)), &sized(2000, 10)), None);
    assert_eq!(
        victims(preempt(&budgeted(Amount::Percent(25)), &sized(1000, 10))).len(),
        1
    );
}

#[test]
fn budget_counts_only_serving_replicas_on_ready_nodes() {
    let on_two = |mode, budget, is_down| {
        let mut spec = sized(4000, 0);
        spec.mode = mode;
        spec.placement.max_unavailable = Some(Amount::Count(budget));
        let mut other = node(2);
        if is_down {
            other.status = NodeStatus::Down;
        }
        cluster(&[node(1), other], &[(1, 10, spec.clone()), (2, 10, spec)])
    };
    let replicated = Mode::Replicated { replicas: 2 };
    for (mode, budget, is_down, expected) in [
        (replicated, 1, false, 1),
        (replicated, 1, true, 0),
        (Mode::Global, 0, false, 0),
        (Mode::Global, 1, false, 1),
        (Mode::Global, 1, true, 0),
    ] {
        let state = on_two(mode, budget, is_down);
        let found = victims(preempt(&state, &sized(1000, 10))).len();
        assert_eq!(found, expected, "{mode:?}, budget {budget}, other node down: {is_down}");
    }
}

#[test]
fn a_shared_budget_counts_the_victims_of_all_its_services() {
    let budgeted = |min_available| {
        let mut spec = sized(1000, 0);
        spec.mode = Mode::Replicated { replicas: 1 };
        spec.placement.shared_budgets = vec![SharedBudget {
            name: "all".to_string(),
            selector: String::new(),
            min_available: Some(Amount::Count(min_available)),
            max_unavailable: None,
            always_evicts_unready: false,
        }];
        cluster(&[node(1)], &[10, 11, 12, 13].map(|number| (1, number, spec.clone())))
    };
    assert_eq!(victims(preempt(&budgeted(2), &sized(2000, 10))).len(), 2);
    assert_eq!(preempt(&budgeted(3), &sized(2000, 10)), None);

    for (min_available, priority, is_blocked) in [(3, 10, true), (2, 10, false), (3, 0, false)] {
        let state = budgeted(min_available);
        let request = request(900, 900, &sized(2000, priority));
        let blocked = SchedulerCache::from_state(&state).blocked_victim(&state, &request, NOW);
        let names_budget = blocked.map(|(_, refusal)| refusal.to_string().starts_with("its disruption budget all "));
        assert_eq!(names_budget, is_blocked.then_some(true));
    }
}

#[test]
fn the_event_of_a_victim_names_the_preemptor() {
    let mut state = cluster(&[node(1)], &[(1, 10, sized(4000, 0))]);
    let mut ops = preempt(&state, &sized(1000, 10)).expect("one victim").ops(&state);
    ops.push(Op::Observe {
        replica: ReplicaId(1),
        observed: Observed {
            phase: Phase::Stopped,
            message: "exited with code 143".into(),
            ..Observed::default()
        },
    });
    write(&mut state, ops);
    let event = state.events().last().expect("an event");
    assert_eq!(
        event.message,
        "preempted by shop/web (priority 10); exited with code 143"
    );
}

#[test]
fn host_port_conflict_preempts_only_one_replica() {
    let with_port = |priority| ServiceSpec {
        ports: vec![host_port(8080)],
        ..sized(100, priority)
    };
    let mut state = cluster(&[1, 2].map(node), &[1, 2].map(|at| (at, 10, with_port(0))));
    let ops = preempt(&state, &with_port(10))
        .expect("one victim is allowed")
        .ops(&state);
    write(&mut state, ops);
    assert_eq!(preempt(&state, &with_port(10)), None);
}

#[test]
fn budget_counts_preempted_replicas_and_ignores_surplus_slots() {
    for mode in [Mode::Global, Mode::Replicated { replicas: 2 }] {
        let mut spec = sized(4000, 0);
        spec.mode = mode;
        spec.placement.max_unavailable = Some(Amount::Count(1));
        let mut state = cluster(&[1, 2, 3].map(node), &[1, 2, 3].map(|at| (at, 10, spec.clone())));
        let on = |at: u64| {
            let mut wants = sized(1000, 10);
            wants
                .placement
                .constraints
                .push(format!("node.id=={}", NodeId(at)).parse().expect("a constraint"));
            wants
        };
        let ops = preempt(&state, &on(1)).expect("one victim is allowed").ops(&state);
        write(&mut state, ops);
        assert_eq!(preempt(&state, &on(2)), None, "{mode:?}");
    }
}

#[test]
fn no_preemption_if_request_would_still_be_unschedulable() {
    let mut wants = sized(2000, 10);
    wants.placement.max_replicas_per_node = 1;
    let running = [(1, 900, wants.clone()), (1, 10, sized(2000, 0))];
    let state = cluster(&[node(1)], &running);
    assert_eq!(preempt(&state, &wants), None, "limited to one replica per node");
    wants.placement.max_replicas_per_node = 2;
    assert_eq!(victims(preempt(&state, &wants)), [2]);

    // The other zone is full of higher-priority replicas.
    let zones = [labelled(1, "zone", "a"), labelled(2, "zone", "b")];
    let mut wants = sized(2000, 10);
    wants.placement.preferences = vec![Preference::Even {
        by: "node.labels.zone".parse().expect("a key"),
        max_skew: 1,
    }];
    let running = [
        (1, 900, wants.clone()),
        (1, 10, sized(2000, 0)),
        (2, 11, sized(4000, 20)),
    ];
    let state = cluster(&zones, &running);
    assert_eq!(preempt(&state, &wants), None, "its zone would exceed the maximum skew");
}

#[test]
fn two_requests_do_not_share_freed_capacity() {
    let state = cluster(&[node(1)], &[(1, 10, sized(2000, 0)), (1, 11, sized(2000, 0))]);
    let mut cache = SchedulerCache::from_state(&state);
    let first = cache
        .preempt(
            &state,
            &mut Disruptions::default(),
            &request(900, 900, &sized(1000, 10)),
            NOW,
        )
        .expect("one replica is preempted");
    assert_eq!(first.ops(&state).len(), 1);
    assert!(
        first
            .reason
            .to_string()
            .starts_with("preempted by shop/web (priority 10)"),
        "{}",
        first.reason
    );
    let larger = cache.preempt(
        &state,
        &mut Disruptions::default(),
        &request(901, 901, &sized(4000, 10)),
        NOW,
    );
    assert_eq!(
        victims(larger).len(),
        1,
        "the larger request preempts the other replica"
    );
}

fn any_running() -> impl Strategy<Value = Vec<(u64, u64, ServiceSpec)>> {
    let entry = (1u64..4, 1u64..6, prop_oneof![Just(500u64), Just(1000), Just(2000)]);
    proptest::collection::vec(entry, 0..10).prop_map(|all| {
        let mut free: BTreeMap<u64, u64> = (1..4).map(|number| (number, 4000)).collect();
        let mut running = Vec::new();
        for (at, number, _) in all {
            // Size, priority and budget follow from the service, since they are part of its spec.
            let mut spec = sized([500, 1000, 2000][(number % 3) as usize], number as i32 - 3);
            spec.placement.max_unavailable = (number == 1).then_some(Amount::Count(1));
            spec.mode = Mode::Replicated { replicas: 1 };
            let room = free.get_mut(&at).expect("a node");
            if *room >= spec.template.containers[0].resources.cpu_reservation.0 {
                *room -= spec.template.containers[0].resources.cpu_reservation.0;
                running.push((at, number, spec));
            }
        }
        running
    })
}

fn wanted_request(milli: u64, priority: i32) -> Request {
    request(900, 900, &sized(milli, priority))
}

proptest! {
    #![proptest_config(crate::properties::config())]

    #[test]
    fn victims_are_sufficient_minimal_and_of_lower_priority(running in any_running(), milli in 500u64..4000, priority in -3i32..4) {
        let state = cluster(&[node(1), node(2), node(3)], &running);
        let mut cache = SchedulerCache::from_state(&state);
        let incoming = wanted_request(milli, priority);
        let placed = cache.clone().place(std::slice::from_ref(&incoming), NOW)[0].result.is_ok();
        let found = if placed { None } else { cache.preempt(&state, &mut Disruptions::default(), &incoming, NOW) };
        let Some(found) = found else { return Ok(()) };
        prop_assert!(!found.victims.is_empty());
        let mut after = state.clone();
        for victim in &found.victims {
            let held = after.replica(*victim).expect("it runs").clone();
            prop_assert!(held.node == Some(found.node));
            let (_, _, spec) = &running[victim.0 as usize - 1];
            prop_assert!(spec.placement.priority < priority);
            write(&mut after, vec![Op::Delete(gantry_state::Key::Replica(*victim))]);
        }
        let decision = &SchedulerCache::from_state(&after).place(std::slice::from_ref(&incoming), NOW)[0];
        prop_assert!(decision.result.is_ok(), "the request fits after preemption");
        // Every victim is necessary on that node.
        for spared in &found.victims {
            let mut less = state.clone();
            for victim in found.victims.iter().filter(|victim| *victim != spared) {
                write(&mut less, vec![Op::Delete(gantry_state::Key::Replica(*victim))]);
            }
            let mut there = incoming.clone();
            there.node = Some(found.node);
            prop_assert!(SchedulerCache::from_state(&less).place(&[there], NOW)[0].result.is_err(), "one too many");
        }
        let _: NodeId = found.node;
    }
}
