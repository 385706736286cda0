//! Jobs.

use gantry_model::event::EventKind;
use gantry_model::object::NodeStatus;
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::Mode;
use gantry_model::{ReplicaId, ServiceId};
use gantry_reconcile::converged;
use gantry_state::Op;

use crate::world::World;
use crate::world::users::plain;

fn job(completions: u32, parallelism: u32) -> gantry_model::spec::ServiceSpec {
    plain(Mode::ReplicatedJob {
        completions,
        parallelism,
    })
}

fn active(world: &World, id: ServiceId) -> usize {
    world
        .state
        .replicas_of(id)
        .filter(|replica| replica.is_active())
        .count()
}

fn report(world: &mut World, replica: ReplicaId, phase: Phase) {
    let before = world.state.replica(replica).expect("it exists").observed.clone();
    let observed = Observed {
        phase,
        sequence: before.sequence + 1,
        at: world.now,
        ..before
    };
    world.write(vec![Op::Observe { replica, observed }]);
}

#[test]
fn job_respects_its_parallelism() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(7, 2));
    for _ in 0..80 {
        world.rounds(1);
        assert!(active(&world, id) <= 2);
    }
    let progress = converged(&world.state, id);
    assert!(progress.done && progress.ready == 7, "{progress:?}");
    assert_eq!(
        world.state.replicas_of(id).count(),
        7,
        "completed slots do not run again"
    );
}

#[test]
fn permanently_failed_replica_is_not_replaced() {
    let (mut world, _) = World::with_nodes(1);
    let id = world.apply_spec("import", job(2, 1));
    world.reconcile_all();
    let first = world.state.replicas_of(id).next().expect("a replica is created").id;
    report(&mut world, first, Phase::Failed);
    world.rounds(30);
    let progress = converged(&world.state, id);
    assert!(
        progress.failed && !progress.done && progress.ready == 1,
        "{progress:?} {:#?}",
        world.describe()
    );
    assert_eq!(world.state.replicas_of(id).count(), 2);
}

#[test]
fn replica_lost_with_its_node_runs_again_with_a_warning() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(1, 1));
    world.reconcile_all();
    let node = world
        .state
        .replicas_of(id)
        .next()
        .and_then(|replica| replica.node)
        .expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(10);
    assert!(converged(&world.state, id).done, "{:#?}", world.describe());
    let warnings = world.state.events().filter(|event| event.kind == EventKind::Warning);
    let messages: Vec<String> = warnings.map(|event| event.message).collect();
    assert!(
        matches!(&messages[..], [only] if only.starts_with("import.1 is started again")),
        "{messages:?}"
    );
}

#[test]
fn a_completed_job_survives_the_removal_of_its_node() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(1, 1));
    world.rounds(10);
    let node = world
        .state
        .replicas_of(id)
        .next()
        .and_then(|replica| replica.node)
        .expect("it was placed");
    world.remove_node(node);
    world.rounds(10);
    assert!(converged(&world.state, id).done);
    assert_eq!(world.state.replicas_of(id).count(), 1);
}

#[test]
fn a_new_revision_runs_the_job_again() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(2, 0));
    world.rounds(10);
    world.apply_spec("import", job(2, 0));
    assert!(!converged(&world.state, id).done);
    world.rounds(10);
    assert!(converged(&world.state, id).done);
    let again = world
        .state
        .replicas_of(id)
        .filter(|replica| replica.revision == 2 && replica.observed.phase == Phase::Completed);
    assert_eq!(again.count(), 2);
}

#[test]
fn a_global_job_runs_once_on_every_node() {
    let (mut world, _) = World::with_nodes(3);
    let id = world.apply_spec("clean", plain(Mode::GlobalJob));
    world.rounds(15);
    let progress = converged(&world.state, id);
    assert!(progress.done && progress.ready == 3, "{progress:?}");
    assert_eq!(world.state.replicas_of(id).count(), 3);
}

#[test]
fn drained_job_replica_is_replaced_only_after_it_exits() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(1, 1));
    world.reconcile_all();
    let first = world
        .state
        .replicas_of(id)
        .next()
        .expect("a replica is created")
        .clone();
    report(&mut world, first.id, Phase::Running);
    let node = first.node.expect("it is placed");
    world.edit_node(node, |node| {
        node.availability = gantry_model::object::Availability::Drain
    });
    world.reconcile_all();
    assert_eq!(
        world.state.replicas_of(id).count(),
        1,
        "replicas must not overlap: {:#?}",
        world.describe()
    );
    report(&mut world, first.id, Phase::Stopped);
    world.reconcile_all();
    assert_eq!(active(&world, id), 1);
    world.rounds(10);
    assert!(converged(&world.state, id).done);
}
