//! One worker task per replica, which executes the actions of its lifecycle machine using the drivers.
//!
//! Actions begin in order. Short ones (save, signal, release) are awaited. Long ones (prepare, start, checks, hooks, wait
//! for exit) run as background tasks, and their results are fed back as events.
//!
//! **Invariant:** `select` only picks the next event; `apply` changes the state and never awaits.
//! **Invariant:** dropping a worker stops nothing: containers keep running, and the next worker adopts them.

mod disk;
mod fetch_progress;
mod images;
mod in_place;
mod membership;
mod memory;
mod node_shutdown;
mod reports;
mod teardown;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;
use gantry_lifecycle::{
    Action, Attempt, ContainerAction, ContainerEvent, Event, Failure, ListenPhase, Machine, Operation, Policy, Role,
    State,
};
use gantry_model::assignment::ReplicaAssignment;
use gantry_model::phase::{Desired, OomCause};
use gantry_model::spec::{ContainerSpec, Resources, RestartCondition};
use gantry_model::{ApiError, DurationMs, ReplicaId, Timestamp};
use gantry_rpc::task::JoinSetExt;
use gantry_rpc::timeouts::STARTS_GRACE;
use gantry_telemetry::SPAN_TARGET;
use tokio::sync::{Mutex, broadcast, watch};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::drain::Drain;
use super::error::PrepareError;
use super::prepare::prepare_container;
use super::volumes::{RETRY_INTERVAL, follow_changes};
use super::{joins, traffic};
use crate::container::probe;
use crate::container::process::{self, Process};
use crate::data_dir::{ImageMetadata, Record};
use crate::drivers::{LaunchSpec, volumes};
use crate::node::context::Shared;
use crate::node::health;
use crate::node::one_off::Handover;
use crate::node::shutdown::{Participant, Step};

/// A command for a worker. Only the latest matters, since a replica's desired state never decreases.
#[derive(Debug, Clone)]
pub(crate) enum Command {
    /// A new assignment from the leader.
    Put(Arc<ReplicaAssignment>),
    /// The replica is no longer in the assignment set.
    Unassigned,
    /// The replica must stop although it is still assigned: it is exclusive and the lease has expired, or the cluster was recovered.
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
    evictions: watch::Receiver<BTreeMap<ReplicaId, String>>,
    requests: broadcast::Receiver<(ReplicaId, Event)>,
    /// The changes since the worker was created.
    pod_data: watch::Receiver<bool>,
    shutdown: CancellationToken,
    node_shutdown: Participant,
    /// Actions that have not started yet.
    queue: VecDeque<Action>,
    /// The action being awaited.
    current: Option<BoxFuture<'static, Outcome>>,
    /// When to save the record again, if the last save has failed.
    save_retry_at: Option<Timestamp>,
    tasks: JoinSet<Outcome>,
    /// Container starts, which are never cancelled midway.
    starts: JoinSet<Outcome>,
    /// The last preparation of each container. It keeps the container's volumes mounted.
    launches: BTreeMap<usize, Arc<LaunchSpec>>,
    /// Held during a preparation, because the containers share their network and volumes.
    prepare_lock: Arc<Mutex<()>>,
    /// The task that runs each container's hooks.
    hook_tasks: BTreeMap<usize, AbortHandle>,
    /// When the stop of each container's attempt began.
    stop_starts: BTreeMap<usize, (Attempt, Timestamp)>,
    /// The task that fetches each container's new image.
    image_tasks: BTreeMap<usize, AbortHandle>,
    /// The timer of the next report about the images that each container waits for.
    progress_timers: BTreeMap<usize, AbortHandle>,
    /// The task that waits for an OOM kill in each container.
    oom_tasks: BTreeMap<usize, AbortHandle>,
    /// The task that polls the replica's ports.
    listen_task: Option<AbortHandle>,
    /// A task updates the projected volumes.
    follows_projections: bool,
    /// A resize is in progress, or waits for its retry.
    is_resizing: bool,
    /// The lower total memory limit that the shared cgroup has before the containers get their new sizes.
    memory_cap: Option<gantry_model::ByteSize>,
    /// The leader no longer tracks the replica, so its removal need not be reported.
    unassigned: bool,
    /// The leader has removed the replica from its endpoints, so its stop follows the acknowledgements of all nodes.
    was_draining: bool,
    /// Set for a one-off command that starts with a client attached.
    handover: Option<Arc<Handover>>,
}

