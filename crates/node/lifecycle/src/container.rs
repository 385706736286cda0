//! The state machine of one container: a main, init or auxiliary container of a replica, or a standalone container.
//!
//! | stage | waits for | leads to |
//! |---|---|---|
//! | idle | `Start` | preparing, ended |
//! | preparing | `Prepared`, `PrepareFailed`, a retry | starting, backoff, ended |
//! | starting | `Started`, `StartFailed` | running, stopping, backoff, preparing, ended |
//! | running | `Exited`, `Stop`, `Restart`, post-start hooks, checks | stopping, backoff, ended |
//! | backoff | the restart delay, `Start` | preparing, ended |
//! | stopping | `Exited`, pre-stop hooks, the grace period | idle, backoff, ended |
//! | ended | `Start` | preparing |
//!
//! Every start is preceded by a preparation, which recreates whatever a host reboot removed (network namespaces,
//! in-memory files). Events that a stage does not wait for are ignored. Releasing resources is left to the owner of the
//! machine, because the containers of a replica share them.

mod event;
mod recovery;
mod state;
mod termination;

use gantry_model::container::HealthResult;
use gantry_model::phase::{Exit, Health, OomCause, StateReason};
use gantry_model::spec::HealthCheck;
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::checks::{CheckKind, Checks, Verdict, with_output};
use crate::policy::{ContainerPolicy, Role};
use crate::restart::RestartTracker;
use state::Goal;

pub use event::{
    Attempt, ContainerAction, ContainerEvent, Failure, HookKind, Operation, RecoveredContainer, StopOptions,
};
pub use recovery::EXIT_UNKNOWN;
pub use state::{Ending, Stage, StopCause};
pub(crate) use termination::describe;

/// Maximum number of preparations or starts of a container that has never run before this node rejects its replica.
/// With the doubling delays below this takes 7.5 s: long enough for an image in transit to another node, short enough
/// for the leader to try another node.
pub const PREPARE_ATTEMPTS_MAX: u32 = 5;
/// Delay before the second preparation. Doubles for each subsequent one.
pub const PREPARE_RETRY: DurationMs = DurationMs(500);
/// Interval at which SIGKILL is resent while the container still exists (a process in uninterruptible sleep).
pub const KILL_AGAIN: DurationMs = DurationMs::secs(5);

/// The state machine of one container. The policy is an argument of each step, since that of a standalone container can
/// be updated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerMachine {
    stage: Stage,
    goal: Goal,
    attempt: Attempt,
    /// Number of failed preparations and starts before the first run.
    failures: u32,
    /// Whether the container has ever run; for an init container, to completion.
    has_run: bool,
    /// Whether the init process has exited but its exit status is not yet known.
    is_exiting: bool,
    is_paused: bool,
    pid: Option<u32>,
    started_at: Option<Timestamp>,
    last_exit: Option<Exit>,
    /// When the run that ended with `last_exit` had started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_run_started_at: Option<Timestamp>,
    /// How the run before that one had ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_exit: Option<Exit>,
    /// When that earlier run had started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_run_started_at: Option<Timestamp>,
    /// Until when the last exit, and not the backoff, describes a container that will be restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exit_shown_until: Option<Timestamp>,
    /// When the OOM killer last killed another process than the init process, in the current run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    child_oom_killed_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    child_oom_cause: Option<OomCause>,
    /// The message that the last run has left.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    termination_message: String,
    /// The message of an exit that has not been recorded yet.
    #[serde(skip)]
    next_termination_message: String,
    exits: u64,
    /// The health check of the next run.
    health_check: Option<HealthCheck>,
    /// The checks of the current or last run.
    checks: Checks,
    /// Why the container is not running.
    message: String,
    /// The last failure of a check or hook. Cleared when the container is ready.
    check_message: String,
    /// What the latest of the two messages reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<StateReason>,
    /// Number of restarts whose delay has passed.
    restarts: u32,
    backoff: RestartTracker,
}

