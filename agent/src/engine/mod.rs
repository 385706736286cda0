//! Standalone containers on this node.
//!
//! ```text
//!   gRPC    ─ Engine ─ commands → actors ─ drivers → containers, volumes, the local network
//!                 └──── views ←───┘
//! ```
//!
//! **Invariant:** the cluster is unaware of standalone containers, so they can be created, run and removed while no
//! server is reachable. The exception is containers that join a cluster network (`membership`).
//! **Invariant:** containers outlive the agent. Their records survive a reboot, after which restart policies apply.
//! Out of scope: the API (`grpc`), and how containers and networks are created (`drivers`).

mod actor;
pub(crate) mod command;
mod context;
pub(crate) mod docker_mounts;
pub(crate) mod guest;
pub(crate) mod journal;
mod launch;
pub(crate) mod links;
pub(crate) mod local_networks;
mod membership;
mod names;
pub(crate) mod networks;
mod ports;
pub(crate) mod record;
mod relay;
mod sharing;
pub(crate) mod status;
pub(crate) mod store;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gantry_docker::filter::ContainerFilters;
use gantry_env::{Env, FreshIds};
use gantry_model::container::{
    Container, ContainerState, ContainerStatus, Interface, NetworkMembership, NetworkMode, RunSpec,
};
use gantry_model::phase::Health;
use gantry_model::spec::{
    ContainerSpec, Mount, MountKind, NamespaceMode, PortMode, PortSpec, Protocol, RestartCondition,
};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, Digest, ErrorCode, ReplicaId, signal};
use gantry_rpc::task::JoinSetExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::container::attach::AttachRequest;
use crate::data_dir::ImageMetadata;
use crate::drivers::{LaunchSpec, ReadyImage, StandaloneContainers};
use crate::host::blocking;
use crate::node::context::Shared;
use actor::Actor;
use command::{Command, ContainerUpdate, Reply, Stop, removed_error};
use context::EngineContext;
pub(crate) use context::{ContainerHandle, ContainerView, EngineDrivers};
use journal::Attributes;
use record::Record;

/// Capacity of an actor's command queue. Actors dequeue commands immediately.
const COMMAND_QUEUE_CAPACITY: usize = 16;
/// Removal normally takes milliseconds. If it takes longer than this, it has failed or the disk is hung.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Manages the standalone containers, with one actor per container.
#[derive(Clone)]
pub(crate) struct Engine {
    context: Arc<EngineContext>,
    tasks: Arc<tokio::sync::Mutex<JoinSet<()>>>,
    shutdown: CancellationToken,
}

/// The condition to wait for on a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitCondition {
    /// The container is neither running nor restarting.
    NotRunning,
    /// The container exits again.
    NextExit,
    /// The container has been removed.
    Removed,
    /// The container's health check succeeds.
    Healthy,
}

impl Engine {
    /// Opens the engine and adopts the previous agent's containers.
    ///
    /// # Errors
    /// Fails if the containers directory cannot be read.
    pub(crate) async fn open(
        shared: Arc<Shared>,
        drivers: EngineDrivers,
        env: Arc<dyn Env>,
        node: String,
        host_name: String,
        shutdown: CancellationToken,
    ) -> Result<Self, ApiError> {
        let store = drivers.store.clone();
        let (found, networks) = blocking(move || (store.load(), store.load_networks())).await;
        let found = found?;
        shared
            .dynamic_info
            .send_modify(|dynamic_info| dynamic_info.local_networks = networks);
        let engine = Self {
            context: Arc::new(EngineContext::new(shared, drivers, env, node, host_name)),
            tasks: Arc::default(),
            shutdown,
        };
        engine.adopt(found).await;
        let context: std::sync::Weak<EngineContext> = Arc::downgrade(&engine.context);
        // An agent opens one engine.
        let _ = engine.context.shared.standalone.set(context);
        Ok(engine)
    }

