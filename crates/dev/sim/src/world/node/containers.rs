//! Simulated containers: their starts, exits, probes and hooks.

use gantry_lifecycle::{
    Attempt, CheckKind, ContainerAction, ContainerEvent, Event as LifecycleEvent, Failure, HookKind, Operation,
    RecoveredContainer,
};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::container::HealthResult;
use gantry_model::object::Slot;
use gantry_model::phase::{Desired, Exit};
use gantry_model::{ReplicaId, ServiceId};

use super::storage::uses_csi;
use super::{Container, ContainerKey, Progress, WorkerEvent};
use crate::bugs::InjectedBug;
use crate::specs::{Behavior, local_volumes, members};
use crate::world::{Event, World};

/// Interval at which a start looks for the volumes that it waits for.
const VOLUME_POLL_MS: u64 = 200;

impl World {
    pub(super) fn begin_container_action(&mut self, node: usize, key: ContainerKey, action: ContainerAction) {
        let Some(item) = self.item(node, key.0) else { return };
        match action {
            ContainerAction::Prepare => {
                let event = if Behavior::of(&item.spec) == Behavior::PrepareFails {
                    ContainerEvent::PrepareFailed(failure("no such file"))
                } else {
                    ContainerEvent::Prepared { image_health: None }
                };
                let delay = self.rng.between(5, 300);
                self.complete_after(node, key, delay, event);
            }
            ContainerAction::Start(attempt) => {
                let delay = self.rng.between(5, 200);
                let boot = self.nodes[node].boot;
                self.wait_background(node, key.0, delay, WorkerEvent::Launched(key.1, attempt, boot));
            }
            ContainerAction::Process(attempt, operation) => {
                if let RecoveredContainer::Running { .. } = self.inspect(node, key, attempt) {
                    self.check
                        .check_operation(self.now, &self.nodes[node], &item, key.1, &operation);
                }
                self.operate(node, key, attempt, &operation);
            }
        }
    }

    fn complete_after(&mut self, node: usize, (id, index): ContainerKey, delay: u64, event: ContainerEvent) {
        let event = LifecycleEvent::Container(index, event);
        self.wait_background(node, id, delay, WorkerEvent::Lifecycle(event));
    }

    fn operate(&mut self, node: usize, key: ContainerKey, attempt: Attempt, operation: &Operation) {
        let behavior = self.nodes[node]
            .containers
            .get(&key)
            .map(|container| container.behavior);
        match operation {
            Operation::Wait => {
                if let RecoveredContainer::Exited(exit) = self.inspect(node, key, attempt) {
                    self.complete_after(node, key, 1, ContainerEvent::Exited { attempt, exit });
                } else if let Some(worker) = self.worker(node, key.0) {
                    worker.waits.insert((key.1, attempt));
                }
            }
            Operation::Signal { .. } => {
                let ignores_signal = self.rng.one_in(8);
                if !ignores_signal {
                    let delay = self.rng.between(5, 400);
                    self.exit_after(node, key, attempt, delay, 143);
                }
                self.wait_current(node, key.0, 2, WorkerEvent::Done);
            }
            Operation::Kill => {
                self.exit_after(node, key, attempt, 1, 137);
                self.wait_current(node, key.0, 2, WorkerEvent::Done);
            }
            Operation::Check(check) => {
                let kind = check.kind();
                let now = self.node_wall(node);
                let fails = match kind {
                    CheckKind::Startup => self.rng.one_in(2),
                    CheckKind::Health | CheckKind::Readiness | CheckKind::Liveness => {
                        behavior.is_none_or(|behavior| behavior == Behavior::Unhealthy)
                    }
                };
                let result = HealthResult {
                    started_at: now,
                    finished_at: now,
                    exit_code: fails.into(),
                    output: String::new(),
                };
                let delay = self.rng.between(5, 60);
                self.complete_after(node, key, delay, ContainerEvent::Checked { attempt, kind, result });
            }
            Operation::Hooks(kind, _) => self.run_hooks(node, key, attempt, *kind),
        }
    }