impl ContainerMachine {
    /// Handles an event and returns the actions to execute, in order.
    pub fn step(&mut self, event: ContainerEvent, policy: &ContainerPolicy, now: Timestamp) -> Vec<ContainerAction> {
        let mut actions = Vec::new();
        match event {
            ContainerEvent::Start => actions.extend(self.on_start()),
            ContainerEvent::Finish => self.finish(),
            ContainerEvent::Stop(options) => actions.extend(self.on_stop(options, policy, now)),
            ContainerEvent::Restart => actions.extend(self.on_restart(policy, now)),
            ContainerEvent::RestartWith(options) => actions.extend(self.on_restart_with(options, policy, now)),
            ContainerEvent::SpecChanged => actions.extend(self.on_spec_changed(policy, now)),
            ContainerEvent::Paused(is_paused) => {
                self.is_paused = is_paused && self.has_process();
                // A check in progress would fail because of the pause.
                self.checks.resume(now);
            }
            ContainerEvent::Prepared { image_health } => actions.extend(self.on_prepared(image_health, policy)),
            ContainerEvent::PrepareFailed(failure) => self.on_prepare_failed(failure, policy, now),
            ContainerEvent::PrepareBlocked(message) if self.is_preparing() => {
                self.message = message;
                self.reason = Some(StateReason::ConfigError);
            }
            ContainerEvent::MountBlocked(message) if self.is_preparing() => {
                self.message = message;
                self.reason = Some(StateReason::MountError);
            }
            ContainerEvent::FetchingImage(message) if self.is_preparing() => {
                self.message = message;
                self.reason = Some(StateReason::FetchingImage);
            }
            ContainerEvent::OomKilled(cause) if self.is_running() && !self.is_exiting => {
                self.child_oom_killed_at = Some(now);
                self.child_oom_cause = cause;
            }
            ContainerEvent::PrepareBlocked(_)
            | ContainerEvent::MountBlocked(_)
            | ContainerEvent::FetchingImage(_)
            | ContainerEvent::OomKilled(_) => {}
            ContainerEvent::DiskUnwritable(message) => self.on_disk_unwritable(message),
            ContainerEvent::LeftMessage(message) => self.next_termination_message = message,
            ContainerEvent::Started { attempt, .. }
            | ContainerEvent::StartFailed { attempt, .. }
            | ContainerEvent::Exiting { attempt }
            | ContainerEvent::Exited { attempt, .. }
            | ContainerEvent::Checked { attempt, .. }
            | ContainerEvent::PortOpened { attempt, .. }
            | ContainerEvent::HooksFinished { attempt, .. }
                if attempt != self.attempt => {}
            ContainerEvent::Started { pid, at, .. } if self.stage == Stage::Starting => {
                actions = self.run(pid, at, policy, now);
            }
            ContainerEvent::StartFailed { failure, .. } if self.stage == Stage::Starting => {
                self.on_start_failed(failure, policy, now);
            }
            ContainerEvent::Started { .. } | ContainerEvent::StartFailed { .. } => {}
            ContainerEvent::Exiting { .. } => self.is_exiting |= self.is_running(),
            ContainerEvent::Exited { exit, .. } => self.on_exited(exit, policy, now),
            ContainerEvent::Checked { kind, result, .. } => actions.extend(self.on_checked(kind, &result, policy, now)),
            ContainerEvent::PortOpened { open_ports, .. } => self.checks.on_port_opened(open_ports, now),
            ContainerEvent::HooksFinished { kind, error, .. } => {
                actions.extend(self.on_hooks_finished(kind, error, policy, now));
            }
            ContainerEvent::Recovered(found) => actions = self.on_recovered(found, policy, now),
            ContainerEvent::HostRebooted => self.forget_backoff(now),
            ContainerEvent::Tick => actions = self.on_tick(policy, now),
        }
        if self.is_ready() {
            self.check_message.clear();
            self.reason = None;
        }
        actions
    }

