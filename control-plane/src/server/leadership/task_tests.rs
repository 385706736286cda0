//! Tests the runner and the real list of tasks on a leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::response::IntoResponse;
use gantry_env::{Env, System};
use gantry_model::ApiError;
use gantry_proto::api::TaskReport;
use gantry_state::{Key, Op, Transaction};
use gantry_telemetry::Scrape;

use super::partition::{Server, cluster, eventually};
use crate::api::grpc::DiagnosticsService;
use crate::context::Context;
use crate::runner::{Activation, Changes, Jobs, Next, Runner, Schedule, Task, Trigger};

/// The event loops, whose panics restart the term.
const EVENT_LOOPS: [&str; 2] = ["fan-out", "controller"];

fn reports(context: &Context) -> Vec<TaskReport> {
    context.task_statuses.reports(context.env.monotonic())
}

fn report(context: &Context, name: &str) -> TaskReport {
    let found = reports(context).into_iter().find(|task| task.name == name);
    found.unwrap_or_default()
}

/// Starts a single server, which stays the leader however busy the machine is, and waits for all of its tasks.
async fn leader() -> Server {
    let server = cluster(&Arc::default(), 1).await.remove(0);
    let has_started = || (report(&server.context, "leader-announcement").steps > 0).then_some(());
    eventually("the last task", has_started).await;
    server
}

/// Changes the cluster record.
async fn touch(context: &Context) {
    let mut record = context.raft.state().cluster().unwrap().clone();
    record.subnets_allocated += 1;
    let transaction = Transaction::new(System.now(), vec![Op::put(record)]);
    context.raft.propose(transaction).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_any_task_is_survived_and_reported() {
    let server = leader().await;
    let context = &server.context;
    let names: Vec<String> = reports(context).into_iter().map(|task| task.name).collect();
    assert!(names.len() >= 48, "{names:?}");

    let term = context.term.load_full().unwrap();
    let tasks = Vec::from_iter(names.iter().filter(|name| !EVENT_LOOPS.contains(&name.as_str())));
    for name in &tasks {
        context.task_statuses.inject_panic(name);
    }
    for name in &tasks {
        eventually(name, || context.task_statuses.has_step_since_panic(name).then_some(())).await;
    }
    assert!(!term.ended.is_cancelled(), "these panics leave the sessions open");

    for name in EVENT_LOOPS {
        let term = context.term.load_full().unwrap();
        // The node is down by now, so each controller causes one such step.
        let steps = report(context, "leader-announcement").steps;
        context.task_statuses.inject_panic(name);
        let next_term = || context.term.load_full().filter(|new| !Arc::ptr_eq(new, &term));
        let term = eventually("the next term", next_term).await;
        eventually("its controller", || {
            (report(context, "leader-announcement").steps > steps).then_some(())
        })
        .await;
        // Only the fan-out announces a revision to the sessions.
        touch(context).await;
        assert!(term.wait_for_revision(context.raft.state().revision()).await);
    }

    let diagnostics = DiagnosticsService::new(context.clone(), server.credentials.clone(), server.dir.path().into());
    let checks = gantry_doctor::check(&diagnostics.survey().await.0);
    let check = checks.iter().find(|check| check.name == "tasks").unwrap();
    assert_eq!(check.status, gantry_doctor::Status::Error);
    let mut scrape = Scrape::default();
    crate::api::metrics::tasks::describe(&mut scrape, reports(context));
    let body = axum::body::to_bytes(scrape.into_response().into_body(), usize::MAX).await;
    let metrics = String::from_utf8(body.unwrap().to_vec()).unwrap();
    for name in &names {
        let object = format!("task {name} of server ");
        assert!(
            check.findings.iter().any(|finding| finding.object.starts_with(&object)),
            "{check:?}"
        );
        let series = format!("gantry_leader_task_panics_total{{task=\"{name}\"}} 1");
        assert!(metrics.contains(&series), "{metrics}");
    }
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tasks_of_an_idle_cluster_write_nothing_and_rest() {
    let server = leader().await;
    let context = &server.context;
    let steps = || reports(context).iter().map(|task| task.steps).sum::<u64>();
    // The replication of images looks once per second, and serves as the clock.
    let seconds = || report(context, "image-replication").steps;
    let is_down = || (context.raft.state().counts().nodes_down == 1 && seconds() > 7).then_some(seconds());
    let start = eventually("the end of the node's lease", is_down).await;
    eventually("the reactions to it", || (seconds() > start + 1).then_some(())).await;

    let revision = context.raft.state().revision();
    let steps_before = steps();
    let started_at = System.monotonic();
    eventually("three seconds", || (seconds() > start + 4).then_some(())).await;
    let taken = steps() - steps_before;
    let elapsed = System.monotonic() - started_at;
    assert_eq!(context.raft.state().revision(), revision);
    assert!(
        taken * 100 <= elapsed.0,
        "{taken} steps in {elapsed:?}: {:?}",
        reports(context)
    );
    assert!(
        reports(context)
            .iter()
            .all(|task| task.failure.is_empty() && task.panics == 0)
    );
    server.shutdown().await;
}

/// Has another fault in each of its first steps, and then counts the changes of the cluster record.
struct Faulty {
    steps: Arc<AtomicUsize>,
    changes: Arc<AtomicUsize>,
    jobs: Jobs<()>,
}

#[tonic::async_trait]
impl Task for Faulty {
    fn schedule(&self) -> Schedule {
        Schedule::new("faulty", Trigger::Changes(|change| change.key == Key::Cluster))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let (_, changes) = activation.take_changes().await;
        match (self.steps.fetch_add(1, Ordering::SeqCst), changes) {
            (0, _) => panic!("in a step"),
            (1, Changes::Unknown) => return Err(ApiError::unavailable("thing", "is away")),
            (2, Changes::Known(_)) => self.jobs.spawn(activation, (), async { panic!("in a job") }),
            (3.., Changes::Known(changes)) => _ = self.changes.fetch_add(changes.len(), Ordering::SeqCst),
            (step, changes) => panic!("step {step} has {changes:?}"),
        }
        Ok(Next::Idle)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_gets_each_change_once_after_panics_and_errors() {
    let server = leader().await;
    let context = &server.context;
    let steps = Arc::<AtomicUsize>::default();
    let changes = Arc::<AtomicUsize>::default();
    let counted = changes.clone();
    Runner::new(context, &context.term.load_full().unwrap()).start_with(Box::new(move || {
        Box::new(Faulty {
            steps: steps.clone(),
            changes: counted.clone(),
            jobs: Jobs::default(),
        })
    }));
    let has_recovered = || Some(report(context, "faulty")).filter(|task| task.panics == 2 && task.steps >= 2);
    let faulty = eventually("both panics", has_recovered).await;
    assert_eq!((faulty.failures, faulty.failure.as_str()), (1, ""));
    for _ in 0..20 {
        touch(context).await;
    }
    eventually("the changes", || (changes.load(Ordering::SeqCst) == 20).then_some(())).await;
    assert_eq!(report(context, "faulty").panics, 2);
    server.shutdown().await;
}
