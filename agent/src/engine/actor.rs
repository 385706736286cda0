//! One actor task per standalone container. It turns commands into events of the container's state machine, executes the
//! machine's actions, and replies once a command has taken effect.
//!
//! **Invariant:** `select` only picks the next event; `apply` changes the state and never awaits.
//! **Invariant:** dropping an actor stops nothing: the container keeps running, and the next agent adopts it.

mod host_tasks;

use std::collections::VecDeque;
use std::sync::Arc;

use gantry_lifecycle::{ContainerEvent, RecoveredContainer, Stage};
use gantry_model::container::{ContainerStatus, NetworkMembership, NetworkMode};
use gantry_model::{ApiError, Cause, DurationMs, ErrorCode, Timestamp};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::command::{Command, ContainerUpdate, Reply, Stop};
use super::context::{ContainerView, EngineContext};
use super::journal::Attributes;
use super::launch::{Launched, StartError};
use super::membership;
use super::record::{Addresses, Record};
use crate::container::attach::AttachRequest;
use crate::drivers::ReadyImage;
use crate::host::blocking;
use crate::limits::RECORD_SAVE_RETRY;
use crate::node::shutdown::{Participant, Step};

/// Work that surrounds the runs of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Task {
    /// The previous agent's container is being looked up. Commands wait, because they depend on the result.
    Recovering,
    /// The container has ended, and its network resources are being released.
    Releasing,
    /// The container is being removed.
    Removing,
}

/// The actor of one standalone container.
pub(crate) struct Actor {
    context: Arc<EngineContext>,
    record: Record,
    inbox: mpsc::Receiver<Command>,
    view: watch::Sender<ContainerView>,
    shutdown: CancellationToken,
    node_shutdown: Participant,
    /// Whether the machine shuts down, so that the container must stop and may not start.
    is_suspending: bool,
    /// Cancelled once a client has asked for the removal or waits for it.
    pub(super) removal_wanted: CancellationToken,
    task: Option<Task>,
    tasks: JoinSet<Outcome>,
    /// The image from the last start, while it can be reused for the next one.
    image: Option<ReadyImage>,
    /// The clients to attach to the next start.
    clients: Vec<AttachRequest>,
    /// Callers waiting for the start in progress.
    start_waiters: Vec<Reply>,
    /// Callers waiting for the container to exit, or for the removal in progress.
    exit_waiters: Vec<Reply>,
    /// Whether a caller has stopped the container, which is an event once it has been released.
    is_stopping: bool,
    /// Commands to run once the container has been released.
    pending: VecDeque<Command>,
    saves: SaveState,
    /// Held while writing to the container's directory, so that no record is written while the directory is being
    /// removed.
    dir_lock: Lock,
    /// Held while changing network attachments, so that a change that races with an exit is cleaned up afterwards.
    network_lock: Lock,
    /// Set while a network change is in progress. Queues further network commands, which depend on its result.
    queued_network_commands: Option<VecDeque<Command>>,
}

/// Serializes operations.
type Lock = Arc<tokio::sync::Mutex<()>>;

/// Only one save runs at a time. Changes made during a save are coalesced into one further save.
#[derive(Debug, Default)]
struct SaveState {
    in_flight: bool,
    dirty: bool,
    /// Whether a record has been written to disk.
    done: bool,
    /// When to save again, if the last save has failed. Otherwise the next agent could start a container that was stopped.
    retry_at: Option<Timestamp>,
    /// Callers waiting for the final save.
    waiting: Vec<Reply>,
}

/// The result of a background task.
enum Outcome {
    Found(RecoveredContainer),
    Started(Result<Box<Launched>, StartError>),
    Event(ContainerEvent),
    Released(Result<(), ApiError>),
    Removed(Result<(), ApiError>, Option<Reply>),
    Frozen {
        frozen: bool,
        result: Result<(), ApiError>,
        reply: Reply,
    },
    /// A network change finished. On failure the container keeps its previous networks.
    NetworksChanged {
        networks: Vec<NetworkMembership>,
        result: Result<Addresses, ApiError>,
        reply: Reply,
    },
    /// A resource update was applied or rejected.
    ResourcesUpdated {
        changes: Box<ContainerUpdate>,
        result: Result<(), ApiError>,
        reply: Reply,
    },
    Saved(Result<(), ApiError>),
    /// The task has already replied, if a reply was needed.
    Done,
}

enum Wake {
    Command(Command),
    Task(Outcome),
    Crashed,
    Timer,
    SaveRetry,
    NodeShutdown(Step),
    Shutdown,
}

