//! Rebalancing targets after a node joins.

use std::collections::BTreeSet;

use gantry_model::object::{Node, Replica, Slot};
use gantry_model::phase::Phase;
use gantry_model::spec::{
    Affinity, Mode, Preference, Rebalance, ServiceAffinity, ServiceAffinityRule, ServiceSpec, Strategy,
};
use gantry_model::{ByteSize, MilliCpu, NodeId, ReplicaId};
use gantry_scheduler::{Request, SchedulerCache};
use gantry_state::{Key, Object, Op, State};
use proptest::prelude::{TestCaseError, prop_assert, proptest};

use crate::properties::any_batch;
use crate::support::{NOW, labelled, name, node, put, replica, request, revision, service, spec, write};

/// Service 5 has a replica on each of these nodes.
fn state(nodes: Vec<Node>, wants: &ServiceSpec, on: &[u64]) -> State {
    let mut wants = wants.clone();
    wants.mode = Mode::Replicated {
        replicas: u32::try_from(on.len()).expect("a few"),
    };
    let replicas = (1..).zip(on).map(|(id, at)| {
        let at = nodes.iter().find(|node| node.id.0 == *at).expect("one of the nodes");
        Object::Replica(replica(id, 5, at, Phase::Running))
    });
    let mut objects: Vec<Object> = replicas.collect();
    objects.extend([service(5, "web", &wants), revision(5, 1, &wants)]);
    objects.extend(nodes.into_iter().map(Object::from));
    let mut state = State::default();
    write(&mut state, objects.into_iter().map(put).collect());
    state
}

/// Returns the rebalancing target and reason for the first replica.
fn target(state: &State, how: Rebalance) -> Option<(u64, String)> {
    let first = state.replica(ReplicaId(1)).expect("the first replica");
    let found = SchedulerCache::from_state(state).rebalance_target(first, how, NOW);
    found.map(|relocation| (relocation.node.0, relocation.reason))
}

#[test]
fn moves_from_node_with_two_replicas_to_empty_node() {
    let nodes = || vec![node(1), node(2), node(3)];
    let found = target(&state(nodes(), &spec(), &[1, 1, 2]), Rebalance::Conservative);
    assert_eq!(found, Some((3, "n3 runs 0 of its replicas, n1 2".to_string())));
    assert_eq!(target(&state(nodes(), &spec(), &[1, 1, 2]), Rebalance::Off), None);
    assert_eq!(
        target(&state(nodes(), &spec(), &[1, 2]), Rebalance::Conservative),
        None,
        "already balanced"
    );
    let mut full = nodes();
    full[2].facts.cpu = MilliCpu(100);
    let mut wants = spec();
    wants.template.containers[0].resources.cpu_reservation = MilliCpu(200);
    assert_eq!(
        target(&state(full, &wants, &[1, 1, 2]), Rebalance::Aggressive),
        None,
        "the target is full"
    );
}

#[test]
fn topology_spread_takes_precedence_and_constraints_apply() {
    let nodes = || {
        vec![
            labelled(1, "zone", "a"),
            labelled(2, "zone", "a"),
            labelled(3, "zone", "b"),
        ]
    };
    let mut wants = spec();
    let zone = "node.labels.zone".parse().expect("a valid attribute");
    wants.placement.preferences = vec![Preference::Spread(zone)];
    let found = target(&state(nodes(), &wants, &[1, 2]), Rebalance::Conservative);
    assert_eq!(
        found,
        Some((
            3,
            "the topology domain of n3 has fewer of its replicas than that of n1".to_string()
        ))
    );
    wants
        .placement
        .constraints
        .push("node.labels.zone==a".parse().expect("a valid constraint"));
    assert_eq!(target(&state(nodes(), &wants, &[1, 2]), Rebalance::Aggressive), None);
}

#[test]
fn only_aggressive_mode_considers_affinity_and_load() {
    let nodes = || vec![node(1), labelled(2, "disk", "ssd")];
    let mut wants = spec();
    wants.placement.affinities = vec![Affinity {
        constraint: "node.labels.disk==ssd".parse().expect("a valid constraint"),
        weight: 10,
    }];
    assert_eq!(target(&state(nodes(), &wants, &[1]), Rebalance::Conservative), None);
    let found = target(&state(nodes(), &wants, &[1]), Rebalance::Aggressive);
    assert_eq!(
        found,
        Some((2, "n2 matches more of its node preferences than n1".to_string()))
    );

    let loaded = |wants: &ServiceSpec, others: u64| {
        let mut state = state(nodes(), wants, &[1]);
        let mut more = vec![];
        for id in 10..10 + others {
            more.extend([service(id, &format!("s{id}"), wants), revision(id, 1, wants)]);
            more.push(Object::Replica(replica(id, id, &node(1), Phase::Running)));
        }
        write(&mut state, more.into_iter().map(put).collect());
        state
    };
    let found = target(&loaded(&spec(), 1), Rebalance::Aggressive);
    assert_eq!(found, Some((2, "n2 is less loaded than n1".to_string())));
    assert_eq!(target(&loaded(&spec(), 1), Rebalance::Conservative), None);
    assert_eq!(
        target(&loaded(&spec(), 0), Rebalance::Aggressive),
        None,
        "moving the only replica gains nothing"
    );
    let mut reserves = spec();
    reserves.template.containers[0].resources.memory_reservation = ByteSize::mib(512);
    assert_eq!(
        target(&loaded(&reserves, 3), Rebalance::Aggressive),
        None,
        "packed on purpose"
    );
    reserves.placement.strategy = Some(Strategy::Spread);
    assert!(target(&loaded(&reserves, 3), Rebalance::Aggressive).is_some());
}

