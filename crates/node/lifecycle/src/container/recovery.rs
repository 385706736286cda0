//! Recovery after an agent restart: reconciles the persisted state with the actual container.
//!
//! Hooks that were in progress run again, so like those of Kubernetes they run at least once.
//!
//! The backoff outlives the agent, but not a reboot: the kubelet and dockerd keep theirs in memory, so containers start at once.

use gantry_model::phase::Exit;
use gantry_model::{DurationMs, Timestamp};

use super::state::Goal;
use super::termination::RunOutcome;
use super::{ContainerAction, ContainerMachine, Ending, HookKind, Operation, RecoveredContainer, Stage, StopCause};
use crate::policy::{ContainerPolicy, Role};

/// Exit status assigned to a container that is missing after an agent restart. Same as Docker's.
pub const EXIT_UNKNOWN: i32 = 255;

impl ContainerMachine {
    pub(super) fn on_recovered(
        &mut self,
        found: RecoveredContainer,
        policy: &ContainerPolicy,
        now: Timestamp,
    ) -> Vec<ContainerAction> {
        match (self.stage, found) {
            (_, RecoveredContainer::Running { pid, started_at }) => return self.adopt(pid, started_at, policy, now),
            (Stage::Starting | Stage::Running { .. } | Stage::Stopping { .. }, RecoveredContainer::Exited(exit)) => {
                self.on_exited(exit, policy, now);
            }
            (Stage::Running { .. } | Stage::Stopping { .. }, RecoveredContainer::Missing) => {
                self.on_vanished(policy, now);
            }
            (Stage::Preparing { .. } | Stage::Starting, _) if self.is_wanted() => self.stage = Stage::Idle,
            (Stage::Preparing { .. } | Stage::Starting, _) => self.end(Ending::Stopped, String::new()),
            // Whether a standalone container starts with the agent is not a matter of backoff.
            (Stage::Backoff { .. }, _) if policy.role == Role::Standalone => self.end(Ending::Failed, String::new()),
            (Stage::Backoff { until }, _) => {
                let until = until.min(now.after(policy.restart.delay_max));
                self.stage = Stage::Backoff { until };
            }
            (Stage::Idle | Stage::Ended(_), _) => {}
        }
        if found == RecoveredContainer::Missing {
            self.forget_backoff(now);
        }
        vec![]
    }

    /// Makes a pending restart due, and the next delay the shortest.
    pub(super) fn forget_backoff(&mut self, now: Timestamp) {
        self.backoff.reset_delay();
        if let Stage::Backoff { until } = &mut self.stage {
            *until = now;
        }
    }

    fn adopt(&mut self, pid: u32, at: Timestamp, policy: &ContainerPolicy, now: Timestamp) -> Vec<ContainerAction> {
        let next = match self.stage {
            Stage::Starting => return self.run(pid, at, policy, now),
            Stage::Running { in_hooks } => {
                // The runtime's state is authoritative.
                self.pid = Some(pid);
                self.started_at = Some(at);
                self.is_exiting = false;
                self.checks.resume(now);
                in_hooks.then(|| self.hooks(HookKind::PostStart, policy))
            }
            Stage::Stopping {
                cause,
                in_hooks,
                kill_at,
            } => {
                self.stage = Stage::Stopping {
                    cause,
                    in_hooks,
                    kill_at: kill_at.min(now.after(self.grace(policy))),
                };
                Some(if in_hooks {
                    self.hooks(HookKind::PreStop, policy)
                } else {
                    self.signal()
                })
            }
            // The persisted state is stale and has no record of this process.
            Stage::Idle | Stage::Preparing { .. } | Stage::Backoff { .. } | Stage::Ended(_) => {
                if policy.role == Role::Standalone {
                    self.goal = Goal::Run;
                    return self.run(pid, at, policy, now);
                }
                // Its health is unknown, so it is replaced with a monitored one.
                self.message = "found an untracked container".to_string();
                Some(self.kill(StopCause::Unhealthy, now))
            }
        };
        std::iter::once(self.operate(Operation::Wait)).chain(next).collect()
    }

    fn on_vanished(&mut self, policy: &ContainerPolicy, now: Timestamp) {
        let ran = self.record_exit(Exit {
            code: EXIT_UNKNOWN,
            oom_killed: false,
            oom_cause: None,
            vanished: true,
            at: now,
        });
        let reason = "container not found after the agent restarted, possibly due to a host reboot".to_string();
        match policy.role {
            _ if self.is_restart_requested() => self.reset(),
            Role::Standalone => self.end(Ending::Failed, reason),
            Role::Init if self.is_wanted() => self.reset(),
            Role::Init | Role::Sidecar | Role::Service | Role::Job | Role::Dependent(_) | Role::Ephemeral => {
                self.restart_vanished(reason, ran, policy, now);
            }
        }
    }

    /// Applies the restart policy, without its delay, to a container that was lost with its host.
    ///
    /// As in Docker, that uses up none of a limited number of attempts. It does count for a job, as in Kubernetes.
    fn restart_vanished(&mut self, reason: String, ran: DurationMs, policy: &ContainerPolicy, now: Timestamp) {
        let mut policy = policy.after_interruption();
        policy.restart.delay = DurationMs::ZERO;
        let is_free_attempt = policy.restart.max_attempts.is_some() && policy.role != Role::Job;
        if is_free_attempt {
            policy.restart.max_attempts = None;
        }
        let history = self.backoff.clone();
        self.restart_or_end(RunOutcome::Failed(reason), ran, &policy, now);
        if is_free_attempt {
            self.backoff = history;
        }
    }
}