    /// The post-start hooks of a flaky main container may fail, and any pre-stop hook may outlast the grace period.
    fn run_hooks(&mut self, node: usize, key: ContainerKey, attempt: Attempt, kind: HookKind) {
        let Some(container) = self.nodes[node].containers.get_mut(&key) else {
            return;
        };
        container.progress.pre_stop |= kind == HookKind::PreStop;
        let fails = container.is_main && container.behavior == Behavior::Flaky && self.rng.one_in(4);
        let error = fails.then(|| "exit code 1".to_string());
        let hangs = kind == HookKind::PreStop && self.rng.one_in(8);
        if !hangs {
            let delay = self.rng.between(5, 400);
            self.complete_after(node, key, delay, ContainerEvent::HooksFinished { attempt, kind, error });
        }
    }

    /// Records the hooks and probes that have succeeded.
    pub(super) fn record_progress(&mut self, node: usize, id: ReplicaId, event: &LifecycleEvent) {
        let LifecycleEvent::Container(index, event) = event else {
            return;
        };
        let Some(container) = self.nodes[node].containers.get_mut(&(id, *index)) else {
            return;
        };
        if let ContainerEvent::HooksFinished {
            attempt,
            kind,
            error: None,
        } = event
        {
            container.progress.post_start |= *attempt == container.attempt && *kind == HookKind::PostStart;
        }
        if let ContainerEvent::Checked { attempt, kind, result } = event {
            container.progress.startup |=
                *attempt == container.attempt && *kind == CheckKind::Startup && result.exit_code == 0;
        }
        container.has_started |= container.progress.post_start && container.progress.startup;
    }

    pub(super) fn inspect(&self, node: usize, key: ContainerKey, attempt: Attempt) -> RecoveredContainer {
        match self.nodes[node]
            .containers
            .get(&key)
            .filter(|container| container.attempt == attempt)
        {
            None => RecoveredContainer::Missing,
            Some(Container { exit: Some(exit), .. }) => RecoveredContainer::Exited(*exit),
            Some(container) => RecoveredContainer::Running {
                pid: 1,
                started_at: container.started_at,
            },
        }
    }

    pub(super) fn on_launched(&mut self, node: usize, (id, index): ContainerKey, attempt: Attempt) {
        let Some(item) = self.item(node, id) else { return };
        let is_wanted = item.desired < Desired::Stop && self.worker(node, id).is_some_and(|worker| !worker.unwanted);
        let event = if !self.may_start(node, &item) {
            let failure = failure("the node has lost its lease");
            ContainerEvent::StartFailed { attempt, failure }
        } else if !self.nodes[node].lacks_volumes(&item) {
            self.create_container(node, &item, index, attempt);
            let at = self.node_wall(node);
            ContainerEvent::Started { attempt, pid: 1, at }
        } else if is_wanted {
            let again = WorkerEvent::Launched(index, attempt, self.nodes[node].boot);
            return self.wait_background(node, id, VOLUME_POLL_MS, again);
        } else {
            let failure = failure("it was stopped while it waited for its volumes");
            ContainerEvent::StartFailed { attempt, failure }
        };
        self.worker_step(node, id, LifecycleEvent::Container(index, event));
    }

    /// A shim does not start an exclusive container without a lease.
    pub(super) fn may_start(&self, node: usize, item: &ReplicaAssignment) -> bool {
        let has_lease = self.now < self.nodes[node].leased_until || self.bug == Some(InjectedBug::Unfenced);
        has_lease || !item.spec.is_leased()
    }