    async fn adopt(&self, found: Vec<(ReplicaId, Option<Record>)>) {
        let known: BTreeSet<ReplicaId> = found.iter().map(|(id, _)| *id).collect();
        let (records, corrupt): (Vec<_>, Vec<_>) = found.into_iter().partition(|(_, record)| record.is_some());
        for record in records.iter().filter_map(|(_, record)| record.as_ref()) {
            networks::adopt(&self.context, record);
            self.context.docker.resume(record.id);
            // Names were unique when they were saved.
            drop(self.context.reserve_name(record.id, Some(&record.name)));
        }
        if !records.is_empty()
            && let Err(error) = self.context.bridge.ready(self.context.taken_subnets()).await
        {
            tracing::error!(%error, "failed to set up the standalone container network");
        }
        for record in records.into_iter().filter_map(|(_, record)| record) {
            self.spawn(record, None, true).await;
        }
        let unrecorded = corrupt.into_iter().map(|(id, _)| id);
        let (damaged, left): (Vec<_>, Vec<_>) = unrecorded.partition(|id| self.context.store.was_synced(*id));
        for id in damaged {
            self.stop_damaged(id).await;
        }
        self.remove_leftovers(left, &known).await;
    }

    /// Stops a container whose record is lost, because its address may be allocated again. Its files stay for the operator.
    async fn stop_damaged(&self, id: ReplicaId) {
        let killed = self.context.runtime.kill(id).await;
        if let Err(error) = killed.and(self.context.bridge.detach(id).await) {
            tracing::warn!(%error, container = %id, "failed to stop a container that has lost its record");
        }
    }

    /// Removes containers without a record and namespaces without a container. Both result from an interrupted create
    /// or remove.
    async fn remove_leftovers(&self, mut left: Vec<ReplicaId>, known: &BTreeSet<ReplicaId>) {
        match self.context.bridge.attached().await {
            Ok(attached) => left.extend(attached.into_iter().filter(|id| !known.contains(id))),
            Err(error) => tracing::warn!(%error, "failed to scan for leftover network namespaces"),
        }
        for id in left {
            let remove = async {
                self.context.runtime.release(id).await?;
                self.context.docker.close(id);
                self.context.bridge.detach(id).await?;
                self.context.shared.drivers.volumes.retain_anonymous(id).await?;
                let store = self.context.store.clone();
                blocking(move || store.remove(id)).await
            };
            match remove.await {
                Ok(()) => tracing::info!(container = %id, "removed leftover container"),
                Err(error) => tracing::warn!(%error, container = %id, "failed to remove leftover container"),
            }
        }
    }

    /// Waits for all actors to exit after shutdown.
    pub(crate) async fn finished(&self) {
        let mut tasks = self.tasks.lock().await;
        while tasks.join_next().await.is_some() {}
    }

    /// Returns the context shared by the actors.
    pub(crate) fn context(&self) -> &Arc<EngineContext> {
        &self.context
    }

    async fn spawn(&self, record: Record, image: Option<ReadyImage>, recover: bool) -> ContainerHandle {
        let (commands, inbox) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let id = record.id;
        let (mut actor, view) = Actor::new(Arc::clone(&self.context), record, image, inbox, self.shutdown.clone());
        if recover {
            actor = actor.recover();
        }
        let entry = ContainerHandle {
            commands,
            view,
            removal_wanted: actor.removal_wanted.clone(),
        };
        self.context.register(id, entry.clone());
        let mut tasks = self.tasks.lock().await;
        while tasks.try_join_next().is_some() {}
        tasks.spawn_boxed(actor.run());
        entry
    }

    /// Creates a container from a local image without starting it.
    pub(crate) async fn create(
        &self,
        spec: RunSpec,
        image: ReadyImage,
    ) -> Result<(ReplicaId, ContainerHandle), ApiError> {
        let (id, entry) = self.register(spec, image).await?;
        self.persist(&entry).await?;
        Ok((id, entry))
    }

    /// Creates and starts a container. If the start fails, the returned state contains the reason.
    pub(crate) async fn run(&self, spec: RunSpec, image: ReadyImage) -> Result<Container, ApiError> {
        let (id, entry) = self.register(spec, image).await?;
        let started = self.start(id, &entry, None).await;
        let container = self.to_container(&entry);
        // Sync only after the start: creating directories blocks on concurrent directory syncs.
        if !container.spec.auto_remove {
            match self.send(id, &entry, |reply| Command::Persist { reply }).await {
                // A container that was removed concurrently has nothing to persist.
                Err(error) if error.code == ErrorCode::NotFound => {}
                persisted => persisted?,
            }
        }
        match started {
            Err(error) if container.state.error.is_empty() => Err(error),
            Ok(()) | Err(_) => Ok(container),
        }
    }