    /// Returns when the next [`ContainerEvent::Tick`] is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Timestamp> {
        match self.stage {
            Stage::Preparing { retry_at } => retry_at,
            Stage::Running { in_hooks } if in_hooks || self.is_exiting || self.is_paused => None,
            Stage::Running { .. } => self.checks.next_at(),
            Stage::Backoff { until } => Some(self.exit_shown_until.map_or(until, |shown| shown.min(until))),
            Stage::Stopping { kill_at, .. } => Some(kill_at),
            Stage::Idle | Stage::Starting | Stage::Ended(_) => None,
        }
    }

    /// Returns the current stage.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the latest start attempt.
    #[must_use]
    pub fn attempt(&self) -> Attempt {
        self.attempt
    }

    /// Returns whether no stop has been requested since the last [`ContainerEvent::Start`].
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.goal == Goal::Run
    }

    /// Returns whether the machine waits for the result of a preparation.
    #[must_use]
    pub fn is_preparing(&self) -> bool {
        self.stage == Stage::Preparing { retry_at: None }
    }

    /// Returns whether the container runs and is not being stopped.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running { .. })
    }

    /// Returns whether the container runs or is being stopped.
    #[must_use]
    pub fn has_process(&self) -> bool {
        matches!(self.stage, Stage::Running { .. } | Stage::Stopping { .. })
    }

    /// Returns whether the container runs, and its post-start hooks and startup probe have succeeded.
    #[must_use]
    pub fn has_started(&self) -> bool {
        self.stage == Stage::Running { in_hooks: false } && !self.is_exiting && self.checks.has_started()
    }

    /// Returns whether the container runs, and waits for its post-start hooks or its startup probe.
    pub(crate) fn is_starting(&self) -> bool {
        matches!(self.stage, Stage::Running { in_hooks } if in_hooks || !self.checks.has_started())
    }

    /// Returns whether the container may receive traffic.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.has_started() && self.checks.is_ready() && !self.is_paused
    }

    /// Returns whether the container has ever run; for an init container, to completion.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.has_run
    }

    /// Returns whether the container is frozen.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Returns the host PID of the init process.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Returns when the container last started.
    #[must_use]
    pub fn started_at(&self) -> Option<Timestamp> {
        self.started_at
    }

    /// Returns how the container last exited.
    #[must_use]
    pub fn last_exit(&self) -> Option<Exit> {
        self.last_exit
    }

    /// Returns when the run that ended with [`Self::last_exit`] had started, and the message that it has left.
    pub(crate) fn last_run(&self) -> (Option<Timestamp>, &str) {
        (self.last_run_started_at, &self.termination_message)
    }

    /// Returns when the run before the last one had started, and its exit.
    pub(crate) fn earlier_run(&self) -> (Option<Timestamp>, Option<Exit>) {
        (self.earlier_run_started_at, self.earlier_exit)
    }

    /// Returns whether the container has exited only seconds ago, and nothing but its backoff delays the restart.
    pub(crate) fn has_just_exited(&self) -> bool {
        self.exit_shown_until.is_some() && self.reason().is_none()
    }

    /// Returns when the OOM killer last killed another process than the init process, in the current run.
    pub(crate) fn child_oom_killed_at(&self) -> Option<Timestamp> {
        self.child_oom_killed_at
    }

    /// Returns the cause of that kill.
    pub(crate) fn child_oom_cause(&self) -> Option<OomCause> {
        self.child_oom_cause
    }

    /// Returns how often the container has exited.
    #[must_use]
    pub fn exits(&self) -> u64 {
        self.exits
    }

    /// Returns the number of restarts, without one that is still being delayed.
    #[must_use]
    pub fn restarts(&self) -> u32 {
        self.restarts
    }

    /// Returns the number of restarts, including one that is still being delayed.
    #[must_use]
    pub fn restarts_scheduled(&self) -> u32 {
        self.backoff.count()
    }

    /// Returns the result of the checks of the current or last run.
    #[must_use]
    pub fn health(&self) -> Health {
        self.checks.status()
    }

    /// Returns the number of counted health check failures since the last success.
    #[must_use]
    pub fn failing_streak(&self) -> u32 {
        self.checks.failing_streak()
    }

    /// See [`Checks::port_wait`].
    pub(crate) fn port_wait(&self) -> Option<(usize, Timestamp)> {
        self.checks.port_wait().filter(|_| self.is_running())
    }

    /// Returns why the container is not ready, if something has failed or it has ended.
    #[must_use]
    pub fn message(&self) -> &str {
        if self.is_running() && self.is_paused {
            "paused"
        } else if self.is_running() {
            &self.check_message
        } else {
            &self.message
        }
    }

    /// Returns what [`Self::message`] reports, if code depends on that.
    #[must_use]
    pub fn reason(&self) -> Option<StateReason> {
        if self.is_running() && self.is_paused {
            return Some(StateReason::Paused);
        }
        self.reason.filter(|reason| match reason {
            StateReason::CheckFailing => self.is_running(),
            _ => matches!(self.stage, Stage::Preparing { .. }),
        })
    }

    /// Returns whether a check of the current run must succeed before the container is ready.
    pub(crate) fn has_readiness_check(&self) -> bool {
        self.checks.decide_readiness()
    }

    /// Makes a container without a process wait for another start.
    pub(crate) fn reset(&mut self) {
        self.stage = Stage::Idle;
        self.message.clear();
        self.reason = None;
    }

    /// Completes a container that need not run.
    pub(crate) fn skip(&mut self, now: Timestamp) {
        self.last_exit = Some(Exit {
            code: 0,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: now,
        });
        self.end(Ending::Completed, "has run in another replica".to_string());
    }

    fn on_start(&mut self) -> Option<ContainerAction> {
        match self.stage {
            // An idle container has not ended, so its restarts still count.
            Stage::Idle => {}
            Stage::Backoff { .. } | Stage::Ended(_) => {
                self.backoff = RestartTracker::default();
                self.restarts = 0;
                self.failures = 0;
            }
            Stage::Preparing { .. } | Stage::Starting | Stage::Running { .. } | Stage::Stopping { .. } => return None,
        }
        self.goal = Goal::Run;
        Some(self.prepare())
    }

    fn on_restart(&mut self, policy: &ContainerPolicy, now: Timestamp) -> Option<ContainerAction> {
        if let Stage::Backoff { until } = &mut self.stage {
            *until = now;
        }
        (self.is_running() && self.is_wanted()).then(|| self.stop(StopCause::Requested, policy, now))
    }

    fn on_restart_with(
        &mut self,
        options: StopOptions,
        policy: &ContainerPolicy,
        now: Timestamp,
    ) -> Option<ContainerAction> {
        let policy = ContainerPolicy {
            stop_grace: options.grace.unwrap_or(policy.stop_grace),
            ..policy.clone()
        };
        let mut action = self.on_restart(&policy, now)?;
        if let ContainerAction::Process(_, Operation::Signal { signal, .. }) = &mut action {
            *signal = options.signal;
        }
        Some(action)
    }

    fn on_spec_changed(&mut self, policy: &ContainerPolicy, now: Timestamp) -> Option<ContainerAction> {
        self.backoff.reset_delay();
        let stop = self.on_restart(policy, now)?;
        self.backoff.count_requested();
        Some(stop)
    }

    fn finish(&mut self) {
        if self.goal == Goal::Run {
            self.goal = Goal::Finish;
        }
        if matches!(
            self.stage,
            Stage::Idle | Stage::Preparing { .. } | Stage::Backoff { .. }
        ) {
            self.end(Ending::Stopped, String::new());
        }
    }

    fn on_stop(&mut self, options: StopOptions, policy: &ContainerPolicy, now: Timestamp) -> Option<ContainerAction> {
        let is_forced = options.grace == Some(DurationMs::ZERO);
        if is_forced || !matches!(self.goal, Goal::Stop(_)) {
            self.goal = Goal::Stop(options);
        }
        self.finish();
        let latest = now.after(self.grace(policy));
        match &mut self.stage {
            Stage::Running { .. } => Some(self.stop(StopCause::Requested, policy, now)),
            Stage::Stopping { .. } if is_forced => Some(self.kill(StopCause::Requested, now)),
            Stage::Stopping { cause, kill_at, .. } => {
                // A failed probe may have set a longer grace period.
                if *cause == StopCause::Unhealthy {
                    *kill_at = latest.min(*kill_at);
                }
                *cause = StopCause::Requested;
                None
            }
            Stage::Idle | Stage::Preparing { .. } | Stage::Starting | Stage::Backoff { .. } | Stage::Ended(_) => None,
        }
    }

    fn on_prepared(&mut self, image_health: Option<HealthCheck>, policy: &ContainerPolicy) -> Option<ContainerAction> {
        if !self.is_preparing() {
            return None;
        }
        self.health_check = policy.health_check(image_health);
        self.attempt = Attempt(self.attempt.0 + 1);
        self.stage = Stage::Starting;
        self.message.clear();
        self.reason = None;
        Some(ContainerAction::Start(self.attempt))
    }

    fn on_checked(
        &mut self,
        kind: CheckKind,
        result: &HealthResult,
        policy: &ContainerPolicy,
        now: Timestamp,
    ) -> Option<ContainerAction> {
        // After an exit, the check either predates it or ran against a dead process.
        if !self.is_running() || self.is_exiting {
            return None;
        }
        match self.checks.record(kind, result, now) {
            Verdict::None => {}
            Verdict::Failed(message)
                if policy.role != Role::Standalone && !(policy.keeps_unhealthy && kind == CheckKind::Health) =>
            {
                let stop_grace = self.checks.stop_grace(kind).unwrap_or(policy.stop_grace);
                let policy = ContainerPolicy {
                    stop_grace,
                    ..policy.clone()
                };
                return Some(self.fail(message, &policy, now));
            }
            Verdict::Unready(message) | Verdict::Failed(message) => {
                self.check_message = message;
                self.reason = Some(StateReason::CheckFailing);
            }
        }
        None
    }

    fn on_hooks_finished(
        &mut self,
        kind: HookKind,
        error: Option<String>,
        policy: &ContainerPolicy,
        now: Timestamp,
    ) -> Option<ContainerAction> {
        match (&mut self.stage, kind, error) {
            (Stage::Running { in_hooks: true }, HookKind::PostStart, Some(error)) if !self.is_exiting => {
                let message = with_output("post-start hook failed", &error);
                Some(self.fail(message, policy, now))
            }
            (Stage::Running { in_hooks }, HookKind::PostStart, None) => {
                *in_hooks = false;
                None
            }
            // A failed pre-stop hook does not prevent the stop.
            (Stage::Stopping { in_hooks: true, .. }, HookKind::PreStop, _) => Some(self.end_pre_stop(policy, now)),
            _ => None,
        }
    }

    /// Sends the stop signal after the pre-stop hooks have finished, or have used up the grace period.
    fn end_pre_stop(&mut self, policy: &ContainerPolicy, now: Timestamp) -> ContainerAction {
        if let Stage::Stopping { in_hooks, kill_at, .. } = &mut self.stage {
            *in_hooks = false;
            if let Some(least) = policy.stop_grace_min {
                *kill_at = now.after(least).max(*kill_at);
            }
        }
        self.signal()
    }

    fn on_tick(&mut self, policy: &ContainerPolicy, now: Timestamp) -> Vec<ContainerAction> {
        if self.wake_at().is_none_or(|at| at > now) {
            return vec![];
        }
        match self.stage {
            Stage::Preparing { .. } => vec![self.prepare()],
            Stage::Running { .. } => {
                let due = self.checks.begin_due(now).into_iter();
                due.map(|check| self.operate(Operation::Check(check))).collect()
            }
            Stage::Backoff { until } if until > now => {
                self.exit_shown_until = None;
                vec![]
            }
            Stage::Backoff { .. } => {
                // The kubelet counts a restart once the new container exists.
                if !policy.reports_details {
                    self.restarts = self.backoff.count();
                }
                vec![self.prepare()]
            }
            Stage::Stopping { in_hooks: true, .. } if policy.stop_grace_min.is_some() => {
                vec![self.end_pre_stop(policy, now)]
            }
            Stage::Stopping { cause, .. } => vec![self.kill(cause, now)],
            Stage::Idle | Stage::Starting | Stage::Ended(_) => vec![],
        }
    }

    fn prepare(&mut self) -> ContainerAction {
        self.stage = Stage::Preparing { retry_at: None };
        ContainerAction::Prepare
    }

    /// Enters the running stage, or stops the container immediately if a stop was requested while it was starting.
    fn run(&mut self, pid: u32, at: Timestamp, policy: &ContainerPolicy, now: Timestamp) -> Vec<ContainerAction> {
        self.has_run |= policy.role != Role::Init;
        self.count_restart(policy);
        self.exit_shown_until = None;
        self.pid = Some(pid);
        self.started_at = Some(at);
        self.is_exiting = false;
        self.checks = Checks::new(self.health_check.clone(), &policy.probes, at);
        if policy.skips_early_checks {
            self.checks.skip_early();
        }
        let in_hooks = !policy.hooks.post_start.is_empty();
        self.stage = Stage::Running { in_hooks };
        let mut actions = vec![self.operate(Operation::Wait)];
        if let Goal::Stop(_) = self.goal {
            actions.push(self.stop(StopCause::Requested, policy, now));
        } else if in_hooks {
            actions.push(self.hooks(HookKind::PostStart, policy));
        }
        actions
    }

    fn count_restart(&mut self, policy: &ContainerPolicy) {
        if policy.reports_details {
            self.restarts = self.backoff.count();
        }
    }

    fn fail(&mut self, message: String, policy: &ContainerPolicy, now: Timestamp) -> ContainerAction {
        self.message.clone_from(&message);
        self.check_message = message;
        self.stop(StopCause::Unhealthy, policy, now)
    }

    /// Begins a stop. The grace period includes the pre-stop hooks.
    fn stop(&mut self, cause: StopCause, policy: &ContainerPolicy, now: Timestamp) -> ContainerAction {
        let grace = self.grace(policy);
        if grace == DurationMs::ZERO {
            return self.kill(cause, now);
        }
        let in_hooks = !policy.hooks.pre_stop.is_empty() && !self.is_exiting && !self.is_paused;
        self.stage = Stage::Stopping {
            cause,
            in_hooks,
            kill_at: now.after(grace),
        };
        if in_hooks {
            self.hooks(HookKind::PreStop, policy)
        } else {
            self.signal()
        }
    }

    fn stop_options(&self) -> StopOptions {
        match self.goal {
            Goal::Stop(options) => options,
            Goal::Run | Goal::Finish => StopOptions::default(),
        }
    }

    fn grace(&self, policy: &ContainerPolicy) -> DurationMs {
        self.stop_options().grace.unwrap_or(policy.stop_grace)
    }

    fn signal(&self) -> ContainerAction {
        self.operate(Operation::Signal {
            signal: self.stop_options().signal,
            thaw: self.is_paused,
        })
    }

    fn kill(&mut self, cause: StopCause, now: Timestamp) -> ContainerAction {
        self.stage = Stage::Stopping {
            cause,
            in_hooks: false,
            kill_at: now.after(KILL_AGAIN),
        };
        self.operate(Operation::Kill)
    }

    fn hooks(&self, kind: HookKind, policy: &ContainerPolicy) -> ContainerAction {
        let hooks = match kind {
            HookKind::PostStart => &policy.hooks.post_start,
            HookKind::PreStop => &policy.hooks.pre_stop,
        };
        self.operate(Operation::Hooks(kind, hooks.clone()))
    }

    fn operate(&self, operation: Operation) -> ContainerAction {
        ContainerAction::Process(self.attempt, operation)
    }
}
