//! Drains: no replica is stopped before its traffic has moved.

use gantry_model::DurationMs;
use gantry_model::object::{Availability, NodeCondition, NodeStatus};
use gantry_model::phase::Desired;
use gantry_model::spec::{Mount, MountKind, PortMode, PortSpec, Protocol, Toleration};

use gantry_reconcile::converged;
use gantry_reconcile::volume_moves::volumes_to_drain;
use gantry_state::Op;

use crate::world::World;
use crate::world::users::replicated;

#[test]
fn single_replica_leaves_drained_node_without_downtime() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(6);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.availability = Availability::Drain);
    for _ in 0..15 {
        world.rounds(1);
        assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
    }
    assert_eq!(world.endpoints(id).len(), 1);
    assert_ne!(world.endpoints(id)[0].node, Some(node));
    assert!(world.state.replicas_on(node).all(|replica| !replica.holds_resources()));
}

#[test]
fn replica_leaves_a_node_that_shuts_down_only_if_another_node_can_run_it() {
    for (nodes, leaves) in [(2, true), (1, false)] {
        let (mut world, _) = World::with_nodes(nodes);
        let id = world.apply_spec("web", replicated(1));
        world.rounds(6);
        let node = world.endpoints(id)[0].node.expect("it is placed");
        world.edit_node(node, |node| {
            node.facts.conditions = [NodeCondition::ShuttingDown].into()
        });
        for _ in 0..15 {
            world.rounds(1);
            assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
        }
        assert_eq!(world.endpoints(id)[0].node != Some(node), leaves);
        assert_eq!(
            world
                .state
                .replicas_of(id)
                .filter(|replica| replica.is_active())
                .count(),
            1
        );
    }
}

#[test]
fn drained_node_keeps_replica_that_fits_nowhere_else() {
    let (mut world, nodes) = World::with_nodes(1);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    world.rounds(20);
    assert_eq!(world.endpoints(id).len(), 1);
    let waiting = world
        .state
        .replicas_of(id)
        .find(|replica| replica.node.is_none())
        .expect("a successor waits");
    let why = waiting.explanation.as_ref().expect("an explanation");
    assert!(why.summary.contains("1 node is drained"), "{why}");
}

#[test]
fn drained_node_keeps_replica_if_others_are_at_their_limit() {
    let (mut world, nodes) = World::with_nodes(2);
    let mut spec = replicated(2);
    spec.placement.max_replicas_per_node = 1;
    let id = world.apply_spec("web", spec);
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    world.rounds(20);
    assert_eq!(world.endpoints(id).len(), 2, "{:#?}", world.describe());
    world.join("gamma", &Default::default());
    world.rounds(10);
    let serving = world.endpoints(id);
    assert!(serving.len() == 2 && serving.iter().all(|replica| replica.node != Some(nodes[0])));
}

#[test]
fn only_no_execute_taint_evicts_replicas() {
    for (effect, moves) in [("no_schedule", false), ("no_execute", true)] {
        let (mut world, _) = World::with_nodes(2);
        let id = world.apply_spec("web", replicated(1));
        world.rounds(6);
        let home = world.endpoints(id)[0].node;
        world.edit_node(home.expect("it is placed"), |node| {
            node.labels
                .insert("gantry.taint.repair".to_string(), effect.to_string());
        });
        for _ in 0..10 {
            world.rounds(1);
            assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
        }
        assert_eq!(world.endpoints(id)[0].node != home, moves, "{effect}");
    }
}

#[test]
fn a_step_of_the_clock_does_not_end_a_toleration() {
    let hour = DurationMs::secs(3600);
    let (mut world, _) = World::with_nodes(2);
    let mut spec = replicated(1);
    spec.placement.tolerations.push(Toleration {
        key: None,
        value: None,
        effect: None,
        duration: Some(hour),
    });
    let id = world.apply_spec("web", spec);
    world.rounds(6);
    let first = world.endpoints(id)[0].clone();
    let now = world.now;
    world.edit_node(first.node.expect("it is placed"), |node| {
        node.labels
            .insert("gantry.taint.repair".to_string(), "no_execute".to_string());
        node.metadata.tainted_at.insert("repair".to_string(), now);
    });
    let is_kept = |world: &World| {
        world
            .state
            .replica(first.id)
            .is_some_and(|replica| replica.desired == Desired::Run)
    };

    world.now = world.now.after(hour + hour);
    world.acks.clock_stepped_at = Some(world.now);
    world.rounds(10);
    assert!(is_kept(&world), "{:#?}", world.describe());
    world.now = world.now.after(hour);
    world.rounds(10);
    assert!(!is_kept(&world), "{:#?}", world.describe());
}

