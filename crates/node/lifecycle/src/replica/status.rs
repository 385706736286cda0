//! Derives a replica's status and outcome from its containers.
//!
//! PID, start time and health are those of the first main container. Restarts of auxiliary containers appear only in
//! their own status, so they do not count towards a job's backoff limit.

use std::num::NonZeroU32;

use gantry_model::phase::{Desired, Exit, Health, ObservedContainer, Phase, RunState, StateReason};
use gantry_model::{DurationMs, Timestamp};

use super::traffic::Listening;
use super::{Machine, State, Termination};
use crate::container::{ContainerMachine, Ending, Stage, describe};
use crate::policy::Role;

/// How long a status waits that only shows the progress of a start or of a requested stop. No decision depends on it.
const PROGRESS_DELAY: DurationMs = DurationMs(100);

/// The same for a program that has started and does not listen yet. Services that only depend on its start wait that much longer.
const NOT_LISTENING_DELAY: DurationMs = DurationMs(30);

impl Machine {
    /// Returns how long the report of the current status may wait to be superseded, or `None` if it is due at once.
    #[must_use]
    pub fn report_delay(&self) -> Option<DurationMs> {
        let observed = &self.observed;
        if self.is_fenced || self.eviction.is_some() || self.shutdown.is_some() {
            return None;
        }
        match self.state {
            State::Active if observed.phase < Phase::Running => observed.message.is_empty().then_some(PROGRESS_DELAY),
            State::Active => {
                let is_first_start = observed.last_exit.is_none() && observed.ready_since.is_none();
                (is_first_start && self.listening == Listening::NotYet).then_some(NOT_LISTENING_DELAY)
            }
            State::Stopping { .. } | State::Releasing { .. } => {
                (self.desired >= Desired::Stop).then_some(PROGRESS_DELAY)
            }
            State::Assigned | State::Ended | State::Removing { .. } | State::Gone => None,
        }
    }

    /// Updates the status, except for its sequence and time.
    pub(super) fn observe(&mut self, now: Timestamp) {
        if self.state == State::Assigned {
            return;
        }
        let is_ready = self.has_ready_containers() && self.closed_gates.is_empty();
        if is_ready {
            self.ready_since.get_or_insert(now);
        }
        let is_listening = self.listening != Listening::NotYet;
        let mut observed = self.observed.clone();
        observed.ready = is_ready && is_listening && self.eviction.is_none() && self.shutdown.is_none();
        observed.ready_since = self.ready_since.filter(|_| is_listening).into();
        observed.phase = observed.phase.max(self.phase());
        if let Some(message) = self.message() {
            observed.message = message.into();
        }
        observed.reason = self.reason();
        if let Some(first) = self.mains().next() {
            observed.pid = first.pid().and_then(NonZeroU32::new);
            observed.started_at = first.started_at().into();
            observed.health = first.health();
        }
        if self.mains().any(|container| container.health() == Health::Unhealthy) {
            observed.health = Health::Unhealthy;
        }
        observed.last_exit = self.last_exit().into();
        let counted = self.select(|role| !role.is_auxiliary());
        observed.restarts = counted.map(ContainerMachine::restarts).fold(0, u32::saturating_add);
        let listed = self.indexes().filter(|_| self.lists_containers());
        observed.containers = Vec::from_iter(listed.map(|index| self.container_status(index))).into();
        self.observed = observed;
    }

    /// Returns whether the replica's own fields cannot describe its containers. They can in the steady state, which saves memory.
    fn lists_containers(&self) -> bool {
        let ([only], [member]) = (&self.containers[..], &self.policy.members[..]) else {
            return true;
        };
        let has_details =
            only.restarts() > 0 || only.has_just_exited() || !only.last_run().1.is_empty() || only.is_starting();
        self.policy.replication.is_some()
            || (member.policy.reports_details && has_details)
            || !self.sizes.is_empty()
            || only.child_oom_killed_at().is_some()
    }

