//! Exits and failed starts: restart, retry, or end.

use gantry_model::phase::{Exit, OomCause, StateReason};
use gantry_model::{DurationMs, Timestamp};

use super::{ContainerMachine, Ending, Failure, PREPARE_ATTEMPTS_MAX, PREPARE_RETRY, Stage, StopCause};
use crate::policy::{ContainerPolicy, Role};

/// How long an exit is reported before the backoff that follows it. Clients of Kubernetes poll every 2 s.
const EXIT_SHOWN: DurationMs = DurationMs::secs(3);

/// How a run has ended, with the message for the container's status.
pub(super) enum RunOutcome {
    Succeeded(String),
    Failed(String),
}

impl ContainerMachine {
    pub(super) fn on_prepare_failed(&mut self, failure: Failure, policy: &ContainerPolicy, now: Timestamp) {
        if self.is_preparing() {
            self.retry_or_reject(failure, policy, now);
        }
    }

    pub(super) fn on_start_failed(&mut self, failure: Failure, policy: &ContainerPolicy, now: Timestamp) {
        if policy.counts_starts {
            self.restart_or_end(RunOutcome::Failed(failure.reason), DurationMs::ZERO, policy, now);
        } else {
            self.retry_or_reject(failure, policy, now);
        }
    }

    pub(super) fn on_disk_unwritable(&mut self, message: String) {
        if !self.is_preparing() && self.stage != Stage::Starting {
            return;
        }
        if !self.is_wanted() {
            return self.end(Ending::Stopped, message);
        }
        self.stage = Stage::Preparing { retry_at: None };
        self.message = message;
        self.reason = Some(StateReason::CreateError);
    }

    pub(super) fn on_exited(&mut self, exit: Exit, policy: &ContainerPolicy, now: Timestamp) {
        let outcome = match self.stage {
            Stage::Stopping {
                cause: StopCause::Unhealthy,
                ..
            } => RunOutcome::Failed(format!("{} ({})", self.message, describe(exit))),
            Stage::Starting | Stage::Running { .. } | Stage::Stopping { .. } if exit.code == 0 => {
                RunOutcome::Succeeded(describe(exit))
            }
            Stage::Starting | Stage::Running { .. } | Stage::Stopping { .. } => RunOutcome::Failed(describe(exit)),
            Stage::Idle | Stage::Preparing { .. } | Stage::Backoff { .. } | Stage::Ended(_) => return,
        };
        let ran = self.record_exit(exit);
        let policy = &*policy.after_exit(exit.code);
        if self.is_restart_requested() {
            return self.reset();
        }
        // The agent may have missed the whole run.
        self.has_run |= policy.role != Role::Init || matches!(outcome, RunOutcome::Succeeded(_));
        match outcome {
            RunOutcome::Failed(reason) if policy.role == Role::Init => {
                let retryable = true;
                self.on_start_failed(Failure { reason, retryable }, policy, now);
            }
            outcome if matches!(self.stage, Stage::Stopping { .. }) => {
                self.restart_or_end(outcome, ran, &policy.after_interruption(), now);
            }
            outcome => self.restart_or_end(outcome, ran, policy, now),
        }
        if policy.reports_details && matches!(self.stage, Stage::Backoff { .. }) {
            self.exit_shown_until = Some(now.after(EXIT_SHOWN));
        }
    }

    /// Whether the container is being stopped in order to start again. Only a restart requests the stop of one that is still wanted.
    pub(super) fn is_restart_requested(&self) -> bool {
        self.is_wanted() && matches!(self.stage, Stage::Stopping { cause, .. } if cause == StopCause::Requested)
    }

    /// Records an exit and returns the run time.
    pub(super) fn record_exit(&mut self, exit: Exit) -> DurationMs {
        self.pid = None;
        self.is_paused = false;
        self.child_oom_killed_at = None;
        self.child_oom_cause = None;
        self.earlier_exit = self.last_exit.replace(exit);
        self.earlier_run_started_at = std::mem::replace(&mut self.last_run_started_at, self.started_at);
        self.termination_message = std::mem::take(&mut self.next_termination_message);
        self.exits += 1;
        self.started_at.map_or(DurationMs::ZERO, |start| exit.at.since(start))
    }

    /// Applies the restart policy after a run.
    pub(super) fn restart_or_end(
        &mut self,
        outcome: RunOutcome,
        ran: DurationMs,
        policy: &ContainerPolicy,
        now: Timestamp,
    ) {
        self.count_restart(policy);
        self.exit_shown_until = None;
        let failed = matches!(outcome, RunOutcome::Failed(_));
        let (RunOutcome::Succeeded(reason) | RunOutcome::Failed(reason)) = outcome;
        if !self.is_wanted() {
            return self.end(Ending::Stopped, reason);
        }
        if !failed && policy.completes_on_success() {
            return self.end(Ending::Completed, reason);
        }
        match self.backoff.decide(&policy.restart, failed, ran, now) {
            Some(mut delay) => {
                // When the kubelet has stopped a container itself, its delay counts from the exit before.
                if policy.restart.is_first_immediate && matches!(self.stage, Stage::Stopping { .. }) {
                    delay -= ran;
                }
                self.message = format!("{reason}; restarting in {delay}");
                self.reason = None;
                self.stage = Stage::Backoff {
                    until: now.after(delay),
                };
            }
            None if failed => self.end(Ending::Failed, reason),
            None => self.end(Ending::Completed, reason),
        }
    }

    /// Applies the restart policy if the replica has run before. Otherwise retries a few times, then gives up.
    fn retry_or_reject(&mut self, failure: Failure, policy: &ContainerPolicy, now: Timestamp) {
        if policy.role == Role::Standalone {
            return self.end(Ending::Rejected, failure.reason);
        }
        if !self.is_wanted() || self.has_run || matches!(policy.role, Role::Dependent(_)) {
            return self.restart_or_end(
                RunOutcome::Failed(failure.reason),
                DurationMs::ZERO,
                &policy.after_interruption(),
                now,
            );
        }
        self.failures += 1;
        if !failure.retryable || self.failures >= PREPARE_ATTEMPTS_MAX {
            return self.end(Ending::Rejected, failure.reason);
        }
        let delay = PREPARE_RETRY.doubled(self.failures - 1);
        self.message = format!("{}; retrying in {delay}", failure.reason);
        self.reason = Some(StateReason::CreateError);
        self.stage = Stage::Preparing {
            retry_at: Some(now.after(delay)),
        };
    }

    pub(super) fn end(&mut self, ending: Ending, message: String) {
        self.stage = Stage::Ended(ending);
        self.exit_shown_until = None;
        self.message = message;
    }
}

/// Describes an exit, e.g. `exit code 3`, `killed by signal 9` or `OOM killed`.
pub(crate) fn describe(exit: Exit) -> String {
    match exit.code {
        _ if exit.oom_killed && exit.code != 0 => format!(
            "OOM killed{}: {}",
            OomCause::remark(exit.oom_cause),
            OomCause::remedy(exit.oom_cause)
        ),
        code @ 129..=192 => format!("killed by signal {}", code - 128),
        code => format!("exit code {code}"),
    }
}
