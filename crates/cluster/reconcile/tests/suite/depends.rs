//! Start order.

use gantry_model::object::{ANNOTATION_UNDONE, NodeStatus, Replica, RolloutKind, Suspension};
use gantry_model::phase::Phase;
use gantry_model::spec::{Dependency, DependencyCondition, FailureAction, Mode, ServiceSpec};
use gantry_model::{Name, ServiceId};
use gantry_reconcile::{Retry, converged, dependants, retry};

use crate::world::World;
use crate::world::users::{plain, replicated};

pub fn after(name: &str, condition: DependencyCondition, required: bool) -> ServiceSpec {
    let mut spec = replicated(1);
    let dependency = Dependency {
        condition,
        restart: false,
        required,
    };
    spec.depends_on
        .insert(Name::new(name).expect("a valid name"), dependency);
    spec
}

#[test]
fn replicas_wait_for_dependencies_with_an_explanation() {
    for (condition, expected) in [
        (DependencyCondition::Started, "waiting for redis to start"),
        (DependencyCondition::Healthy, "waiting for redis to be healthy"),
    ] {
        let (mut world, _) = World::with_nodes(1);
        let redis = world.apply_spec("redis", replicated(1));
        let web = world.apply_spec("web", after("redis", condition, true));
        assert_eq!(dependants(&world.state, redis), [web]);
        world.reconcile_all();
        let waiting = world.state.replicas_of(web).next().expect("the replica is created");
        assert_eq!(waiting.observed.phase, Phase::Pending);
        assert_eq!(
            waiting.explanation.as_ref().map(|why| why.summary.as_str()),
            Some(expected)
        );
        world.rounds(12);
        assert_eq!(world.endpoints(web).len(), 1);
    }
}

#[test]
fn later_dependency_outage_does_not_block_replacements() {
    let (mut world, nodes) = World::with_nodes(2);
    let redis = world.apply_spec("redis", replicated(1));
    let web = world.apply_spec("web", after("redis", DependencyCondition::Healthy, true));
    world.rounds(12);
    world.delete_service(redis);
    world.rounds(5);
    let node = world.endpoints(web)[0].node.expect("it is placed");
    world.edit_node(node, |node| node.status = NodeStatus::Down);
    world.rounds(8);
    let live: Vec<_> = world
        .endpoints(web)
        .into_iter()
        .filter(|replica| replica.node != Some(node))
        .collect();
    assert_eq!(live.len(), nodes.len() - 1);
}

#[test]
fn completed_job_unblocks_dependants() {
    let (mut world, _) = World::with_nodes(1);
    let migrate = plain(Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    });
    world.apply_spec("migrate", migrate);
    let web = world.apply_spec(
        "web",
        after("migrate", DependencyCondition::CompletedSuccessfully, true),
    );
    world.reconcile_all();
    assert!(world.state.replicas_of(web).all(|replica| replica.node.is_none()));
    world.rounds(15);
    assert_eq!(world.endpoints(web).len(), 1);
}

#[test]
fn missing_dependency_blocks_only_if_required() {
    let (mut world, _) = World::with_nodes(1);
    let strict = world.apply_spec("strict", after("ghost", DependencyCondition::Started, true));
    let loose = world.apply_spec("loose", after("ghost", DependencyCondition::Started, false));
    world.rounds(8);
    assert_eq!(world.endpoints(loose).len(), 1);
    let waiting = world.state.replicas_of(strict).next().expect("the replica is created");
    let why = waiting.explanation.as_ref().expect("an explanation");
    assert!(why.summary.contains("shop/ghost, which does not exist"), "{why}");
}

#[test]
fn waiting_for_completion_of_restarting_service_has_a_hint() {
    let (mut world, _) = World::with_nodes(1);
    world.apply_spec("init", replicated(1));
    let web = world.apply_spec("web", after("init", DependencyCondition::CompletedSuccessfully, true));
    world.rounds(8);
    let why = world
        .state
        .replicas_of(web)
        .next()
        .and_then(|replica| replica.explanation.clone())
        .expect("an explanation");
    assert!(why.hint.contains("set restart"), "{why}");
}

const JOB: Mode = Mode::ReplicatedJob {
    completions: 1,
    parallelism: 1,
};

fn revisions(world: &World, service: ServiceId) -> Vec<u32> {
    let placed = world
        .state
        .replicas_of(service)
        .filter(|replica| replica.holds_resources());
    placed.map(|replica| replica.revision).collect()
}

