//! One worker task per replica, which executes the actions of its lifecycle machine using the drivers.
//!
//! Actions run in order. Short ones (save, signal, release) are awaited. Long ones (prepare, start, probe, wait for
//! exit) run as background tasks, and their results are fed back as events.
//!
//! **Invariant:** `select` only picks the next event; `apply` changes the state and never awaits.
//! **Invariant:** dropping a worker stops nothing: containers keep running, and the next worker adopts them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;
use gantry_datapath::Connections;
use gantry_lifecycle::{Action, Attempt, Event, Failure, Machine, Policy, RecoveredContainer, State};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::{Desired, Health, Observed};
use gantry_model::spec::{HealthCheck, HealthTest};
use gantry_model::{ApiError, DurationMs, ReplicaId, Timestamp, signal};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::auxiliary::{self, StartTracker, Supervisor};
use super::prepare::prepare;
use super::traffic::{self, DrainStatus, ListenPhase, Readiness, list_ports};
use crate::disk::{ImageMetadata, Record};
use crate::drivers::{LaunchSpec, blocking};
use crate::limits::{
    LISTEN_TIMEOUT, PROBE_OUTPUT_MAX, RELEASE_ATTEMPTS, RELEASE_RETRY, SHUTDOWN_GRACE, WORKER_RECOVERY_WAIT,
};
use crate::shared::Shared;

/// A command for a worker. Only the latest matters, since a replica's desired state never decreases.
#[derive(Debug, Clone)]
pub(crate) enum Command {
    /// A new assignment from the leader.
    Put(Arc<ReplicaAssignment>),
    /// The replica is no longer in the assignment set.
    Unassigned,
    /// The replica is exclusive, and the node has lost its lease.
    Fence,
}

/// The reason a worker exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerExit {
    /// The replica has been removed.
    Removed(ReplicaId),
    /// The agent is shutting down. The replica keeps running.
    Shutdown(ReplicaId),
}

/// The worker of one replica.
pub(crate) struct Worker {
    shared: Arc<Shared>,
    record: Record,
    inbox: watch::Receiver<Option<Command>>,
    shutdown: CancellationToken,
    /// Actions that have not started yet.
    queue: VecDeque<Action>,
    /// The action being awaited.
    current: Option<BoxFuture<'static, Option<Event>>>,
    tasks: JoinSet<Outcome>,
    launch: Option<Arc<LaunchSpec>>,
    /// The leader no longer tracks the replica, so its removal need not be reported.
    unassigned: bool,
    /// Set while a stop is delayed for connections to drain.
    draining: Option<Draining>,
    readiness: Readiness,
    /// The task that polls its ports.
    listen_task: Option<AbortHandle>,
    /// Tracks the starts of its sidecars and init containers.
    starts: StartTracker,
    /// Whether its sidecars are supervised, and so restarted when they exit.
    is_supervising: bool,
    /// Co-located containers, which start once the main container is ready.
    colocated: Vec<Supervisor>,
    /// Sidecars and co-located containers that keep the replica from being ready, with the reason.
    unready_containers: BTreeMap<usize, String>,
}

/// A stop that is waiting for connections to drain.
#[derive(Debug, Clone, Copy)]
struct Draining {
    /// The leader's desired state.
    desired: Desired,
    /// The drain deadline.
    until: Timestamp,
}

/// The result of a background task.
enum Outcome {
    Prepared(Result<Arc<LaunchSpec>, Failure>),
    Event(Event),
    Drain(DrainStatus),
    /// For this attempt: `None` if it listens on its published ports, or the warning with which it is assumed ready.
    Listening(Attempt, Option<String>),
    Sidecar(Supervisor, Option<String>),
}

/// The next event of the worker loop.
enum Wake {
    Command(Option<Command>),
    Current(Option<Event>),
    Task(Outcome),
    Crashed,
    Timer,
    Cancelled,
    Shutdown,
}

impl Worker {
    /// Creates a worker for a newly assigned replica.
    pub(crate) fn new(
        shared: Arc<Shared>,
        item: ReplicaAssignment,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        let machine = Machine::new(Policy::of(&item.spec));
        let desired = item.desired;
        let record = Record {
            item,
            machine,
            image: None,
        };
        let mut worker = Self::of(shared, record, inbox, shutdown);
        worker.step(Event::Desired(desired));
        worker
    }