    /// Syncs the record to disk so that the container survives a power loss.
    async fn persist(&self, entry: &ContainerHandle) -> Result<(), ApiError> {
        let store = self.context.store.clone();
        let record = entry.record();
        blocking(move || store.sync(&record)).await
    }

    async fn register(&self, spec: RunSpec, image: ReadyImage) -> Result<(ReplicaId, ContainerHandle), ApiError> {
        let mut spec = validate_spec(spec, &image)?;
        self.check_cluster_version(&spec)?;
        links::resolve(&self.context, &mut spec).map_err(invalid_reference)?;
        if let NetworkMode::Own(networks) = &mut spec.network {
            for joined in networks {
                self.context.pin_network(joined, false);
            }
        }
        self.resolve_volumes_from(&mut spec).await?;
        let id = self.context.env.replica_id();
        let name = self.context.reserve_name(id, spec.name.as_deref())?;
        let record = Record {
            id,
            image_digest: image.digest.to_string(),
            image: ImageMetadata::from(&image.config),
            command: command(&spec.container, &image),
            created_at: self.context.shared.clock.now(),
            addresses: Default::default(),
            ports: Vec::new(),
            lifecycle: Default::default(),
            name,
            spec,
        };
        let store = self.context.store.clone();
        let saved = record.clone();
        if let Err(error) = blocking(move || store.create(&saved)).await {
            self.context.unregister(id);
            return Err(error);
        }
        self.context
            .journal
            .emit_container(&record, "create", Attributes::new());
        Ok((id, self.spawn(record, Some(image), false).await))
    }

