//! Suspends a replica for a shutdown of its node.
//!
//! The containers stop in the usual order, with their hooks, signals and grace periods, but the replica stays active: each container is
//! in the middle of a requested restart, whose start waits for the next agent. Its exit therefore counts neither as a failure nor as a
//! completion, even if the power fails before it. The leader may still stop the replica for good, to replace it on another node.

use gantry_model::Timestamp;
use gantry_model::phase::{Desired, Phase};
use gantry_model::spec::RestartCondition;
use serde::{Deserialize, Serialize};

use super::{Action, Machine, State, Termination};
use crate::container::{ContainerEvent, ContainerMachine, Stage, StopOptions};
use crate::policy::Role;

/// The steps of a replica in a shutdown of its node, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Shutdown {
    /// It is unready, and still serves the requests that reach it.
    Withdrawn,
    /// Its containers are stopped, and none is started.
    Stopping,
}

impl Machine {
    /// Returns whether the node may power off: the replica has ended, or its containers have stopped after [`super::Event::Shutdown`].
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        match self.state {
            State::Assigned | State::Active => self.is_suspending() && !self.containers.iter().any(may_run),
            State::Stopping { .. } | State::Releasing { .. } => false,
            State::Ended | State::Removing { .. } | State::Gone => true,
        }
    }

    pub(super) fn is_suspending(&self) -> bool {
        self.shutdown == Some(Shutdown::Stopping)
    }

    /// A replica that is already ending keeps the reason for that.
    pub(super) fn enter_shutdown(&mut self, step: Shutdown) {
        if matches!(self.state, State::Assigned | State::Active) {
            self.shutdown = self.shutdown.max(Some(step));
        }
    }

    /// Lets a suspended replica start again.
    pub(super) fn resume_after_shutdown(&mut self, now: Timestamp) {
        if matches!(self.state, State::Assigned | State::Active) && self.shutdown.take().is_some() {
            self.turns_since = None;
            self.booted_at = Some(now);
        }
    }

    /// Returns whether a shutdown has stopped the containers, and none has run since the boot.
    pub(super) fn has_not_run_since_shutdown(&self) -> bool {
        self.booted_at
            .is_some_and(|booted_at| self.last_exit().is_some_and(|exit| exit.at < booted_at))
    }

    /// Returns the outcome if the shutdown stops a main container that must not run twice. The leader runs a job again in a new
    /// replica, while a service ends as it does in any reboot.
    pub(super) fn interruption(&self) -> Option<Termination> {
        if !self.is_suspending() || self.desired > Desired::Run {
            return None;
        }
        let index = self.indexes().find(|index| self.runs_only_once(*index))?;
        Some(Termination {
            phase: match self.role(index) == Role::Job {
                true => Phase::Stopped,
                false => Phase::Failed,
            },
            message: "stopped because its node was shut down".to_string(),
        })
    }

    /// Whether this is a running main container that its restart policy would not start after a reboot.
    fn runs_only_once(&self, index: usize) -> bool {
        let policy = &self.policy.members[index].policy;
        policy.role.is_main()
            && self.containers[index].is_running()
            && policy.after_interruption().restart.condition == RestartCondition::None
    }

    /// Stops the running containers whose turn it is.
    pub(super) fn suspend_in_order(&mut self, now: Timestamp) -> Vec<Action> {
        self.begin_turns(now);
        let mut actions = Vec::new();
        for index in self.indexes() {
            if let Some(event) = self.suspension_of(index, now) {
                actions.extend(self.step_container(index, event, now));
            }
        }
        actions
    }

    /// Returns the event that stops a container, or `None` if it does not run or has to wait for others.
    fn suspension_of(&self, index: usize, now: Timestamp) -> Option<ContainerEvent> {
        let container = &self.containers[index];
        let role = self.role(index);
        if !container.is_running() {
            return None;
        }
        let options = match role.is_auxiliary() {
            true if self.select(|other| !other.is_auxiliary()).any(may_run) => return None,
            true => self.auxiliary_stop(index, now)?,
            false => StopOptions::default(),
        };
        Some(match container.is_wanted() && role != Role::Ephemeral {
            true => ContainerEvent::RestartWith(options),
            false => ContainerEvent::Stop(options),
        })
    }
}

/// Whether the container has a process, or is about to get one.
fn may_run(container: &ContainerMachine) -> bool {
    container.has_process() || container.stage() == Stage::Starting
}