    pub(super) fn create_container(&mut self, node: usize, item: &ReplicaAssignment, index: usize, attempt: Attempt) {
        let Some(spec) = members(&item.spec).nth(index) else {
            return;
        };
        let key = (item.id, index);
        let position = (item.service, item.slot);
        let previous = self.nodes[node].containers.get(&key);
        let already = previous.is_some_and(|container| container.exit.is_none());
        let had_started = previous.is_some_and(|container| container.has_started);
        self.check.container_started(self.now, node, item.id, already);
        self.check.check_start_order(self.now, &self.nodes[node], item, index);
        self.check_exclusive(node, item.id, position);
        self.check.check_identity(self.now, &self.nodes, node, item);
        let init_count = item.spec.template.init_containers.len();
        if index == init_count {
            self.mount_volumes(node, item);
        }
        // Only the first container shows every behavior.
        let behavior =
            Some(Behavior::of(&item.spec)).filter(|behavior| index == init_count || *behavior == Behavior::Flaky);
        let behavior = behavior.unwrap_or(Behavior::Good);
        let progress = Progress {
            post_start: spec.hooks.post_start.is_empty(),
            startup: spec.probes.startup.is_none(),
            pre_stop: spec.hooks.pre_stop.is_empty(),
        };
        let is_main = index >= init_count && !spec.is_auxiliary();
        let container = Container {
            attempt,
            started_at: self.node_wall(node),
            exit: None,
            progress,
            has_started: had_started || (progress.post_start && progress.startup),
            is_main,
            behavior,
            position,
            fence_delay: item.spec.is_leased().then(|| item.spec.shutdown_time().0),
            volumes: local_volumes(item.service, &item.spec, item.slot),
            uses_csi: uses_csi(item),
        };
        self.nodes[node].containers.insert(key, container);
        self.nodes[node].completed.remove(&key);
        if item.spec.is_leased() {
            self.schedule(1, Event::LeaseCheck(node, self.nodes[node].boot, key, attempt));
        }
        let (delay, code) = match behavior {
            _ if index < init_count && !spec.sidecar => {
                let fails = behavior == Behavior::Flaky && self.rng.one_in(3);
                (self.rng.between(20, 600), i32::from(fails))
            }
            Behavior::Crashes => (self.rng.between(50, 500), 1),
            Behavior::Flaky => (self.rng.between(1_000, 15_000), 1),
            Behavior::Good | Behavior::Unhealthy | Behavior::PrepareFails if is_main && item.spec.mode.is_job() => {
                (self.rng.between(100, 4_000), 0)
            }
            Behavior::Good | Behavior::Unhealthy | Behavior::PrepareFails => return,
        };
        self.exit_after(node, key, attempt, delay, code);
    }

    /// Checks that no other container of the same slot is running, except on removed nodes.
    fn check_exclusive(&mut self, node: usize, id: ReplicaId, position: (ServiceId, Slot)) {
        // Force-removing a node asserts that it is powered off, regardless of which container starts last.
        if self.check.state.node(self.nodes[node].id).is_none() {
            return;
        }
        let others = self.nodes.iter().filter(|machine| !machine.removed);
        let known = others.filter(|machine| self.check.state.node(machine.id).is_some());
        let duplicate = known
            .flat_map(|machine| {
                machine
                    .containers
                    .iter()
                    .map(move |((id, _), container)| (machine.number, id, container))
            })
            .filter(|(_, other, container)| **other != id && container.exit.is_none() && container.position == position)
            .find(|(_, other, _)| self.check.excludes(position.0, id, **other));
        if let Some((other_node, other, _)) = duplicate {
            let message =
                format!("{id} started on node {node} while {other} is running on node {other_node} in the same slot");
            self.check.violation(self.now, "exclusive", message);
        }
    }

    fn exit_after(&mut self, node: usize, key: ContainerKey, attempt: Attempt, delay: u64, code: i32) {
        let boot = self.nodes[node].boot;
        self.schedule(delay, Event::ContainerExits(node, boot, key, attempt, code));
    }

    pub(crate) fn exit_container(&mut self, node: usize, boot: u32, key: ContainerKey, attempt: Attempt, code: i32) {
        let at = self.node_wall(node);
        if self.nodes[node].boot != boot {
            return;
        }
        let exit = Exit {
            code,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at,
        };
        match self.nodes[node].containers.get_mut(&key) {
            Some(container) if container.attempt == attempt && container.exit.is_none() => container.exit = Some(exit),
            Some(_) | None => return,
        }
        if code == 0 && self.nodes[node].containers[&key].is_main {
            self.nodes[node].completed.insert(key);
        }
        // Otherwise the worker sees the exit when it inspects the container or begins to wait.
        let (id, index) = key;
        if self
            .worker(node, id)
            .is_some_and(|worker| worker.waits.remove(&(index, attempt)))
        {
            let exited = ContainerEvent::Exited { attempt, exit };
            self.worker_step(node, id, LifecycleEvent::Container(index, exited));
        }
    }
}

fn failure(reason: &str) -> Failure {
    Failure {
        reason: reason.to_string(),
        retryable: true,
    }
}
