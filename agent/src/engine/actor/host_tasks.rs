//! Host operations of an actor. Each spawns a background task whose result is fed back to the actor.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use gantry_lifecycle::{Attempt, ContainerAction, ContainerEvent, Operation};
use gantry_model::container::{ContainerStatus, NetworkMembership, NetworkMode};
use gantry_model::spec::{RestartCondition, SwapLimit};
use gantry_model::{ApiError, Subject};
use gantry_rpc::task::JoinSetExt;
use nix::libc;

use super::{Actor, ContainerUpdate, Lock, Outcome, Reply, Task, respond};
use crate::container::probe::Route;
use crate::container::process::{self, Process, with_retries};
use crate::engine::command::Command;
use crate::engine::context::{ContainerView, EngineContext};
use crate::engine::journal::Attributes;
use crate::engine::store::RecordStore;
use crate::engine::{launch, links, networks};
use crate::host::blocking;

/// How long an auto-remove container of a Docker client stays after its exit. Some clients ask for its log and its exit code only
/// after they have started it, which works because dockerd takes longer to remove a container.
const LINGER: Duration = Duration::from_millis(500);

/// A change to a container's networks.
enum NetworkChange {
    Join(NetworkMembership),
    Leave(NetworkMembership),
}

impl Actor {
    /// Publishes the current record and schedules a save.
    pub(super) fn changed(&mut self) {
        let before = self.view.send_replace(ContainerView {
            record: Arc::new(self.record.clone()),
            is_removed: false,
            is_releasing: self.task == Some(Task::Releasing),
            has_failed_removal: false,
        });
        let anonymous = || self.context.shared.drivers.volumes.anonymous(self.record.id);
        self.context
            .journal
            .emit_changes(&before.record, &self.record, &anonymous);
        self.save();
    }

    pub(super) fn save(&mut self) {
        if self.saves.in_flight {
            self.saves.dirty = true;
            return;
        }
        self.saves.in_flight = true;
        let store = self.context.store.clone();
        let record = self.record.clone();
        let dir_lock = Arc::clone(&self.dir_lock);
        // The removal would wait for the sync.
        let is_leaving =
            self.task == Some(Task::Removing) || matches!(self.pending.front(), Some(Command::Remove { .. }));
        let save = if is_leaving {
            RecordStore::save_unsynced
        } else {
            RecordStore::save
        };
        self.tasks.spawn_boxed(async move {
            let _guard = dir_lock.lock().await;
            Outcome::Saved(blocking(move || save(&store, &record)).await)
        });
    }

    pub(super) fn find(&mut self) {
        let context = Arc::clone(&self.context);
        let id = self.record.id;
        let attempt = self.record.lifecycle.attempt();
        self.tasks.spawn_boxed(async move {
            Outcome::Found(process::find(context.runtime.as_ref(), id, attempt, |_| {}).await)
        });
    }

    pub(super) fn begin(&mut self, action: ContainerAction) {
        match action {
            // The launch prepares the container while it saves the record, which is faster than one after the other.
            ContainerAction::Prepare => {
                let image_health = self.record.image.health_check.clone();
                self.step(ContainerEvent::Prepared { image_health });
            }
            ContainerAction::Start(_) => self.launch(),
            ContainerAction::Process(attempt, operation) => self.operate(attempt, operation),
        }
    }

    fn launch(&mut self) {
        let context = Arc::clone(&self.context);
        let record = self.record.clone();
        let image = self.image.take();
        let clients = std::mem::take(&mut self.clients);
        let dir_lock = Arc::clone(&self.dir_lock);
        let network_lock = Arc::clone(&self.network_lock);
        self.tasks.spawn_boxed(async move {
            let _guard = network_lock.lock().await;
            let started = launch::launch(&context, record, image, clients, &dir_lock).await;
            Outcome::Started(started.map(Box::new))
        });
    }

