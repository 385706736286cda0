//! A writable shipped file is configuration until a container modifies it, and data from then on.

use gantry_model::event::EventKind;
use gantry_model::object::{Availability, NodeStatus, Slot};
use gantry_model::spec::{Delivery, ProjectMount, ServiceSpec, UpdateOrder, VolumeRule, anonymous_prefix};
use gantry_model::{NodeId, ServiceId, Timestamp};
use gantry_reconcile::remaining;

use crate::world::World;
use crate::world::users::replicated;

fn with_file(content: &str) -> ServiceSpec {
    let mut spec = replicated(1);
    spec.template.containers[0].spec.project_mounts.push(ProjectMount {
        source: "./db.sqlite".to_string(),
        delivery: Delivery::Copy {
            image: format!("sha256:{}", content.repeat(64)),
            target: "/db.sqlite".to_string(),
            read_only: false,
        },
    });
    spec
}

/// Returns two nodes that serve `spec`, the service and its node.
fn serving(spec: &ServiceSpec) -> (World, ServiceId, NodeId) {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("db", spec.clone());
    world.rounds(6);
    let home = node_of(&world, id);
    (world, id, home)
}

fn node_of(world: &World, id: ServiceId) -> NodeId {
    world.endpoints(id)[0].node.expect("it is placed")
}

/// Makes the replica's node report the file as modified, and returns the name of its volume.
fn modify(world: &mut World, id: ServiceId, spec: &ServiceSpec) -> String {
    let file = spec.writable_copies().next().expect("it has a file");
    let volume = file
        .volume(&anonymous_prefix(id, Slot::Index(1)))
        .expect("it is writable");
    let home = node_of(world, id);
    world.edit_node(home, |node| {
        node.facts.volumes.insert(volume.clone(), Timestamp(0));
    });
    volume
}

fn warnings(world: &World) -> Vec<String> {
    let warnings = world.state.events().filter(|event| event.kind == EventKind::Warning);
    warnings.map(|event| event.message).collect()
}

#[test]
fn a_drain_moves_a_replica_unless_a_modified_file_pins_it() {
    // Rule, modified, moves, warnings.
    for (rule, is_modified, moves, warned) in [
        (VolumeRule::Stay, false, true, 0),
        (VolumeRule::Stay, true, false, 0),
        (VolumeRule::Prefer, true, true, 1),
    ] {
        let mut spec = with_file("a");
        spec.placement.volumes = rule;
        let (mut world, id, home) = serving(&spec);
        if is_modified {
            modify(&mut world, id, &spec);
        }
        world.edit_node(home, |node| {
            node.availability = Availability::Drain;
            node.keeps_volumes = true;
        });
        world.rounds(12);
        assert_eq!(node_of(&world, id) != home, moves, "{:#?}", world.describe());
        assert_eq!(
            remaining(&world.state, home).iter().any(|remaining| remaining.stays),
            !moves
        );
        assert_eq!(warnings(&world).len(), warned);
    }
}

#[test]
fn a_slot_waits_for_the_unreachable_node_of_its_modified_file() {
    let spec = with_file("a");
    let (mut world, id, home) = serving(&spec);
    modify(&mut world, id, &spec);
    world.edit_node(home, |node| node.status = NodeStatus::Down);
    world.rounds(12);
    let is_elsewhere = world
        .state
        .replicas_of(id)
        .any(|replica| replica.node.is_some_and(|node| node != home));
    assert!(!is_elsewhere, "{:#?}", world.describe());
    assert!(world.state.has_pinned_service(home));
    world.remove_node(home);
    world.rounds(8);
    assert_ne!(node_of(&world, id), home);
    assert!(matches!(&warnings(&world)[..], [warning] if warning.contains("was removed")));
}

#[test]
fn an_update_never_has_two_writers_on_a_modified_file() {
    let mut spec = with_file("a");
    spec.update.batches_mut().order = UpdateOrder::StartFirst;
    let (mut world, id, home) = serving(&spec);
    modify(&mut world, id, &spec);
    spec.restart_generation = 1;
    world.apply_spec("db", spec);
    for _ in 0..12 {
        world.rounds(1);
        assert!(
            world
                .state
                .replicas_of(id)
                .filter(|replica| replica.holds_resources())
                .count()
                <= 1
        );
    }
    assert_eq!((world.endpoints(id)[0].revision, node_of(&world, id)), (2, home));
}

#[test]
fn a_modified_file_that_is_left_behind_stays_listed_but_pins_nothing() {
    let spec = with_file("a");
    let (mut world, id, home) = serving(&spec);
    let volume = modify(&mut world, id, &spec);
    let mut changed = with_file("b");
    changed.restart_generation = 1;
    world.apply_spec("db", changed);
    world.rounds(12);
    world.edit_node(home, |node| node.availability = Availability::Drain);
    world.rounds(12);
    assert_ne!(node_of(&world, id), home);
    assert!(matches!(&warnings(&world)[..], [warning] if warning.contains(&volume)));
    let listed: Vec<String> = world
        .state
        .volumes_pinned_to(home)
        .map(|volume| volume.name.clone())
        .collect();
    assert_eq!(listed, [volume]);
    assert!(!world.state.has_pinned_service(home));
}