/// The result of a background task.
enum Outcome {
    Prepared(usize, Result<Arc<LaunchSpec>, Failure>),
    /// With the event that reports why, and the changes since the preparation began.
    Blocked(usize, ContainerEvent, watch::Receiver<bool>),
    Unblocked(usize),
    /// With the time since the preparation began.
    ProgressDue(usize, DurationMs),
    /// With the spec that names the container's new image.
    Fetched(usize, Box<ContainerSpec>),
    /// With the image and what its tag means now.
    Pulled(usize, String, Result<String, ApiError>),
    Resized(usize, Attempt, Result<Box<Resources>, in_place::ResizeError>),
    /// With the lower total memory limit, and whether the replica uses less.
    Capped(gantry_model::ByteSize, bool),
    ResizeDue,
    /// With the number of kills so far.
    OomKilled(usize, Attempt, u64, Option<OomCause>),
    Event(Option<Event>),
    Events(Vec<Event>),
    Saved(Result<(), ApiError>),
    /// With what the drain waits for.
    Draining(Box<Drain>, String),
}

/// The next event of the worker loop.
enum Wake {
    Command(Option<Command>),
    Evictions,
    NodeShutdown(Step),
    Request(Option<(ReplicaId, Event)>),
    Task(Result<Outcome, JoinError>),
    Timer,
    SaveRetry,
    Shutdown,
}

impl Worker {
    /// Creates a worker for a newly assigned replica. With `eviction`, it only stops what is left of the replica, for that reason.
    pub(crate) fn new(
        shared: Arc<Shared>,
        mut item: ReplicaAssignment,
        eviction: Option<String>,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        if let Some(spec) = item.with_current_images() {
            item.spec = spec;
        }
        let machine = Machine::new(Policy::of(&item.spec, traffic::ports(&item)));
        let desired = item.desired;
        let settings = in_place::settings(&item);
        let is_initializer = item.pod.as_ref().is_some_and(|pod| pod.is_initializer);
        let record = Record {
            item,
            machine,
            images: BTreeMap::new(),
            joined_volumes: BTreeMap::new(),
        };
        let mut worker = Self::of(shared, record, inbox, shutdown);
        settings.into_iter().for_each(|event| worker.step(event));
        if !is_initializer {
            worker.step(Event::Initialized);
        }
        worker.follow_template_changes(&worker.record.item.clone());
        if let Some(message) = eviction {
            worker.step(Event::Evicted(message));
        }
        worker.step(Event::Desired(desired));
        worker
    }

    fn of(
        shared: Arc<Shared>,
        record: Record,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        let one_off = record.item.spec.job.one_off.as_ref();
        let has_client = one_off.is_some_and(|one_off| one_off.attached);
        Self {
            handover: has_client.then(|| shared.one_offs.register(record.item.id)),
            evictions: shared.evictions.subscribe(),
            requests: shared.requests.subscribe(),
            pod_data: shared.pod_data.subscribe(),
            node_shutdown: shared.node_shutdown.join(),
            shared,
            record,
            inbox,
            shutdown,
            queue: VecDeque::new(),
            current: None,
            save_retry_at: None,
            tasks: JoinSet::new(),
            starts: JoinSet::new(),
            launches: BTreeMap::new(),
            prepare_lock: Arc::default(),
            hook_tasks: BTreeMap::new(),
            stop_starts: BTreeMap::new(),
            image_tasks: BTreeMap::new(),
            progress_timers: BTreeMap::new(),
            oom_tasks: BTreeMap::new(),
            listen_task: None,
            follows_projections: false,
            is_resizing: false,
            memory_cap: None,
            unassigned: false,
            was_draining: false,
        }
    }

    /// Creates a worker for a replica of the previous agent. It looks up the containers first.
    pub(crate) fn recover(
        shared: Arc<Shared>,
        record: Record,
        inbox: watch::Receiver<Option<Command>>,
        shutdown: CancellationToken,
    ) -> Self {
        let mut worker = Self::of(shared, record, inbox, shutdown);
        if let Some(observed) = worker.record.machine.resume(worker.shared.clock.now()) {
            worker.shared.outbox.report(worker.id(), observed);
        }
        // The connection of the client ended with the previous agent.
        if let Some(handover) = &worker.handover {
            handover.abandoned.cancel();
        }
        let item = &worker.record.item;
        if item.spec.may_have_docker_socket()
            && let Err(error) = worker.shared.docker_sockets.resume(item)
        {
            let message = format!("failed to serve its Docker socket again: {error}; restart the replica");
            worker.shared.outbox.warn(item.id, message);
        }
        worker.find_containers(false);
        worker
    }

