//! Planned changes that would leave too few serving replicas: scale-ins, drains and updates, also during a paused rollout.

use gantry_model::object::{Availability, RolloutState, Slot};
use gantry_model::spec::{Mode, ServiceSpec, StartOrder, Stateful};
use gantry_model::{MilliCpu, ServiceId};
use gantry_reconcile::{converged, drain_failure};

use crate::world::World;
use crate::world::users::replicated;

/// Three replicas, of which the first has failed with revision 2.
fn paused(spec: &ServiceSpec) -> (World, ServiceId) {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    world.apply_spec("web", spec.clone());
    world.broken.insert((id, 2));
    world.rounds(20);
    assert_eq!(world.rollout(id).state, RolloutState::Paused);
    assert_eq!(world.endpoints(id).len(), 2);
    (world, id)
}

fn serves_throughout(world: &mut World, id: ServiceId, least: usize) {
    for _ in 0..60 {
        world.reconcile_all();
        assert!(world.endpoints(id).len() >= least, "{:#?}", world.describe());
        world.rounds(1);
    }
}

fn serving(world: &World, id: ServiceId) -> Vec<(Slot, u32)> {
    world
        .endpoints(id)
        .iter()
        .map(|replica| (replica.slot, replica.revision))
        .collect()
}

#[test]
fn a_scale_in_restores_the_failed_slot_before_the_healthy_replicas_stop() {
    let (mut world, id) = paused(&replicated(3));
    world.scale(id, 1);
    serves_throughout(&mut world, id, 1);
    assert_eq!(serving(&world, id), [(Slot::Index(1), 1)]);
}

#[test]
fn a_scale_in_does_not_downgrade_a_stateful_slot() {
    let mut spec = replicated(3);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: false,
    });
    let (mut world, id) = paused(&spec);
    world.scale(id, 1);
    serves_throughout(&mut world, id, 1);
    assert_eq!(serving(&world, id), [(Slot::Index(2), 1)]);
}

#[test]
fn other_changes_during_a_paused_rollout_keep_replicas_serving() {
    let drain = |world: &mut World, id| {
        let node = world.endpoints(id)[0].node.expect("it is placed");
        world.edit_node(node, |node| node.availability = Availability::Drain);
    };
    let fix = |world: &mut World, _| {
        world.apply_spec("web", replicated(3));
    };
    let fail_again = |world: &mut World, id| {
        world.apply_spec("web", replicated(2));
        world.broken.insert((id, 3));
    };
    let changes: [fn(&mut World, ServiceId); 4] = [drain, fix, fail_again, World::roll_back];
    for change in changes {
        let (mut world, id) = paused(&replicated(3));
        change(&mut world, id);
        serves_throughout(&mut world, id, 2);
    }
}

#[test]
fn an_update_that_also_scales_in_keeps_serving() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("web", replicated(3));
    world.rounds(6);
    world.apply_spec("web", replicated(1));
    serves_throughout(&mut world, id, 1);
    assert_eq!(serving(&world, id), [(Slot::Index(1), 2)]);
}

fn sized(replicas: u32, cpu: u64) -> ServiceSpec {
    let mut spec = replicated(replicas);
    spec.expose = vec!["80".to_string()].into();
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(cpu);
    spec
}

#[test]
fn old_replicas_stop_first_only_if_that_frees_enough() {
    for (before, cpu, revision) in [(2, 3_000, 2), (1, 3_000, 2), (2, 9_000, 1), (1, 9_000, 1)] {
        let (mut world, _) = World::with_nodes(1);
        let id = world.apply_spec("web", sized(before, 2_000));
        world.rounds(6);
        world.apply_spec("web", sized(1, cpu));
        world.rounds(40);
        let revisions: Vec<u32> = serving(&world, id).iter().map(|entry| entry.1).collect();
        assert_eq!(revisions, [revision], "{:#?}", world.describe());
    }
}

#[test]
fn the_only_replica_serves_through_an_update_unless_stop_first_is_explicit() {
    for (mode, allow_downtime) in [(Mode::default(), false), (Mode::Global, false), (Mode::default(), true)] {
        let (mut world, _) = World::with_nodes(1);
        let mut spec = ServiceSpec { mode, ..sized(1, 0) };
        spec.update.batches_mut().allow_downtime = allow_downtime;
        let id = world.apply_spec("web", spec.clone());
        world.rounds(6);
        world.apply_spec("web", spec);
        let mut was_down = false;
        for _ in 0..30 {
            world.rounds(1);
            was_down |= world.endpoints(id).is_empty();
        }
        assert_eq!(was_down, allow_downtime);
        assert!(converged(&world.state, id).done);
    }
}

#[test]
fn a_drain_fails_once_a_successor_misses_the_progress_deadline() {
    let (mut world, nodes) = World::with_nodes(1);
    world.apply_spec("web", replicated(1));
    world.rounds(6);
    world.edit_node(nodes[0], |node| node.availability = Availability::Drain);
    world.rounds(590);
    assert_eq!(drain_failure(&world.state, nodes[0], world.now), None);
    world.rounds(20);
    let failure = drain_failure(&world.state, nodes[0], world.now).expect("it is overdue");
    assert!(failure.contains("no suitable node"), "{failure}");
}
