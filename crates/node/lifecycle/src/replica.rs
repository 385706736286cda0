//! The state machine of a replica on its node, which combines the machines of its containers.
//!
//! | state | waits for | leads to |
//! |---|---|---|
//! | assigned | the first `Desired` | active, releasing |
//! | active | a stop, a failed container, or the end of all main containers | stopping, releasing |
//! | stopping | the main containers, then the auxiliary ones | releasing |
//! | releasing | `Released` | ended, removing |
//! | ended | `Desired(Remove)` | removing |
//! | removing | `Removed`, a retry | gone |
//! | gone | nothing | – |
//!
//! Init containers and sidecars start in order, then all main containers, then those that depend on them. The order
//! applies to the first start and after a reboot; otherwise each container restarts on its own.

mod event;
mod shutdown;
mod status;
mod traffic;

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};

use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

use crate::checks::CheckKind;
use crate::container::{ContainerEvent, ContainerMachine, Ending, RecoveredContainer, Stage, StopCause, StopOptions};
use crate::membership::Membership;
use crate::policy::{Member, Policy, Role};
use shutdown::Shutdown;
use traffic::{Drain, Listening};

pub use event::{Action, Event, ListenPhase, PortWait, PortWarning, Size};
pub use traffic::{ANY_PORT, LISTEN_TIMEOUT, list_ports};

/// Delay before a failed removal is retried.
pub const REMOVE_RETRY: DurationMs = DurationMs::secs(5);

/// The state of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case", deny_unknown_fields)]
pub enum State {
    /// No action has been taken yet.
    Assigned,
    /// The containers are started, run and restarted.
    Active,
    /// The containers are being stopped.
    Stopping {
        /// The outcome to report afterwards, unless the stop was requested.
        end: Option<Termination>,
    },
    /// All containers have ended, and the network and rootfs are being released.
    Releasing {
        /// The outcome to report afterwards.
        end: Termination,
    },
    /// Terminated. Logs are retained.
    Ended,
    /// The replica is being removed from the node.
    Removing {
        /// Time of the next attempt, or `None` while one is in progress.
        retry_at: Option<Timestamp>,
    },
    /// The replica has been removed.
    Gone,
}

/// The final outcome of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Termination {
    /// A terminal phase.
    pub phase: Phase,
    /// The reason.
    pub message: String,
}

/// The state machine of one replica on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Machine {
    policy: Policy,
    desired: Desired,
    state: State,
    /// One for each member of the policy.
    containers: Vec<ContainerMachine>,
    /// For each container, whether those that precede it in the start order have let it start.
    unblocked: Vec<bool>,
    /// Whether the replica is stopping because its node lost its lease.
    is_fenced: bool,
    /// The status message, if the node has evicted the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    eviction: Option<String>,
    /// How far a shutdown of the node has affected the replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shutdown: Option<Shutdown>,
    /// When this agent took the replica over from a shutdown.
    #[serde(skip)]
    booted_at: Option<Timestamp>,
    /// How long the replica may be active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deadline: Option<DurationMs>,
    /// When it became active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    active_since: Option<Timestamp>,
    /// Whether the deadline is the reason for `eviction`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_expired: bool,
    /// The readiness gates whose conditions are not true.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    closed_gates: Vec<String>,
    /// When the grace period of the sidecars that stop in turn began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    turns_since: Option<Timestamp>,
    /// For each container that has been resized, by its index.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    sizes: BTreeMap<usize, Size>,
    /// Set while a stop is delayed for connections.
    drain: Option<Drain>,
    #[serde(skip)]
    listening: Listening,
    /// Set for a member of a replicated database, from its first step.
    #[serde(skip)]
    membership: Option<Box<Membership>>,
    /// Whether the containers of a resumed machine have not been looked up yet. Nothing is reported until then.
    #[serde(skip)]
    is_unverified: bool,
    /// When all containers were first ready.
    ready_since: Option<Timestamp>,
    observed: Observed,
}

/// The fields whose change requires the machine to be persisted.
#[derive(PartialEq)]
struct Checkpoint {
    state: Discriminant<State>,
    desired: (Desired, Option<Desired>),
    has_drain_message: bool,
    deadline: Option<DurationMs>,
    is_gated: bool,
    has_closed_ports: bool,
    sizes: BTreeMap<usize, Size>,
    containers: Vec<ContainerCheckpoint>,
}