/// Two nodes with `dependency` and `web` at revision 1, and revision 2 of both applied.
fn upgrading(dependency: &ServiceSpec, condition: DependencyCondition) -> (World, ServiceId, ServiceId) {
    let (mut world, _) = World::with_nodes(2);
    let apply = |world: &mut World| {
        let other = world.apply_spec("other", dependency.clone());
        (other, world.apply_spec("web", after("other", condition, true)))
    };
    apply(&mut world);
    world.rounds(20);
    let (other, web) = apply(&mut world);
    assert_eq!(revisions(&world, web), [1]);
    (world, other, web)
}

#[test]
fn an_update_waits_for_the_new_revision_of_its_dependency() {
    for (spec, condition) in [
        (plain(JOB), DependencyCondition::CompletedSuccessfully),
        (replicated(2), DependencyCondition::Healthy),
    ] {
        let (mut world, other, web) = upgrading(&spec, condition);
        for _ in 0..60 {
            world.rounds(1);
            let progress = converged(&world.state, other);
            if progress.updated < progress.wanted {
                assert_eq!(world.endpoints(web).len(), 1, "{:#?}", world.describe());
                assert_eq!(revisions(&world, web), [1], "{:#?}", world.describe());
            }
        }
        assert_eq!(revisions(&world, web), [2]);
        assert!(converged(&world.state, web).done);
    }
}

#[test]
fn after_a_failed_dependency_the_old_revision_serves_and_is_still_replaced() {
    let mut rolling_back = replicated(1);
    rolling_back.update.batches_mut().failure_action = FailureAction::Rollback;
    for (spec, condition) in [
        (plain(JOB), DependencyCondition::CompletedSuccessfully),
        (replicated(1), DependencyCondition::Healthy),
        (rolling_back, DependencyCondition::Healthy),
    ] {
        let (mut world, other, web) = upgrading(&spec, condition);
        world.broken.insert((other, 2));
        world.rounds(700);
        let progress = converged(&world.state, web);
        let is_reported = progress.failed && progress.message.starts_with("dependency other failed");
        assert!(is_reported, "{progress:?} {:#?}", world.describe());
        let service = world.state.service(web).expect("it exists");
        assert!(matches!(retry(&world.state, service), Some(Retry::Revision(_))));

        let node = world.endpoints(web)[0].node.expect("it is placed");
        world.remove_node(node);
        world.scale(web, 2);
        world.rounds(10);
        assert_eq!(revisions(&world, web), [1, 1], "{:#?}", world.describe());
        assert_eq!(world.endpoints(web).len(), 2);

        world.apply_spec("other", spec);
        world.rounds(90);
        assert_eq!(revisions(&world, web), [2, 2], "{:#?}", world.describe());
    }
}

#[test]
fn a_rollback_does_not_wait_for_dependencies() {
    let (mut world, other, web) = upgrading(&replicated(1), DependencyCondition::Healthy);
    world.rounds(60);
    world.apply_spec("other", replicated(1));
    world.broken.insert((other, 3));
    world.roll_back(web);
    world.rounds(30);
    assert_eq!(revisions(&world, web), [1], "{:#?}", world.describe());
}

#[test]
fn a_rollback_waits_for_the_job_that_runs_again_with_it() {
    for (is_broken, expected) in [(false, 1), (true, 2)] {
        let (mut world, job, web) = upgrading(&plain(JOB), DependencyCondition::CompletedSuccessfully);
        world.rounds(60);
        world.apply_spec("other", plain(JOB));
        world.edit_service(job, |service| {
            service.rollout.as_deref_mut().expect("it is updated").kind = RolloutKind::Rollback;
        });
        world.broken.extend(is_broken.then_some((job, 3)));
        world.roll_back(web);
        world.rounds(60);
        assert_eq!(revisions(&world, web), [expected], "{:#?}", world.describe());
    }
}

#[test]
fn an_undone_job_may_finish_but_is_not_retried() {
    for (is_broken, expected) in [(false, None), (true, Some(Suspension::Stopped))] {
        let (mut world, _) = World::with_nodes(1);
        let job = world.apply_spec("migrate", plain(JOB));
        world.broken.extend(is_broken.then_some((job, 1)));
        world.edit_service(job, |service| {
            let annotations = &mut service.metadata.annotations;
            annotations.insert(ANNOTATION_UNDONE.to_string(), "true".to_string());
        });
        world.rounds(60);
        assert_eq!(world.state.service(job).expect("it exists").suspension, expected);
        assert_eq!(world.state.replicas_of(job).count(), 1, "{:#?}", world.describe());
    }
}