impl Actor {
    /// Creates an actor for a container that is not running.
    pub(super) fn new(
        context: Arc<EngineContext>,
        record: Record,
        image: Option<ReadyImage>,
        inbox: mpsc::Receiver<Command>,
        shutdown: CancellationToken,
    ) -> (Self, watch::Receiver<ContainerView>) {
        let view = ContainerView {
            record: Arc::new(record.clone()),
            is_removed: false,
            is_releasing: false,
            has_failed_removal: false,
        };
        let (view, seen) = watch::channel(view);
        let actor = Self {
            node_shutdown: context.shared.node_shutdown.join(),
            is_suspending: false,
            context,
            record,
            inbox,
            view,
            shutdown,
            removal_wanted: CancellationToken::new(),
            task: None,
            tasks: JoinSet::new(),
            image,
            clients: Vec::new(),
            start_waiters: Vec::new(),
            exit_waiters: Vec::new(),
            is_stopping: false,
            pending: VecDeque::new(),
            saves: SaveState::default(),
            dir_lock: Lock::default(),
            network_lock: Lock::default(),
            queued_network_commands: None,
        };
        (actor, seen)
    }

    /// Makes the actor look up the previous agent's container first.
    pub(super) fn recover(mut self) -> Self {
        self.task = Some(Task::Recovering);
        self.find();
        self
    }

    /// Runs until the container is removed or the agent shuts down.
    pub(super) async fn run(mut self) {
        loop {
            match self.select().await {
                Wake::Shutdown => return self.finish().await,
                wake => self.apply(wake),
            }
            if self.view.borrow().is_removed {
                return;
            }
        }
    }