    fn of(
        shared: Arc<Shared>,
        record: Record,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            shared,
            record,
            inbox,
            shutdown,
            queue: VecDeque::new(),
            current: None,
            tasks: JoinSet::new(),
            launch: None,
            unassigned: false,
            draining: None,
            readiness: Readiness::Ready(None),
            listen_task: None,
            starts: StartTracker::default(),
            is_supervising: false,
            colocated: Vec::new(),
            unready_containers: BTreeMap::new(),
        }
    }

    /// Creates a worker for a replica of the previous agent. It looks up the container first.
    pub(crate) fn recover(
        shared: Arc<Shared>,
        record: Record,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        let mut worker = Self::of(shared, record, inbox, shutdown);
        let now = worker.shared.clock.now();
        worker.record.machine.resume(now);
        let started_at = worker.record.machine.observed().started_at.get();
        if worker.uses_port_readiness() && started_at.is_some_and(|at| now < at.after(LISTEN_TIMEOUT)) {
            worker.readiness = Readiness::Unknown;
        }
        worker.report_current();
        worker.find_container(false);
        worker
    }

    /// Runs until the replica is removed or the agent shuts down.
    pub(crate) async fn run(mut self) -> WorkerExit {
        if self.is_running() {
            // A recovered container may have exited already, and the shim that would report it may be blocked on disk
            // I/O.
            self.watch_process();
        }
        self.run_queued();
        loop {
            let wake = self.select().await;
            if matches!(wake, Wake::Shutdown) {
                self.finish_start().await;
                return WorkerExit::Shutdown(self.id());
            }
            self.apply(wake);
            if *self.record.machine.state() == State::Gone && self.current.is_none() && self.queue.is_empty() {
                return WorkerExit::Removed(self.id());
            }
        }
    }

    fn id(&self) -> ReplicaId {
        self.record.item.id
    }

    async fn select(&mut self) -> Wake {
        let timer = self.record.machine.wake_at().filter(|_| self.is_idle());
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => Wake::Shutdown,
            event = wait_current(&mut self.current) => Wake::Current(event),
            Some(outcome) = self.tasks.join_next() => match outcome {
                Ok(outcome) => Wake::Task(outcome),
                Err(error) if error.is_cancelled() => Wake::Cancelled,
                Err(_) => Wake::Crashed,
            },
            Ok(()) = self.inbox.changed() => Wake::Command(self.inbox.borrow_and_update().clone()),
            () = self.shared.clock.sleep_until(timer) => Wake::Timer,
        }
    }

    fn apply(&mut self, wake: Wake) {
        match wake {
            Wake::Command(Some(Command::Put(item))) => self.on_assignment(&item),
            Wake::Command(Some(Command::Unassigned)) => {
                self.unassigned = true;
                self.set_desired(Desired::Remove);
            }
            Wake::Command(Some(Command::Fence)) => {
                // Skip draining: the time allowed for stopping starts now.
                self.draining = None;
                self.step(Event::LeaseLost);
            }
            Wake::Command(None) => {}
            Wake::Current(event) => {
                if let Some(event) = event {
                    self.step(event);
                }
            }
            Wake::Task(Outcome::Prepared(Ok(launch))) => self.on_prepared(launch),
            Wake::Task(Outcome::Prepared(Err(failure))) => self.step(Event::PrepareFailed(failure)),
            Wake::Task(Outcome::Event(event)) => self.step(event),
            Wake::Task(Outcome::Drain(status)) => self.on_drain_status(status),
            Wake::Task(Outcome::Listening(attempt, warning)) => self.on_listen_status(attempt, warning),
            Wake::Task(Outcome::Sidecar(supervisor, warning)) => self.on_sidecar_status(supervisor, warning),
            Wake::Crashed => {
                tracing::error!(replica = %self.id(), "replica operation crashed; re-reading the container state");
                self.find_container(true);
            }
            Wake::Timer => self.step(Event::Tick),
            Wake::Cancelled | Wake::Shutdown => {}
        }
        // Stop draining if the container has exited or is being stopped for another reason.
        if let Some(draining) = self.draining
            && !self.is_running()
        {
            self.set_desired(draining.desired);
        }
        self.run_queued();
    }

    fn on_assignment(&mut self, item: &ReplicaAssignment) {
        self.unassigned = false;
        if item.desired < Desired::Stop || !self.drain(item.desired) {
            self.set_desired(item.desired);
        }
    }

    /// Updates the desired state. A replica's node, address and spec never change.
    fn set_desired(&mut self, desired: Desired) {
        self.draining = None;
        self.record.item.desired = desired;
        self.step(Event::Desired(desired));
    }

    /// Starts draining connections. Returns false if there is nothing to drain.
    fn drain(&mut self, desired: Desired) -> bool {
        if let Some(draining) = &mut self.draining {
            draining.desired = draining.desired.max(desired);
            return true;
        }
        let limit = self.record.item.spec.template.first().spec.stop_grace();
        let is_serving =
            self.is_running() && self.record.machine.observed().ready && self.readiness != Readiness::NotListening;
        if !is_serving || limit == DurationMs::ZERO {
            return false;
        }
        self.set_desired(Desired::Drain);
        let until = self.shared.clock.now().after(limit);
        self.draining = Some(Draining { desired, until });
        self.watch_connections(None, until);
        true
    }

    fn watch_connections(&mut self, reported: Option<Connections>, until: Timestamp) {
        let (shared, id) = (Arc::clone(&self.shared), self.id());
        self.tasks
            .spawn(async move { Outcome::Drain(traffic::wait_drained(&shared, id, reported, until).await) });
    }

    fn on_drain_status(&mut self, status: DrainStatus) {
        let Some(draining) = self.draining else { return };
        match status {
            DrainStatus::Drained => self.set_desired(draining.desired),
            DrainStatus::TimedOut(count) => {
                tracing::info!(replica = %self.id(), in_use = count.busy(), "grace period expired; stopping with active connections");
                self.set_desired(draining.desired);
            }
            DrainStatus::Busy(count) => {
                let limit = self.record.item.spec.template.first().spec.stop_grace();
                self.step(Event::Note(traffic::describe(count, limit)));
                self.watch_connections(Some(count), draining.until);
            }
        }
    }

    /// Starts port-based readiness checks: a program without a health check is ready once it listens on its published
    /// ports.
    fn watch_ports(&mut self, has_started: bool) {
        if !self.uses_port_readiness() {
            return;
        }
        if has_started {
            self.readiness = Readiness::NotListening;
            self.update_readiness_message();
            self.listen(ListenPhase::Starting);
        } else if self.readiness == Readiness::Unknown {
            self.listen(ListenPhase::Starting);
        } else {
            // The status reported by the previous agent may be out of date.
            self.listen(ListenPhase::AssumedReady(None));
        }
    }

    /// Returns whether readiness depends on the replica listening on its ports.
    fn uses_port_readiness(&self) -> bool {
        let is_unchecked = self.record.machine.observed().health == Health::None;
        let item = &self.record.item;
        is_unchecked && !item.spec.networks.is_empty() && !traffic::ports(item).is_empty()
    }

    fn listen(&mut self, phase: ListenPhase) {
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        let ports = traffic::ports(&self.record.item);
        let task = self.tasks.spawn(async move {
            let warning = traffic::wait_listening(&shared, id, &ports, phase).await;
            Outcome::Listening(attempt, warning)
        });
        if let Some(before) = self.listen_task.replace(task) {
            before.abort();
        }
    }

    fn on_listen_status(&mut self, attempt: Attempt, warning: Option<String>) {
        if attempt != self.record.machine.attempt() || !self.is_running() {
            return;
        }
        let was_unknown = self.readiness == Readiness::Unknown;
        self.readiness = Readiness::Ready(warning.clone());
        if self.draining.is_none() {
            self.update_readiness_message();
        }
        if was_unknown {
            self.report_current();
        }
        if warning.is_some() {
            self.listen(ListenPhase::AssumedReady(warning));
        }
    }

    /// Reports why the running replica is not ready. The message always changes when it becomes ready, which triggers a
    /// report to the leader.
    fn update_readiness_message(&mut self) {
        let text = match (self.unready_containers.values().next(), &self.readiness) {
            (Some(warning), _) | (None, Readiness::Ready(Some(warning))) => warning.clone(),
            (None, Readiness::NotListening) => {
                let ports = traffic::ports(&self.record.item);
                format!("not listening on {} yet", list_ports(&ports))
            }
            (None, Readiness::Unknown | Readiness::Ready(None)) => String::new(),
        };
        self.step(Event::Note(text));
    }

    /// Starts supervising sidecars and co-located containers. After a fresh start, co-located containers wait for
    /// readiness; after recovery they are already running.
    fn supervise_auxiliaries(&mut self, has_started: bool) {
        if std::mem::replace(&mut self.is_supervising, true) || self.record.item.spec.template.all().count() == 1 {
            return;
        }
        let (item, now) = (&self.record.item, self.shared.clock.now());
        let mut running = Supervisor::running(item, auxiliary::AuxiliaryRole::Sidecar, &self.starts, now);
        if has_started {
            self.colocated = Supervisor::starting(item, auxiliary::AuxiliaryRole::Colocated, now);
            let colocated = self.colocated.iter().map(|supervisor| supervisor.index);
            self.unready_containers = colocated
                .map(|index| (index, auxiliary::waiting_message(item, index)))
                .collect();
            let unready = running
                .iter()
                .filter_map(|one| Some((one.index, one.unready_reason(item)?)));
            self.unready_containers.extend(unready);
        } else {
            running.extend(Supervisor::running(
                item,
                auxiliary::AuxiliaryRole::Colocated,
                &self.starts,
                now,
            ));
        }
        running.into_iter().for_each(|watch| self.supervise(watch));
    }

    fn supervise(&mut self, supervisor: Supervisor) {
        let (shared, item, starts) = (Arc::clone(&self.shared), self.record.item.clone(), self.starts.clone());
        self.tasks.spawn(async move {
            let (supervisor, warning) = supervisor.next(&shared, &item, &starts).await;
            Outcome::Sidecar(supervisor, warning)
        });
    }

    fn on_sidecar_status(&mut self, supervisor: Supervisor, warning: Option<String>) {
        match warning {
            Some(warning) => self.unready_containers.insert(supervisor.index, warning),
            None => self.unready_containers.remove(&supervisor.index),
        };
        self.update_readiness_message();
        self.supervise(supervisor);
    }

    fn is_running(&self) -> bool {
        matches!(self.record.machine.state(), State::Running { .. })
    }

    /// Resends the current status, including one that was withheld.
    fn report_current(&mut self) {
        self.report(self.record.machine.observed().clone());
    }

    fn report(&mut self, mut observed: Observed) {
        if self.readiness == Readiness::Unknown && self.is_running() {
            return;
        }
        if self.readiness == Readiness::NotListening || !self.unready_containers.is_empty() {
            observed.ready = false;
            observed.ready_since = Default::default();
        }
        self.shared.outbox.report(self.id(), observed);
    }

    fn on_prepared(&mut self, launch: Arc<LaunchSpec>) {
        let config = &launch.image.config;
        self.record.image = Some(ImageMetadata {
            shell: config.shell.clone(),
            stop_signal: config.stop_signal.clone(),
        });
        let image_health = config.healthcheck.clone();
        self.launch = Some(launch);
        self.step(Event::Prepared { image_health });
    }

    fn step(&mut self, event: Event) {
        let is_found = matches!(&event, Event::Recovered(RecoveredContainer::Running { .. }));
        // The previous agent may have started the container and exited before recording it.
        let was_starting = matches!(self.record.machine.state(), State::Starting { .. });
        let has_started = matches!(&event, Event::Started { .. }) || (is_found && was_starting);
        let is_running = has_started || is_found;
        if has_started {
            self.readiness = Readiness::Ready(None);
        }
        let actions = self.record.machine.step(event, self.shared.clock.now());
        self.queue.extend(actions);
        let has_container = matches!(
            self.record.machine.state(),
            State::Running { .. } | State::Stopping { .. }
        );
        if is_running && has_container {
            self.wait_for_exit();
        }
        if is_running && self.is_running() {
            self.watch_ports(has_started);
        }
        if is_running && self.is_running() {
            self.supervise_auxiliaries(has_started);
        }
        if has_started && self.is_running() && !self.unready_containers.is_empty() {
            // A start clears the status message.
            self.update_readiness_message();
        }
        if !self.colocated.is_empty() && self.record.machine.observed().ready {
            std::mem::take(&mut self.colocated)
                .into_iter()
                .for_each(|supervisor| self.supervise(supervisor));
        }
    }

    fn is_idle(&self) -> bool {
        self.current.is_none() && self.queue.is_empty()
    }

    /// Starts queued actions until one has to be awaited.
    fn run_queued(&mut self) {
        while self.current.is_none() {
            let Some(action) = self.queue.pop_front() else { return };
            self.begin(action);
        }
    }

    fn begin(&mut self, action: Action) {
        match action {
            Action::Save => self.save(),
            Action::Prepare => self.prepare(),
            Action::Start { attempt } => self.start(attempt),
            Action::Signal => self.signal(),
            Action::Kill => self.kill(),
            Action::Probe { attempt, check } => self.probe(attempt, &check),
            Action::Release => self.release(),
            Action::Remove => self.remove(),
            Action::Forget => self.forget(),
            Action::Report(observed) => self.report(observed),
        }
    }

    fn prepare(&mut self) {
        let (shared, item, starts) = (Arc::clone(&self.shared), self.record.item.clone(), self.starts.clone());
        let is_first = !self.is_supervising;
        self.tasks.spawn(async move {
            let launch = prepare(&shared, &item, &starts, is_first).await;
            Outcome::Prepared(launch.map(Arc::new))
        });
        if let Some(text) = auxiliary::init_message(&self.record.item) {
            self.step(Event::Note(text));
        }
    }

    /// Saves the record. A failure must not keep a container running that should stop; the next agent finds the
    /// container anyway.
    fn save(&mut self) {
        let (shared, record) = (Arc::clone(&self.shared), self.record.clone());
        self.current = Some(Box::pin(async move {
            let saved = blocking(move || shared.disk.save_record(&record)).await;
            if let Err(problem) = saved {
                tracing::error!(%problem, "failed to save replica record");
            }
            None
        }));
    }

    fn start(&mut self, attempt: Attempt) {
        let Some(launch) = self.launch.clone() else {
            let failure = Failure {
                reason: "the replica has not been prepared".to_string(),
                retryable: true,
            };
            return self.step(Event::StartFailed { attempt, failure });
        };
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            Outcome::Event(match shared.drivers.runtime.launch(launch, attempt).await {
                Ok(running) => Event::Started {
                    attempt,
                    pid: running.pid,
                    at: running.started_at,
                },
                Err(failure) => Event::StartFailed {
                    attempt,
                    failure: failure.into(),
                },
            })
        });
    }

    fn watch_process(&mut self) {
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        let Some(pid) = self.record.machine.observed().pid.map(std::num::NonZeroU32::get) else {
            return;
        };
        self.tasks.spawn(async move {
            if let Err(problem) = shared.drivers.runtime.wait_process(pid).await {
                tracing::warn!(%problem, replica = %id, "failed to watch the container process; its exit will be noticed once it is recorded");
                return std::future::pending().await;
            }
            Outcome::Event(Event::Exiting { attempt })
        });
    }

    fn wait_for_exit(&mut self) {
        self.watch_process();
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        self.tasks.spawn(async move {
            loop {
                match shared.drivers.runtime.wait(id, attempt).await {
                    Ok(exit) => return Outcome::Event(Event::Exited { attempt, exit }),
                    Err(problem) => {
                        tracing::error!(%problem, replica = %id, "failed to wait for container, retrying");
                        tokio::time::sleep(WORKER_RECOVERY_WAIT.to_std()).await;
                    }
                }
            }
        });
    }

    fn stop_signal(&self) -> i32 {
        let spec = self.record.item.spec.template.first().spec.stop_signal.as_deref();
        let image = self
            .record
            .image
            .as_ref()
            .and_then(|image| image.stop_signal.as_deref());
        spec.or(image).and_then(signal::number).unwrap_or(nix::libc::SIGTERM)
    }

    fn signal(&mut self) {
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        let signal = self.stop_signal();
        self.wait_for("signal container", id, async move {
            shared.drivers.runtime.signal(id, attempt, signal).await
        });
    }

    fn kill(&mut self) {
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        self.wait_for("kill container", id, async move {
            shared.drivers.runtime.kill(id, attempt).await
        });
    }

    /// Awaits an operation. A failure is only logged, because the stop is retried when the grace period expires.
    fn wait_for(
        &mut self,
        what: &'static str,
        id: ReplicaId,
        operation: impl Future<Output = Result<(), ApiError>> + Send + 'static,
    ) {
        self.current = Some(Box::pin(async move {
            if let Err(problem) = operation.await {
                tracing::warn!(%problem, replica = %id, "failed to {what}");
            }
            None
        }));
    }

    fn probe(&mut self, attempt: Attempt, check: &HealthCheck) {
        let (shared, id, timeout) = (Arc::clone(&self.shared), self.id(), check.timeout);
        let shell = self
            .record
            .image
            .as_ref()
            .map(|image| image.shell.clone())
            .unwrap_or_default();
        let command = probe_command(&check.test, shell);
        self.tasks.spawn(async move {
            let result = shared.drivers.runtime.probe(id, attempt, command, timeout).await;
            let (healthy, output) = match result {
                Ok((status, output)) => (status == 0, truncate_output(output)),
                Err(problem) => (false, problem.to_string()),
            };
            Outcome::Event(Event::Probed {
                attempt,
                healthy,
                output,
            })
        });
    }

    fn release(&mut self) {
        self.tasks.abort_all();
        self.launch = None;
        let (shared, item, starts) = (Arc::clone(&self.shared), self.record.item.clone(), self.starts.clone());
        self.current = Some(Box::pin(async move {
            for _ in 0..RELEASE_ATTEMPTS {
                match release(&shared, &item, &starts).await {
                    Ok(()) => break,
                    Err(problem) => tracing::warn!(%problem, replica = %item.id, "failed to release replica"),
                }
                tokio::time::sleep(RELEASE_RETRY.to_std()).await;
            }
            Some(Event::Released)
        }));
    }

    fn remove(&mut self) {
        self.tasks.abort_all();
        let (shared, item, starts) = (Arc::clone(&self.shared), self.record.item.clone(), self.starts.clone());
        self.current = Some(Box::pin(async move {
            Some(match remove(&shared, &item, &starts).await {
                Ok(()) => Event::Removed,
                Err(problem) => Event::RemoveFailed {
                    reason: problem.to_string(),
                },
            })
        }));
    }

    fn forget(&mut self) {
        let (shared, id, unassigned) = (Arc::clone(&self.shared), self.id(), self.unassigned);
        self.current = Some(Box::pin(async move {
            let disk = Arc::clone(&shared);
            if let Err(problem) = blocking(move || disk.disk.remove_replica(id)).await {
                tracing::warn!(%problem, replica = %id, "failed to remove replica directory");
            }
            shared.outbox.removed(id);
            if unassigned {
                shared.outbox.retain_removed(|other| other != id);
            }
            None
        }));
    }

    /// Looks up the container of the last attempt. With `delay`, waits first, since the previous lookup may have been
    /// what crashed.
    fn find_container(&mut self, delay: bool) {
        let (shared, id, attempt) = (Arc::clone(&self.shared), self.id(), self.record.machine.attempt());
        self.current = Some(Box::pin(async move {
            if delay {
                tokio::time::sleep(WORKER_RECOVERY_WAIT.to_std()).await;
            }
            loop {
                match shared.drivers.runtime.find(id, attempt).await {
                    Ok(found) => return Some(Event::Recovered(found)),
                    Err(problem) => tracing::error!(%problem, replica = %id, "failed to look up container"),
                }
                tokio::time::sleep(WORKER_RECOVERY_WAIT.to_std()).await;
            }
        }));
    }

    /// Waits for a start in progress so that it is not interrupted midway. The next agent adopts the result.
    async fn finish_start(&mut self) {
        if !matches!(self.record.machine.state(), State::Starting { .. }) {
            return;
        }
        let finished = async { while self.tasks.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_GRACE.to_std(), finished).await;
    }
}