    pub(super) fn has_ready_containers(&self) -> bool {
        self.state == State::Active && self.indexes().all(|index| self.allows_traffic(index))
    }

    /// Returns the readiness gate that is all that keeps the replica from being ready.
    fn awaited_gate(&self) -> Option<&String> {
        let gate = self.closed_gates.first()?;
        (self.has_ready_containers() && self.listening != Listening::NotYet).then_some(gate)
    }

    /// Whether a dependent container stays down while the replica runs on. One that fails before the replica was ready fails the
    /// replica instead, so that a rollout keeps its predecessor.
    fn is_stopped_alone(&self, index: usize) -> bool {
        let container = &self.containers[index];
        let has_ended = match container.stage() {
            Stage::Ended(ending) => ending == Ending::Completed || self.ready_since.is_some(),
            _ => false,
        };
        self.state == State::Active
            && matches!(self.role(index), Role::Dependent(_))
            && (has_ended || !container.is_wanted())
    }

    /// Whether the replica serves while a dependent container is down or starting again, as a Compose service does beside one that
    /// shares its network. The first start is awaited unless it ends with success, because that container may be the one that listens.
    fn serves_without(&self, index: usize) -> bool {
        let policy = &self.policy.members[index].policy;
        let container = &self.containers[index];
        matches!(policy.role, Role::Dependent(_))
            && policy.keeps_unhealthy
            && (self.ready_since.is_some() || container.last_exit().is_some_and(|exit| exit.code == 0))
            && !(container.is_running() && container.health() == Health::Unhealthy)
    }

    /// Whether the replica serves although a dependent container has failed or waits for a restart, and no user has stopped that one since.
    fn has_crashed_alone(&self, index: usize) -> bool {
        let container = &self.containers[index];
        let has_failed = match container.stage() {
            Stage::Ended(ending) => matches!(ending, Ending::Failed | Ending::Rejected),
            Stage::Backoff { .. } => true,
            _ => false,
        };
        has_failed && container.is_wanted() && (self.is_stopped_alone(index) || self.serves_without(index))
    }

    /// A container that has completed, or that a user has stopped, is not needed to serve.
    fn allows_traffic(&self, index: usize) -> bool {
        match self.role(index) {
            _ if self.is_stopped_alone(index) || self.serves_without(index) => true,
            Role::Ephemeral => true,
            role => self.has_completed(index) || (role != Role::Init && self.containers[index].is_ready()),
        }
    }

    fn phase(&self) -> Phase {
        if self.mains().any(ContainerMachine::has_run) {
            Phase::Running
        } else if self.mains().any(|container| container.stage() == Stage::Starting) {
            Phase::Starting
        } else if self.state == State::Active {
            Phase::Preparing
        } else {
            Phase::Assigned
        }
    }

    /// Returns the last exit of a main container, preferring one that has failed the replica.
    pub(super) fn last_exit(&self) -> Option<Exit> {
        let failed = self
            .mains()
            .find(|container| container.stage() == Stage::Ended(Ending::Failed));
        let latest = || {
            self.mains()
                .filter_map(ContainerMachine::last_exit)
                .max_by_key(|exit| exit.at)
        };
        failed.and_then(ContainerMachine::last_exit).or_else(latest)
    }

    /// Returns the status message, or `None` to keep the current one.
    fn message(&self) -> Option<String> {
        match &self.state {
            State::Active | State::Stopping { .. } if self.eviction.is_some() => self.eviction.clone(),
            State::Active | State::Stopping { end: None } if self.shutdown.is_some() => {
                Some("its node is shutting down".to_string())
            }
            State::Active => Some(self.active_message().unwrap_or_default()),
            State::Stopping { end: None } if self.desired >= Desired::Stop => {
                let reason = if self.is_fenced {
                    ": the node lost its lease"
                } else {
                    ""
                };
                Some(format!("stopping{reason}"))
            }
            State::Assigned
            | State::Stopping { .. }
            | State::Releasing { .. }
            | State::Ended
            | State::Removing { .. }
            | State::Gone => None,
        }
    }

