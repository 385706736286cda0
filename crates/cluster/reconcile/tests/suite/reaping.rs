//! Retention and garbage collection.

use gantry_model::object::{HISTORY_REVISIONS, NodeStatus};
use gantry_model::phase::Phase;
use gantry_reconcile::HISTORY_PER_SLOT;

use crate::world::World;
use crate::world::users::replicated;

#[test]
fn replica_and_revision_history_is_limited() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = replicated(2);
    spec.update.batches_mut().monitor = gantry_model::DurationMs::ZERO;
    let id = world.apply_spec("web", spec.clone());
    for _ in 0..20 {
        spec.restart_generation += 1;
        world.apply_spec("web", spec.clone());
        world.rounds(20);
    }
    let ended = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.observed.phase.is_terminal())
        .count();
    assert_eq!(ended, 2 * HISTORY_PER_SLOT, "{:#?}", world.describe());
    let revisions: Vec<u32> = world.state.revisions_of(id).map(|revision| revision.number).collect();
    assert_eq!(revisions.len(), HISTORY_REVISIONS);
    assert_eq!(revisions.last(), Some(&21));

    spec.revisions_kept = 7.try_into().ok();
    world.apply_spec("web", spec);
    world.rounds(20);
    assert_eq!(world.state.revisions_of(id).count(), 7);
}

#[test]
fn a_slot_finds_the_one_node_that_can_run_it() {
    let (mut world, nodes) = World::with_nodes(12);
    world.rejecting.extend(&nodes);
    let id = world.apply_spec("web", replicated(2));
    // Either node may be tried last, depending on the scheduler's ranking.
    for able in [nodes[11], nodes[0]] {
        world.rejecting.extend(&nodes);
        world.rejecting.remove(&able);
        let attempts = (0..40).take_while(|_| {
            world.rounds(6);
            world.advance(gantry_model::DurationMs::secs(300));
            !world.endpoints(id).iter().any(|replica| replica.node == Some(able))
        });
        assert!(attempts.count() < 40, "{:#?}", world.describe());
        world.scale(id, 0);
        world.rounds(6);
        world.scale(id, 2);
    }
}

#[test]
fn deletion_completes_even_with_a_down_node() {
    let (mut world, nodes) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(4));
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.status = NodeStatus::Down);
    world.delete_service(id);
    world.rounds(6);
    assert!(world.state.service(id).is_none(), "{:#?}", world.describe());
    assert_eq!(world.state.replicas_of(id).count(), 0);
    assert_eq!(world.state.revisions_of(id).count(), 0);
}

#[test]
fn replicas_on_removed_node_are_lost_and_replaced() {
    let (mut world, nodes) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(2));
    world.rounds(6);
    world.remove_node(nodes[0]);
    world.rounds(6);
    assert_eq!(world.endpoints(id).len(), 2);
    assert!(world.endpoints(id).iter().all(|replica| replica.node == Some(nodes[1])));
    assert_eq!(
        world
            .state
            .replicas_of(id)
            .filter(|replica| replica.observed.phase == Phase::Lost)
            .count(),
        1
    );
    world.scale(id, 0);
    world.rounds(6);
    let remaining = world
        .state
        .replicas_of(id)
        .map(|replica| (replica.node, replica.observed.phase));
    assert_eq!(
        remaining.collect::<Vec<_>>(),
        [(Some(nodes[1]), Phase::Stopped); 2],
        "records on a removed node are deleted, and the others keep their logs"
    );
    world.scale(id, 1);
    world.rounds(6);
    assert_eq!((world.endpoints(id).len(), world.state.replicas_of(id).count()), (1, 2));
}