#[derive(PartialEq)]
struct ContainerCheckpoint {
    stage: Discriminant<Stage>,
    cause: Option<StopCause>,
    in_hooks: bool,
    has_started: bool,
    is_ready: bool,
    is_paused: bool,
}

impl Machine {
    /// Creates the machine for a newly assigned replica. It is idle until the first [`Event::Desired`].
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        let count = policy.members.len();
        Self {
            policy,
            desired: Desired::Run,
            state: State::Assigned,
            containers: vec![ContainerMachine::default(); count],
            unblocked: vec![false; count],
            is_fenced: false,
            eviction: None,
            shutdown: None,
            booted_at: None,
            deadline: None,
            active_since: None,
            has_expired: false,
            closed_gates: Vec::new(),
            turns_since: None,
            sizes: BTreeMap::new(),
            drain: None,
            listening: Listening::default(),
            membership: None,
            is_unverified: false,
            ready_since: None,
            observed: Observed {
                phase: Phase::Assigned,
                ..Observed::default()
            },
        }
    }

    /// Resumes a persisted machine after an agent restart, and returns the report to repeat. Must be called first. A replica
    /// that may have containers is reported only after [`Event::Recovered`], because they may be gone.
    ///
    /// The previous agent's last report may be newer than the persisted state and must not supersede new reports. The
    /// sequence therefore jumps to the current time, which advances faster than reports are sent.
    pub fn resume(&mut self, now: Timestamp) -> Option<Observed> {
        self.observed.sequence = (self.observed.sequence + 1).max(now.0);
        self.resume_after_shutdown(now);
        self.is_unverified = self.is_supervising();
        self.resume_listening(now);
        self.observe(now);
        (!self.withholds_reports()).then(|| self.observed.clone())
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the policy.
    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Returns the machines of the containers, in the order of [`Policy::members`].
    #[must_use]
    pub fn containers(&self) -> &[ContainerMachine] {
        &self.containers
    }

    /// Returns the sizes in effect of the containers that have been resized, by their index.
    #[must_use]
    pub fn sizes(&self) -> &BTreeMap<usize, Size> {
        &self.sizes
    }

    /// Returns the desired state in effect, which is `Drain` while a stop waits for connections.
    #[must_use]
    pub fn desired(&self) -> Desired {
        self.desired
    }

    /// Returns the current status.
    #[must_use]
    pub fn observed(&self) -> &Observed {
        &self.observed
    }

    /// Returns when the next [`Event::Tick`] is due.
    #[must_use]
    pub fn wake_at(&self) -> Option<Timestamp> {
        match &self.state {
            State::Active | State::Stopping { .. } => {
                let timers = self.indexes().filter_map(|index| self.timer(index));
                let of_member = self.membership.as_ref().and_then(|membership| membership.wake_at());
                timers.chain(self.expires_at()).chain(of_member).min()
            }
            State::Removing { retry_at } => *retry_at,
            State::Assigned | State::Releasing { .. } | State::Ended | State::Gone => None,
        }
    }

    /// Handles an event and returns the actions to execute, in order.
    pub fn step(&mut self, event: Event, now: Timestamp) -> Vec<Action> {
        let mark = self.checkpoint();
        let before = self.observed.clone();
        let was_withheld = self.withholds_reports();
        // An exit is persisted only once its status is known. Traffic must be diverted before that, without waiting for
        // the disk.
        let should_persist = !matches!(event, Event::Container(_, ContainerEvent::Exiting { .. }));
        let is_request = matches!(event, Event::Desired(_));
        let mut actions = self.transition(event, now);
        actions.extend(self.advance(now));
        actions.extend(self.verify_ports());
        actions.extend(self.advance_membership(now));
        self.observe(now);
        if should_persist && self.checkpoint() != mark && !self.is_repeatable(&mark, is_request) {
            actions.insert(0, Action::Save);
        }
        if !self.withholds_reports() && (was_withheld || self.observed != before) {
            self.observed.sequence += 1;
            self.observed.at = now;
            actions.push(Action::Report(self.observed.clone()));
        }
        actions
    }

    /// Returns whether the next agent would come to the same end from the state before a step, so that the step needs no save.
    fn is_repeatable(&self, before: &Checkpoint, is_request: bool) -> bool {
        let (desired, delayed) = before.desired;
        match self.state {
            // The leader repeats its request. The drain is saved when it ends, or has something to report.
            State::Active => is_request && delayed.is_none() && self.drain.is_some(),
            State::Assigned | State::Stopping { .. } => false,
            // Nothing of the replica is kept, and its containers are found to be gone.
            State::Releasing { .. } | State::Ended | State::Removing { .. } | State::Gone => desired == Desired::Remove,
        }
    }

    fn transition(&mut self, event: Event, now: Timestamp) -> Vec<Action> {
        match event {
            Event::Desired(desired) if desired >= Desired::Stop && self.should_drain() => {
                return self.begin_drain(desired, now);
            }
            Event::Desired(desired) => self.desire(desired),
            Event::DrainTimeout(timeout) => self.policy.drain_timeout = timeout,
            Event::RestartPolicies(policies) => {
                for (member, restart) in self.policy.members.iter_mut().zip(policies) {
                    member.policy.restart = restart;
                }
            }
            Event::StopTimeout(grace) => return self.on_stop_timeout(grace, now),
            Event::Deadline(deadline) => self.deadline = deadline,
            Event::ClosedGates(gates) => self.closed_gates = gates,
            Event::Initialized => {
                let all = self.containers.iter_mut().zip(&self.policy.members);
                all.filter(|(_, member)| member.policy.runs_once)
                    .for_each(|(container, _)| container.skip(now));
            }
            Event::Added(member) => {
                self.policy.members.push(*member);
                self.containers.push(ContainerMachine::default());
                self.unblocked.push(true);
            }
            Event::Sized(index, size) => drop(self.sizes.insert(index, *size)),
            Event::Unassigned => self.end_drain(Desired::Remove),
            Event::LeaseLost => {
                self.is_fenced |= self.desired < Desired::Stop;
                self.end_drain(Desired::Stop);
            }
            Event::Evicted(message)
                if matches!(self.state, State::Assigned | State::Active) && self.desired == Desired::Run =>
            {
                self.eviction = Some(message);
                return self.transition(Event::Desired(Desired::Stop), now);
            }
            Event::Evicted(_) => {}
            Event::Withdraw => self.enter_shutdown(Shutdown::Withdrawn),
            Event::Shutdown => self.enter_shutdown(Shutdown::Stopping),
            // The next agent prepares the container again.
            Event::Container(_, ContainerEvent::Prepared { .. } | ContainerEvent::PrepareFailed(_))
                if self.is_suspending() => {}
            Event::Container(index, event) if self.is_supervising() && index < self.containers.len() => {
                return self.step_container(index, event, now);
            }
            Event::Container(..) => {}
            Event::Membership(event) => {
                if let Some(commands) = &self.policy.replication {
                    self.membership.get_or_insert_default().handle(commands, event, now);
                }
            }
            Event::Listening { attempt, warning } => return self.on_listening(attempt, warning),
            Event::Draining(message) => self.on_draining(message),
            Event::Drained if self.drain.is_some() => self.end_drain(Desired::Stop),
            Event::Drained => {}
            Event::Released => self.on_released(),
            Event::Removed if matches!(self.state, State::Removing { .. }) => {
                self.state = State::Gone;
                return vec![Action::Forget];
            }
            Event::Removed => {}
            Event::RemoveFailed { reason } => self.on_remove_failed(&reason, now),
            Event::Recovered(found) => return self.on_recovered(&found, now),
            Event::Tick => return self.on_tick(now),
        }
        vec![]
    }

    fn desire(&mut self, desired: Desired) {
        self.desired = self.desired.max(desired);
        if self.state == State::Assigned {
            self.state = State::Active;
        }
    }

    fn on_stop_timeout(&mut self, grace: DurationMs, now: Timestamp) -> Vec<Action> {
        self.policy.drain_timeout = self.policy.drain_timeout.min(grace);
        for Member { policy, .. } in &mut self.policy.members {
            policy.stop_grace = match policy.role {
                Role::Init | Role::Ephemeral => grace.min(policy.stop_grace),
                Role::Sidecar | Role::Service | Role::Job | Role::Dependent(_) | Role::Standalone => grace,
            };
        }
        if grace > DurationMs::ZERO {
            let before = self.drains_until();
            let shortened = self.resume_drain(now).filter(|_| self.drains_until() < before);
            return shortened.into_iter().collect();
        }
        if self.drain.is_some() {
            self.end_drain(Desired::Stop);
        }
        if !matches!(self.state, State::Stopping { .. }) {
            return vec![];
        }
        let kill = ContainerEvent::Stop(StopOptions {
            grace: Some(grace),
            signal: None,
        });
        self.step_all(|_| true, &kill, now)
    }

    fn on_released(&mut self) {
        if let State::Releasing { end } = &self.state {
            // The leader replaces only a stopped replica, but a job that has completed must not run again.
            let is_done = end.phase == Phase::Completed && self.indexes().any(|index| self.role(index) == Role::Job);
            let (phase, message) = match &self.eviction {
                Some(message) if self.has_expired => (Phase::Failed, message),
                Some(message) if !is_done => (Phase::Stopped, message),
                Some(_) | None => (end.phase, &end.message),
            };
            self.observed.phase = self.observed.phase.max(phase);
            self.observed.message = message.as_str().into();
            self.state = State::Ended;
        }
    }

    fn on_remove_failed(&mut self, reason: &str, now: Timestamp) {
        if let State::Removing { retry_at } = &mut self.state {
            *retry_at = Some(now.after(REMOVE_RETRY));
            self.observed.message = format!("failed to remove, retrying: {reason}").into();
        }
    }

    fn on_recovered(&mut self, found: &[RecoveredContainer], now: Timestamp) -> Vec<Action> {
        let is_running = |recovered: &RecoveredContainer| matches!(recovered, RecoveredContainer::Running { .. });
        let has_survivors = found.iter().any(is_running);
        self.is_unverified = false;
        if let Some(membership) = &mut self.membership {
            membership.forget_run();
        }
        match self.state {
            State::Assigned => self.state = State::Active,
            State::Active | State::Stopping { .. } => {}
            State::Ended if !has_survivors => return vec![],
            State::Releasing { .. } | State::Ended => return vec![Action::Release],
            State::Removing { .. } => return self.remove(),
            State::Gone => return vec![Action::Forget],
        }
        let mut actions = Vec::new();
        for (index, found) in self.indexes().zip(found) {
            actions.extend(self.step_container(index, ContainerEvent::Recovered(*found), now));
            // After a reboot, the replica is initialized again.
            self.unblocked[index] &= has_survivors;
            let is_lost = !has_survivors && *found == RecoveredContainer::Missing;
            let reruns = self.role(index) == Role::Init && !self.policy.members[index].policy.runs_once;
            if is_lost && reruns && self.has_completed(index) {
                self.containers[index].reset();
            }
        }
        actions.extend(self.resume_drain(now));
        actions
    }

    fn on_tick(&mut self, now: Timestamp) -> Vec<Action> {
        if self.wake_at().is_none_or(|at| at > now) {
            return vec![];
        }
        if let State::Removing { .. } = self.state {
            return self.remove();
        }
        if let Some(deadline) = self.deadline
            && self.expires_at().is_some_and(|at| at <= now)
        {
            self.has_expired = true;
            return self.transition(Event::Evicted(format!("exceeded its deadline of {deadline}")), now);
        }
        let mut actions = Vec::new();
        for index in self.indexes() {
            if self.timer(index).is_some() {
                actions.extend(self.step_container(index, ContainerEvent::Tick, now));
            }
        }
        actions
    }

    fn step_container(&mut self, index: usize, event: ContainerEvent, now: Timestamp) -> Vec<Action> {
        let container = &mut self.containers[index];
        let policy = &self.policy.members[index].policy;
        let was_running = container.is_running();
        let is_recovery = matches!(event, ContainerEvent::Recovered(_));
        let is_health_result = matches!(
            event,
            ContainerEvent::Checked {
                kind: CheckKind::Health,
                ..
            }
        );
        let actions = container.step(event, policy, now).into_iter();
        let mut actions: Vec<Action> = actions.map(|action| Action::Container(index, action)).collect();
        if is_health_result && let Some((open_ports, until)) = container.port_wait() {
            actions.push(Action::AwaitPort(PortWait {
                container: index,
                attempt: container.attempt(),
                open_ports,
                until,
            }));
        }
        if container.is_running() && (is_recovery || !was_running) && self.first_main() == Some(index) {
            actions.extend(self.watch_ports(was_running));
        }
        actions
    }

    /// Takes the steps that the current state of the containers allows.
    fn advance(&mut self, now: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.drain.is_some() && (self.is_suspending() || !self.mains().any(ContainerMachine::is_running)) {
            self.end_drain(Desired::Stop);
        }
        if self.state == State::Active {
            self.active_since.get_or_insert(now);
            if self.desired > Desired::Run {
                actions.extend(self.step_all(Role::is_main, &ContainerEvent::Finish, now));
            }
            let end = self.failure().or_else(|| self.completion());
            let end = end.or_else(|| self.interruption());
            if end.is_some() || self.desired >= Desired::Stop || self.have_ended(Role::is_main) {
                self.state = State::Stopping { end };
            } else if self.is_suspending() {
                actions.extend(self.suspend_in_order(now));
            } else {
                if self.first_main().is_some_and(|first| self.has_completed(first)) {
                    // The other main containers serve without it.
                    self.listening = Listening::Yes;
                }
                actions.extend(self.start_unblocked(now));
            }
        }
        if let State::Stopping { end } = &self.state {
            let end = end.clone();
            actions.extend(self.stop_in_order(end, now));
        }
        if self.state == State::Ended && self.desired == Desired::Remove {
            actions.extend(self.remove());
        }
        actions
    }

    /// Returns the commands of a member that are due. They run only while its first main container does.
    fn advance_membership(&mut self, now: Timestamp) -> Vec<Action> {
        let (Some(commands), Some(index)) = (&self.policy.replication, self.first_main()) else {
            return vec![];
        };
        let container = &self.containers[index];
        let is_running = self.state == State::Active && !self.is_unverified && container.is_running();
        let membership = self.membership.get_or_insert_default();
        let due = membership.advance(commands, is_running.then(|| container.attempt()), now);
        due.into_iter()
            .map(|command| Action::Membership(index, command))
            .collect()
    }

    fn start_unblocked(&mut self, now: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        // Whether the init containers and sidecars so far let the next container start.
        let mut is_initialized = true;
        for index in self.indexes() {
            let role = self.role(index);
            let is_enough = match self.policy.members[index].policy.starts_before_ready {
                true => ContainerMachine::has_started,
                false => ContainerMachine::is_ready,
            };
            let is_satisfied = |other: usize| is_enough(&self.containers[other]) || self.has_completed(other);
            let has_dependency = !matches!(role, Role::Dependent(other) if !is_satisfied(other));
            self.unblocked[index] |= is_initialized && has_dependency;
            if self.unblocked[index] && self.containers[index].stage() == Stage::Idle {
                actions.extend(self.step_container(index, ContainerEvent::Start, now));
            }
            is_initialized = match role {
                Role::Init => self.unblocked[index] && self.has_completed(index),
                // Once it has let the next container start, a sidecar that is down blocks nothing.
                Role::Sidecar => self.containers[index].has_started() || self.unblocked.get(index + 1) == Some(&true),
                Role::Service | Role::Job | Role::Dependent(_) | Role::Ephemeral | Role::Standalone => is_initialized,
            };
        }
        actions
    }

    /// Stops auxiliary containers last, since the others may use them until they exit.
    fn stop_in_order(&mut self, end: Option<Termination>, now: Timestamp) -> Vec<Action> {
        self.begin_turns(now);
        let stop = ContainerEvent::Stop(StopOptions::default());
        let is_supported = |role: Role| !role.is_auxiliary();
        let mut actions = self.step_all(is_supported, &stop, now);
        let is_their_turn = self.have_ended(is_supported);
        for index in self.indexes() {
            if self.role(index).is_auxiliary() {
                let options = is_their_turn.then(|| self.auxiliary_stop(index, now)).flatten();
                let event = options.map_or(ContainerEvent::Finish, ContainerEvent::Stop);
                actions.extend(self.step_container(index, event, now));
            }
        }
        if self.have_ended(|_| true) {
            let end = end.unwrap_or_else(|| self.stopped());
            self.state = State::Releasing { end };
            actions.push(Action::Release);
        }
        actions
    }

    /// Starts the grace period of the sidecars that stop in turn, unless it has begun.
    fn begin_turns(&mut self, now: Timestamp) {
        if self.policy.members.iter().any(|member| member.policy.stops_in_turn) {
            self.turns_since.get_or_insert(now);
        }
    }

    /// Returns how to stop an auxiliary container, or `None` while it waits for a later sidecar. All grace periods begin at once, so
    /// that the stop takes no longer than fencing allows.
    fn auxiliary_stop(&self, index: usize, now: Timestamp) -> Option<StopOptions> {
        let policy = &self.policy.members[index].policy;
        if !policy.stops_in_turn || policy.stop_grace == DurationMs::ZERO {
            return Some(StopOptions::default());
        }
        let left = policy.stop_grace - now.since(self.turns_since.unwrap_or(now));
        let is_ahead = |other: usize| self.role(other) == Role::Sidecar && self.containers[other].has_process();
        (left == DurationMs::ZERO || !self.indexes().skip(index + 1).any(is_ahead)).then_some(StopOptions {
            // Zero would repeat the kill at every step.
            grace: Some(left.max(policy.stop_grace_min.unwrap_or(DurationMs(1)))),
            signal: None,
        })
    }

    fn step_all(&mut self, select: fn(Role) -> bool, event: &ContainerEvent, now: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        for index in self.indexes() {
            if select(self.role(index)) {
                actions.extend(self.step_container(index, event.clone(), now));
            }
        }
        actions
    }

    fn remove(&mut self) -> Vec<Action> {
        self.state = State::Removing { retry_at: None };
        vec![Action::Remove]
    }

    /// Returns a container's timer. A restart waits until the container is unblocked, and the node is not shutting down.
    fn timer(&self, index: usize) -> Option<Timestamp> {
        let container = &self.containers[index];
        container
            .wake_at()
            .filter(|_| (self.unblocked[index] && !self.is_suspending()) || container.has_process())
    }

    /// Returns when the deadline ends a replica that is still meant to run.
    fn expires_at(&self) -> Option<Timestamp> {
        let at = self.active_since?.after(self.deadline?);
        (self.state == State::Active && self.desired == Desired::Run).then_some(at)
    }

    fn is_supervising(&self) -> bool {
        matches!(self.state, State::Active | State::Stopping { .. })
    }

    fn indexes(&self) -> std::ops::Range<usize> {
        0..self.containers.len()
    }

    fn role(&self, index: usize) -> Role {
        self.policy.members[index].policy.role
    }

    fn first_main(&self) -> Option<usize> {
        self.indexes().find(|index| self.role(*index).is_main())
    }

    fn select(&self, select: fn(Role) -> bool) -> impl Iterator<Item = &ContainerMachine> {
        let all = self.containers.iter().zip(&self.policy.members);
        all.filter_map(move |(container, member)| select(member.policy.role).then_some(container))
    }

    fn mains(&self) -> impl Iterator<Item = &ContainerMachine> {
        self.select(Role::is_main)
    }

    fn have_ended(&self, select: fn(Role) -> bool) -> bool {
        self.select(select)
            .all(|container| matches!(container.stage(), Stage::Ended(_)))
    }

    fn has_completed(&self, index: usize) -> bool {
        self.containers[index].stage() == Stage::Ended(Ending::Completed)
    }

    fn checkpoint(&self) -> Checkpoint {
        let container = |container: &ContainerMachine| {
            let (cause, in_hooks) = match container.stage() {
                Stage::Stopping { cause, in_hooks, .. } => (Some(cause), in_hooks),
                stage => (None, stage == Stage::Running { in_hooks: true }),
            };
            ContainerCheckpoint {
                stage: discriminant(&container.stage()),
                cause,
                in_hooks,
                has_started: container.has_started(),
                is_ready: container.is_ready(),
                is_paused: container.is_paused(),
            }
        };
        Checkpoint {
            state: discriminant(&self.state),
            desired: (self.desired, self.drain.as_ref().map(|drain| drain.then)),
            has_drain_message: self.drain.as_ref().is_some_and(|drain| !drain.message.is_empty()),
            deadline: self.deadline,
            sizes: self.sizes.clone(),
            is_gated: !self.closed_gates.is_empty(),
            has_closed_ports: self.observed.has_closed_ports(),
            containers: self.containers.iter().map(container).collect(),
        }
    }
}