    async fn select(&mut self) -> Wake {
        let is_recovering = self.task == Some(Task::Recovering);
        let is_held = is_recovering || (self.is_suspending && !self.record.lifecycle.has_process());
        let timer = self.record.lifecycle.machine().wake_at().filter(|_| !is_held);
        let save_retry_at = self.saves.retry_at.filter(|_| !self.saves.in_flight);
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => Wake::Shutdown,
            step = self.node_shutdown.next_step() => Wake::NodeShutdown(step),
            Some(outcome) = self.tasks.join_next() => outcome.map_or(Wake::Crashed, Wake::Task),
            Some(command) = self.inbox.recv(), if !is_recovering => Wake::Command(command),
            () = self.context.shared.clock.sleep_until(timer), if timer.is_some() => Wake::Timer,
            () = self.context.shared.clock.sleep_until(save_retry_at) => Wake::SaveRetry,
        }
    }

    fn apply(&mut self, wake: Wake) {
        match wake {
            Wake::Command(command) => self.command(command),
            Wake::Task(outcome) => self.outcome(outcome),
            Wake::Timer => self.step(ContainerEvent::Tick),
            Wake::SaveRetry => self.save(),
            Wake::Crashed => {
                tracing::error!(container = %self.record.id, "container operation crashed; re-reading the container state");
                self.resume_network_commands();
                self.find();
            }
            Wake::NodeShutdown(Step::Stop { .. }) => self.is_suspending = true,
            Wake::NodeShutdown(Step::Withdraw) | Wake::Shutdown => {}
        }
        if self.is_suspending && self.task.is_none() {
            self.suspend();
        }
    }

    /// Stops the container for a shutdown of the machine. That is the first half of a restart, so it counts neither as a failure nor as
    /// a manual stop, and the next agent starts the container if it has a restart policy.
    fn suspend(&mut self) {
        match self.stage() {
            Stage::Running { .. } if self.record.lifecycle.machine().is_wanted() => {
                self.on_event(ContainerEvent::Restart);
            }
            Stage::Running { .. } => self.on_event(ContainerEvent::Stop(Stop::default())),
            Stage::Preparing { .. } | Stage::Starting | Stage::Stopping { .. } => {}
            Stage::Idle | Stage::Backoff { .. } | Stage::Ended(_) => self.node_shutdown.finish(),
        }
    }

    fn command(&mut self, command: Command) {
        if let Some(waiting) = &mut self.queued_network_commands
            && matches!(command, Command::Connect { .. } | Command::Disconnect { .. })
        {
            return waiting.push_back(command);
        }
        match command {
            Command::Start { watcher, reply } => self.on_start(watcher, reply),
            Command::Attach { client, exits } => {
                // The caller may have disconnected.
                let _ = exits.send(self.record.lifecycle.exits);
                self.clients.retain(|client| !client.started.is_closed());
                self.clients.push(client);
                self.attach_to_process();
            }
            Command::Stop {
                stop,
                then_start,
                reply,
            } => self.on_stop(stop, then_start, reply),
            Command::Kill { signal, reply } => self.on_kill(signal, reply),
            Command::Freeze { frozen, reply } => self.on_freeze(frozen, reply),
            Command::Remove { force, volumes, reply } => self.on_remove(force, volumes, reply),
            Command::Rename { name, reply } => {
                let before = std::mem::replace(&mut self.record.name, name);
                self.context.release_name(self.record.id, &before);
                membership::renamed(&self.context, &self.record);
                self.changed();
                respond(reply, Ok(()));
            }
            Command::Connect { joined, reply } => self.on_connect(joined, reply),
            Command::Disconnect { network, reply } => self.on_disconnect(&network, reply),
            Command::Persist { reply } => {
                if self.saves.done && !self.saves.in_flight && self.saves.retry_at.is_none() {
                    return respond(reply, Ok(()));
                }
                self.saves.waiting.push(reply);
                if !self.saves.in_flight {
                    self.save();
                }
            }
            Command::Update { changes, reply } => self.on_update(*changes, reply),
        }
    }

    fn outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Found(found) => self.on_found(found),
            Outcome::Started(Ok(started)) => self.on_started(*started),
            Outcome::Started(Err(failure)) => self.on_start_failed(failure),
            Outcome::Event(event) => self.on_event(event),
            Outcome::Released(result) => self.on_released(result),
            Outcome::Removed(result, reply) => self.on_removed(result, reply),
            Outcome::Frozen { frozen, result, reply } => {
                if result.is_ok() {
                    self.on_event(ContainerEvent::Paused(frozen));
                }
                respond(reply, result);
            }
            Outcome::ResourcesUpdated { changes, result, reply } => {
                if result.is_ok() {
                    self.apply_update(*changes);
                }
                respond(reply, result);
            }
            Outcome::NetworksChanged {
                networks,
                result,
                reply,
            } => {
                let changed = result.map(|addresses| {
                    self.record.spec.network = NetworkMode::Own(networks);
                    if self.record.lifecycle.has_process() {
                        self.record.addresses = addresses;
                    }
                    self.changed();
                });
                respond(reply, changed);
                self.resume_network_commands();
            }
            Outcome::Saved(result) => self.on_saved(&result),
            Outcome::Done => {}
        }
    }

    fn on_saved(&mut self, result: &Result<(), ApiError>) {
        self.saves.in_flight = false;
        self.saves.done |= result.is_ok();
        let was_failing = self.saves.retry_at.take().is_some();
        if let Err(error) = result {
            self.saves.retry_at = Some(self.now().after(RECORD_SAVE_RETRY));
            if !was_failing {
                tracing::error!(%error, container = %self.record.id, "failed to save container record; retrying");
            }
        }
        if std::mem::take(&mut self.saves.dirty) {
            return self.save();
        }
        for reply in std::mem::take(&mut self.saves.waiting) {
            respond(reply, result.clone());
        }
    }

    fn stage(&self) -> Stage {
        self.record.lifecycle.machine().stage()
    }

    /// Returns whether the container has no process and none is being started or scheduled.
    fn is_at_rest(&self) -> bool {
        matches!(self.stage(), Stage::Idle | Stage::Ended(_))
    }

    /// Returns whether the container is removed once it has been released: it is not being restarted.
    fn removes_itself(&self) -> bool {
        let is_restarting = self
            .pending
            .iter()
            .any(|command| matches!(command, Command::Start { .. }));
        self.record.spec.auto_remove && self.record.lifecycle.exits > 0 && !is_restarting
    }

    /// Passes an event to the machine and begins the resulting actions.
    fn step(&mut self, event: ContainerEvent) {
        let now = self.now();
        for action in self.record.step(event, now) {
            self.begin(action);
        }
    }

    /// Handles an event that may change the visible state, and releases the container if it has ended.
    fn on_event(&mut self, event: ContainerEvent) {
        let before = self.record.lifecycle.clone();
        let was_at_rest = self.is_at_rest();
        self.step(event);
        if self.is_at_rest() && !was_at_rest {
            self.release();
        } else if self.record.lifecycle != before {
            self.changed();
        }
    }

    fn on_start(&mut self, watcher: Option<AttachRequest>, reply: Reply) {
        match (self.task, self.stage()) {
            _ if self.is_suspending => {
                let hint = "start it when the node has booted again";
                respond(
                    reply,
                    Err(self.conflict("cannot start: its node is shutting down", hint)),
                );
            }
            (Some(task), _) if task == Task::Removing || (task == Task::Releasing && self.removes_itself()) => {
                respond(reply, Err(self.conflict("is being removed", "")));
            }
            (Some(_), _) | (None, Stage::Stopping { .. }) => {
                self.pending.push_back(Command::Start { watcher, reply });
            }
            (None, Stage::Idle | Stage::Backoff { .. } | Stage::Ended(_)) => {
                self.start_waiters.push(reply);
                self.clients.extend(watcher);
                self.step(ContainerEvent::Start);
            }
            (None, Stage::Preparing { .. } | Stage::Starting) => self.start_waiters.push(reply),
            (None, Stage::Running { .. }) => {
                let result = match self.record.lifecycle.state.status {
                    ContainerStatus::Paused => Err(self.conflict("is paused", "unpause it with `gantry unpause`")),
                    _ => Ok(()),
                };
                respond(reply, result);
            }
        }
    }

    fn on_stop(&mut self, stop: Stop, then_start: bool, reply: Reply) {
        match (self.task, self.stage()) {
            (Some(_), _) if then_start => self.on_start(None, reply),
            (Some(Task::Removing), _) => respond(reply, Ok(())),
            (Some(_), _) => self.queue_after_exit(then_start, reply),
            (None, Stage::Idle | Stage::Backoff { .. } | Stage::Ended(_)) if then_start => self.on_start(None, reply),
            (None, Stage::Idle | Stage::Ended(_)) => respond(reply, Ok(())),
            (None, _) => {
                self.queue_after_exit(then_start, reply);
                self.is_stopping = true;
                self.on_event(ContainerEvent::Stop(stop));
            }
        }
    }

    fn queue_after_exit(&mut self, then_start: bool, reply: Reply) {
        if then_start {
            self.pending.push_back(Command::Start { watcher: None, reply });
        } else {
            self.exit_waiters.push(reply);
        }
    }

    fn on_remove(&mut self, force: bool, volumes: bool, reply: Reply) {
        match self.task {
            Some(Task::Removing) if self.record.spec.auto_remove => {
                self.removal_wanted.cancel();
                self.exit_waiters.push(reply);
            }
            Some(Task::Removing) => respond(reply, Err(self.conflict("is already being removed", ""))),
            None if self.is_at_rest() => {
                self.removal_wanted.cancel();
                self.remove(volumes, Some(reply));
            }
            None if !force => {
                let hint = "stop the container before removing it, or use --force";
                let is_paused = self.record.lifecycle.machine().is_paused();
                respond(
                    reply,
                    Err(self.conflict(if is_paused { "is paused" } else { "is still running" }, hint)),
                );
            }
            Some(Task::Recovering | Task::Releasing) | None => {
                self.pending.push_back(Command::Remove { force, volumes, reply });
                if !self.is_at_rest() {
                    let grace = Some(DurationMs::ZERO);
                    let signal = None;
                    self.on_event(ContainerEvent::Stop(Stop { grace, signal }));
                }
            }
        }
    }

    fn on_found(&mut self, found: RecoveredContainer) {
        self.task = None;
        // The restart policy applies to an exit that the agent missed, like to any other.
        let had_process = self.record.lifecycle.has_process();
        let has_exited = had_process && matches!(found, RecoveredContainer::Exited(_));
        self.step(ContainerEvent::Recovered(found));
        if !self.is_at_rest() {
            return self.changed();
        }
        let spec = &self.record.spec;
        let was_suspended = self.stage() == Stage::Idle;
        if (was_suspended || !has_exited)
            && self
                .record
                .lifecycle
                .starts_with_agent(&spec.restart, spec.unless_stopped)
        {
            let (reply, _) = oneshot::channel();
            self.pending.push_back(Command::Start { watcher: None, reply });
        }
        self.release();
    }

    /// Takes over the result of a launch and returns its event.
    fn record_launch(&mut self, launched: Launched) -> ContainerEvent {
        self.record.addresses = launched.addresses;
        self.record.ports = launched.ports;
        self.image = Some(launched.image);
        ContainerEvent::Started {
            attempt: self.record.lifecycle.attempt(),
            pid: launched.running.pid,
            at: launched.running.started_at,
        }
    }

    fn on_started(&mut self, launched: Launched) {
        if let NetworkMode::Own(networks) = &mut self.record.spec.network {
            for joined in networks {
                self.context.pin_network(joined, true);
            }
        }
        let event = self.record_launch(launched);
        let now = self.now();
        let actions = self.record.step(event, now);
        // The journal must show the start before the signal of a stop that was waiting for it.
        self.changed();
        actions.into_iter().for_each(|action| self.begin(action));
        self.attach_to_process();
        self.announce_to_links();
        for reply in std::mem::take(&mut self.start_waiters) {
            respond(reply, Ok(()));
        }
    }

    fn on_start_failed(&mut self, StartError { failure, lacks_network }: StartError) {
        let exit_code = failure.exit_code;
        // Gantry's own clients take this code for a missing container.
        let code = match lacks_network && self.record.spec.docker_config.is_some() {
            true => ErrorCode::NotFound,
            false => ErrorCode::Invalid,
        };
        let error =
            ApiError::new(code, self.record.object(), failure.reason.clone()).caused_by(Cause::StartFailed(exit_code));
        let policy = self.record.policy();
        let now = self.now();
        self.record
            .lifecycle
            .start_failed(failure.into(), exit_code, &policy, now);
        self.image = None;
        self.clients.clear();
        // Update the record first, so that callers see the reason there too.
        self.release();
        for reply in std::mem::take(&mut self.start_waiters) {
            respond(reply, Err(error.clone()));
        }
    }

    fn on_released(&mut self, result: Result<(), ApiError>) {
        if let Err(error) = result {
            tracing::warn!(%error, container = %self.record.id, "failed to release container network; will retry on removal");
        } else {
            self.record.addresses = Addresses::default();
            self.record.ports.clear();
        }
        self.task = None;
        self.changed();
        if std::mem::take(&mut self.is_stopping) {
            self.context
                .journal
                .emit_container(&self.record, "stop", Attributes::new());
        }
        let was_stopped = !self.exit_waiters.is_empty();
        for reply in std::mem::take(&mut self.exit_waiters) {
            respond(reply, Ok(()));
        }
        if self.pending.is_empty() && self.removes_itself() {
            let has_run = self.record.lifecycle.state.error.is_empty();
            if was_stopped || !has_run || self.record.spec.docker_config.is_none() {
                self.removal_wanted.cancel();
            }
            return self.remove(true, None);
        }
        for command in std::mem::take(&mut self.pending) {
            self.command(command);
        }
    }

    fn on_removed(&mut self, result: Result<(), ApiError>, reply: Option<Reply>) {
        match &result {
            Ok(()) => {
                self.context.unregister(self.record.id);
                self.context
                    .journal
                    .emit_container(&self.record, "destroy", Attributes::new());
                self.view.send_modify(|view| view.is_removed = true);
            }
            Err(error) => {
                tracing::warn!(%error, container = %self.record.id, "failed to remove container");
                self.task = None;
                self.record.lifecycle.state.status = ContainerStatus::Exited;
                self.record.lifecycle.state.error = error.to_string();
                self.changed();
                self.view.send_modify(|view| view.has_failed_removal = true);
            }
        }
        for reply in std::mem::take(&mut self.exit_waiters).into_iter().chain(reply) {
            respond(reply, result.clone());
        }
    }

    fn conflict(&self, reason: &str, hint: &str) -> ApiError {
        ApiError::conflict(self.record.object(), reason).hint(hint)
    }

    fn now(&self) -> Timestamp {
        self.context.shared.clock.now()
    }

    /// Waits for a start in progress so that it is not interrupted midway. The next agent adopts the result.
    async fn finish(mut self) {
        let is_busy = self.task.is_some() || self.stage() == Stage::Starting;
        if is_busy || self.saves.in_flight {
            let timeout = gantry_rpc::timeouts::STARTS_GRACE.to_std();
            while let Ok(Some(outcome)) = tokio::time::timeout(timeout, self.tasks.join_next()).await {
                if let Ok(Outcome::Started(Ok(started))) = outcome {
                    let event = self.record_launch(*started);
                    let now = self.now();
                    self.record.step(event, now);
                    break;
                } else if !is_busy {
                    break;
                }
            }
        }
        let store = self.context.store.clone();
        let record = self.record;
        let _saved = blocking(move || store.save(&record)).await;
    }
}

/// Sends the result, ignoring the error if the caller has disconnected.
fn respond(reply: Reply, result: Result<(), ApiError>) {
    drop(reply.send(result));
}