#[test]
fn start_first_rollout_stops_the_old_replica_only_if_that_frees_the_devices() {
    for (needed, serving_revision) in [(1, 2), (2, 1)] {
        let (mut world, nodes) = World::with_nodes(1);
        world.edit_node(nodes[0], |node| {
            node.facts.devices = Some(vec!["a.com/gpu=0".to_string()])
        });
        let mut spec = replicated(1);
        spec.update.batches_mut().order = gantry_model::spec::UpdateOrder::StartFirst;
        spec.template.containers[0].resources.generic_reservations = vec![gantry_model::spec::GenericResource {
            kind: "a.com/gpu".to_string(),
            value: 1,
        }];
        let id = world.apply_spec("web", spec.clone());
        world.rounds(6);
        spec.restart_generation += 1;
        spec.template.containers[0].resources.generic_reservations[0].value = needed;
        world.apply_spec("web", spec);
        world.rounds(40);
        let serving: Vec<u32> = world.endpoints(id).iter().map(|replica| replica.revision).collect();
        assert_eq!(serving, [serving_revision], "{:#?}", world.describe());
    }
}

#[test]
fn host_port_conflict_stops_old_replica_first() {
    let (mut world, nodes) = World::with_nodes(2);
    let mut spec = replicated(2);
    spec.ports.push(PortSpec {
        target: 80,
        published: Some(8080),
        published_last: None,
        protocol: Protocol::Tcp,
        mode: PortMode::Host,
        host_ip: None,
        interface: None,
        name: None,
    });
    spec.update.batches_mut().order = gantry_model::spec::UpdateOrder::StartFirst;
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), nodes.len());
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    world.rounds(60);
    assert!(
        world.endpoints(id).iter().all(|replica| replica.revision == 2),
        "{:#?}",
        world.describe()
    );
    assert_eq!(world.endpoints(id).len(), 2);
}

#[test]
fn scaling_in_drains_the_highest_slots_and_waits_for_acknowledgements() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(4));
    world.rounds(6);
    world.scale(id, 2);
    world.reconcile_all();
    let draining: Vec<_> = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.desired == Desired::Drain)
        .collect();
    let slots: Vec<String> = draining.iter().map(|replica| replica.slot.to_string()).collect();
    assert_eq!(slots, ["3", "4"]);
    world.advance(DurationMs::secs(3600));
    world.reconcile_all();
    assert_eq!(
        world
            .state
            .replicas_of(id)
            .filter(|replica| replica.desired == Desired::Drain)
            .count(),
        2,
        "no acknowledgement, no stop"
    );
    world.acknowledge_all();
    world.reconcile_all();
    assert_eq!(
        world
            .state
            .replicas_of(id)
            .filter(|replica| replica.desired == Desired::Remove)
            .count(),
        2
    );
    world.rounds(4);
    assert_eq!(world.state.replicas_of(id).count(), 2);
}

#[test]
fn replica_on_down_node_is_replaced_and_stopped_on_reconnect() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(2));
    world.rounds(6);
    let lost = world.endpoints(id)[0].clone();
    let node = lost.node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(6);
    let old = world.state.replica(lost.id).expect("its record stays");
    assert_eq!(old.desired, Desired::Stop);
    assert!(
        old.desired_reason.to_string().contains("is down"),
        "{}",
        old.desired_reason
    );
    let live = world.endpoints(id);
    assert!(
        live.len() == 2
            && live
                .iter()
                .any(|replica| replica.slot == lost.slot && replica.id != lost.id)
    );
    world.edit_node(node, |node| node.status = NodeStatus::Ready);
    world.rounds(3);
    assert!(
        world
            .state
            .replica(lost.id)
            .expect("its record stays")
            .observed
            .phase
            .is_terminal()
    );
    assert_eq!(world.endpoints(id).len(), 2);
}

#[test]
fn label_change_moves_the_replica() {
    let (mut world, nodes) = World::with_nodes(2);
    for node in &nodes {
        world.edit_node(*node, |node| {
            node.labels = [("disk".to_string(), "ssd".to_string())].into()
        });
    }
    let mut spec = replicated(1);
    spec.placement
        .constraints
        .push("node.labels.disk==SSD".parse().expect("a valid constraint"));
    let id = world.apply_spec("db", spec);
    world.rounds(6);
    let node = world.endpoints(id)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.labels.clear());
    world.rounds(10);
    let now = world.endpoints(id);
    assert!(now.len() == 1 && now[0].node != Some(node), "{:#?}", world.describe());
}

