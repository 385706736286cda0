//! Cron jobs.

use gantry_model::object::Service;
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{Concurrency, CronSpec, Mode, ServiceSpec};
use gantry_model::{DurationMs, ServiceId, Timestamp};
use gantry_reconcile::{Target, converged, dependants, explain};
use gantry_state::Op;

use crate::world::World;
use crate::world::users::plain;

const MINUTE: DurationMs = DurationMs::secs(60);

/// Every ten minutes.
fn cron(edit: impl FnOnce(&mut CronSpec)) -> ServiceSpec {
    let mut spec = plain(Mode::ReplicatedJob {
        completions: 1,
        parallelism: 1,
    });
    let mut cron = CronSpec::with_defaults("*/10 * * * *".parse().expect("a valid schedule"));
    edit(&mut cron);
    spec.cron = Some(Box::new(cron));
    spec
}

/// A world shortly after 15:00.
fn world() -> World {
    let (mut world, _) = World::with_nodes(2);
    world.now = Timestamp(1_795_446_030_000);
    world
}

fn runs(world: &World, id: ServiceId) -> Vec<&Service> {
    let mut runs: Vec<&Service> = world.state.services().filter(|run| run.owner == Some(id)).collect();
    runs.sort_by_key(|run| run.created_at);
    runs
}

fn names(world: &World, id: ServiceId) -> Vec<String> {
    runs(world, id).iter().map(|run| run.name.to_string()).collect()
}

fn events(world: &World, kind: &str) -> usize {
    world
        .state
        .events()
        .filter(|event| event.kind.to_string() == kind)
        .count()
}

/// Advances the clock to the service's requeue time.
fn to_next_run(world: &mut World, id: ServiceId) {
    world.reconcile_all();
    world.now = world.plan(id).wake_at.expect("a next run");
    world.reconcile_all();
}

#[test]
fn each_scheduled_time_creates_one_job() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    world.reconcile_all();
    assert!(runs(&world, id).is_empty(), "nothing before it is due");
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231510"]);
    world.fail_over();
    world.reconcile_all();
    assert_eq!(runs(&world, id).len(), 1, "a new leader does not run it again");
    let run = runs(&world, id)[0].id;
    assert_eq!(
        dependants(&world.state, run),
        [id],
        "the end of a run wakes the cron job"
    );
    world.rounds(10);
    assert!(converged(&world.state, run).done);
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231510", "backup-202611231520"]);
    assert!(world.state.service(id).expect("it exists").job.last_success.is_some());
    let answer = explain(&world.state, Target::Service(id)).expect("it exists");
    assert!(
        answer
            .reasons
            .iter()
            .any(|reason| reason == "was last due at 2026-11-23 15:20 UTC"),
        "{answer:?}"
    );
    assert!(
        answer
            .reasons
            .iter()
            .any(|reason| reason == "is next due at 2026-11-23 15:30 UTC"),
        "{answer:?}"
    );
}

#[test]
fn cron_job_has_no_replicas_and_converges_immediately() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    world.rounds(3);
    assert_eq!(world.state.replicas_of(id).count(), 0);
    let progress = converged(&world.state, id);
    assert!(
        progress.done && progress.message == "runs at '*/10 * * * *' UTC",
        "{progress:?}"
    );
}

#[test]
fn only_latest_missed_run_is_started() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    world.reconcile_all();
    world.advance(DurationMs(MINUTE.0 * 60 * 24 * 3));
    world.reconcile_all();
    assert_eq!(names(&world, id), ["backup-202611261500"]);
}

#[test]
fn run_past_starting_deadline_is_skipped() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|cron| cron.starting_deadline = Some(MINUTE)));
    world.reconcile_all();
    world.advance(DurationMs(MINUTE.0 * 15));
    world.reconcile_all();
    assert!(runs(&world, id).is_empty());
    assert_eq!(events(&world, "run_missed"), 1);
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231520"]);
}