    /// Returns what the status message reports. Each of several containers has its own reason.
    fn reason(&self) -> Option<StateReason> {
        match (&self.state, &self.containers[..]) {
            _ if self.eviction.is_some() => self.has_expired.then_some(StateReason::DeadlineExceeded),
            _ if self.shutdown.is_some() => Some(StateReason::NodeShutdown),
            (State::Active, _) if self.mains().next().is_some_and(ContainerMachine::is_paused) => {
                Some(StateReason::Paused)
            }
            _ if self.awaited_gate().is_some() => Some(StateReason::GateClosed),
            _ if self.listening_reason().is_some() => self.listening_reason(),
            (State::Active, [only]) => only.reason(),
            (State::Assigned | State::Active, _) => None,
            _ if self.is_fenced => Some(StateReason::LeaseLost),
            (
                State::Stopping { end: None }
                | State::Releasing {
                    end: Termination {
                        phase: Phase::Stopped, ..
                    },
                },
                _,
            ) if self.desired >= Desired::Stop => Some(StateReason::Stopping),
            _ => None,
        }
    }

    /// Returns the most relevant of the reasons why the replica does not simply run.
    fn active_message(&self) -> Option<String> {
        if let Some(drain) = self.drain.as_ref().filter(|drain| !drain.message.is_empty()) {
            return Some(drain.message.clone());
        }
        if let Some(gate) = self.awaited_gate() {
            return Some(format!("waiting for the condition of readiness gate {gate}"));
        }
        let unready = || self.indexes().filter(|index| !self.allows_traffic(*index));
        let is_main = |index: &usize| self.role(*index).is_main();
        let is_down = |index: &usize| self.unblocked[*index] && !self.containers[*index].is_running();
        let is_init = |index: &usize| self.role(*index) == Role::Init;
        let mut down = unready().filter(is_main).filter(is_down);
        down.find_map(|index| self.failure_message(index))
            .or_else(|| unready().filter(is_init).find_map(|index| self.waiting_message(index)))
            .or_else(|| {
                unready()
                    .filter(|index| !is_main(index))
                    .find_map(|index| self.waiting_message(index))
            })
            .or_else(|| self.listening_message())
            .or_else(|| unready().filter(is_main).find_map(|index| self.waiting_message(index)))
    }

    fn failure_message(&self, index: usize) -> Option<String> {
        let message = self.containers[index].message();
        (!message.is_empty()).then(|| match self.label(index) {
            Some(label) => format!("{label}: {message}"),
            None => message.to_string(),
        })
    }

    /// Returns what a container that is not ready waits for.
    fn waiting_message(&self, index: usize) -> Option<String> {
        let container = &self.containers[index];
        let role = self.role(index);
        let label = self.label(index);
        let subject = label.as_deref().unwrap_or_default();
        if !self.unblocked[index] {
            let Role::Dependent(other) = role else { return None };
            let is_up = self.containers[other].is_running();
            let other = self.label(other).unwrap_or_else(|| "the main container".to_string());
            return is_up.then(|| format!("{subject} starts when {other} is ready"));
        }
        if container.stage() == (Stage::Running { in_hooks: true }) {
            return Some(match label {
                Some(label) => format!("{label} is running its post-start hooks"),
                None => "running post-start hooks".to_string(),
            });
        }
        if label.is_some() && container.is_running() && container.health() == Health::Starting {
            let waiting = format!("{subject} is waiting for its first health check");
            return Some(match container.message() {
                "" => waiting,
                failure => format!("{waiting} ({failure})"),
            });
        }
        let running = || (role == Role::Init).then(|| format!("running {subject}"));
        self.failure_message(index).or_else(running)
    }

