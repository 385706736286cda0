//! Stopped services.

use gantry_model::object::Suspension;
use gantry_model::spec::DependencyCondition;
use gantry_reconcile::converged;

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
