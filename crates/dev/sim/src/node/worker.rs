//! Simulated agent workers and their containers. Workers execute the actions of the lifecycle state machine like
//! production workers.

use std::collections::BTreeSet;

use gantry_lifecycle::{
    Action, Attempt, ContainerAction, ContainerEvent, ContainerMachine, Event as LifecycleEvent, Machine, Operation,
    Policy, RecoveredContainer, State as Stage,
};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::container::HealthResult;
use gantry_model::object::Slot;
use gantry_model::phase::{Desired, Exit};
use gantry_model::{ReplicaId, ServiceId};

use super::{Container, Worker, WorkerEvent};
use crate::bugs::InjectedBug;
use crate::specs::Behavior;
use crate::world::{Event, World};

/// A simulated replica has one container.
fn of_container(event: ContainerEvent) -> LifecycleEvent {
    LifecycleEvent::Container(0, event)
}

impl World {
    pub(super) fn spawn(&mut self, node: usize, item: ReplicaAssignment) {
        let machine = Machine::new(Policy::of(&item.spec, BTreeSet::new()));
        let id = item.id;
        let worker = Worker::new(item, machine);
        if let Some(agent) = self.agent(node) {
            agent.workers.insert(id, worker);
        }
    }

    pub(super) fn recover(&mut self, node: usize, item: ReplicaAssignment, mut machine: Machine) {
        machine.resume(self.node_wall(node));
        let (id, observed) = (item.id, machine.observed().clone());
        if let Some(agent) = self.agent(node) {
            agent.workers.insert(id, Worker::new(item, machine));
            agent.observed.insert(id, observed);
            agent.unreported.insert(id);
        }
        let delay = self.rng.between(2, 40);
        self.wait_current(node, id, delay, WorkerEvent::Inspected);
    }

    /// Feeds an event to the state machine and starts the resulting actions.
    pub(super) fn worker_step(&mut self, node: usize, id: ReplicaId, event: LifecycleEvent) {
        let now = self.node_wall(node);
        let Some(worker) = self.worker(node, id) else { return };
        let actions = worker.machine.step(event, now);
        worker.queue.extend(actions);
        self.proceed(node, id);
    }

    fn proceed(&mut self, node: usize, id: ReplicaId) {
        loop {
            let Some(worker) = self.worker(node, id) else { return };
            if worker.current.is_some() {
                return;
            }
            let Some(action) = worker.queue.pop_front() else { break };
            self.begin_action(node, id, action);
        }
        let finished = self
            .worker(node, id)
            .is_some_and(|worker| *worker.machine.state() == Stage::Gone);
        if finished {
            self.on_worker_finished(node, id);
        }
    }

    fn on_worker_finished(&mut self, node: usize, id: ReplicaId) {
        let Some(agent) = self.agent(node) else { return };
        agent.workers.remove(&id);
        let again = agent
            .set
            .replica(id)
            .filter(|item| item.desired < Desired::Remove)
            .cloned();
        if let Some(item) = again {
            self.spawn(node, item);
            self.put(node, id);
        }
    }

    fn wait_current(&mut self, node: usize, id: ReplicaId, delay: u64, result: WorkerEvent) {
        let (token, incarnation) = (self.sequential_id(), self.nodes[node].incarnation);
        if let Some(worker) = self.worker(node, id) {
            worker.current = Some(token);
            self.schedule(delay, Event::Worker(node, incarnation, id, token, result));
        }
    }

    fn wait_background(&mut self, node: usize, id: ReplicaId, delay: u64, result: WorkerEvent) {
        let (token, incarnation) = (self.sequential_id(), self.nodes[node].incarnation);
        if let Some(worker) = self.worker(node, id) {
            worker.background.insert(token);
            self.schedule(delay, Event::Worker(node, incarnation, id, token, result));
        }
    }