    /// Names a container for messages, e.g. `init container migrate`. The only main container needs no name.
    fn label(&self, index: usize) -> Option<String> {
        let noun = match self.role(index) {
            Role::Init => "init container",
            Role::Sidecar => "sidecar",
            Role::Ephemeral => "ephemeral container",
            Role::Service | Role::Job if self.mains().count() == 1 => return None,
            Role::Service | Role::Job | Role::Dependent(_) | Role::Standalone => "container",
        };
        Some(format!("{noun} {}", self.policy.members[index].name))
    }

    fn container_status(&self, index: usize) -> ObservedContainer {
        let container = &self.containers[index];
        let (last_run_started_at, termination_message) = container.last_run();
        let (earlier_run_started_at, earlier_exit) = container.earlier_run();
        let size = self.sizes.get(&index);
        ObservedContainer {
            name: self.policy.members[index].name.clone(),
            state: match container.stage() {
                Stage::Idle | Stage::Preparing { .. } | Stage::Starting | Stage::Backoff { .. } => RunState::Waiting,
                Stage::Running { .. } | Stage::Stopping { .. } => RunState::Running,
                Stage::Ended(_) => RunState::Terminated,
            },
            ready: self.role(index) != Role::Init && container.is_ready(),
            is_starting: container.is_starting(),
            restarts: container.restarts(),
            started_at: container.started_at(),
            last_exit: container.last_exit(),
            last_run_started_at,
            earlier_exit,
            earlier_run_started_at,
            has_just_exited: container.has_just_exited(),
            child_oom_killed_at: container.child_oom_killed_at(),
            child_oom_cause: container.child_oom_cause(),
            is_stopped: self.is_stopped_alone(index),
            termination_message: termination_message.into(),
            health: container.health(),
            message: container.message().into(),
            reason: self
                .has_crashed_alone(index)
                .then_some(StateReason::Crashed)
                .or(container.reason()),
            is_ephemeral: self.role(index) == Role::Ephemeral,
            resources: size.map(|size| Box::new(size.resources.cpu_and_memory())),
            resize_error: size.map_or("", |size| size.error.as_str()).into(),
            member: self
                .membership
                .as_ref()
                .filter(|_| self.first_main() == Some(index))
                .map(|membership| Box::new(membership.status())),
        }
    }

    /// Returns the outcome if a container has failed for good. The others are then stopped, so that the leader can replace
    /// the replica. Only a replica that has never run is rejected.
    pub(super) fn failure(&self) -> Option<Termination> {
        self.indexes().find_map(|index| {
            let phase = match self.containers[index].stage() {
                _ if self.role(index) == Role::Ephemeral || self.is_stopped_alone(index) => return None,
                _ if self.policy.members[index].policy.fails_alone && !self.have_ended(Role::is_main) => return None,
                Stage::Ended(Ending::Rejected) if self.phase() < Phase::Running => Phase::Rejected,
                Stage::Ended(Ending::Rejected | Ending::Failed) => Phase::Failed,
                _ => return None,
            };
            let message = self.failure_message(index).unwrap_or_default();
            Some(Termination { phase, message })
        })
    }

    /// Returns the outcome if all main containers have completed.
    pub(super) fn completion(&self) -> Option<Termination> {
        let first = self.mains().next()?;
        let is_complete = self
            .mains()
            .all(|container| container.stage() == Stage::Ended(Ending::Completed));
        is_complete.then(|| Termination {
            phase: Phase::Completed,
            message: first.message().to_string(),
        })
    }

    /// Returns the outcome of a requested stop.
    pub(super) fn stopped(&self) -> Termination {
        let mut message = match self.last_exit() {
            Some(exit) => describe(exit),
            None => "stopped before it started".to_string(),
        };
        // A node also has no lease after its boot, but that is not what has stopped the containers.
        if self.is_fenced && !self.has_not_run_since_shutdown() {
            message.push_str(", because the node lost its lease");
        } else if self.is_fenced || self.shutdown.is_some() {
            message.push_str(", because its node was shut down");
        }
        Termination {
            phase: Phase::Stopped,
            message,
        }
    }
}