#[test]
fn partition_without_alternative_node_restarts_nothing() {
    let (mut world, nodes) = World::with_nodes(3);
    let mut pinned = replicated(1);
    pinned
        .placement
        .constraints
        .push("node.hostname==alpha".parse().expect("a valid constraint"));
    let db = world.apply_spec("db", pinned);
    let web = world.apply_spec("web", replicated(3));
    world.rounds(6);
    let serving = |world: &World| -> Vec<_> {
        let of = |id| {
            world
                .endpoints(id)
                .into_iter()
                .map(|replica| replica.id)
                .collect::<Vec<_>>()
        };
        [of(db), of(web)].concat()
    };
    let before = serving(&world);
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Down);
    let only_db = converged(&world.state, db);
    assert!(!only_db.done, "an unreachable replica is not ready: {only_db:?}");
    world.reconcile_once(db);
    world.reconcile_all();
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Ready);
    world.rounds(6);
    assert_eq!(serving(&world)[0], before[0], "{:#?}", world.describe());

    let before = serving(&world);
    for node in &nodes {
        world.edit_node(*node, |node| node.status = NodeStatus::Down);
    }
    world.rounds(30);
    for node in &nodes {
        world.edit_node(*node, |node| node.status = NodeStatus::Ready);
    }
    world.rounds(6);
    assert_eq!(serving(&world), before, "{:#?}", world.describe());
}

#[test]
fn unready_draining_replica_still_waits_for_acknowledgements() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(2));
    world.rounds(6);
    world.scale(id, 1);
    world.reconcile_all();
    let draining = |world: &World| {
        let found = world
            .state
            .replicas_of(id)
            .find(|replica| replica.desired == Desired::Drain);
        found.cloned()
    };
    let outgoing = draining(&world).expect("one drains");
    let mut observed = outgoing.observed.clone();
    observed.sequence += 1;
    observed.ready = false;
    world.write(vec![Op::Observe {
        replica: outgoing.id,
        observed,
    }]);
    world.reconcile_all();
    assert_eq!(
        draining(&world).map(|replica| replica.id),
        Some(outgoing.id),
        "{:#?}",
        world.describe()
    );
    let node = outgoing.node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.reconcile_all();
    assert_eq!(
        draining(&world).map(|replica| replica.id),
        Some(outgoing.id),
        "its node may reconnect"
    );
    world.acknowledge_all();
    world.reconcile_all();
    assert_eq!(draining(&world), None);
}

#[test]
fn a_drain_does_not_mention_the_host_path_of_a_deleted_service() {
    let (mut world, nodes) = World::with_nodes(1);
    let mut spec = replicated(1);
    spec.template.containers[0].spec.mounts.push(Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Bind {
            source: "/srv/data".to_string(),
            create_host_path: true,
            propagation: Default::default(),
            subpath: None,
            path_type: None,
        },
    });
    let id = world.apply_spec("web", spec);
    world.rounds(8);
    assert_eq!(volumes_to_drain(&world.state, nodes[0]).count(), 1);
    world.delete_service(id);
    world.rounds(8);
    assert_eq!(volumes_to_drain(&world.state, nodes[0]).count(), 0);
}

#[test]
fn replica_leaves_a_reserved_node_without_downtime_if_another_node_can_run_it() {
    for (nodes, leaves) in [(2, true), (1, false)] {
        let (mut world, _) = World::with_nodes(nodes);
        let id = world.apply_spec("web", replicated(1));
        world.rounds(6);
        let node = world.endpoints(id)[0].node.expect("it is placed");
        world.edit_node(node, |node| {
            node.labels.insert("gantry.reserved-for/bank".into(), "true".into());
        });
        for _ in 0..15 {
            world.rounds(1);
            assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
        }
        assert_eq!(world.endpoints(id)[0].node != Some(node), leaves);
    }
}

#[test]
fn an_update_does_not_stop_a_replica_on_a_reserved_node_until_another_node_can_run_its_successor() {
    const RESERVATION: &str = "gantry.reserved-for/bank";
    let (mut world, nodes) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(1));
    world.rounds(6);
    let old = world.endpoints(id)[0].clone();
    for node in &nodes {
        world.edit_node(*node, |node| {
            node.labels.insert(RESERVATION.into(), "true".into());
        });
    }
    world.rounds(3);
    world.apply_spec("web", replicated(1));
    world.rounds(10);
    let serving = Vec::from_iter(world.endpoints(id).iter().map(|replica| replica.id));
    assert_eq!(serving, [old.id], "{:#?}", world.describe());

    let other = nodes.into_iter().find(|node| Some(*node) != old.node).unwrap();
    world.edit_node(other, |node| {
        node.labels.remove(RESERVATION);
    });
    world.rounds(15);
    let serving = Vec::from_iter(world.endpoints(id).iter().map(|replica| replica.revision));
    assert_eq!(serving, [old.revision + 1], "{:#?}", world.describe());
}