    /// Attaches the waiting clients if the container has a process.
    pub(super) fn attach_to_process(&mut self) {
        if !self.record.lifecycle.has_process() {
            return;
        }
        let id = self.record.id;
        let has_stdin = self.record.spec.container.stdin_open || self.record.spec.container.tty;
        for client in std::mem::take(&mut self.clients) {
            let runtime = Arc::clone(&self.context.runtime);
            self.tasks.spawn_boxed(async move {
                let streams = client.open(runtime.as_ref(), id, has_stdin).await;
                // The client may have disconnected.
                drop(client.started.send(streams));
                Outcome::Done
            });
        }
    }

    pub(super) fn announce_to_links(&mut self) {
        let context = Arc::clone(&self.context);
        let record = Arc::clone(&self.view.borrow().record);
        self.tasks.spawn_boxed(async move {
            links::announce(&context, &record).await;
            Outcome::Done
        });
    }

    fn operate(&mut self, attempt: Attempt, operation: Operation) {
        let process = Process {
            runtime: Arc::clone(&self.context.runtime),
            clock: self.context.shared.clock.clone(),
            id: self.record.id,
            attempt,
            route: Route::LOOPBACK,
            shell: self.record.image.shell.clone(),
            stop_signal: self.stop_signal(),
        };
        match &operation {
            Operation::Signal { signal, .. } => self.emit_kill_event(signal.unwrap_or(process.stop_signal)),
            Operation::Kill => self.emit_kill_event(libc::SIGKILL),
            Operation::Wait | Operation::Check(_) | Operation::Hooks(..) => {}
        }
        self.tasks
            .spawn_boxed(async move { process.execute(operation).await.map_or(Outcome::Done, Outcome::Event) });
    }

    fn emit_kill_event(&self, signal: i32) {
        let attributes = Attributes::from([("signal".to_string(), signal.to_string())]);
        self.context.journal.emit_container(&self.record, "kill", attributes);
    }

    fn stop_signal(&self) -> i32 {
        process::stop_signal(&self.record.spec.container, &self.record.image)
    }

    pub(super) fn on_kill(&mut self, signal: i32, reply: Reply) {
        if !self.record.lifecycle.has_process() {
            return respond(reply, Err(self.conflict("is not running", "")));
        }
        if signal == libc::SIGKILL || signal == self.stop_signal() {
            self.step(ContainerEvent::Finish);
        }
        if signal == libc::SIGKILL {
            let attempt = self.record.lifecycle.attempt();
            self.exit_waiters.push(reply);
            let signal = Some(signal);
            let thaw = self.record.lifecycle.machine().is_paused();
            return self.operate(attempt, Operation::Signal { signal, thaw });
        }
        self.emit_kill_event(signal);
        let context = Arc::clone(&self.context);
        let id = self.record.id;
        self.tasks.spawn_boxed(async move {
            respond(reply, context.runtime.signal(id, signal).await);
            Outcome::Done
        });
    }

    pub(super) fn on_freeze(&mut self, frozen: bool, reply: Reply) {
        let machine = self.record.lifecycle.machine();
        let conflict = match (machine.is_running(), machine.is_paused(), frozen) {
            (false, _, _) => Some("is not running"),
            (true, true, true) => Some("is already paused"),
            (true, false, false) => Some("is not paused"),
            (true, _, _) => None,
        };
        if let Some(reason) = conflict {
            return respond(reply, Err(self.conflict(reason, "")));
        }
        let context = Arc::clone(&self.context);
        let id = self.record.id;
        self.tasks.spawn_boxed(async move {
            let result = context.runtime.freeze(id, frozen).await;
            Outcome::Frozen { frozen, result, reply }
        });
    }

