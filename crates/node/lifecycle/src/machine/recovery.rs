//! Recovery after an agent restart: reconciles the persisted state with the actual container.

use gantry_model::phase::Exit;
use gantry_model::{DurationMs, Timestamp};

use super::{KILL_AGAIN, Machine, State, StopCause};
use crate::event::{Action, RecoveredContainer};

/// Exit status assigned to a container that is missing after an agent restart. Same as Docker's.
const EXIT_UNKNOWN: i32 = 255;

impl Machine {
    /// Resumes a persisted machine after an agent restart. Must be called first.
    ///
    /// The previous agent's last report may be newer than the persisted state and must not supersede new reports. The
    /// sequence therefore jumps to the current time, which advances faster than reports are sent.
    pub fn resume(&mut self, now: Timestamp) {
        self.observed.sequence = (self.observed.sequence + 1).max(now.0);
    }

    pub(super) fn on_recovered(&mut self, found: RecoveredContainer, now: Timestamp) -> Vec<Action> {
        match (&mut self.state, found) {
            (State::Running { .. }, RecoveredContainer::Running { pid, started_at }) => {
                self.observed.pid = std::num::NonZeroU32::new(pid);
                self.observed.started_at = started_at.into();
                // The runtime's state is authoritative.
                self.is_ending = false;
                self.resume_health(now);
                vec![]
            }
            (State::Starting { .. }, RecoveredContainer::Running { pid, started_at }) => self.run(pid, started_at, now),
            (State::Assigned | State::Preparing { .. } | State::Backoff { .. }, RecoveredContainer::Running { .. }) => {
                self.kill_untracked(now)
            }
            (State::Stopping { kill_at, .. }, RecoveredContainer::Running { .. }) => {
                *kill_at = (*kill_at).min(now.after(self.policy.stop_grace));
                vec![Action::Signal]
            }
            (
                State::Starting { .. } | State::Running { .. } | State::Stopping { .. },
                RecoveredContainer::Exited(exit),
            ) => self.on_exited(exit, now),
            (State::Running { .. } | State::Stopping { .. }, RecoveredContainer::Missing) => self.on_vanished(now),
            (State::Starting { failures }, RecoveredContainer::Missing) => {
                let failures = *failures;
                self.prepare_unless_stopped(failures)
            }
            (State::Assigned, RecoveredContainer::Exited(_) | RecoveredContainer::Missing) => {
                self.prepare_unless_stopped(0)
            }
            (State::Preparing { failures, .. }, RecoveredContainer::Exited(_) | RecoveredContainer::Missing) => {
                let failures = *failures;
                self.prepare_unless_stopped(failures)
            }
            (State::Backoff { until }, RecoveredContainer::Exited(_) | RecoveredContainer::Missing) => {
                *until = (*until).min(now.after(self.policy.restart.delay_max));
                vec![]
            }
            (State::Releasing { .. }, _) => vec![Action::Release],
            (State::Ended, RecoveredContainer::Running { .. }) => vec![Action::Release],
            (State::Ended, RecoveredContainer::Exited(_) | RecoveredContainer::Missing) => vec![],
            (State::Removing { .. }, _) => self.remove(),
            (State::Gone, _) => vec![Action::Forget],
        }
    }

    fn on_vanished(&mut self, now: Timestamp) -> Vec<Action> {
        let exit = Exit {
            code: EXIT_UNKNOWN,
            oom_killed: false,
            at: now,
        };
        let reason = "container not found after the agent restarted, possibly due to a host reboot";
        let ran = self
            .observed
            .started_at
            .get()
            .map_or(DurationMs::ZERO, |start| now.since(start));
        *self.observed.last_exit = Some(exit);
        self.observed.pid = None;
        self.after_exit(true, reason, ran, now)
    }

    fn resume_health(&mut self, now: Timestamp) {
        if let (State::Running { health }, Some(check)) = (&mut self.state, &self.health_check) {
            health.resume(check, now);
        }
        self.observe_running(now);
    }

    /// Kills a running container that the persisted state, being stale, has no record of. Its health is unknown, so it
    /// is replaced with a monitored one.
    fn kill_untracked(&mut self, now: Timestamp) -> Vec<Action> {
        self.observed.message = "found an untracked container".into();
        self.state = State::Stopping {
            cause: StopCause::Unhealthy,
            kill_at: now.after(KILL_AGAIN),
        };
        vec![Action::Kill]
    }
}