    fn begin_action(&mut self, node: usize, id: ReplicaId, action: Action) {
        let short = self.rng.between(1, 5);
        match action {
            Action::Save => self.wait_current(node, id, short, WorkerEvent::Saved),
            Action::Container(_, ContainerAction::Prepare) => self.prepare(node, id),
            Action::Container(_, ContainerAction::Start(attempt)) => {
                let delay = self.rng.between(5, 200);
                self.wait_background(node, id, delay, WorkerEvent::Launched(attempt));
            }
            Action::Container(_, ContainerAction::Process(attempt, operation)) => {
                self.operate(node, id, attempt, operation);
            }
            Action::WatchPorts(attempt, _) => {
                let listening = LifecycleEvent::Listening { attempt, warning: None };
                self.wait_background(node, id, short, WorkerEvent::Lifecycle(listening));
            }
            Action::Drain(_) => {
                let delay = self.rng.between(1, 100);
                self.wait_background(node, id, delay, WorkerEvent::Lifecycle(LifecycleEvent::Drained));
            }
            Action::Release => {
                self.abort_background(node, id);
                self.wait_current(node, id, short, WorkerEvent::Released(false));
            }
            Action::Remove => {
                self.abort_background(node, id);
                self.wait_current(node, id, short, WorkerEvent::Released(true));
            }
            Action::Forget => self.wait_current(node, id, short, WorkerEvent::RecordDeleted),
            Action::Report(observed) => {
                if let Some(agent) = self.agent(node) {
                    agent.removed.remove(&id);
                    agent.observed.insert(id, observed);
                    agent.unreported.insert(id);
                }
            }
        }
    }

    fn operate(&mut self, node: usize, id: ReplicaId, attempt: Attempt, operation: Operation) {
        let (short, long) = (self.rng.between(1, 5), self.rng.between(5, 60));
        match operation {
            // The exit itself notifies the worker.
            Operation::Wait => {}
            Operation::Signal { .. } => {
                let ignores_signal = self.rng.one_in(8);
                if !ignores_signal {
                    let delay = self.rng.between(5, 400);
                    self.exit_after(node, id, delay, 143);
                }
                self.wait_current(node, id, short, WorkerEvent::Done);
            }
            Operation::Kill => {
                self.exit_after(node, id, 1, 137);
                self.wait_current(node, id, short, WorkerEvent::Done);
            }
            Operation::Check(check) => {
                let container = self.nodes[node].containers.get(&id);
                let result = HealthResult {
                    exit_code: i32::from(container.is_none_or(|one| one.behavior == Behavior::Unhealthy)),
                    ..HealthResult::default()
                };
                let kind = check.kind();
                let checked = of_container(ContainerEvent::Checked { attempt, kind, result });
                self.wait_background(node, id, long, WorkerEvent::Lifecycle(checked));
            }
            Operation::Hooks(kind, _) => {
                let finished = of_container(ContainerEvent::HooksFinished {
                    attempt,
                    kind,
                    error: None,
                });
                self.wait_background(node, id, long, WorkerEvent::Lifecycle(finished));
            }
        }
    }

    fn abort_background(&mut self, node: usize, id: ReplicaId) {
        if let Some(worker) = self.worker(node, id) {
            worker.background.clear();
        }
    }

    fn prepare(&mut self, node: usize, id: ReplicaId) {
        let Some(worker) = self.worker(node, id) else { return };
        let missing = Behavior::of(&worker.item.spec) == Behavior::PrepareFails;
        let event = if missing {
            ContainerEvent::PrepareFailed(gantry_lifecycle::Failure {
                reason: "no such file".to_string(),
                retryable: true,
            })
        } else {
            ContainerEvent::Prepared { image_health: None }
        };
        let delay = self.rng.between(5, 300);
        self.wait_background(node, id, delay, WorkerEvent::Lifecycle(of_container(event)));
    }