    pub(super) fn on_connect(&mut self, mut joined: NetworkMembership, reply: Reply) {
        let mut networks = match self.networks() {
            Ok(networks) => networks,
            Err(error) => return respond(reply, Err(error)),
        };
        let is_pinned = |known: &NetworkMembership| known.network == joined.network && known.local_id.is_some();
        let has_joined = !self.is_at_rest() || networks.iter().any(is_pinned);
        self.context.pin_network(&mut joined, has_joined);
        match networks.iter_mut().find(|known| known.network == joined.network) {
            None => networks.push(joined.clone()),
            // As in Docker, the settings that are given replace the old ones.
            Some(known) if self.is_at_rest() => *known = networks::merge(known.clone(), joined.clone()),
            Some(_) => {
                let reason = format!(
                    "is already connected to network {}: its endpoint already exists",
                    joined.network
                );
                return respond(reply, Err(self.conflict(&reason, "")));
            }
        }
        let mut spec = self.record.spec.clone();
        spec.network = NetworkMode::Own(networks.clone());
        if let Err(violations) = spec.validate() {
            return respond(reply, Err(violations.into_error(self.record.object())));
        }
        self.change_networks(networks, NetworkChange::Join(joined), reply);
    }

    pub(super) fn on_disconnect(&mut self, network: &str, reply: Reply) {
        let mut networks = match self.networks() {
            Ok(networks) => networks,
            Err(error) => return respond(reply, Err(error)),
        };
        // Docker requires this before a container without networks is connected to one.
        if network == "none" && networks.is_empty() {
            return respond(reply, Ok(()));
        }
        let Some(index) = networks.iter().position(|known| known.network == network) else {
            let reason = format!("is not connected to network {network}");
            let error = ApiError::not_found(self.record.object(), reason);
            return respond(reply, Err(error.hint("list its networks with `gantry inspect`")));
        };
        let left = networks.remove(index);
        self.change_networks(networks, NetworkChange::Leave(left), reply);
    }

    /// Returns the container's networks, or an error if they cannot be changed now.
    fn networks(&self) -> Result<Vec<NetworkMembership>, ApiError> {
        let is_steady = self.task.is_none() && (self.is_at_rest() || self.record.lifecycle.machine().is_running());
        match (&self.record.spec.network, is_steady) {
            (NetworkMode::Host | NetworkMode::Container(_), _) => {
                let reason = "shares the network of the host or another container, so its networks cannot be changed";
                Err(ApiError::invalid(self.record.object(), reason).hint("recreate it with a different --network"))
            }
            (NetworkMode::Own(networks), true) => Ok(networks.clone()),
            (NetworkMode::Own(_), false) => Err(self.conflict("is being started or stopped", "try again in a moment")),
        }
    }

    /// Applies `change`, after which the container is on `networks`.
    fn change_networks(&mut self, networks: Vec<NetworkMembership>, change: NetworkChange, reply: Reply) {
        if self.is_at_rest() {
            self.record.spec.network = NetworkMode::Own(networks);
            self.changed();
            return respond(reply, Ok(()));
        }
        self.queued_network_commands = Some(VecDeque::new());
        let context = Arc::clone(&self.context);
        let record = self.record.clone();
        let network_lock = Arc::clone(&self.network_lock);
        self.tasks.spawn_boxed(async move {
            let _guard = network_lock.lock().await;
            let result = match &change {
                NetworkChange::Join(joined) => networks::connect(&context, &record, joined).await,
                NetworkChange::Leave(joined) => networks::disconnect(&context, &record, joined).await,
            };
            Outcome::NetworksChanged {
                networks,
                result,
                reply,
            }
        });
    }

    /// Runs the network commands that were queued during a network change.
    pub(super) fn resume_network_commands(&mut self) {
        for command in self.queued_network_commands.take().into_iter().flatten() {
            self.command(command);
        }
    }

    pub(super) fn on_update(&mut self, mut changes: ContainerUpdate, reply: Reply) {
        let current = &self.record.spec.resources;
        changes.resources = changes.resources.map(|changes| current.clone().merge(changes));
        if changes.removes_cpu_limit {
            changes.resources.get_or_insert_with(|| current.clone()).cpu_limit = None;
        }
        if let Err(error) = self.check_update(&changes) {
            return respond(reply, Err(error));
        }
        let (Some(resources), true) = (changes.resources.clone(), self.record.lifecycle.has_process()) else {
            self.apply_update(changes);
            return respond(reply, Ok(()));
        };
        let context = Arc::clone(&self.context);
        let id = self.record.id;
        let before = self.record.spec.resources.clone();
        self.tasks.spawn_boxed(async move {
            let result = context.runtime.update_resources(id, resources).await;
            if result.is_err()
                && let Err(error) = context.runtime.update_resources(id, before).await
            {
                tracing::warn!(%error, container = %id, "failed to roll back resource limits");
            }
            let changes = Box::new(changes);
            Outcome::ResourcesUpdated { changes, result, reply }
        });
    }

