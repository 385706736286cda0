//! Job completion, failure and limits.

use gantry_model::object::Availability;
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{CronSpec, Dependency, DependencyCondition, JobSpec, Mode, OneOff, ServiceSpec};
use gantry_model::{DurationMs, ReplicaId, ServiceId};
use gantry_reconcile::{Target, converged, explain};
use gantry_state::Op;

use crate::world::World;
use crate::world::users::plain;

fn job(completions: u32, limits: JobSpec) -> ServiceSpec {
    let mut spec = plain(Mode::ReplicatedJob {
        completions,
        parallelism: 0,
    });
    spec.job = limits.into();
    spec
}

fn active(world: &World, id: ServiceId) -> Vec<ReplicaId> {
    let replicas = world.state.replicas_of(id).filter(|replica| replica.is_active());
    replicas.map(|replica| replica.id).collect()
}

fn fail_all(world: &mut World, id: ServiceId) {
    for replica in active(world, id) {
        let before = world.state.replica(replica).expect("it exists").observed.clone();
        let observed = Observed {
            phase: Phase::Failed,
            sequence: before.sequence + 1,
            message: "exit code 3".into(),
            at: world.now,
            ..before
        };
        world.write(vec![Op::Observe { replica, observed }]);
    }
}

fn failure(world: &World, id: ServiceId) -> Option<String> {
    let service = world.state.service(id).expect("it exists");
    service.job.ended.clone().and_then(|end| end.failure)
}

#[test]
fn completed_job_stays_completed() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(3, JobSpec::default()));
    world.rounds(10);
    let service = world.state.service(id).expect("it exists").clone();
    let end = service.job.ended.clone().expect("it finished");
    assert_eq!(end.failure, None);
    assert!(service.job.started_at.expect("it started") < end.at);
    world.rounds(10);
    assert_eq!(world.state.replicas_of(id).count(), 3);
    assert!(world.plan(id).is_empty());
}

fn one_off() -> ServiceSpec {
    let one_off = Some(OneOff {
        service: "web".parse().expect("a name"),
        attached: true,
    });
    let limits = JobSpec {
        one_off,
        ..JobSpec::default()
    };
    job(1, limits)
}

#[test]
fn a_one_off_command_fails_instead_of_moving_to_another_node() {
    for is_removed in [false, true] {
        let (mut world, _) = World::with_nodes(2);
        let id = world.apply_spec("web-run", one_off());
        world.reconcile_all();
        let node = world.state.replicas_of(id).find_map(|replica| replica.node);
        let node = node.expect("it is placed");
        match is_removed {
            true => world.remove_node(node),
            false => world.edit_node(node, |node| node.availability = Availability::Drain),
        }
        world.reconcile_all();
        world.rounds(10);
        assert!(world.state.replicas_of(id).all(|replica| replica.node == Some(node)));
        assert!(failure(&world, id).is_some());
    }
}

#[test]
fn a_completed_one_off_command_does_not_run_again_without_its_replica() {
    let (mut world, _) = World::with_nodes(1);
    let id = world.apply_spec("web-run", one_off());
    world.rounds(10);
    let replica = world.state.replicas_of(id).next().expect("it has run");
    assert_eq!(replica.observed.phase, Phase::Completed);
    let forget = Op::Delete(gantry_state::Key::Replica(replica.id));
    world.write(vec![forget]);
    world.rounds(10);
    assert_eq!(world.state.replicas_of(id).count(), 0);
}

#[test]
fn a_one_off_command_does_not_wait_for_a_node_forever() {
    let (mut world, _) = World::with_nodes(0);
    let id = world.apply_spec("web-run", one_off());
    world.rounds(2);
    assert_eq!(failure(&world, id), None);
    world.advance(DurationMs::secs(3_600));
    world.rounds(2);
    assert!(failure(&world, id).is_some_and(|reason| reason.contains("not placed")));
}

#[test]
fn more_completions_reopen_the_job() {
    let (mut world, _) = World::with_nodes(2);
    let id = world.apply_spec("import", job(1, JobSpec::default()));
    world.rounds(10);
    world.edit_service(id, |service| {
        service.spec = std::sync::Arc::new(job(3, JobSpec::default()))
    });
    world.rounds(10);
    assert_eq!(world.state.replicas_of(id).count(), 3);
    assert!(converged(&world.state, id).done);
}

fn with_deadline() -> JobSpec {
    JobSpec {
        deadline: Some(DurationMs::secs(60)),
        ..JobSpec::default()
    }
}

#[test]
fn global_job_survives_drains_and_gets_new_deadline_for_new_node() {
    let (mut world, nodes) = World::with_nodes(2);
    let mut spec = plain(Mode::GlobalJob);
    spec.job = with_deadline().into();
    let id = world.apply_spec("clean", spec);
    world.edit_node(nodes[1], |node| node.availability = Availability::Drain);
    world.rounds(15);
    let all = |world: &World| {
        Vec::from_iter(
            world
                .state
                .replicas_of(id)
                .map(|replica| (replica.id, replica.observed.phase)),
        )
    };
    let first = all(&world);
    for availability in [Availability::Drain, Availability::Active] {
        world.advance(DurationMs::secs(600));
        world.edit_node(nodes[0], |node| node.availability = availability);
        world.rounds(15);
        assert_eq!((all(&world), failure(&world, id)), (first.clone(), None));
    }
    world.edit_node(nodes[1], |node| node.availability = Availability::Active);
    world.rounds(15);
    assert_eq!((all(&world).len(), failure(&world, id)), (2, None));
    assert!(converged(&world.state, id).done);
}