    pub(crate) fn on_worker_event(
        &mut self,
        node: usize,
        incarnation: u32,
        id: ReplicaId,
        token: u64,
        result: WorkerEvent,
    ) {
        if self.nodes[node].incarnation != incarnation {
            return self.complete_after_crash(node, id, &result);
        }
        let Some(worker) = self.worker(node, id) else { return };
        let expected = worker.current == Some(token) || worker.background.remove(&token);
        if !expected {
            return;
        }
        if worker.current == Some(token) {
            worker.current = None;
        }
        match result {
            WorkerEvent::Done => self.proceed(node, id),
            WorkerEvent::Lifecycle(event) => self.worker_step(node, id, event),
            WorkerEvent::Launched(attempt) => self.on_launched(node, id, attempt),
            WorkerEvent::Saved => self.on_saved(node, id),
            WorkerEvent::RecordDeleted => self.on_record_deleted(node, id),
            WorkerEvent::Inspected => self.on_inspected(node, id),
            WorkerEvent::Released(removed) => {
                self.nodes[node].containers.remove(&id);
                let done = if removed {
                    LifecycleEvent::Removed
                } else {
                    LifecycleEvent::Released
                };
                self.worker_step(node, id, done);
            }
        }
    }

    /// A container start or disk write that the agent began may complete after the agent has crashed.
    fn complete_after_crash(&mut self, node: usize, id: ReplicaId, result: &WorkerEvent) {
        if let WorkerEvent::Launched(attempt) = result
            && self.nodes[node].agent.is_none()
            && self.rng.one_in(2)
            && let Some((item, _)) = self.nodes[node].records.get(&id).cloned()
            && self.may_start(node, &item)
        {
            self.create_container(node, &item, *attempt);
        }
    }

    fn on_saved(&mut self, node: usize, id: ReplicaId) {
        if self.bug != Some(InjectedBug::Unsaved)
            && let Some(worker) = self.worker(node, id)
        {
            let record = (worker.item.clone(), worker.machine.clone());
            self.nodes[node].records.insert(id, record);
        }
        self.proceed(node, id);
    }

    fn on_record_deleted(&mut self, node: usize, id: ReplicaId) {
        self.nodes[node].records.remove(&id);
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        agent.observed.remove(&id);
        let unwanted = agent.workers.get(&id).is_some_and(|worker| worker.unwanted);
        if !unwanted {
            agent.removed.insert(id);
            agent.unreported.insert(id);
        }
        self.proceed(node, id);
    }

    fn on_inspected(&mut self, node: usize, id: ReplicaId) {
        let attempt = self
            .worker(node, id)
            .map(|worker| worker.machine.containers()[0].attempt());
        let container = self.nodes[node]
            .containers
            .get(&id)
            .filter(|one| Some(one.attempt) == attempt);
        let found = match container {
            None => RecoveredContainer::Missing,
            Some(Container { exit: Some(exit), .. }) => RecoveredContainer::Exited(*exit),
            Some(container) => RecoveredContainer::Running {
                pid: 1,
                started_at: container.started_at,
            },
        };
        self.worker_step(node, id, LifecycleEvent::Recovered(vec![found]));
    }

    fn on_launched(&mut self, node: usize, id: ReplicaId, attempt: Attempt) {
        let Some(worker) = self.worker(node, id) else { return };
        let item = worker.item.clone();
        if !self.may_start(node, &item) {
            let failure = gantry_lifecycle::Failure {
                reason: "the node has lost its lease".to_string(),
                retryable: true,
            };
            return self.worker_step(node, id, of_container(ContainerEvent::StartFailed { attempt, failure }));
        }
        self.create_container(node, &item, attempt);
        let at = self.node_wall(node);
        self.worker_step(node, id, of_container(ContainerEvent::Started { attempt, pid: 1, at }));
    }

    /// A shim does not start an exclusive container without a lease.
    fn may_start(&self, node: usize, item: &ReplicaAssignment) -> bool {
        let has_lease = self.now < self.nodes[node].leased_until || self.bug == Some(InjectedBug::Unfenced);
        has_lease || !item.spec.is_leased()
    }