#[test]
fn unreserved_replica_moves_only_to_a_clearly_larger_node() {
    for (cores, expected) in [(1, None), (5, None), (32, Some(2))] {
        let mut other = node(2);
        other.facts.cpu = MilliCpu::cores(cores);
        other.facts.memory = ByteSize::mib(cores << 10);
        let found = target(&state(vec![node(1), other], &spec(), &[1]), Rebalance::Aggressive);
        assert_eq!(found.map(|(node, _)| node), expected, "{cores} cores");
    }
}

#[test]
fn skips_services_with_service_affinity() {
    let mut wants = spec();
    wants.placement.service_affinity = vec![ServiceAffinity {
        service: name("db"),
        within: None,
        rule: ServiceAffinityRule::Weight(-10),
    }];
    let nodes = vec![node(1), node(2)];
    assert_eq!(target(&state(nodes, &wants, &[1, 1]), Rebalance::Aggressive), None);
}

/// Performs one move as the leader does, placing the successor while its predecessor runs. Returns whether it was
/// placed.
fn relocate(state: &mut State, cache: &mut SchedulerCache, home: NodeId, old: &Replica) -> Result<bool, TestCaseError> {
    let kept = state
        .revision_of(old.service, old.revision)
        .expect("the revision exists")
        .spec
        .clone();
    let successor = Request {
        replica: ReplicaId(old.id.0 + 1_000),
        service_name: old.service_name.clone(),
        slot: old.slot,
        avoid: vec![home],
        prepared_on: None,
        may_preempt: false,
        ..request(old.id.0, old.service.0, &kept)
    };
    let decision = cache.place(std::slice::from_ref(&successor), NOW).remove(0);
    cache.undo(std::slice::from_ref(&decision));
    let Ok(placed) = decision.result else { return Ok(false) };
    prop_assert!(placed.node != home, "moved to the same node");
    let new = Replica {
        id: successor.replica,
        node: Some(placed.node),
        address: Some(placed.address),
        ..old.clone()
    };
    let ops = vec![put(Object::Replica(new)), Op::Delete(Key::Replica(old.id))];
    for change in write(state, ops) {
        cache.apply(&change);
    }
    Ok(true)
}

fn start(nodes: &[Node], requests: &[Request]) -> (State, SchedulerCache) {
    let mut state = State::default();
    let mut objects: Vec<Object> = nodes.iter().cloned().map(Object::from).collect();
    let specs: std::collections::BTreeMap<u64, &Request> =
        requests.iter().map(|request| (request.service.0, request)).collect();
    for (id, request) in specs {
        objects.extend([
            service(id, request.service_name.as_str(), &request.spec),
            revision(id, 1, &request.spec),
        ]);
    }
    write(&mut state, objects.into_iter().map(put).collect());
    let mut cache = SchedulerCache::from_state(&state);
    // Place each replica on the first feasible node, so that many need to move.
    for request in requests {
        let fixed = |node: &Node| Request {
            node: Some(node.id),
            ..request.clone()
        };
        let placed = nodes.iter().find_map(|node| {
            let decision = cache.place(&[fixed(node)], NOW).remove(0);
            cache.undo(std::slice::from_ref(&decision));
            decision.result.ok()
        });
        let Some(placed) = placed else { continue };
        let at = nodes
            .iter()
            .find(|node| node.id == placed.node)
            .expect("the node exists");
        let new = Replica {
            address: Some(placed.address),
            slot: Slot::Index(request.replica.0 as u32),
            service_name: request.service_name.clone(),
            ..replica(request.replica.0, request.service.0, at, Phase::Running)
        };
        for change in write(&mut state, vec![put(Object::Replica(new))]) {
            cache.apply(&change);
        }
    }
    (state, cache)
}

proptest! {
    #![proptest_config(crate::properties::config())]

    #[test]
    fn rebalancing_terminates((nodes, requests) in any_batch()) {
        let (mut state, mut cache) = start(&nodes, &requests);
        let mut stay = BTreeSet::new();
        for _ in 0..200 {
            let open = state.replicas().filter(|replica| !stay.contains(&replica.id));
            let found = open.cloned().collect::<Vec<_>>().into_iter().find_map(|replica| {
                cache.rebalance_target(&replica, Rebalance::Aggressive, NOW).map(|_| replica)
            });
            let Some(old) = found else { return Ok(()) };
            let home = old.node.expect("it is placed");
            if !relocate(&mut state, &mut cache, home, &old)? {
                stay.insert(old.id);
            }
        }
        prop_assert!(false, "200 moves were not enough for {} replicas", requests.len());
    }
}
