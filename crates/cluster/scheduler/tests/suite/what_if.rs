//! What-if queries.

use gantry_model::object::Slot;
use gantry_model::phase::Phase;
use gantry_model::spec::{Mount, MountKind, VolumeRule};
use gantry_model::{ByteSize, MilliCpu, NodeId};
use gantry_scheduler::SchedulerCache;
use gantry_state::{Object, State};

use crate::support::{NOW, node, put, replica, request, revision, service, spec, write};

fn state(running: &[(u64, u64, u64)]) -> State {
    let mut state = State::default();
    let mut objects: Vec<Object> = (1..=3).map(|number| Object::from(node(number))).collect();
    for (id, (at, number, milli)) in (1..).zip(running) {
        let mut wants = spec();
        wants.template.containers[0].resources.cpu_reservation = MilliCpu(*milli);
        objects.push(service(*number, &format!("s{number}"), &wants));
        objects.push(revision(*number, 1, &wants));
        objects.push(Object::Replica(replica(id, *number, &node(*at), Phase::Running)));
    }
    write(&mut state, objects.into_iter().map(put).collect());
    state
}

#[test]
fn headroom_counts_until_nothing_fits() {
    let state = state(&[(1, 10, 3000)]);
    let cache = SchedulerCache::from_state(&state);
    let mut wants = spec();
    wants.template.containers[0].resources.cpu_reservation = MilliCpu(1500);
    wants.template.containers[0].resources.memory_reservation = ByteSize::mib(64);
    let like = request(900, 900, &wants);
    let found = cache.headroom(&like, 100, NOW);
    assert_eq!(found.more, 4, "two on each of the free nodes");
    let why = found.limit.expect("a limit");
    assert!(why.summary.contains("3 nodes lack cpu (closest: "), "{why}");
    let found = cache.headroom(&like, 3, NOW);
    assert_eq!((found.more, found.limit), (3, None), "the search stops at the maximum");
    assert!(cache == SchedulerCache::from_state(&state), "nothing has changed");
}

#[test]
fn node_removal_reschedules_replicas_that_fit() {
    let mut state = state(&[(1, 10, 1000), (1, 11, 2000), (2, 12, 3000), (3, 13, 3000)]);
    let cache = SchedulerCache::from_state(&state);
    let impacts = cache.simulate_node_removal(&state, &[NodeId(1)], NOW);
    let counts: Vec<_> = impacts
        .iter()
        .map(|impact| (impact.service.0, impact.moved, impact.unschedulable))
        .collect();
    assert_eq!(counts, [(10, 1, 0), (11, 0, 1)]);
    let why = impacts[1].why.as_ref().expect("an explanation");
    assert!(why.summary.contains("2 nodes lack cpu"), "{why}");
    assert!(cache == SchedulerCache::from_state(&state), "nothing has changed");

    let everywhere = cache.simulate_node_removal(&state, &[NodeId(1), NodeId(2), NodeId(3)], NOW);
    assert!(
        everywhere
            .iter()
            .all(|impact| impact.moved == 0 && impact.unschedulable == 1)
    );
    let mut per_node = replica(99, 10, &node(1), Phase::Running);
    per_node.slot = Slot::Node(NodeId(1));
    write(&mut state, vec![put(Object::Replica(per_node))]);
    let impacts = SchedulerCache::from_state(&state).simulate_node_removal(&state, &[NodeId(1)], NOW);
    assert_eq!(impacts.len(), 2, "global replicas are ignored");
}

#[test]
fn pinned_replica_is_unschedulable_after_node_removal() {
    let mut wants = spec();
    wants.placement.volumes = VolumeRule::Stay;
    wants.template.containers[0].spec.mounts = vec![Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Volume {
            name: Some("data".parse().expect("a name")),
            node_name: Some("shop_data".to_string()),
            no_copy: false,
            subpath: None,
            device: None,
        },
    }];
    let mut state = state(&[]);
    let replica = replica(1, 10, &node(1), Phase::Running);
    let objects = vec![
        service(10, "db", &wants),
        revision(10, 1, &wants),
        Object::Replica(replica),
    ];
    write(&mut state, objects.into_iter().map(put).collect());
    let impacts = SchedulerCache::from_state(&state).simulate_node_removal(&state, &[NodeId(1)], NOW);
    let [impact] = &impacts[..] else { panic!("{impacts:?}") };
    assert_eq!((impact.moved, impact.unschedulable), (0, 1));
    let why = impact.why.as_ref().expect("an explanation");
    assert!(why.summary.contains("has its volume data"), "{why}");
}

#[test]
fn nodes_are_sorted_by_shortfall() {
    let mut state = state(&[(1, 10, 3000), (2, 11, 3800)]);
    let mut drained = node(3);
    drained.availability = gantry_model::object::Availability::Drain;
    write(&mut state, vec![put(Object::from(drained)), put(Object::from(node(4)))]);
    let mut wants = spec();
    wants.template.containers[0].resources.cpu_reservation = MilliCpu(1500);
    let verdicts = SchedulerCache::from_state(&state).evaluate_nodes(&request(900, 900, &wants), NOW);
    let shown: Vec<(u64, &str)> = verdicts
        .iter()
        .map(|verdict| (verdict.node.0, verdict.rejection.as_deref().unwrap_or("feasible")))
        .collect();
    assert_eq!(
        shown,
        [
            (4, "feasible"),
            (1, "needs 1.5 cores, 1 free: lacks 0.5 of 1.5 cores"),
            (2, "needs 1.5 cores, 0.2 free: lacks 1.3 of 1.5 cores"),
            (3, "is drained"),
        ]
    );
}