#[test]
fn concurrency_policy_allows_replaces_or_skips() {
    for (concurrency, expected) in [
        (Concurrency::Allow, vec!["backup-202611231510", "backup-202611231520"]),
        (Concurrency::Forbid, vec!["backup-202611231510"]),
        (Concurrency::Replace, vec!["backup-202611231520"]),
    ] {
        let mut world = world();
        let id = world.apply_spec("backup", cron(|cron| cron.concurrency = concurrency));
        to_next_run(&mut world, id);
        to_next_run(&mut world, id);
        let left: Vec<String> = runs(&world, id)
            .iter()
            .filter(|run| !run.deleting)
            .map(|run| run.name.to_string())
            .collect();
        assert_eq!(left, expected, "{concurrency:?}");
        assert_eq!(
            events(&world, "run_skipped"),
            usize::from(concurrency == Concurrency::Forbid)
        );
    }
}

#[test]
fn scheduled_runs_do_not_overlap_under_a_quota() {
    let mut world = world();
    world.limit_replicas(5);
    let id = world.apply_spec("backup", cron(|_| {}));
    to_next_run(&mut world, id);
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231510"]);
    assert_eq!(events(&world, "run_skipped"), 1);
}

#[test]
fn suspended_cron_job_neither_runs_nor_catches_up() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|cron| cron.suspend = true));
    world.reconcile_all();
    assert_eq!(world.plan(id).wake_at, None);
    world.advance(DurationMs(MINUTE.0 * 45));
    world.apply_spec("backup", cron(|_| {}));
    world.reconcile_all();
    assert!(runs(&world, id).is_empty());
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231550"]);
}

#[test]
fn history_limits_finished_runs() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    for turn in 0..8 {
        to_next_run(&mut world, id);
        let run = runs(&world, id).last().expect("a run").id;
        if turn % 2 == 0 {
            world.rounds(8);
            continue;
        }
        let replica = world.state.replicas_of(run).next().expect("a replica").id;
        let observed = Observed {
            phase: Phase::Failed,
            sequence: 99,
            ..Observed::default()
        };
        world.write(vec![Op::Observe { replica, observed }]);
        world.rounds(8);
    }
    let failed = |run: &&&Service| run.job.ended.as_ref().is_some_and(|end| end.failure.is_some());
    let runs = runs(&world, id);
    assert_eq!(runs.iter().filter(failed).count(), 1, "{:#?}", world.describe());
    assert_eq!(runs.len(), 4, "{:#?}", world.describe());
}

#[test]
fn deleting_cron_job_deletes_its_runs() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    to_next_run(&mut world, id);
    world.delete_service(id);
    world.rounds(8);
    assert_eq!(world.state.services().count(), 0, "{:#?}", world.describe());
    assert_eq!(world.state.replicas().count(), 0);
}

#[test]
fn name_conflict_skips_one_run() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    world.apply_spec("backup-202611231510", plain(Mode::Replicated { replicas: 1 }));
    to_next_run(&mut world, id);
    assert!(runs(&world, id).is_empty());
    assert_eq!(events(&world, "run_skipped"), 1);
    to_next_run(&mut world, id);
    assert_eq!(names(&world, id), ["backup-202611231520"]);
}

#[test]
fn run_exceeding_cluster_replica_limit_is_skipped() {
    let mut world = world();
    let id = world.apply_spec("backup", cron(|_| {}));
    world.reconcile_all();
    let due = world.plan(id).wake_at.expect("a next run");
    for number in 0..20 {
        world.apply_spec(
            &format!("filler{number}"),
            plain(Mode::Replicated { replicas: 100_000 }),
        );
    }
    world.now = due;
    let ops = world.plan(id).ops;
    let has_event = |kind: &str| {
        ops.iter()
            .any(|op| matches!(op, Op::Record(event) if event.kind.to_string() == kind))
    };
    assert!(has_event("run_skipped") && !has_event("run_started"), "{ops:?}");
}
