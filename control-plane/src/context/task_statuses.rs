//! The last result of each of the leader's tasks. `runner` records them, and `gantry doctor` and the metrics show them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_model::DurationMs;
use gantry_proto::api::TaskReport;

/// The statuses of the tasks that this server has run. They outlive a term, because a panic can end one.
#[derive(Debug, Default)]
pub struct TaskStatuses {
    statuses: Mutex<BTreeMap<&'static str, Status>>,
    /// The tasks that are to panic.
    #[cfg(test)]
    injected: tokio::sync::watch::Sender<Vec<String>>,
}

/// Times are monotonic.
#[derive(Debug, Default)]
struct Status {
    steps: u64,
    failures: u64,
    panics: u64,
    last_duration: Duration,
    last_panic: Option<Panic>,
    step_started_at: Option<DurationMs>,
    /// Why the last step failed.
    failure: Option<Failure>,
}

#[derive(Debug, Clone, Copy)]
struct Panic {
    at: DurationMs,
    #[cfg(test)]
    steps_before: u64,
}

#[derive(Debug)]
struct Failure {
    summary: String,
    /// When the consecutive failures began.
    since: DurationMs,
}

impl TaskStatuses {
    /// Forgets the steps and failures that the end of the previous term has interrupted.
    pub fn begin_term(&self) {
        for status in self.lock().values_mut() {
            status.step_started_at = None;
            status.failure = None;
        }
    }

    /// Lists a task before its first step.
    pub fn register(&self, task: &'static str) {
        self.lock().entry(task).or_default();
    }

    /// Records the start of a step.
    pub fn begin_step(&self, task: &'static str, now: DurationMs) {
        self.lock().entry(task).or_default().step_started_at = Some(now);
    }

    /// Records the result of a step.
    pub fn end_step(&self, task: &'static str, now: DurationMs, duration: Duration, failure: Option<String>) {
        let mut statuses = self.lock();
        let status = statuses.entry(task).or_default();
        let since = status.failure.as_ref().map_or(now, |failure| failure.since);
        status.steps += 1;
        status.failures += u64::from(failure.is_some());
        status.last_duration = duration;
        status.step_started_at = None;
        status.failure = failure.map(|summary| Failure { summary, since });
    }

    /// Records the panic of a task or of one of its jobs.
    pub fn record_panic(&self, task: &'static str, now: DurationMs) {
        let mut statuses = self.lock();
        let status = statuses.entry(task).or_default();
        status.panics += 1;
        status.last_panic = Some(Panic {
            at: now,
            #[cfg(test)]
            steps_before: status.steps,
        });
    }

    /// Returns the statuses in order of name.
    pub fn reports(&self, now: DurationMs) -> Vec<TaskReport> {
        let statuses = self.lock();
        statuses.iter().map(|(name, status)| status.report(name, now)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Status>> {
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Status {
    fn report(&self, name: &str, now: DurationMs) -> TaskReport {
        let age_ms = |at: DurationMs| now.saturating_sub(at).0;
        let failure = self.failure.as_ref();
        TaskReport {
            name: name.to_string(),
            steps: self.steps,
            failures: self.failures,
            panics: self.panics,
            last_duration_us: u64::try_from(self.last_duration.as_micros()).unwrap_or(u64::MAX),
            failure: failure.map(|failure| failure.summary.clone()).unwrap_or_default(),
            failing_for_ms: failure.map_or(0, |failure| age_ms(failure.since)),
            running_for_ms: self.step_started_at.map_or(0, age_ms),
            last_panic_age_ms: self.last_panic.map(|panic| age_ms(panic.at)),
        }
    }
}

#[cfg(test)]
impl TaskStatuses {
    /// Makes a task panic once.
    pub fn inject_panic(&self, task: &str) {
        self.injected.send_modify(|tasks| tasks.push(task.to_string()));
    }

    /// Returns whether a task has panicked, and has completed a step since.
    pub fn has_step_since_panic(&self, task: &str) -> bool {
        let statuses = self.lock();
        let status = &statuses[task];
        status.last_panic.is_some_and(|panic| status.steps > panic.steps_before)
    }

    /// Runs `work` until a panic is injected into its task.
    pub async fn with_injected_panic(&self, task: &str, work: impl Future<Output = ()>) {
        let mut injected = self.injected.subscribe();
        let is_injected = |tasks: &Vec<String>| tasks.iter().any(|name| name == task);
        tokio::select! {
            () = work => return,
            () = async { drop(injected.wait_for(is_injected).await) } => {}
        }
        self.injected.send_modify(|tasks| tasks.retain(|name| name != task));
        panic!("injected into {task}");
    }
}
