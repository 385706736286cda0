//! State transitions of a replica on its node.
//!
//! | state | waits for | leads to |
//! |---|---|---|
//! | assigned | the first `Desired` | preparing, releasing |
//! | preparing | `Prepared`, `PrepareFailed`, a retry | starting, backoff, releasing |
//! | starting | `Started`, `StartFailed` | running, stopping, backoff, preparing, releasing |
//! | running | `Exited`, `Desired`, a health check | stopping, backoff, releasing |
//! | backoff | the restart delay | preparing, releasing |
//! | stopping | `Exited`, the grace period | backoff, releasing |
//! | releasing | `Released` | ended, removing |
//! | ended | `Desired(Remove)` | removing |
//! | removing | `Removed`, a retry | gone |
//! | gone | nothing | – |
//!
//! Every start is preceded by a preparation, which recreates whatever a host reboot removed (network namespaces,
//! in-memory files). Events that a state does not wait for are ignored.

mod recovery;
mod state;
mod termination;

use gantry_model::phase::{Desired, Exit, Health, Observed, Phase};
use gantry_model::spec::HealthCheck;
use gantry_model::{DurationMs, Timestamp, plural};
use serde::{Deserialize, Serialize};

use crate::event::{Action, Attempt, Event, Failure};
use crate::health::HealthState;
use crate::policy::{Policy, effective_health};
use crate::restart::RestartTracker;
use termination::truncate_output;

pub use state::{State, StopCause, Termination};
pub use termination::describe;

/// Maximum number of preparations or starts of a replica that has never run before this node rejects it. With the
/// doubling delays below this takes 7.5 s: long enough for an image in transit to another node, short enough for the
/// leader to try another node.
pub const PREPARE_ATTEMPTS_MAX: u32 = 5;
/// Delay before the second preparation. Doubles for each subsequent one.
pub const PREPARE_RETRY: DurationMs = DurationMs(500);
/// Interval at which SIGKILL is resent while the container still exists (a process in uninterruptible sleep).
pub const KILL_AGAIN: DurationMs = DurationMs::secs(5);
/// Delay before a failed removal is retried.
pub const REMOVE_RETRY: DurationMs = DurationMs::secs(5);
/// The state machine of one replica on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    policy: Policy,
    desired: Desired,
    state: State,
    attempt: Attempt,
    has_run: bool,
    /// Whether the replica is stopping because its node lost its lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_fenced: bool,
    /// Whether the container's init process has exited but its exit status is not yet known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_ending: bool,
    health_check: Option<HealthCheck>,
    /// The last health check failure. Cleared when the container becomes healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    health_message: Option<String>,
    restarts: RestartTracker,
    observed: Observed,
}

/// The fields whose change requires the machine to be persisted.
#[derive(PartialEq)]
struct Checkpoint {
    state: std::mem::Discriminant<State>,
    cause: Option<StopCause>,
    desired: Desired,
    is_ready: bool,
}

