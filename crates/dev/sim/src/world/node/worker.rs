//! Simulated agent workers, which execute the actions of the lifecycle state machine like production workers.

use std::collections::BTreeSet;

use gantry_lifecycle::{Action, Event as LifecycleEvent, Machine, Policy, Role, State as Stage};
use gantry_model::ReplicaId;
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::Desired;

use super::{Worker, WorkerEvent};
use crate::bugs::InjectedBug;
use crate::world::{Event, World};

impl World {
    pub(super) fn spawn(&mut self, node: usize, item: ReplicaAssignment) {
        let mut policy = Policy::of(&item.spec, BTreeSet::new());
        if self.bug == Some(InjectedBug::Unordered) {
            for member in policy
                .members
                .iter_mut()
                .filter(|member| member.policy.role == Role::Init)
            {
                member.policy.role = Role::Job;
            }
        }
        let machine = Machine::new(policy);
        let id = item.id;
        let worker = Worker::new(item, machine);
        if let Some(agent) = self.agent(node) {
            agent.workers.insert(id, worker);
        }
    }

    pub(super) fn recover(&mut self, node: usize, item: ReplicaAssignment, mut machine: Machine) {
        let report = machine.resume(self.node_wall(node));
        let id = item.id;
        if let Some(agent) = self.agent(node) {
            agent.workers.insert(id, Worker::new(item, machine));
            if let Some(observed) = report {
                agent.observed.insert(id, observed);
                agent.unreported.insert(id);
            }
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

    pub(super) fn wait_current(&mut self, node: usize, id: ReplicaId, delay: u64, result: WorkerEvent) {
        let token = self.sequential_id();
        let incarnation = self.nodes[node].incarnation;
        if let Some(worker) = self.worker(node, id) {
            worker.current = Some(token);
            self.schedule(delay, Event::Worker(node, incarnation, id, token, result));
        }
    }

    pub(super) fn wait_background(&mut self, node: usize, id: ReplicaId, delay: u64, result: WorkerEvent) {
        let token = self.sequential_id();
        let incarnation = self.nodes[node].incarnation;
        if let Some(worker) = self.worker(node, id) {
            worker.background.insert(token);
            self.schedule(delay, Event::Worker(node, incarnation, id, token, result));
        }
    }

    fn begin_action(&mut self, node: usize, id: ReplicaId, action: Action) {
        let short = self.rng.between(1, 5);
        match action {
            Action::Save => self.wait_current(node, id, short, WorkerEvent::Saved),
            Action::Container(index, action) => self.begin_container_action(node, (id, index), action),
            Action::Membership(_, command) => self.run_member_command(node, id, &command),
            Action::WatchPorts(attempt, _) => {
                let listening = LifecycleEvent::Listening { attempt, warning: None };
                self.wait_background(node, id, short, WorkerEvent::Lifecycle(listening));
            }
            // A program opens one port.
            Action::AwaitPort(wait) if wait.open_ports == 0 => {
                self.wait_background(node, id, short, WorkerEvent::Lifecycle(wait.opened(1)));
            }
            Action::AwaitPort(_) => {}
            Action::Drain(_) => {
                self.wait_background(node, id, 20 * short, WorkerEvent::Lifecycle(LifecycleEvent::Drained))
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
                if observed.ready
                    && let Some(item) = self.item(node, id)
                {
                    self.check.check_ready(self.now, &self.nodes[node], &item);
                }
                if let Some(agent) = self.agent(node) {
                    agent.removed.remove(&id);
                    agent.observed.insert(id, observed);
                    agent.unreported.insert(id);
                }
            }
        }
    }

    fn abort_background(&mut self, node: usize, id: ReplicaId) {
        if let Some(worker) = self.worker(node, id) {
            worker.background.clear();
            worker.waits.clear();
        }
    }

    pub(super) fn item(&mut self, node: usize, id: ReplicaId) -> Option<ReplicaAssignment> {
        self.worker(node, id).map(|worker| worker.item.clone())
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
            WorkerEvent::Lifecycle(event) => {
                self.record_progress(node, id, &event);
                self.worker_step(node, id, event);
            }
            WorkerEvent::Launched(index, attempt, _) => self.on_launched(node, (id, index), attempt),
            WorkerEvent::Saved => self.on_saved(node, id),
            WorkerEvent::RecordDeleted => self.on_record_deleted(node, id),
            WorkerEvent::Inspected => self.on_inspected(node, id),
            WorkerEvent::Released(removed) => {
                self.nodes[node].containers.retain(|key, _| key.0 != id);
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
        if let WorkerEvent::Launched(index, attempt, boot) = result
            && self.nodes[node].boot == *boot
            && self.nodes[node].agent.is_none()
            && self.rng.one_in(2)
            && let Some((item, _)) = self.nodes[node].records.get(&id).cloned()
            && self.may_start(node, &item)
            && !self.nodes[node].lacks_volumes(&item)
        {
            self.create_container(node, &item, *index, *attempt);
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
        let Some(worker) = self.worker(node, id) else { return };
        let attempts: Vec<_> = worker
            .machine
            .containers()
            .iter()
            .map(gantry_lifecycle::ContainerMachine::attempt)
            .collect();
        let found = attempts.into_iter().enumerate();
        let found = found
            .map(|(index, attempt)| self.inspect(node, (id, index), attempt))
            .collect();
        self.worker_step(node, id, LifecycleEvent::Recovered(found));
    }
}