    /// Runs until the replica is removed or the agent shuts down.
    pub(crate) async fn run(mut self) -> WorkerExit {
        // A recovered container may have exited already, and the shim that would report it may be blocked on disk I/O.
        (0..self.record.machine.containers().len()).for_each(|index| self.watch_process(index));
        self.watch_client();
        self.watch_projections();
        self.run_queued();
        loop {
            let wake = self.select().await;
            if matches!(wake, Wake::Shutdown) {
                self.finish_starts().await;
                return WorkerExit::Shutdown(self.id());
            }
            self.apply(wake);
            if self.record.machine.is_at_rest() && self.is_idle() {
                self.shared.csi.release(self.id());
                self.node_shutdown.finish();
            }
            if *self.record.machine.state() == State::Gone && self.is_idle() {
                return WorkerExit::Removed(self.id());
            }
        }
    }

    fn id(&self) -> ReplicaId {
        self.record.item.id
    }

    async fn select(&mut self) -> Wake {
        let timer = self.record.machine.wake_at().filter(|_| self.is_idle());
        let save_retry_at = self.save_retry_at.filter(|_| self.is_idle());
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => Wake::Shutdown,
            outcome = wait_current(&mut self.current) => Wake::Task(Ok(outcome)),
            Some(outcome) = self.starts.join_next() => Wake::Task(outcome),
            Some(outcome) = self.tasks.join_next() => Wake::Task(outcome),
            Ok(()) = self.inbox.changed() => Wake::Command(self.inbox.borrow_and_update().clone()),
            step = self.node_shutdown.next_step() => Wake::NodeShutdown(step),
            Ok(()) = self.evictions.changed() => Wake::Evictions,
            request = self.requests.recv() => Wake::Request(request.ok()),
            () = self.shared.clock.sleep_until(timer) => Wake::Timer,
            () = self.shared.clock.sleep_until(save_retry_at) => Wake::SaveRetry,
        }
    }

    fn apply(&mut self, wake: Wake) {
        match wake {
            // A replica's node and address never change, and of its template only what `images` and `in_place` follow.
            Wake::Command(Some(Command::Put(item))) => self.on_assignment(&item),
            Wake::Command(Some(Command::Unassigned)) => {
                self.unassigned = true;
                self.record.item.desired = Desired::Remove;
                self.step(Event::Unassigned);
            }
            Wake::Command(Some(Command::Fence)) => self.step(Event::LeaseLost),
            Wake::Evictions => {
                let message = self.evictions.borrow().get(&self.id()).cloned();
                if let Some(message) = message {
                    self.step(Event::Evicted(message));
                }
            }
            Wake::NodeShutdown(step) => self.on_node_shutdown(step),
            Wake::Request(Some((id, event))) if id == self.id() => self.step(event),
            Wake::Task(Ok(Outcome::Prepared(index, launch))) => self.on_prepared(index, launch),
            Wake::Task(Ok(Outcome::Blocked(index, event, changes))) => self.on_blocked(index, event, changes),
            Wake::Task(Ok(Outcome::ProgressDue(index, elapsed))) => self.on_progress_due(index, elapsed),
            Wake::Task(Ok(Outcome::Fetched(index, spec))) => self.on_fetched(index, spec),
            Wake::Task(Ok(Outcome::Pulled(index, image, digest))) => self.on_pulled(index, &image, digest),
            Wake::Task(Ok(Outcome::Unblocked(index))) => {
                if self.record.machine.containers()[index].is_preparing() {
                    self.prepare(index);
                }
            }
            Wake::Task(Ok(Outcome::Resized(index, attempt, result))) => self.on_resized(index, attempt, result),
            Wake::Task(Ok(Outcome::OomKilled(index, attempt, kills, cause))) => {
                self.on_oom_kill(index, attempt, kills, cause)
            }
            Wake::Task(Ok(Outcome::Capped(limit, fits))) => self.on_capped(limit, fits),
            Wake::Task(Ok(Outcome::ResizeDue)) => self.is_resizing = false,
            Wake::Task(Ok(Outcome::Event(Some(event)))) => self.step(event),
            Wake::Task(Ok(Outcome::Events(events))) => events.into_iter().for_each(|event| self.step(event)),
            Wake::Task(Ok(Outcome::Saved(result))) => self.on_saved(result),
            Wake::Task(Ok(Outcome::Draining(drain, obstacle))) => self.on_draining(drain, &obstacle),
            Wake::Task(Err(error)) if !error.is_cancelled() => {
                tracing::error!(replica = %self.id(), "replica operation crashed; re-reading the container state");
                self.find_containers(true);
            }
            Wake::Timer => self.step(Event::Tick),
            Wake::SaveRetry => self.queue.push_back(Action::Save),
            Wake::Command(None) | Wake::Request(_) | Wake::Task(Ok(Outcome::Event(None)) | Err(_)) | Wake::Shutdown => {
            }
        }
        self.resize();
        self.run_queued();
    }

    fn on_assignment(&mut self, item: &ReplicaAssignment) {
        self.unassigned = false;
        self.was_draining |= item.desired == Desired::Drain;
        self.follow_transfer(item);
        self.follow_images(item);
        self.record.item.desired = item.desired;
        self.record.item.is_watched = item.is_watched;
        if item.pod.as_ref().is_some_and(|pod| pod.keeps_layers) {
            self.record.item.pod.clone_from(&item.pod);
        }
        if item.is_watched {
            self.step(Event::DrainTimeout(item.spec.template.watched_drain_timeout()));
        }
        if let Some(grace) = item.stop_timeout {
            self.step(Event::StopTimeout(grace));
        }
        in_place::settings(item).into_iter().for_each(|event| self.step(event));
        self.follow_restart_policy(item);
        self.follow_template_changes(item);
        self.watch_projections();
        self.step(Event::Desired(item.desired));
    }

    /// Gives a replica that was released or adopted its new name.
    fn follow_transfer(&mut self, item: &ReplicaAssignment) {
        let own = &mut self.record.item;
        if own.service_name == item.service_name && own.service == item.service && own.slot == item.slot {
            return;
        }
        own.service_name.clone_from(&item.service_name);
        // Volumes that outlive the replica are named after its first service and slot.
        if !own.spec.keeps_anonymous_volumes() {
            own.service = item.service;
            own.slot = item.slot;
            own.revision = item.revision;
        }
        if self.is_live() {
            self.queue.push_back(Action::Save);
        }
    }

    /// Returns whether the replica has not ended yet.
    fn is_live(&self) -> bool {
        matches!(
            self.record.machine.state(),
            State::Assigned | State::Active | State::Stopping { .. }
        )
    }

    fn on_prepared(&mut self, index: usize, launch: Result<Arc<LaunchSpec>, Failure>) {
        self.unwatch_fetch(index);
        let event = match launch {
            Ok(launch) => {
                self.report_fetched(index);
                let image = ImageMetadata {
                    digest: Some(launch.image.digest),
                    ..ImageMetadata::from(&launch.image.config)
                };
                let image_health = image.health_check.clone();
                self.record.images.insert(index, image);
                if !self.record.container(index).0.joins.is_empty() {
                    let names = launch.mounts.iter().filter_map(volumes::name_of);
                    self.record.joined_volumes.insert(index, names.collect());
                }
                self.launches.insert(index, launch);
                ContainerEvent::Prepared { image_health }
            }
            Err(failure) => ContainerEvent::PrepareFailed(failure),
        };
        self.step(Event::Container(index, event));
    }

    fn on_blocked(&mut self, index: usize, event: ContainerEvent, mut changes: watch::Receiver<bool>) {
        self.unwatch_fetch(index);
        self.step(Event::Container(index, event));
        self.tasks.spawn_boxed(async move {
            let _ = tokio::time::timeout(RETRY_INTERVAL.to_std(), changes.changed()).await;
            Outcome::Unblocked(index)
        });
    }

    fn on_draining(&mut self, drain: Box<Drain>, obstacle: &str) {
        if self.record.machine.drains_until().is_none() {
            return;
        }
        let limit = self.record.machine.policy().drain_timeout;
        self.step(Event::Draining(format!(
            "draining: {obstacle}, waiting at most {limit}"
        )));
        self.tasks.spawn_boxed(continue_drain(Arc::clone(&self.shared), drain));
    }

    fn step(&mut self, event: Event) {
        let outcome = self.check_outcome(&event);
        let was_ready = self.record.machine.observed().ready;
        let actions = self.record.machine.step(event, self.shared.clock.now());
        self.queue.extend(actions);
        if was_ready {
            self.report_unready_at_once();
        }
        if let Some(outcome) = outcome {
            self.report_outcome(outcome);
        }
    }

    /// Makes the queued actions wait for an operation.
    fn wait_for(&mut self, operation: impl Future<Output = Option<Event>> + Send + 'static) {
        self.current = Some(Box::pin(async move { Outcome::Event(operation.await) }));
    }

    /// Whether a final exit that the agent did not witness is disregarded after a reboot: what an init container has set up may
    /// be gone, and a server may have exited because the host was shutting down.
    fn reruns_after_reboot(&self, index: usize) -> bool {
        let policy = &self.record.machine.policy().members[index].policy;
        (policy.role == Role::Init && !policy.runs_once)
            || (policy.role == Role::Service
                && (policy.restart.condition == RestartCondition::OnFailure || policy.restart.restarts_interrupted))
    }

    /// Returns the handover if a client attaches to this container, which is the first.
    fn handover_of(&self, index: usize) -> Option<Arc<Handover>> {
        self.handover
            .clone()
            .filter(|_| self.record.container(index).1 == self.id())
    }

    /// Stops a one-off command that is to be deleted when its client disconnects.
    fn watch_client(&mut self) {
        let is_temporary = self.record.item.spec.job.ttl.is_some();
        if let Some(handover) = self.handover.clone().filter(|_| is_temporary) {
            self.spawn(async move {
                handover.abandoned.cancelled().await;
                Some(Event::Evicted("stopped because its client disconnected".to_string()))
            });
        }
    }

    /// Keeps the projected volumes up to date until the replica is released.
    fn watch_projections(&mut self) {
        let mut volumes = self.record.item.spec.template.volumes.iter();
        if !self.follows_projections && self.is_live() && volumes.any(|volume| volume.projection.is_some()) {
            self.follows_projections = true;
            let shared = Arc::clone(&self.shared);
            let item = self.record.item.clone();
            let changes = self.pod_data.clone();
            let lock = Arc::clone(&self.prepare_lock);
            self.spawn(async move {
                follow_changes(&shared, item, changes, &lock).await;
                None
            });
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
            Action::Container(index, ContainerAction::Prepare) => self.pull_and_prepare(index),
            Action::Container(index, ContainerAction::Start(attempt)) => self.start(index, attempt),
            Action::Container(index, ContainerAction::Process(attempt, operation)) => {
                self.operate(index, attempt, operation);
            }
            Action::Membership(index, command) => self.run_member_command(index, command),
            Action::WatchPorts(attempt, phase) => self.watch_ports(attempt, phase),
            Action::AwaitPort(wait) => drop(self.spawn(traffic::await_port(self.shared.clone(), self.id(), wait))),
            Action::Drain(until) => self.begin_drain(until),
            Action::Release => self.release(),
            Action::Remove => self.remove(),
            Action::Forget => self.forget(),
            Action::Report(observed) => {
                if let Some(handover) = &self.handover {
                    handover.observe(&observed);
                }
                let machine = &self.record.machine;
                let is_current = observed.sequence == machine.observed().sequence;
                // The client of a one-off command attaches when it sees the preparation.
                let delay = machine.report_delay().filter(|_| is_current && self.handover.is_none());
                let due_at = delay.map(|delay| self.shared.clock.now().after(delay));
                self.shared.outbox.report_by(self.id(), observed, due_at);
            }
        }
    }

    fn prepare(&mut self, index: usize) {
        self.watch_fetch(index, DurationMs::ZERO);
        self.unwatch_memory(index);
        self.cancel_hooks(index);
        let shared = Arc::clone(&self.shared);
        let item = self.record.item.clone();
        let container = self.record.container(index).0.clone();
        let lock = Arc::clone(&self.prepare_lock);
        let handover = self.handover_of(index);
        self.tasks.spawn_boxed(async move {
            let guard = lock.lock().await;
            let changes = shared.pod_data.subscribe();
            let span = tracing::debug_span!(
                target: SPAN_TARGET,
                "prepare container",
                gantry.namespace = %item.namespace,
                gantry.replica = %item.name(),
                gantry.container = %container.name,
            );
            let launch = prepare_container(&shared, &item, &container).instrument(span).await;
            drop(guard);
            let launch = match (launch, handover) {
                (Ok(launch), Some(handover)) => handover.wait_for_client().await.map(|()| launch),
                (Ok(launch), None) => Ok(launch),
                (Err(PrepareError::Failed(failure)), _) => match health::blame_disk(&shared, &failure).await {
                    Some(message) => return Outcome::Blocked(index, ContainerEvent::DiskUnwritable(message), changes),
                    None => Err(failure),
                },
                (Err(PrepareError::Blocked(reason)), _) => {
                    return Outcome::Blocked(index, ContainerEvent::PrepareBlocked(reason), changes);
                }
                (Err(PrepareError::Unmounted(reason)), _) => {
                    return Outcome::Blocked(index, ContainerEvent::MountBlocked(reason), changes);
                }
            };
            Outcome::Prepared(index, launch.map(Arc::new))
        });
    }

    fn start(&mut self, index: usize, attempt: Attempt) {
        let Some(mut launch) = self.launches.get(&index).cloned() else {
            let failure = Failure {
                reason: "the container has not been prepared".to_string(),
                retryable: true,
            };
            return self.step(Event::Container(
                index,
                ContainerEvent::StartFailed { attempt, failure },
            ));
        };
        self.resize_launch(index, &mut launch);
        let shared = Arc::clone(&self.shared);
        let reruns = self.reruns_after_reboot(index);
        // A server is asked to exit only by an orderly shutdown, which syncs the disks, so its start need not wait for them.
        let options = match self.record.machine.policy().members[index].policy.role {
            Role::Service => gantry_env::WriteOptions::PRIVATE.unsynced(),
            _ => gantry_env::WriteOptions::PRIVATE,
        };
        let handover = self.handover_of(index);
        let runs_once = self.record.item.spec.is_one_off() && !reruns;
        let container = self.record.container(index).0;
        let joining = (!container.joins.is_empty()).then(|| (self.record.item.clone(), container.clone()));
        let pod_files = super::pod_files::PodFiles::of(&self.record, index);
        self.starts.spawn_boxed(async move {
            // The host may have lost power after the start of a one-off command and before that was recorded.
            let id = launch.id;
            let may_have_run = runs_once && shared.on_disk(move |disk| disk.has_rebooted_since_start(id)).await;
            let joined = match &joining {
                _ if may_have_run => Err(Failure {
                    reason: "its host rebooted while it was starting, so it may have run".to_string(),
                    retryable: false,
                }),
                Some((item, container)) => joins::with_namespaces(&shared, item, container, launch).await,
                None => Ok(launch),
            };
            let launch = match joined {
                Ok(launch) => pod_files.create(&shared, launch).await,
                Err(failure) => {
                    let event = ContainerEvent::StartFailed { attempt, failure };
                    return Outcome::Event(Some(Event::Container(index, event)));
                }
            };
            if reruns || runs_once {
                let id = launch.id;
                if let Err(error) = shared.on_disk(move |disk| disk.save_boot(id, options)).await {
                    tracing::warn!(%error, container = %id, "failed to save the boot ID");
                }
            }
            let runtime = shared.drivers.runtime.as_ref();
            let launched = match handover {
                Some(handover) => handover.launch(runtime, &launch, attempt).await,
                None => runtime.launch(launch, attempt).await,
            };
            let event = match launched {
                Ok(running) => ContainerEvent::Started {
                    attempt,
                    pid: running.pid,
                    at: running.started_at,
                },
                Err(failure) => return disk::failed_start(&shared, index, attempt, failure.into()).await,
            };
            Outcome::Event(Some(Event::Container(index, event)))
        });
    }

    fn operate(&mut self, index: usize, attempt: Attempt, operation: Operation) {
        self.report_late_kill(index, attempt, &operation);
        let (container, id) = self.record.container(index);
        let image = self.record.images.get(&index).cloned().unwrap_or_default();
        let process = Process {
            runtime: Arc::clone(&self.shared.drivers.runtime),
            clock: self.shared.clock.clone(),
            id,
            attempt,
            route: probe::Route::to(&self.record.item),
            stop_signal: process::stop_signal(&container.spec, &image),
            shell: image.shell,
        };
        let execution = process.execute(operation.clone());
        let event = async move { execution.await.map(|event| Event::Container(index, event)) };
        match operation {
            // Awaited, so that a signal cannot reach the container of a later attempt.
            Operation::Signal { .. } | Operation::Kill => {
                self.cancel_hooks(index);
                self.wait_for(event);
            }
            Operation::Hooks(..) => {
                self.cancel_hooks(index);
                let task = self.spawn(event);
                self.hook_tasks.insert(index, task);
            }
            Operation::Wait => {
                self.watch_process(index);
                self.watch_joins(index);
                self.watch_memory(index);
                let reader = self.message_reader(index);
                self.tasks
                    .spawn_boxed(async move { Outcome::Events(reader.precede(event.await).await) });
            }
            Operation::Check(_) => drop(self.spawn(event)),
        }
    }

    fn spawn(&mut self, event: impl Future<Output = Option<Event>> + Send + 'static) -> AbortHandle {
        self.tasks.spawn_boxed(async move { Outcome::Event(event.await) })
    }

    fn cancel_hooks(&mut self, index: usize) {
        if let Some(task) = self.hook_tasks.remove(&index) {
            task.abort();
        }
    }

    /// Notices the exit of a container's process before its status is on disk.
    fn watch_process(&mut self, index: usize) {
        let container = &self.record.machine.containers()[index];
        let (Some(pid), attempt) = (container.pid(), container.attempt()) else {
            return;
        };
        let shared = Arc::clone(&self.shared);
        let id = self.id();
        self.spawn(async move {
            if let Err(error) = shared.drivers.runtime.wait_process(pid).await {
                tracing::warn!(%error, replica = %id, "failed to watch the container process; its exit will be noticed once it is recorded");
                return None;
            }
            Some(Event::Container(index, ContainerEvent::Exiting { attempt }))
        });
    }

    /// Restarts a container that is left behind in the namespace of a container that was restarted or replaced.
    fn watch_joins(&mut self, index: usize) {
        let runs_once = matches!(
            self.record.machine.policy().members[index].policy.role,
            Role::Init | Role::Job | Role::Ephemeral
        );
        let Some(pid) = self.record.machine.containers()[index].pid().filter(|_| !runs_once) else {
            return;
        };
        // A container of the previous agent has no launch.
        let is_fresh = self.launches.contains_key(&index);
        let used = self.record.container(index).0.joins.clone();
        for join in used.into_inner() {
            let shared = Arc::clone(&self.shared);
            let item = self.record.item.clone();
            self.spawn(async move {
                if !joins::is_left_behind(&shared, &item, &join, pid, is_fresh).await {
                    return None;
                }
                shared.outbox.warn(item.id, format!("restarts to use the new {join}"));
                Some(Event::Container(index, ContainerEvent::Restart))
            });
        }
    }

    fn watch_ports(&mut self, attempt: Attempt, phase: ListenPhase) {
        let shared = Arc::clone(&self.shared);
        let id = self.id();
        let ports = self.record.machine.policy().ports.clone();
        let timeout = traffic::listen_timeout(&self.record.item.spec);
        let task = self.spawn(async move {
            let warning = traffic::wait_listening(&shared, id, &ports, phase, timeout).await;
            Some(Event::Listening { attempt, warning })
        });
        if let Some(before) = self.listen_task.replace(task) {
            before.abort();
        }
    }

    fn begin_drain(&mut self, until: Timestamp) {
        let shared = Arc::clone(&self.shared);
        let item = self.record.item.clone();
        let is_withdrawn = self.was_draining && item.desired >= Desired::Stop;
        let drain = Box::new(Drain::new(&item, shared.clock.now(), until));
        self.tasks.spawn_boxed(async move {
            if traffic::needs_no_drain(&shared, &item, is_withdrawn).await {
                return Outcome::Event(Some(Event::Drained));
            }
            continue_drain(shared, drain).await
        });
    }

    /// Waits for the starts in progress so that they are not interrupted midway. The next agent adopts the result.
    async fn finish_starts(&mut self) {
        let finished = async { while self.starts.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(STARTS_GRACE.to_std(), finished).await;
    }
}

async fn continue_drain(shared: Arc<Shared>, mut drain: Box<Drain>) -> Outcome {
    match drain.wait(&shared).await {
        Some(obstacle) => Outcome::Draining(drain, obstacle),
        None => Outcome::Event(Some(Event::Drained)),
    }
}

async fn wait_current(current: &mut Option<BoxFuture<'static, Outcome>>) -> Outcome {
    match current {
        Some(operation) => {
            let outcome = operation.await;
            *current = None;
            outcome
        }
        None => std::future::pending().await,
    }
}