impl Machine {
    /// Creates the machine for a newly assigned replica. It is idle until the first [`Event::Desired`].
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            desired: Desired::Run,
            state: State::Assigned,
            attempt: Attempt(0),
            has_run: false,
            is_fenced: false,
            is_ending: false,
            health_check: None,
            health_message: None,
            restarts: RestartTracker::default(),
            observed: Observed {
                phase: Phase::Assigned,
                ..Observed::default()
            },
        }
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the latest desired state received from the leader.
    #[must_use]
    pub fn desired(&self) -> Desired {
        self.desired
    }

    /// Returns the last reported status.
    #[must_use]
    pub fn observed(&self) -> &Observed {
        &self.observed
    }

    /// Returns the latest start attempt.
    #[must_use]
    pub fn attempt(&self) -> Attempt {
        self.attempt
    }

    /// Returns when the next [`Event::Tick`] is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Timestamp> {
        match &self.state {
            State::Preparing { retry_at, .. } | State::Removing { retry_at } => *retry_at,
            // An exited container needs no health checks.
            State::Running { .. } if self.is_ending => None,
            State::Running { health } => health.next_at(),
            State::Backoff { until } => Some(*until),
            State::Stopping { kill_at, .. } => Some(*kill_at),
            State::Assigned | State::Starting { .. } | State::Releasing { .. } | State::Ended | State::Gone => None,
        }
    }

    /// Handles an event and returns the actions to execute, in order.
    pub fn step(&mut self, event: Event, now: Timestamp) -> Vec<Action> {
        let (mark, before) = (self.checkpoint(), self.observed.clone());
        // An exit is persisted only once its status is known. Traffic must be diverted before that, without waiting for
        // the disk.
        let should_persist = !matches!(event, Event::Exiting { .. });
        let mut actions = self.transition(event, now);
        if should_persist && self.checkpoint() != mark {
            actions.insert(0, Action::Save);
        }
        if self.observed != before {
            self.observed.sequence += 1;
            self.observed.at = now;
            actions.push(Action::Report(self.observed.clone()));
        }
        actions
    }

    fn transition(&mut self, event: Event, now: Timestamp) -> Vec<Action> {
        match event {
            Event::Desired(desired) => self.on_desired(desired, now),
            Event::LeaseLost => {
                self.is_fenced |= self.desired < Desired::Stop;
                self.on_desired(Desired::Stop, now)
            }
            Event::Prepared { image_health } => self.on_prepared(image_health),
            Event::PrepareFailed(failure) => self.on_prepare_failed(failure, now),
            Event::Started { attempt, pid, at } if attempt == self.attempt => self.on_started(pid, at, now),
            Event::StartFailed { attempt, failure } if attempt == self.attempt => self.on_start_failed(failure, now),
            Event::Exiting { attempt } if attempt == self.attempt => self.on_exiting(),
            Event::Exited { attempt, exit } if attempt == self.attempt => self.on_exited(exit, now),
            Event::Probed {
                attempt,
                healthy,
                output,
            } if attempt == self.attempt => self.on_probed(healthy, &output, now),
            Event::Started { .. }
            | Event::StartFailed { .. }
            | Event::Exiting { .. }
            | Event::Exited { .. }
            | Event::Probed { .. } => vec![],
            Event::Released => self.on_released(),
            Event::Removed => self.on_removed(),
            Event::RemoveFailed { reason } => self.on_remove_failed(reason, now),
            Event::Recovered(found) => self.on_recovered(found, now),
            Event::Note(text) => self.on_note(text),
            Event::Tick => self.on_tick(now),
        }
    }

    fn on_desired(&mut self, desired: Desired, now: Timestamp) -> Vec<Action> {
        self.desired = self.desired.max(desired);
        let should_run = self.desired == Desired::Run;
        let should_stop = self.desired >= Desired::Stop;
        match &mut self.state {
            State::Assigned if should_run => self.prepare(0),
            State::Assigned | State::Preparing { .. } | State::Backoff { .. } if !should_run => {
                self.release(self.stopped())
            }
            State::Running { .. } if should_stop => self.stop(StopCause::Requested, now),
            State::Stopping { cause, .. } if should_stop => {
                *cause = StopCause::Requested;
                vec![]
            }
            State::Ended if self.desired == Desired::Remove => self.remove(),
            State::Assigned
            | State::Preparing { .. }
            | State::Starting { .. }
            | State::Running { .. }
            | State::Backoff { .. }
            | State::Stopping { .. }
            | State::Releasing { .. }
            | State::Ended
            | State::Removing { .. }
            | State::Gone => vec![],
        }
    }

    fn on_prepared(&mut self, image_health: Option<HealthCheck>) -> Vec<Action> {
        let State::Preparing {
            failures,
            retry_at: None,
        } = self.state
        else {
            return vec![];
        };
        self.health_check = effective_health(self.policy.health.clone(), image_health);
        self.attempt = Attempt(self.attempt.0 + 1);
        self.state = State::Starting { failures };
        self.advance_phase(Phase::Starting);
        self.observed.message = Default::default();
        vec![Action::Start { attempt: self.attempt }]
    }

    fn on_prepare_failed(&mut self, failure: Failure, now: Timestamp) -> Vec<Action> {
        match self.state {
            State::Preparing {
                failures,
                retry_at: None,
            } => self.retry_or_reject(failures, failure, now),
            _ => vec![],
        }
    }

    fn on_started(&mut self, pid: u32, at: Timestamp, now: Timestamp) -> Vec<Action> {
        match self.state {
            State::Starting { .. } => self.run(pid, at, now),
            _ => vec![],
        }
    }

    fn on_start_failed(&mut self, failure: Failure, now: Timestamp) -> Vec<Action> {
        match self.state {
            State::Starting { .. } if self.policy.counts_starts => {
                self.after_exit(true, &failure.reason, DurationMs::ZERO, now)
            }
            State::Starting { failures } => self.retry_or_reject(failures, failure, now),
            _ => vec![],
        }
    }

    fn on_exiting(&mut self) -> Vec<Action> {
        if let State::Running { .. } = self.state {
            self.is_ending = true;
            self.observed.ready = false;
        }
        vec![]
    }

    fn on_exited(&mut self, exit: Exit, now: Timestamp) -> Vec<Action> {
        let unhealthy = match self.state {
            State::Starting { .. } | State::Running { .. } => false,
            State::Stopping { cause, .. } => cause == StopCause::Unhealthy,
            _ => return vec![],
        };
        let ran = self
            .observed
            .started_at
            .get()
            .map_or(DurationMs::ZERO, |start| exit.at.since(start));
        *self.observed.last_exit = Some(exit);
        self.observed.pid = None;
        let mut reason = describe(exit);
        if unhealthy {
            reason = format!("{} ({reason})", self.observed.message);
        }
        self.after_exit(exit.code != 0 || unhealthy, &reason, ran, now)
    }

    fn on_probed(&mut self, healthy: bool, output: &str, now: Timestamp) -> Vec<Action> {
        let State::Running { health } = &mut self.state else {
            return vec![];
        };
        if self.is_ending {
            // The check either predates the exit or ran against a dead process.
            return vec![];
        }
        let Some(check) = &self.health_check else {
            return vec![];
        };
        let started_at = self.observed.started_at.get().unwrap_or(now);
        let retries = check.retries;
        // Early checks usually run before the program is up.
        let is_significant = !HealthState::is_early(check, started_at, now);
        let status = health.record_result(check, healthy, started_at, now);
        let was_ready = self.observed.ready;
        self.observe_running(now);
        match status {
            Health::Unhealthy => {
                let health_message = format!(
                    "health check failed {}: {}",
                    plural(retries, "time"),
                    truncate_output(output)
                );
                self.observed.message = health_message.as_str().into();
                self.health_message = Some(health_message);
                return self.stop(StopCause::Unhealthy, now);
            }
            Health::Healthy if !was_ready => self.set_health_message(None),
            Health::Starting if !healthy && is_significant => {
                self.set_health_message(Some(format!("health check is failing: {}", truncate_output(output))));
            }
            Health::Starting | Health::Healthy | Health::None => {}
        }
        vec![]
    }

    /// Sets or clears the health check failure message, preserving any unrelated status message.
    fn set_health_message(&mut self, health_message: Option<String>) {
        let message = &mut self.observed.message;
        if message.is_empty() || self.health_message.as_deref() == Some(message.as_str()) {
            *message = health_message.clone().unwrap_or_default().into();
        }
        self.health_message = health_message;
    }

    fn on_released(&mut self) -> Vec<Action> {
        let State::Releasing { end } = &self.state else {
            return vec![];
        };
        let end = end.clone();
        self.advance_phase(end.phase);
        self.observed.message = end.message.into();
        self.state = State::Ended;
        if self.desired == Desired::Remove {
            return self.remove();
        }
        vec![]
    }

    fn on_removed(&mut self) -> Vec<Action> {
        match self.state {
            State::Removing { .. } => {
                self.state = State::Gone;
                vec![Action::Forget]
            }
            _ => vec![],
        }
    }

    fn on_remove_failed(&mut self, reason: String, now: Timestamp) -> Vec<Action> {
        if let State::Removing { retry_at } = &mut self.state {
            *retry_at = Some(now.after(REMOVE_RETRY));
            self.observed.message = format!("failed to remove, retrying: {reason}").into();
        }
        vec![]
    }

    fn on_note(&mut self, text: String) -> Vec<Action> {
        match self.state {
            // The health check failure message remains until a check succeeds.
            State::Running { .. } if text.is_empty() => {
                self.observed.message = self.health_message.clone().unwrap_or_default().into();
            }
            State::Preparing { .. } | State::Running { .. } => self.observed.message = text.into(),
            _ => {}
        }
        vec![]
    }

    fn on_tick(&mut self, now: Timestamp) -> Vec<Action> {
        if self.wake_at().is_none_or(|at| at > now) {
            return vec![];
        }
        match &mut self.state {
            State::Preparing { retry_at, .. } => {
                *retry_at = None;
                vec![Action::Prepare]
            }
            State::Running { health } => {
                health.begin(now);
                let attempt = self.attempt;
                let check = self.health_check.clone();
                check
                    .map(|check| vec![Action::Probe { attempt, check }])
                    .unwrap_or_default()
            }
            State::Backoff { .. } => {
                self.observed.restarts = self.restarts.count();
                self.prepare(0)
            }
            State::Stopping { kill_at, .. } => {
                *kill_at = now.after(KILL_AGAIN);
                vec![Action::Kill]
            }
            State::Removing { retry_at } => {
                *retry_at = None;
                vec![Action::Remove]
            }
            State::Assigned | State::Starting { .. } | State::Releasing { .. } | State::Ended | State::Gone => vec![],
        }
    }

    fn prepare_unless_stopped(&mut self, failures: u32) -> Vec<Action> {
        if self.desired == Desired::Run {
            self.prepare(failures)
        } else {
            self.release(self.stopped())
        }
    }

    fn prepare(&mut self, failures: u32) -> Vec<Action> {
        self.state = State::Preparing {
            failures,
            retry_at: None,
        };
        self.advance_phase(Phase::Preparing);
        vec![Action::Prepare]
    }

    /// Enters the running state, or stops the container immediately if a stop was requested while it was starting.
    fn run(&mut self, pid: u32, started_at: Timestamp, now: Timestamp) -> Vec<Action> {
        self.has_run = true;
        self.is_ending = false;
        self.advance_phase(Phase::Running);
        self.observed.pid = std::num::NonZeroU32::new(pid);
        self.observed.started_at = started_at.into();
        self.observed.message = self.health_message.clone().unwrap_or_default().into();
        self.state = State::Running {
            health: HealthState::new(self.health_check.as_ref(), started_at),
        };
        if self.desired >= Desired::Stop {
            return self.stop(StopCause::Requested, now);
        }
        self.observe_running(now);
        vec![]
    }

    fn stop(&mut self, cause: StopCause, now: Timestamp) -> Vec<Action> {
        self.observed.ready = false;
        let grace = self.policy.stop_grace;
        let (kill_at, act) = if grace == DurationMs::ZERO {
            (now.after(KILL_AGAIN), Action::Kill)
        } else {
            (now.after(grace), Action::Signal)
        };
        if cause == StopCause::Requested {
            let reason = if self.is_fenced {
                ": the node lost its lease"
            } else {
                ""
            };
            self.observed.message = format!("stopping{reason}").into();
        }
        self.state = State::Stopping { cause, kill_at };
        vec![act]
    }

    fn release(&mut self, end: Termination) -> Vec<Action> {
        self.observed.ready = false;
        self.state = State::Releasing { end };
        vec![Action::Release]
    }

    fn remove(&mut self) -> Vec<Action> {
        self.state = State::Removing { retry_at: None };
        vec![Action::Remove]
    }

    fn observe_running(&mut self, now: Timestamp) {
        if let State::Running { health } = &self.state {
            self.observed.health = health.status();
            self.observed.ready = health.is_ready() && !self.is_ending;
            if self.observed.ready && self.observed.ready_since.is_none() {
                self.observed.ready_since = now.into();
            }
        }
    }

    fn advance_phase(&mut self, phase: Phase) {
        self.observed.phase = self.observed.phase.max(phase);
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            state: std::mem::discriminant(&self.state),
            cause: match self.state {
                State::Stopping { cause, .. } => Some(cause),
                _ => None,
            },
            desired: self.desired,
            is_ready: self.observed.ready,
        }
    }
}