    /// Refuses a container that an agent of 0.1.0 would start without its mounts, as long as the node can go back to that release.
    fn check_cluster_version(&self, spec: &RunSpec) -> Result<(), ApiError> {
        let required = ClusterVersion::STANDALONE_IMAGE_MOUNTS;
        match spec.container.image_mounts.first() {
            Some(mount) if !self.context.shared.disk.has_version(required) => {
                let reason = format!("a standalone container can mount an image from cluster version {required}");
                Err(ApiError::invalid(format!("mount {}", mount.target), reason)
                    .hint("finish the upgrade; `gantry cluster status` shows how"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Resolves `volumes_from` into mounts of the container's own spec. As in Docker, they replace its anonymous volumes.
    async fn resolve_volumes_from(&self, spec: &mut RunSpec) -> Result<(), ApiError> {
        let is_anonymous = |mount: &Mount| {
            matches!(
                mount.kind,
                MountKind::Volume {
                    name: None,
                    node_name: None,
                    ..
                }
            )
        };
        for from in std::mem::take(&mut spec.volumes_from) {
            let mounts = &mut spec.container.mounts;
            let own: Vec<Mount> = mounts.iter().filter(|mount| !is_anonymous(mount)).cloned().collect();
            let shared = self.context.shared_mounts(&from.container, &own).await;
            for mut mount in shared.map_err(invalid_reference)? {
                mount.read_only |= from.read_only;
                mounts.retain(|other| other.target != mount.target);
                mounts.push(mount);
            }
            let other = self.find(&from.container)?.1.record();
            for mount in other.spec.container.image_mounts.iter() {
                if !spec.container.mounts_at(&mount.target) {
                    spec.container.image_mounts.push(mount.clone());
                }
            }
        }
        Ok(())
    }

    /// Returns the spec for assembling a container's rootfs, or `None` if `id` is a replica.
    pub(crate) async fn rootfs_spec(&self, id: ReplicaId) -> Result<Option<LaunchSpec>, ApiError> {
        let Some((_, entry)) = self.context.find(&id.to_string())? else {
            return Ok(None);
        };
        let record = entry.record().as_ref().clone();
        launch::rootfs_spec(&self.context, record).await.map(Some)
    }

    /// Finds a container by name, ID or ID prefix.
    pub(crate) fn find(&self, text: &str) -> Result<(ReplicaId, ContainerHandle), ApiError> {
        let found = self.context.find(text)?;
        found.ok_or_else(|| not_found(text, &self.context.node))
    }

    /// Like `find`, but returns `None` if there is no match.
    pub(crate) fn try_find(&self, text: &str) -> Result<Option<(ReplicaId, ContainerHandle)>, ApiError> {
        self.context.find(text)
    }

    /// Returns the API view of a container.
    pub(crate) fn inspect(&self, text: &str) -> Result<Container, ApiError> {
        Ok(self.to_container(&self.find(text)?.1))
    }

    /// Returns the interfaces of a running container by network. A replica has none.
    pub(crate) async fn interfaces(&self, id: ReplicaId) -> BTreeMap<String, Interface> {
        match self.context.find(&id.to_string()) {
            Ok(Some((_, entry))) => networks::interfaces(&self.context, &entry.record()).await,
            Ok(None) | Err(_) => BTreeMap::new(),
        }
    }

    /// Returns the API view of a container that was already looked up.
    pub(crate) fn to_container(&self, entry: &ContainerHandle) -> Container {
        entry.record().to_container(&self.context.node)
    }

    /// Returns the API views of all containers.
    pub(crate) fn list(&self) -> Vec<Container> {
        let entries = self.context.entries();
        entries.iter().map(|entry| self.to_container(entry)).collect()
    }

    /// Returns all container records.
    pub(crate) fn records(&self) -> Vec<Arc<Record>> {
        let entries = self.context.entries();
        entries.iter().map(|entry| entry.record()).collect()
    }

    /// Returns the images that containers were created from, or mount.
    pub(crate) fn images(&self) -> Vec<Digest> {
        let records = self.records();
        records
            .iter()
            .flat_map(|record| record.image_digests())
            .filter_map(|digest| digest.parse().ok())
            .collect()
    }

    async fn call(&self, text: &str, command: impl FnOnce(Reply) -> Command) -> Result<Container, ApiError> {
        let (id, entry) = self.find(text)?;
        self.send(id, &entry, command).await?;
        Ok(self.to_container(&entry))
    }

    /// Like `call`, and returns only when the change would survive a crash of the agent.
    async fn change(&self, text: &str, command: impl FnOnce(Reply) -> Command) -> Result<Container, ApiError> {
        let (id, entry) = self.find(text)?;
        self.send(id, &entry, command).await?;
        self.send(id, &entry, |reply| Command::Persist { reply }).await?;
        Ok(self.to_container(&entry))
    }

    async fn send(
        &self,
        id: ReplicaId,
        entry: &ContainerHandle,
        command: impl FnOnce(Reply) -> Command,
    ) -> Result<(), ApiError> {
        let (reply, response) = oneshot::channel();
        entry
            .commands
            .send(command(reply))
            .await
            .map_err(|_| removed_error(id))?;
        response.await.map_err(|_| removed_error(id))?
    }

    /// Starts a container, optionally attaching a client before any output is produced. An auto-remove container that
    /// fails to start is removed before this returns.
    pub(crate) async fn start(
        &self,
        id: ReplicaId,
        entry: &ContainerHandle,
        watcher: Option<AttachRequest>,
    ) -> Result<(), ApiError> {
        let started = self.send(id, entry, |reply| Command::Start { watcher, reply }).await;
        if started.is_err() {
            wait_for_auto_removal(entry.view.clone()).await;
        }
        started
    }

    /// Stops a container, and restarts it if `then_start` is set.
    pub(crate) async fn stop(&self, text: &str, stop: Stop, then_start: bool) -> Result<Container, ApiError> {
        let (id, entry) = self.find(text)?;
        let is_running = !entry.record().lifecycle.is_stopped();
        let stop = |reply| Command::Stop {
            stop,
            then_start,
            reply,
        };
        self.send(id, &entry, stop).await?;
        if then_start {
            self.context
                .journal
                .emit_container(&entry.record(), "restart", Attributes::new());
        }
        Ok(Container {
            unchanged: !is_running && !then_start,
            ..self.to_container(&entry)
        })
    }

    /// Sends a signal to a container's init process.
    pub(crate) async fn kill(&self, text: &str, signal: i32) -> Result<Container, ApiError> {
        self.call(text, |reply| Command::Kill { signal, reply }).await
    }

    /// Pauses or unpauses a container.
    pub(crate) async fn freeze(&self, text: &str, frozen: bool) -> Result<Container, ApiError> {
        self.call(text, |reply| Command::Freeze { frozen, reply }).await
    }

    /// Connects a container to a network.
    pub(crate) async fn connect(&self, text: &str, mut joined: NetworkMembership) -> Result<Container, ApiError> {
        check_membership(&joined)?;
        links::use_names(&self.context, &mut joined.links);
        self.change(text, |reply| Command::Connect { joined, reply }).await
    }

    /// Disconnects a container from a network.
    pub(crate) async fn disconnect(&self, text: &str, network: String) -> Result<Container, ApiError> {
        self.change(text, |reply| Command::Disconnect { network, reply }).await
    }

    /// Updates a container's resource limits and restart policy.
    pub(crate) async fn update(&self, text: &str, changes: ContainerUpdate) -> Result<Container, ApiError> {
        let changes = Box::new(changes);
        let update = |reply| Command::Update { changes, reply };
        self.change(text, update).await
    }

    /// Renames a container.
    pub(crate) async fn rename(&self, text: &str, name: &str) -> Result<Container, ApiError> {
        let (id, entry) = self.find(text)?;
        if entry.record().name == name {
            let reason = "already has this name";
            return Err(ApiError::invalid(format!("container {name}"), reason));
        }
        let name = self.context.reserve_name(id, Some(name))?;
        self.send(id, &entry, |reply| Command::Rename { name, reply }).await?;
        Ok(self.to_container(&entry))
    }

    /// Removes a container.
    pub(crate) async fn remove(&self, text: &str, force: bool, volumes: bool) -> Result<(), ApiError> {
        let (id, entry) = self.find(text)?;
        let remove = |reply| Command::Remove { force, volumes, reply };
        self.send(id, &entry, remove).await
    }

    /// Removes the stopped containers that match the filters, and returns their IDs.
    pub(crate) async fn prune(&self, filters: &ContainerFilters) -> Result<Vec<ReplicaId>, ApiError> {
        let mut removed = Vec::new();
        for found in self.list() {
            let is_stopped = matches!(found.state.status, ContainerStatus::Created | ContainerStatus::Exited);
            if is_stopped && filters.matches(&found) && self.remove(&found.id.to_string(), false, false).await.is_ok() {
                removed.push(found.id);
            }
        }
        Ok(removed)
    }

    /// Starts to watch a container. The future misses no later change, and returns the state in which the condition holds.
    pub(crate) fn wait(
        &self,
        text: &str,
        until: WaitCondition,
    ) -> Result<impl Future<Output = Result<ContainerState, ApiError>> + use<>, ApiError> {
        let (_, entry) = self.find(text)?;
        let exits = entry.record().lifecycle.exits;
        if until == WaitCondition::Removed {
            entry.removal_wanted.cancel();
        }
        Ok(wait(entry.view, exits, until))
    }

    /// Returns the IDs of all containers.
    pub(crate) fn ids(&self) -> Vec<ReplicaId> {
        self.context.ids()
    }
}

/// Waits until an auto-remove container that has exited or failed to start is removed, so that its volumes and networks
/// are free when the client continues, as in Docker. Returns at once for any other container.
pub(crate) async fn wait_for_auto_removal(mut view: watch::Receiver<ContainerView>) {
    let record = Arc::clone(&view.borrow().record);
    if record.spec.auto_remove && record.lifecycle.exits > 0 {
        // A failed removal is recorded in the container's state, and does not change the result of the run.
        let _removed = tokio::time::timeout(REMOVAL_TIMEOUT, view.wait_for(|view| view.is_removed)).await;
    }
}

/// Waits for a condition. `exits` is the container's number of exits when the wait began.
async fn wait(
    mut view: watch::Receiver<ContainerView>,
    exits: u64,
    until: WaitCondition,
) -> Result<ContainerState, ApiError> {
    let is_met = |view: &ContainerView| {
        let lifecycle = &view.record.lifecycle;
        let state = &lifecycle.state;
        match until {
            // The client's next step may need the ports, or remove a network.
            WaitCondition::NotRunning | WaitCondition::NextExit if view.is_releasing => false,
            WaitCondition::NotRunning => lifecycle.is_stopped() || lifecycle.exits > exits,
            WaitCondition::NextExit => lifecycle.exits > exits,
            WaitCondition::Removed => view.has_failed_removal,
            WaitCondition::Healthy => {
                state.health == Health::Healthy || lifecycle.is_stopped() || lifecycle.has_no_health_check()
            }
        }
    };
    let object = view.borrow().record.object();
    let seen = view.wait_for(|view| view.is_removed || is_met(view)).await;
    let (record, is_removed) = seen
        .map(|view| (Arc::clone(&view.record), view.is_removed))
        .map_err(|_| ApiError::unavailable(&object, "the agent is shutting down").hint("wait again when it is back"))?;
    let mut state = record.lifecycle.state.clone();
    if is_removed {
        state.error.clear();
    }
    if until == WaitCondition::Healthy && state.health != Health::Healthy {
        let conflict = |reason| ApiError::conflict(&object, reason);
        return Err(match record.lifecycle.has_no_health_check() {
            true => conflict("has no health check, so it never becomes healthy")
                .hint("start it with --health-cmd, or wait for it to exit instead"),
            false => conflict("exited before becoming healthy"),
        });
    }
    if state.exit_code.is_none() && until != WaitCondition::Healthy {
        // It has already been restarted.
        state.exit_code = record.lifecycle.machine().last_exit().map(|exit| exit.code);
    }
    Ok(state)
}

/// A missing container that a new one refers to makes the spec invalid. Clients react to `NotFound` by pulling the image.
fn invalid_reference(mut error: ApiError) -> ApiError {
    if error.code == ErrorCode::NotFound {
        error.code = ErrorCode::Invalid;
    }
    error
}

fn not_found(text: &str, node: &str) -> ApiError {
    ApiError::not_found(format!("container {text}"), format!("not found on node {node}"))
        .hint("list containers with `gantry container ls --all`")
}

/// Returns the effective command. The image's default command only applies with the image's entrypoint.
fn command(container: &ContainerSpec, image: &ReadyImage) -> Vec<String> {
    let (entrypoint, default) = match &container.entrypoint {
        Some(entrypoint) => (entrypoint, &[][..]),
        None => (&image.config.entrypoint, &image.config.cmd[..]),
    };
    let rest = container.command.as_deref().unwrap_or(default);
    entrypoint.iter().chain(rest).cloned().collect()
}

/// Validates a spec before anything is created, and adds settings from the image.
fn validate_spec(mut spec: RunSpec, image: &ReadyImage) -> Result<RunSpec, ApiError> {
    let object = format!("container {}", spec.name.as_deref().unwrap_or(&spec.container.image));
    let invalid = |reason: &str| ApiError::invalid(object.clone(), reason);
    if command(&spec.container, image).is_empty() {
        return Err(invalid("no command specified by the image or the command line").hint("add a command"));
    }
    let named = spec.container.cap_add.iter().chain(&spec.container.cap_drop);
    let is_known =
        |name: &str| name.trim_start_matches("CAP_") == "ALL" || gantry_runtime::capability_bit(name).is_some();
    if let Some(name) = named.map(|name| name.to_ascii_uppercase()).find(|name| !is_known(name)) {
        return Err(invalid(&format!("unknown capability '{name}'"))
            .hint("use a name from capabilities(7) without CAP_, such as NET_ADMIN, or ALL"));
    }
    if let Some(name) = spec
        .container
        .stop_signal
        .as_deref()
        .filter(|name| signal::number(name).is_none())
    {
        return Err(invalid(&format!("unknown stop signal '{name}'")).hint("use a name such as SIGTERM, or a number"));
    }
    if let Some(source) = spec.container.mounts.iter().find_map(missing_source) {
        return Err(invalid(&format!("bind source path does not exist: {source}")).hint("create it on the node first"));
    }
    spec.network.memberships().iter().try_for_each(check_membership)?;
    if let Some((reason, hint)) = conflicting_options(&spec) {
        return Err(invalid(reason).hint(hint));
    }
    let cores = std::thread::available_parallelism().map_or(u64::MAX, |cores| cores.get() as u64);
    if spec
        .resources
        .cpu_limit
        .is_some_and(|limit| limit.0 > cores.saturating_mul(1000))
    {
        return Err(invalid(&format!("CPU limit exceeds the {cores} CPUs of this node"))
            .hint(format!("set --cpus to at most {cores}")));
    }
    if spec.auto_remove && spec.restart.condition != RestartCondition::None {
        return Err(invalid("automatic removal conflicts with a restart policy").hint("omit --rm or --restart"));
    }
    spec.validate()
        .map_err(|violations| violations.into_error(object.clone()))?;
    for (key, value) in &image.config.labels {
        let labels = &mut spec.container.labels;
        labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    spec.exposed_ports.extend(image.config.exposed_ports.iter().cloned());
    if spec.publish_all {
        let exposed = spec.exposed_ports.iter().filter_map(|text| exposed(text));
        let known: Vec<(u16, Protocol)> = spec.ports.iter().map(|port| (port.target, port.protocol)).collect();
        spec.ports
            .extend(exposed.filter(|port| !known.contains(&(port.target, port.protocol))));
    }
    if spec.network.memberships().is_empty() {
        // As in Docker, ports are not published without a network of the container's own.
        spec.ports.clear();
    }
    spec.container.image_digest = Some(image.digest.to_string());
    Ok(spec)
}

/// Rejects the settings that the default network does not have.
fn check_membership(joined: &NetworkMembership) -> Result<(), ApiError> {
    if joined.is_bridge() && (joined.static_address.is_some() || !joined.aliases.is_empty() || !joined.links.is_empty())
    {
        let error = ApiError::invalid(
            "network bridge",
            "an alias, a link or a static address requires a user-defined network",
        );
        return Err(error.hint("create a network, and connect the container to that"));
    }
    Ok(())
}

/// Returns the source of a bind mount if it is missing and will not be created.
fn missing_source(mount: &Mount) -> Option<&str> {
    match &mount.kind {
        MountKind::Bind {
            source,
            create_host_path: false,
            ..
        } if !mount.is_docker_socket() && !std::path::Path::new(source).exists() => Some(source),
        MountKind::Bind { .. } | MountKind::Volume { .. } | MountKind::Tmpfs { .. } => None,
    }
}

/// Returns the reason and hint if options conflict. Docker rejects the same combinations.
fn conflicting_options(spec: &RunSpec) -> Option<(&'static str, &'static str)> {
    let shares_network = matches!(spec.network, NetworkMode::Container(_));
    let has_own_name = spec.container.hostname.is_some();
    let limit = spec.resources.memory_limit;
    let reserved = spec.resources.memory_reservation;
    if shares_network && !spec.ports.is_empty() {
        return Some((
            "cannot publish ports while sharing another container's network",
            "publish the ports on that container",
        ));
    }
    if has_own_name && (shares_network || spec.container.uts == NamespaceMode::Host) {
        return Some((
            "cannot set a hostname while sharing another container's network or the host's UTS namespace",
            "omit --hostname, or omit --network container:NAME and --uts host",
        ));
    }
    if limit.is_some_and(|limit| limit < reserved) {
        return Some((
            "memory limit is lower than the memory reservation",
            "set --memory-reservation lower than --memory",
        ));
    }
    None
}

/// Parses an image's exposed port, such as `80/tcp` or `80`.
fn exposed(text: &str) -> Option<PortSpec> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some(PortSpec {
        target: number.parse().ok()?,
        published: None,
        published_last: None,
        protocol: match protocol {
            "tcp" => Protocol::Tcp,
            "udp" => Protocol::Udp,
            _ => return None,
        },
        mode: PortMode::Host,
        host_ip: None,
        interface: None,
        name: None,
    })
}
