//! Runs the leader's tasks for one term. A [`Task`] declares its name and what wakes it, and takes one step at a time. The runner waits
//! between the steps, backs off after an error, survives a panic, and records each result for `gantry doctor` and the metrics.
//!
//! **Invariant:** a task keeps nothing that it cannot rebuild from the state. After a panic it is replaced by a new one, as after a failover.
//! **Invariant:** a trigger is never lost. One that fires during a step or a pause causes another step.
//!
//! # Example
//!
//! The task `addresses` is woken by the changes that free an address. A frontend with a floating address is deleted:
//!
//! 1. The step gives the address to a gateway that waits, and returns [`Next::Again`].
//! 2. The next step finds nothing to do, and returns [`Next::Idle`]. The task now has no timer.
//!
//! Had the first step failed, it would have been repeated after the delays of [`Schedule::retry`]. Had it panicked, a new task would have
//! taken its first step a second later.

mod inboxes;
mod jobs;
mod panics;
mod task;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_env::Backoff;
use gantry_model::{ApiError, ErrorCode};
use tokio::time::sleep;

pub use self::inboxes::Changes;
use self::inboxes::Inboxes;
pub use self::jobs::Jobs;
pub use self::panics::spawn_detached;
pub use self::task::{Activation, Next, Pause, Schedule, Task, Trigger};
use crate::context::Context;
use crate::context::term::TermHandle;

/// The delays before a task that has panicked is replaced. `gantry doctor` assumes that they are shorter than a minute.
const RESTART: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// A task that has run for this long is replaced after the first of those delays again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// The delay before the panic of an event loop ends the term. It keeps a panic that recurs from taking a whole core.
const TERM_RESTART_DELAY: Duration = Duration::from_millis(250);

/// Starts the tasks of one term, which end with it.
#[derive(Clone)]
pub struct Runner {
    context: Arc<Context>,
    term: Arc<TermHandle>,
    inboxes: Arc<Inboxes>,
}

impl Runner {
    /// Creates a runner without tasks.
    pub fn new(context: &Arc<Context>, term: &Arc<TermHandle>) -> Self {
        let (state, feed) = context.raft.watch_from();
        let inboxes = Arc::new(Inboxes::new(state));
        context.task_statuses.begin_term();
        term.spawn(inboxes.clone().fill(context.clone(), feed));
        Self {
            context: context.clone(),
            term: term.clone(),
            inboxes,
        }
    }

    /// Starts a task that needs no arguments.
    pub fn start<T: Task + Default + 'static>(&self) {
        self.start_with(Box::new(|| Box::new(T::default())));
    }

    /// Starts the task that `create` returns. It is called again after each panic.
    pub fn start_with(&self, create: Box<dyn Fn() -> Box<dyn Task> + Send + Sync>) {
        let schedule = create().schedule();
        self.context.task_statuses.register(schedule.name);
        let activation = Activation {
            context: self.context.clone(),
            term: self.term.clone(),
            inbox: self.inboxes.add(schedule.name, schedule.trigger),
            inboxes: self.inboxes.clone(),
        };
        self.term.spawn(async move {
            let env = activation.context.env.as_ref();
            let mut restart = RESTART;
            loop {
                let started_at = env.monotonic();
                let steps = async { take_steps(create(), &schedule, &activation).await };
                panics::survive_task(&activation.context, schedule.name, steps.boxed()).await;
                if env.monotonic().saturating_sub(started_at).to_std() >= STABLE_AFTER {
                    restart.reset();
                }
                activation.inbox.forget_changes();
                sleep(restart.next_delay(env)).await;
            }
        });
    }

    /// Runs an event loop that the sessions depend on, and that has no steps. Its state is that of the term, so a panic ends the term,
    /// which this server then starts again.
    pub async fn supervise(self, name: &'static str, event_loop: BoxFuture<'static, ()>) {
        self.context.task_statuses.register(name);
        if panics::survive_task(&self.context, name, event_loop).await.is_none() {
            sleep(TERM_RESTART_DELAY).await;
            self.term.ended.cancel();
        }
    }
}

/// Never returns.
async fn take_steps(mut task: Box<dyn Task>, schedule: &Schedule, activation: &Activation) {
    let env = activation.context.env.as_ref();
    let statuses = &activation.context.task_statuses;
    let woken = &activation.inbox.woken;
    let mut retry = schedule.retry.clone();
    let mut logged = None;
    wait(schedule.delay).await;
    loop {
        // This step sees whatever has fired so far.
        woken.notified().now_or_never();
        statuses.begin_step(schedule.name, env.monotonic());
        let started_us = env.monotonic_us();
        let result = task.step(activation).await;
        let duration = Duration::from_micros(env.monotonic_us().saturating_sub(started_us));
        let failure = result
            .as_ref()
            .map_or_else(|error| Some(summary(error)), |_| task.failure());
        statuses.end_step(schedule.name, env.monotonic(), duration, failure);
        let pause = schedule.pause.after(duration);
        let next = match result {
            Ok(next) => next,
            Err(error) => {
                log_failure(schedule.name, error, &mut logged);
                wait(retry.next_delay(env).max(pause)).await;
                continue;
            }
        };
        retry.reset();
        logged = None;
        match next {
            Next::Again => tokio::task::yield_now().await,
            Next::After(interval) => wait(interval.max(pause)).await,
            Next::Idle => {
                wait(pause).await;
                woken.notified().await;
            }
            Next::Within(limit) => {
                wait(pause).await;
                let _ = tokio::time::timeout(limit.saturating_sub(pause), woken.notified()).await;
            }
        }
    }
}

/// Sleeps. Without a duration it only yields, because a timer would wait for the next millisecond.
async fn wait(duration: Duration) {
    if duration.is_zero() {
        tokio::task::yield_now().await;
    } else {
        sleep(duration).await;
    }
}

/// Describes an error without its reason, which may quote what a user has written and must stay out of support bundles.
fn summary(error: &ApiError) -> String {
    match error.object.as_str() {
        "" => format!("{:?}", error.code),
        object => format!("{object}: {:?}", error.code),
    }
}

/// Logs an error, as a warning unless it repeats the previous one or only means that another write came first.
fn log_failure(task: &str, error: ApiError, logged: &mut Option<ApiError>) {
    if error.code == ErrorCode::Conflict || logged.as_ref() == Some(&error) {
        tracing::debug!(task, %error, "a task of the leader has failed; retrying");
    } else {
        tracing::warn!(task, %error, "a task of the leader has failed; retrying");
        *logged = Some(error);
    }
}