    fn create_container(&mut self, node: usize, item: &ReplicaAssignment, attempt: Attempt) {
        let id = item.id;
        let already = self.nodes[node]
            .containers
            .get(&id)
            .is_some_and(|one| one.exit.is_none());
        self.check.container_started(self.now, node, id, already);
        self.check.data_mounted(self.now, &mut self.nodes[node], item);
        let position = (item.service, item.slot);
        self.check_exclusive(node, id, position);
        let behavior = Behavior::of(&item.spec);
        let container = Container {
            attempt,
            started_at: self.node_wall(node),
            exit: None,
            behavior,
            position,
            fence_delay: item.spec.is_leased().then(|| item.spec.shutdown_time().0),
        };
        self.nodes[node].containers.insert(id, container);
        if item.spec.is_leased() {
            self.schedule(1, Event::LeaseCheck(node, self.nodes[node].boot, id, attempt));
        }
        match behavior {
            Behavior::Crashes => {
                let delay = self.rng.between(50, 500);
                self.exit_after(node, id, delay, 1);
            }
            Behavior::Flaky => {
                let delay = self.rng.between(1_000, 15_000);
                self.exit_after(node, id, delay, 1);
            }
            Behavior::Good | Behavior::Unhealthy | Behavior::PrepareFails if item.spec.mode.is_job() => {
                let delay = self.rng.between(100, 4_000);
                self.exit_after(node, id, delay, 0);
            }
            Behavior::Good | Behavior::Unhealthy | Behavior::PrepareFails => {}
        }
    }

    /// Checks that no other container of the same slot is running, except on removed nodes.
    fn check_exclusive(&mut self, node: usize, id: ReplicaId, position: (ServiceId, Slot)) {
        // Force-removing a node asserts that it is powered off, regardless of which container starts last.
        if self.check.state.node(self.nodes[node].id).is_none() {
            return;
        }
        let others = self.nodes.iter().filter(|one| !one.removed);
        let known = others.filter(|one| self.check.state.node(one.id).is_some());
        let duplicate = known
            .flat_map(|one| {
                one.containers
                    .iter()
                    .map(move |(id, container)| (one.number, id, container))
            })
            .filter(|(_, other, container)| **other != id && container.exit.is_none() && container.position == position)
            .find(|(_, other, _)| self.check.excludes(position.0, id, **other));
        if let Some((other_node, other, _)) = duplicate {
            let message =
                format!("{id} started on node {node} while {other} is running on node {other_node} in the same slot");
            self.check.violation(self.now, "exclusive", message);
        }
    }

    fn exit_after(&mut self, node: usize, id: ReplicaId, delay: u64, code: i32) {
        let boot = self.nodes[node].boot;
        if let Some(container) = self.nodes[node].containers.get(&id) {
            let attempt = container.attempt;
            self.schedule(delay, Event::ContainerExits(node, boot, id, attempt, code));
        }
    }

    pub(crate) fn exit_container(&mut self, node: usize, boot: u32, id: ReplicaId, attempt: Attempt, code: i32) {
        let at = self.node_wall(node);
        if self.nodes[node].boot != boot {
            return;
        }
        let exit = Exit {
            code,
            oom_killed: false,
            at,
        };
        match self.nodes[node].containers.get_mut(&id) {
            Some(container) if container.attempt == attempt && container.exit.is_none() => container.exit = Some(exit),
            Some(_) | None => return,
        }
        // The worker waits for the exit, unless it is still inspecting its container and sees the exit that way.
        let waits = self
            .worker(node, id)
            .is_some_and(|worker| worker.machine.containers().iter().any(ContainerMachine::has_process));
        if waits {
            self.worker_step(node, id, of_container(ContainerEvent::Exited { attempt, exit }));
        }
    }
}