#[test]
fn job_outlives_ttl_while_a_cron_job_depends_on_it() {
    let (mut world, _) = World::with_nodes(1);
    let limits = JobSpec {
        ttl: Some(DurationMs::secs(60)),
        ..JobSpec::default()
    };
    let migrate = world.apply_spec("migrate", job(1, limits));
    let mut spec = job(1, JobSpec::default());
    spec.cron = Some(Box::new(CronSpec::with_defaults(
        "0 3 29 2 *".parse().expect("a schedule"),
    )));
    let dependency = Dependency {
        condition: DependencyCondition::CompletedSuccessfully,
        restart: false,
        required: true,
    };
    spec.depends_on.insert("migrate".parse().expect("a name"), dependency);
    let report = world.apply_spec("report", spec);
    world.rounds(100);
    let diagnosis = explain(&world.state, Target::Service(migrate)).expect("it is retained");
    assert!(
        diagnosis
            .reasons
            .iter()
            .any(|reason| reason.contains("shop/report depends on it")),
        "{diagnosis:?}"
    );
    assert!(world.plan(migrate).wake_at.is_some());
    world.delete_service(report);
    world.rounds(100);
    assert!(world.state.service(migrate).is_none());
}

#[test]
fn job_past_its_deadline_fails_and_is_stopped() {
    let (mut world, _) = World::with_nodes(1);
    let id = world.apply_spec("import", job(2, with_deadline()));
    world.reconcile_all();
    let started = world
        .state
        .service(id)
        .and_then(|service| service.job.started_at)
        .expect("it started");
    assert_eq!(world.plan(id).wake_at, Some(started.after(DurationMs::secs(60))));
    world.fail_over();
    world.advance(DurationMs::secs(60));
    world.reconcile_all();
    assert_eq!(failure(&world, id).as_deref(), Some("it did not complete within 1m"));
    assert!(active(&world, id).is_empty());
    let progress = converged(&world.state, id);
    assert!(
        progress.failed && progress.message.contains("not complete"),
        "{progress:?}"
    );
    world.rounds(5);
    assert!(active(&world, id).is_empty(), "a failed job is not restarted");
}

#[test]
fn job_is_retried_with_backoff_up_to_its_limit() {
    let (mut world, _) = World::with_nodes(1);
    let limits = JobSpec {
        backoff_limit: Some(6),
        ..JobSpec::default()
    };
    let id = world.apply_spec("import", job(1, limits));
    let mut waits = Vec::new();
    for _ in 0..7 {
        world.reconcile_all();
        assert_eq!(active(&world, id).len(), 1, "{:#?}", world.describe());
        let created_at = world.now;
        fail_all(&mut world, id);
        world.fail_over();
        world.reconcile_all();
        let Some(at) = world.plan(id).wake_at else { break };
        waits.push(at.since(created_at).0 / 1000);
        world.now = at;
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320]);
    let failure = failure(&world, id).expect("it failed");
    assert!(failure.starts_with("it failed 7 times, 6 allowed"), "{failure}");
    assert!(failure.ends_with("exit code 3"), "{failure}");
}

#[test]
fn failed_slot_fails_job_without_backoff_limit() {
    let (mut world, _) = World::with_nodes(1);
    let id = world.apply_spec("import", job(2, JobSpec::default()));
    world.reconcile_all();
    let first = active(&world, id)[0];
    let observed = Observed {
        phase: Phase::Failed,
        sequence: 9,
        ..Observed::default()
    };
    world.write(vec![Op::Observe {
        replica: first,
        observed,
    }]);
    world.reconcile_all();
    assert_eq!(failure(&world, id), None, "the other one still runs");
    world.rounds(10);
    let failure = failure(&world, id).expect("it failed");
    assert!(failure.starts_with("import."), "{failure}");
}

#[test]
fn job_is_deleted_after_its_ttl() {
    let (mut world, _) = World::with_nodes(1);
    let limits = JobSpec {
        ttl: Some(DurationMs::secs(100)),
        ..JobSpec::default()
    };
    let id = world.apply_spec("import", job(1, limits));
    world.rounds(10);
    let ended = world
        .state
        .service(id)
        .and_then(|service| service.job.ended.clone())
        .expect("it finished");
    assert_eq!(world.plan(id).wake_at, Some(ended.at.after(DurationMs::secs(100))));
    world.rounds(110);
    assert!(world.state.service(id).is_none(), "{:#?}", world.describe());
    assert_eq!(world.state.replicas_of(id).count(), 0);
}

#[test]
fn new_revision_restarts_a_failed_job() {
    let (mut world, _) = World::with_nodes(1);
    let limits = JobSpec {
        backoff_limit: Some(0),
        ..JobSpec::default()
    };
    let id = world.apply_spec("import", job(1, limits.clone()));
    world.reconcile_all();
    fail_all(&mut world, id);
    world.rounds(3);
    assert!(failure(&world, id).is_some());
    world.apply_spec("import", job(1, limits));
    world.rounds(10);
    assert_eq!(failure(&world, id), None, "{:#?}", world.describe());
    assert!(converged(&world.state, id).done);
}
