//! Stopped services.

use gantry_model::object::{Slot, Suspension};
use gantry_model::spec::{Container, DependencyCondition};
use gantry_reconcile::{converged, keeps_writable_layers};

use crate::depends::after;
use crate::world::World;
use crate::world::users::replicated;

#[test]
fn services_stop_and_start_in_dependency_order_and_keep_their_slots() {
    let (mut world, _) = World::with_nodes(2);
    let db = world.apply_spec("db", replicated(2));
    let web = world.apply_spec("web", after("db", DependencyCondition::Healthy, true));
    world.rounds(15);
    let running = |world: &World, id| {
        world
            .state
            .replicas_of(id)
            .filter(|replica| replica.holds_resources())
            .count()
    };

    for id in [db, web] {
        world.edit_service(id, |service| service.suspension = Some(Suspension::Stopped));
    }
    for _ in 0..15 {
        world.rounds(1);
        assert!(running(&world, web) == 0 || world.endpoints(db).len() == 2);
    }
    assert_eq!((running(&world, db), running(&world, web)), (0, 0));
    assert_eq!(world.state.replicas_of(db).count(), 2, "the records keep the logs");
    assert_eq!(converged(&world.state, db).message, "stopped");

    world.edit_service(db, |service| service.suspension = None);
    world.edit_service(web, |service| service.suspension = Some(Suspension::Starting));
    for _ in 0..20 {
        world.rounds(1);
        assert!(running(&world, web) == 0 || !world.endpoints(db).is_empty());
    }
    assert_eq!((world.endpoints(db).len(), world.endpoints(web).len()), (2, 1));
}

#[test]
fn a_stopped_slot_stays_empty_while_the_others_serve() {
    let (mut world, _) = World::with_nodes(2);
    let web = world.apply_spec("web", replicated(3));
    world.rounds(15);
    let slots = |world: &World| {
        let mut slots: Vec<Slot> = world.endpoints(web).iter().map(|replica| replica.slot).collect();
        slots.sort_unstable();
        slots
    };
    world.edit_service(web, |service| service.metadata.stopped_slots = [Slot::Index(2)].into());
    world.rounds(15);
    assert_eq!(slots(&world), [1, 3].map(Slot::Index));
    assert_eq!(world.state.replicas_of(web).count(), 3, "its record stays");

    for replicas in [1, 2] {
        world.scale(web, replicas);
        world.rounds(15);
    }
    assert_eq!(slots(&world), [1, 2].map(Slot::Index), "a slot that returns is new");
}

#[test]
fn one_replica_initializes_a_service_each_time_that_it_starts() {
    let (mut world, _) = World::with_nodes(2);
    let mut spec = replicated(3);
    let mut hook = Container::new("hook".parse().expect("a name"), spec.template.first().spec.clone());
    hook.runs_once = true;
    spec.template.init_containers.push(hook);
    let web = world.apply_spec("web", spec);
    let initializers = |world: &World| {
        let replicas = world.state.replicas_of(web);
        replicas.filter(|replica| replica.extra.is_initializer).count()
    };
    for _ in 0..3 {
        world.reconcile_all();
    }
    assert_eq!(world.state.replicas_of(web).count(), 1, "the others wait");
    world.rounds(20);
    world.scale(web, 4);
    world.rounds(15);
    assert_eq!((world.endpoints(web).len(), initializers(&world)), (4, 1));

    for suspension in [Some(Suspension::Stopped), None] {
        world.edit_service(web, |service| service.suspension = suspension);
        world.rounds(20);
    }
    assert_eq!((world.endpoints(web).len(), initializers(&world)), (4, 2));
}

#[test]
fn writable_layers_survive_a_stop_and_a_restart_but_not_an_update() {
    let (mut world, _) = World::with_nodes(3);
    let mut spec = replicated(1);
    // Its updates start first.
    spec.expose = vec!["80".to_string()].into();
    let web = world.apply_spec("web", spec.clone());
    world.rounds(15);
    let first = world.endpoints(web)[0].clone();

    world.edit_service(web, |service| service.suspension = Some(Suspension::Stopped));
    world.rounds(15);
    let stopped = world.state.replica(first.id).expect("its record stays");
    assert!(keeps_writable_layers(&world.state, stopped));
    world.edit_service(web, |service| service.suspension = None);
    world.rounds(15);
    let second = world.endpoints(web)[0].clone();
    assert_eq!((second.node, &second.extra.predecessors), (first.node, &vec![first.id]));

    spec.restart_generation += 1;
    world.apply_spec("web", spec.clone());
    world.edit_service(web, |service| {
        service.metadata.continuing_revision = Some(service.revision)
    });
    world.rounds(30);
    let third = world.endpoints(web)[0].clone();
    assert_eq!((third.node, &third.extra.predecessors), (first.node, &vec![second.id]));

    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    world.rounds(30);
    let fourth = world.endpoints(web)[0];
    assert!(fourth.id != third.id && fourth.extra.predecessors.is_empty());
    let replaced = world.state.replica(third.id).expect("its record stays");
    assert!(!keeps_writable_layers(&world.state, replaced));
}

#[test]
fn a_service_stops_after_one_that_depends_on_it_through_an_idle_one() {
    let (mut world, _) = World::with_nodes(1);
    let db = world.apply_spec("db", replicated(1));
    let migrate = world.apply_spec("migrate", after("db", DependencyCondition::Started, true));
    let web = world.apply_spec("web", after("migrate", DependencyCondition::Started, true));
    world.rounds(30);
    let stop = |world: &mut World, id| world.edit_service(id, |service| service.suspension = Some(Suspension::Stopped));
    stop(&mut world, migrate);
    world.rounds(15);
    stop(&mut world, db);
    stop(&mut world, web);
    for _ in 0..15 {
        world.rounds(1);
        let is_running = world.state.replicas_of(web).any(|replica| replica.holds_resources());
        assert!(!is_running || world.endpoints(db).len() == 1);
    }
    assert!(world.endpoints(db).is_empty());
}