    /// Records new resource limits or a new restart policy.
    pub(super) fn apply_update(&mut self, changes: ContainerUpdate) {
        changes.apply(&mut self.record.spec);
        self.changed();
    }

    fn check_update(&self, changes: &ContainerUpdate) -> Result<(), ApiError> {
        let mut spec = self.record.spec.clone();
        changes.clone().apply(&mut spec);
        if let Some(alias) = changes
            .removed_link
            .as_ref()
            .filter(|_| spec.links == self.record.spec.links)
        {
            return Err(ApiError::not_found(
                self.record.object(),
                format!("has no link {alias}"),
            ));
        }
        if spec.auto_remove && spec.restart.condition != RestartCondition::None {
            return Err(self.conflict("automatic removal conflicts with a restart policy", ""));
        }
        if let (Some(SwapLimit::Total(total)), Some(memory)) =
            (spec.resources.memory_swap_limit, spec.resources.memory_limit)
            && total < memory
        {
            let reason = "memory+swap limit is lower than the memory limit";
            return Err(self.conflict(reason, "change --memory-swap as well"));
        }
        spec.validate()
            .map_err(|violations| violations.into_error(self.record.object()))
    }

    /// Releases the network resources of an exited container. Pending commands run afterwards.
    pub(super) fn release(&mut self) {
        self.task = Some(Task::Releasing);
        if self.removes_itself() {
            // Free the name immediately so that a new container can reuse it.
            self.context.release_name(self.record.id, &self.record.name);
        }
        self.changed();
        let context = Arc::clone(&self.context);
        let record = self.record.clone();
        let network_lock = Arc::clone(&self.network_lock);
        self.tasks.spawn_boxed(async move {
            let _guard = network_lock.lock().await;
            let released = with_retries(|| networks::release(&context, &record)).await;
            Outcome::Released(released)
        });
    }

    pub(super) fn remove(&mut self, volumes: bool, reply: Option<Reply>) {
        self.task = Some(Task::Removing);
        self.record.lifecycle.state.status = ContainerStatus::Removing;
        self.changed();
        let context = Arc::clone(&self.context);
        let record = self.record.clone();
        let dir_lock = Arc::clone(&self.dir_lock);
        let network_lock = Arc::clone(&self.network_lock);
        let wanted = self.removal_wanted.clone();
        self.tasks.spawn_boxed(async move {
            let _ = tokio::time::timeout(LINGER, wanted.cancelled()).await;
            let _guard = network_lock.lock().await;
            let removed = with_retries(|| remove(&context, &record, volumes, &dir_lock)).await;
            Outcome::Removed(removed, reply)
        });
    }
}

async fn remove(
    context: &EngineContext,
    record: &super::Record,
    volumes: bool,
    dir_lock: &Lock,
) -> Result<(), ApiError> {
    let id = record.id;
    context.runtime.release(id).await?;
    context.docker.close(id);
    networks::release(context, record).await?;
    let driver = &context.shared.drivers.volumes;
    if volumes {
        let shared = driver.shared(id).into_iter();
        for volume in shared.filter(|volume| !context.is_mounted(volume, id)) {
            // The anonymous volumes of a container that removes itself are scratch space.
            match record.spec.auto_remove {
                true => driver.discard(volume.clone()).await?,
                false => drop(driver.delete(volume.clone()).await?),
            }
            context
                .journal
                .emit(Subject::Volume, &volume, "destroy", Attributes::new());
        }
        if !record.spec.auto_remove {
            driver.delete_anonymous(id).await?;
        }
        driver.remove(id).await?;
    } else {
        driver.retain_anonymous(id).await?;
    }
    let store = context.store.clone();
    let _guard = dir_lock.lock().await;
    blocking(move || store.remove(id)).await
}
