//! One replica on every eligible node.

use gantry_model::MilliCpu;
use gantry_model::object::{Availability, NodeStatus};
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::{Mode, UpdateOrder};
use gantry_reconcile::converged;

use crate::world::World;
use crate::world::users::{plain, replicated};

#[test]
fn every_node_gets_a_replica_including_new_nodes() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("agent", plain(Mode::Global));
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 3);
    world.join("delta", &Default::default());
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 4);
}

#[test]
fn pause_keeps_replica_and_drain_stops_it_until_reactivated() {
    let (mut world, nodes) = World::with_nodes(3);
    let id = world.apply_spec("agent", plain(Mode::Global));
    world.rounds(6);
    let before = world
        .endpoints(id)
        .iter()
        .find(|replica| replica.node == Some(nodes[0]))
        .map(|replica| replica.id);
    world.edit_node(nodes[0], |node| node.availability = Availability::Pause);
    world.edit_node(nodes[1], |node| node.availability = Availability::Drain);
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 2);
    let kept = world.state.replicas_on(nodes[1]);
    let kept: Vec<_> = kept.map(|replica| (replica.desired, replica.observed.phase)).collect();
    assert_eq!(kept, [(Desired::Stop, Phase::Stopped)], "its logs stay readable");
    assert_eq!(
        world
            .endpoints(id)
            .iter()
            .find(|replica| replica.node == Some(nodes[0]))
            .map(|replica| replica.id),
        before
    );
    for node in &nodes {
        world.edit_node(*node, |node| node.availability = Availability::Active);
    }
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 3);
}

#[test]
fn temporarily_unreachable_node_keeps_its_replica() {
    let (mut world, nodes) = World::with_nodes(2);
    let id = world.apply_spec("agent", plain(Mode::Global));
    world.rounds(6);
    let before: Vec<_> = world.endpoints(id).iter().map(|replica| replica.id).collect();
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Down);
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Ready);
    world.rounds(6);
    let after: Vec<_> = world.endpoints(id).iter().map(|replica| replica.id).collect();
    assert_eq!(before, after);
}

#[test]
fn only_nodes_matching_constraints_get_a_replica() {
    let (mut world, nodes) = World::with_nodes(3);
    let mut spec = plain(Mode::Global);
    spec.placement
        .constraints
        .push("node.hostname!=beta".parse().expect("a valid constraint"));
    let id = world.apply_spec("agent", spec);
    world.rounds(6);
    let mut on: Vec<_> = world.endpoints(id).iter().filter_map(|replica| replica.node).collect();
    on.sort();
    assert_eq!(on, [nodes[0], nodes[2]]);
}

/// The successor can run only on its own node, which cannot fit two replicas.
#[test]
fn old_replica_stops_first_if_successor_does_not_fit() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = plain(Mode::Global);
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(2_500);
    spec.update.batches_mut().order = UpdateOrder::StartFirst;
    let id = world.apply_spec("agent", spec.clone());
    world.rounds(6);
    spec.restart_generation += 1;
    world.apply_spec("agent", spec);
    for _ in 0..40 {
        world.rounds(1);
        let serving = world.endpoints(id).len();
        assert!(serving >= 2, "one at a time {:#?}", world.describe());
    }
    let progress = converged(&world.state, id);
    assert!(progress.done && progress.updated == 3, "{:#?}", world.describe());
}

#[test]
fn pending_replica_is_evaluated_only_against_its_node() {
    let (mut world, _) = World::with_nodes(1);
    let small = crate::world::agents::NodeSize {
        cpu: MilliCpu(100),
        ..Default::default()
    };
    let small = world.join("small", &small);
    let mut spec = plain(Mode::Global);
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(500);
    let id = world.apply_spec("agent", spec);
    world.rounds(6);
    let pending = world
        .state
        .replicas_of(id)
        .find(|replica| replica.node.is_none())
        .expect("one replica is unschedulable");
    let request = gantry_reconcile::request_for(&world.state, pending, world.now).expect("a scheduling request");
    let verdicts = world.cache.evaluate_nodes(&request, world.now);
    assert!(
        matches!(&verdicts[..], [only] if only.node == small && only.rejection.is_some()),
        "{verdicts:?}"
    );
}

#[test]
fn a_drain_stops_global_services_last() {
    let (mut world, nodes) = World::with_nodes(2);
    let shipper = world.apply_spec("shipper", plain(Mode::Global));
    let app = world.apply_spec("app", replicated(2));
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    let app_runs = |world: &World| {
        let mut here = world.state.replicas_on(nodes[0]);
        here.any(|replica| replica.service == app && replica.holds_resources())
    };
    assert!(app_runs(&world));
    for _ in 0..15 {
        world.rounds(1);
        assert!(!app_runs(&world) || world.endpoints(shipper).len() == 2);
    }
    assert_eq!(gantry_reconcile::remaining(&world.state, nodes[0]), []);
}

#[test]
fn a_global_service_serves_while_its_constraint_moves_it() {
    let (mut world, nodes) = World::with_nodes(2);
    let on = |name: &str| {
        let mut spec = plain(Mode::Global);
        let constraint = format!("node.hostname=={name}").parse();
        spec.placement.constraints.push(constraint.expect("a valid constraint"));
        spec
    };
    let id = world.apply_spec("proxy", on("alpha"));
    world.rounds(6);
    world.apply_spec("proxy", on("beta"));
    for _ in 0..15 {
        world.rounds(1);
        assert!(!world.endpoints(id).is_empty(), "{:#?}", world.describe());
    }
    let serving: Vec<_> = world.endpoints(id).iter().filter_map(|replica| replica.node).collect();
    assert_eq!(serving, [nodes[1]]);
}

#[test]
fn a_drain_names_a_global_replica_after_its_node() {
    let (mut world, nodes) = World::with_nodes(1);
    world.apply_spec("shipper", plain(Mode::Global));
    world.rounds(6);
    let left = gantry_reconcile::remaining(&world.state, nodes[0]);
    assert!(
        matches!(&left[..], [only] if only.reason.contains("/shipper.alpha: ")),
        "{left:?}"
    );
}