#[test]
fn a_revision_that_was_superseded_while_it_waited_never_starts() {
    let (mut world, _) = World::with_nodes(1);
    let mut spec = after("migrate", DependencyCondition::CompletedSuccessfully, true);
    spec.mode = Mode::Replicated { replicas: 3 };
    let web = world.apply_spec("web", spec.clone());
    world.rounds(3);
    world.apply_spec("migrate", plain(JOB));
    world.apply_spec("web", spec);
    for _ in 0..30 {
        world.rounds(1);
        assert!(!revisions(&world, web).contains(&1), "{:#?}", world.describe());
    }
    assert_eq!(world.endpoints(web).len(), 3);
}

#[test]
fn services_are_deleted_in_reverse_dependency_order() {
    let (mut world, _) = World::with_nodes(1);
    let db = world.apply_spec("db", replicated(1));
    let api = world.apply_spec("api", after("db", DependencyCondition::Started, true));
    let web = world.apply_spec("web", after("api", DependencyCondition::Started, true));
    world.rounds(20);
    [db, api, web].into_iter().for_each(|id| world.delete_service(id));
    for _ in 0..12 {
        world.rounds(1);
        for (dependant, dependency) in [(web, api), (api, db)] {
            let runs = world.state.replicas_of(dependant).any(Replica::holds_resources);
            let is_left = world.state.service(dependant).is_some() && world.state.service(dependency).is_none();
            let is_in_order = !is_left && (!runs || world.endpoints(dependency).len() == 1);
            assert!(is_in_order, "{:#?}", world.describe());
        }
    }
    assert_eq!(world.service_ids(), []);
}

#[test]
fn a_dependency_cycle_does_not_block_deletion() {
    let (mut world, _) = World::with_nodes(1);
    let first = world.apply_spec("one", after("two", DependencyCondition::Started, true));
    let two = world.apply_spec("two", after("one", DependencyCondition::Started, true));
    world.rounds(2);
    [first, two].into_iter().for_each(|id| world.delete_service(id));
    world.rounds(4);
    assert_eq!(world.service_ids(), []);
}

#[test]
fn a_pruned_dependency_serves_until_the_revision_that_needs_it_is_replaced() {
    let (mut world, _) = World::with_nodes(1);
    let db = world.apply_spec("db", replicated(1));
    let web = world.apply_spec("web", after("db", DependencyCondition::Started, true));
    world.rounds(12);
    world.apply_spec("web", replicated(1));
    world.delete_service(db);
    for _ in 0..30 {
        world.rounds(1);
        assert!(!revisions(&world, web).contains(&1) || world.endpoints(db).len() == 1);
    }
    assert_eq!(world.service_ids(), [web]);
}

#[test]
fn a_dependency_that_has_crashed_has_started() {
    let (mut world, _) = World::with_nodes(1);
    let db = world.apply_spec("db", replicated(1));
    world.rounds(8);
    world.broken.insert((db, 1));
    world.rounds(8);
    assert!(
        world
            .state
            .replicas_of(db)
            .all(|replica| replica.observed.phase == Phase::Failed)
    );
    let web = world.apply_spec("web", after("db", DependencyCondition::Started, true));
    world.rounds(8);
    assert_eq!(world.endpoints(web).len(), 1);
}

#[test]
fn compose_restart_waits_only_for_health_and_for_dependencies_that_restart_it() {
    for (condition, restart, is_restarted) in [
        (DependencyCondition::Started, false, true),
        (DependencyCondition::Started, true, false),
        (DependencyCondition::Healthy, false, false),
    ] {
        let (mut world, _) = World::with_nodes(1);
        world.apply_spec("master", replicated(1));
        let mut spec = after("master", condition, true);
        spec.depends_on
            .values_mut()
            .for_each(|dependency| dependency.restart = restart);
        let sentinel = world.apply_spec("sentinel", spec.clone());
        world.rounds(15);
        // The next replica of the dependency never starts.
        let mut too_large = replicated(1);
        too_large.template.containers[0].resources.cpu_reservation = gantry_model::MilliCpu(1_000_000);
        world.apply_spec("master", too_large);
        world.rounds(3);

        spec.restart_generation += 1;
        world.apply_spec("sentinel", spec);
        let mut revision = world.state.revision_of(sentinel, 2).expect("it exists").clone();
        revision.cause = "restart".to_string();
        world.write(vec![gantry_state::Op::put(gantry_state::Object::Revision(revision))]);
        world.edit_service(sentinel, |service| service.metadata.continuing_revision = Some(2));
        world.rounds(15);
        let has_restarted = world.endpoints(sentinel).iter().any(|replica| replica.revision == 2);
        assert_eq!(has_restarted, is_restarted, "{condition:?}, {restart}");
    }
}