async fn wait_current(current: &mut Option<BoxFuture<'static, Option<Event>>>) -> Option<Event> {
    match current {
        Some(operation) => {
            let event = operation.await;
            *current = None;
            event
        }
        None => std::future::pending().await,
    }
}

/// Releases the network last, since sidecars may still send data while they stop.
async fn release(shared: &Shared, item: &ReplicaAssignment, starts: &StartTracker) -> Result<(), ApiError> {
    shared.drivers.runtime.release(item.id).await?;
    auxiliary::stop_all(shared, item, starts).await?;
    traffic::linger(shared, item.id).await;
    shared.drivers.network.detach(item.id).await
}

async fn remove(shared: &Arc<Shared>, item: &ReplicaAssignment, starts: &StartTracker) -> Result<(), ApiError> {
    release(shared, item, starts).await?;
    auxiliary::remove(shared, item).await?;
    shared.drivers.volumes.remove(item.id).await
}

/// Returns the command of a health check. The shell form runs in the image's shell, as in Docker.
pub(crate) fn probe_command(test: &HealthTest, shell: Vec<String>) -> Vec<String> {
    match test {
        HealthTest::Disabled | HealthTest::Image => Vec::new(),
        HealthTest::Exec(command) => command.clone(),
        HealthTest::Shell(line) => {
            let mut command = shell;
            if command.is_empty() {
                command = vec!["/bin/sh".to_string(), "-c".to_string()];
            }
            command.push(line.clone());
            command
        }
    }
}

pub(super) fn truncate_output(mut output: String) -> String {
    if let Some((end, _)) = output.char_indices().find(|(at, _)| *at >= PROBE_OUTPUT_MAX) {
        output.truncate(end);
    }
    output
}
