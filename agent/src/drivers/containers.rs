//! [`Runtime`] implementation backed by Gantry's container runtime.
//!
//! A replica's directory contains `bundle/` (owned by the runtime), `log/`, and `attempt`, which records the start
//! attempt that the bundle's state belongs to. The bundle survives in-place restarts, so a container can keep its writable
//! layer. [`kept_layer`] preserves that beyond the bundle.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use gantry_cgroup::Layout;
use gantry_helper::Helpers;
use gantry_lifecycle::{Attempt, RecoveredContainer};
use gantry_model::phase::{Exit, OomCause};
use gantry_model::spec::{ContainerSpec, LogLimits, NamespaceMode, Resources, UserNamespace};
use gantry_model::{ApiError, DurationMs, ErrorCode, ReplicaId, Timestamp};
use gantry_rpc::task;
use gantry_runtime::{
    ExecSpec, Handle, HandleError, ImageDefaults, LaunchError, LaunchInput, LogSettings, ResolvedMount,
    ResolvedMountKind, Shim, State, UserIds, termination,
};
use gantry_sys::Errno;
use gantry_sys::process::pidfd_open;
use nix::unistd::Pid;
use tokio::io::Interest;
use tokio::net::TcpSocket;

use super::exec::Kept;
use super::freezer::{Claim, Freezer, Scope};
use super::handle_error::{object, to_api_error};
use super::sandbox::Sandboxes;
use super::user_ids::{KEPT_DIRECTORY, UserRanges};
use super::{
    AttachedStreams, EXIT_NOT_RUN, LaunchFailure, LaunchNetwork, LaunchSpec, ReadyMount, ReadySource, Runtime,
    StartedContainer, cdi, exec, kept_layer, log_driver, oom_kills, volumes,
};
use crate::config::AgentConfig;
use crate::data_dir::trash::Trash;
use crate::host::descriptor::register_fd;
use crate::host::helper::open_helpers;
use crate::host::{blocking, blocking_in_start_turn, on_own_thread};

/// Launches and controls containers through shims.
#[derive(Clone)]
pub(crate) struct Containers {
    inner: Arc<Inner>,
}

struct Inner {
    /// Parent of the per-container directories.
    replicas: PathBuf,
    trash: Trash,
    shim: PathBuf,
    layout: Layout,
    cgroup_parent: String,
    helpers: Helpers,
    /// Default user namespace mode.
    userns: UserNamespace,
    default_pids_limit: u32,
    user_ids: Arc<UserRanges>,
    freezer: Freezer,
    sandboxes: Arc<Sandboxes>,
    handles: Mutex<HashMap<ReplicaId, Arc<Handle>>>,
    /// A prewarmed shim for the next container. Locked while it is being spawned.
    spare: Arc<Mutex<Option<Shim>>>,
}

impl Containers {
    /// Returns the shim binary, the cgroup layout and the parent cgroup, for other components that launch containers.
    pub(crate) fn launcher(&self) -> (PathBuf, Layout, String) {
        let inner = &self.inner;
        (inner.shim.clone(), inner.layout.clone(), inner.cgroup_parent.clone())
    }

    /// Returns the helpers for the node's own work, whose cgroups are next to those of the containers.
    pub(crate) fn helpers(&self) -> &Helpers {
        &self.inner.helpers
    }

    /// Installs the shim, creates the driver for the containers of replicas, thaws what the previous agent has left frozen, and ends its
    /// builds.
    pub(crate) async fn open(config: &AgentConfig) -> Result<Self, ApiError> {
        let dir = config.data_dir.join("shim");
        let internal_error = |error: &dyn std::fmt::Display| ApiError::internal("agent", error.to_string());
        let shim = blocking(move || gantry_runtime::install_verified_shim(&dir))
            .await
            .map_err(|error| internal_error(&error))?;
        let layout = blocking(Layout::detect).await.map_err(|error| internal_error(&error))?;
        let helpers = open_helpers(config, layout.clone()).await;
        let containers = Self::new(config, shim, layout.clone(), helpers);
        let run_dir = config.run_dir.clone();
        let cgroup_parent = config.cgroup_parent.clone();
        blocking(move || gantry_build::remove_orphans(&run_dir, &layout, &cgroup_parent)).await;
        let freezer = containers.freezer().clone();
        blocking(move || freezer.recover()).await;
        Ok(containers)
    }

    /// Creates the driver for the containers of replicas.
    pub(crate) fn new(config: &AgentConfig, shim: PathBuf, layout: Layout, helpers: Helpers) -> Self {
        Self {
            inner: Arc::new(Inner {
                replicas: config.data_dir.join("replicas"),
                trash: Trash::new(&config.data_dir),
                sandboxes: Arc::new(Sandboxes::new(config, shim.clone(), layout.clone())),
                shim,
                freezer: Freezer::new(&config.run_dir, layout.clone()),
                layout,
                cgroup_parent: config.cgroup_parent.clone(),
                helpers,
                userns: config.userns,
                default_pids_limit: config.default_pids_limit,
                user_ids: Arc::new(UserRanges::open(&config.run_dir)),
                handles: Mutex::default(),
                spare: Arc::default(),
            }),
        }
    }

    /// Returns a driver for another directory that shares this one's shim and cgroups.
    pub(crate) fn with_dir(&self, dir: PathBuf) -> Self {
        let inner = &self.inner;
        Self {
            inner: Arc::new(Inner {
                replicas: dir,
                trash: inner.trash.clone(),
                shim: inner.shim.clone(),
                layout: inner.layout.clone(),
                cgroup_parent: inner.cgroup_parent.clone(),
                helpers: inner.helpers.clone(),
                userns: inner.userns,
                default_pids_limit: inner.default_pids_limit,
                user_ids: Arc::clone(&inner.user_ids),
                freezer: inner.freezer.clone(),
                sandboxes: Arc::clone(&inner.sandboxes),
                handles: Mutex::default(),
                spare: Arc::clone(&inner.spare),
            }),
        }
    }

    /// Adopts the user ID ranges of the previous agent's containers.
    pub(crate) fn adopt_user_ids(&self) {
        self.inner.user_ids.adopt(&self.inner.replicas);
    }

    /// Returns the handle of a replica's container, running or exited.
    pub(crate) fn handle(&self, replica: ReplicaId) -> Result<Arc<Handle>, ApiError> {
        self.inner.handle(replica)
    }

    /// Returns the handle of a container that is being supervised. Opens none, so it cannot race with a restart or removal.
    pub(crate) fn supervised(&self, container: ReplicaId) -> Option<Arc<Handle>> {
        self.inner.handles().get(&container).cloned()
    }

    /// Creates the rootfs of a container that has never started, so that files can be copied.
    pub(crate) fn create_rootfs(&self, launch: &LaunchSpec) -> Result<(), ApiError> {
        let created = self.inner.create_rootfs(launch);
        created.map_err(|error| error.into_api_error(&launch.name))
    }

    /// Calls `create` in the network namespace of a running container.
    pub(crate) async fn socket_in(
        &self,
        replica: ReplicaId,
        create: fn() -> io::Result<TcpSocket>,
    ) -> Result<TcpSocket, ApiError> {
        let inner = Arc::clone(&self.inner);
        let failed = move |error: io::Error| {
            let reason = format!("failed to enter the network namespace: {error}");
            ApiError::internal(object(replica), reason)
        };
        let enter = move || exec::socket(&*inner.handle(replica)?, create).map_err(failed);
        on_own_thread("netns", enter).await.map_err(failed)?
    }

    /// Returns the node's freezer.
    pub(crate) fn freezer(&self) -> &Freezer {
        &self.inner.freezer
    }

    /// Returns the directory that the runtime keeps for a container.
    pub(crate) fn bundle(&self, replica: ReplicaId) -> PathBuf {
        self.inner.bundle(replica)
    }

    /// Runs a command, and returns its exit status and the end of its output. On timeout, kills it and returns `None`.
    pub(crate) async fn run_hook(
        &self,
        replica: ReplicaId,
        args: Vec<String>,
        timeout: DurationMs,
    ) -> Result<Option<(i32, String)>, ApiError> {
        let spec = ExecSpec {
            args,
            ..ExecSpec::default()
        };
        exec::run(replica, self.thawed_handle(replica).await?, spec, timeout, Kept::End).await
    }

    /// Returns the path of the container's log file.
    pub(crate) fn log(&self, replica: ReplicaId) -> PathBuf {
        self.inner.log(replica)
    }

    /// Closes the container's stdin once all other writers have closed it.
    pub(crate) async fn close_stdin(&self, replica: ReplicaId) -> Result<(), ApiError> {
        self.call(replica, Handle::close_stdin).await
    }

    /// Resizes the container's terminal.
    pub(crate) async fn resize(&self, replica: ReplicaId, rows: u16, columns: u16) -> Result<(), ApiError> {
        self.call(replica, move |handle| handle.resize(rows, columns)).await
    }

    async fn thawed_handle(&self, replica: ReplicaId) -> Result<Arc<Handle>, ApiError> {
        let inner = Arc::clone(&self.inner);
        inner.freezer.thawed(replica).await;
        blocking(move || inner.handle(replica)).await
    }

    /// Waits until neither the container nor the named volumes are frozen for a copy, and keeps it that way.
    async fn exclude_freezes(&self, replica: ReplicaId, names: Vec<String>) -> Claim {
        let scope = Scope {
            containers: [(replica, self.bundle(replica))].into(),
            names,
            prefixes: Vec::new(),
        };
        self.inner.freezer.exclude(&scope).await
    }

    /// Like `with_handle`, for an operation that freezes or thaws the container.
    async fn between_freezes<T: Send + 'static>(
        &self,
        replica: ReplicaId,
        act: impl FnOnce(&Handle) -> Result<T, HandleError> + Send + 'static,
    ) -> Result<T, HandleError> {
        let claim = self.exclude_freezes(replica, Vec::new()).await;
        let act = move |handle: &Handle| {
            let _claim = claim;
            act(handle)
        };
        self.with_handle(replica, act).await
    }

    /// Runs an operation on a container's handle on the blocking thread pool.
    async fn with_handle<T: Send + 'static>(
        &self,
        replica: ReplicaId,
        act: impl FnOnce(&Handle) -> Result<T, HandleError> + Send + 'static,
    ) -> Result<T, HandleError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || act(&*inner.open(replica)?)).await
    }

    async fn call<T: Send + 'static>(
        &self,
        replica: ReplicaId,
        act: impl FnOnce(&Handle) -> Result<T, HandleError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let result = self.with_handle(replica, act).await;
        result.map_err(|error| to_api_error(replica, &error))
    }
}

impl Inner {
    fn dir(&self, replica: ReplicaId) -> PathBuf {
        self.replicas.join(replica.to_string())
    }

    fn bundle(&self, replica: ReplicaId) -> PathBuf {
        self.dir(replica).join("bundle")
    }

    fn log(&self, replica: ReplicaId) -> PathBuf {
        self.dir(replica).join("log").join("container.log")
    }

    fn attempt_file(&self, replica: ReplicaId) -> PathBuf {
        self.dir(replica).join("attempt")
    }

    fn handle(&self, replica: ReplicaId) -> Result<Arc<Handle>, ApiError> {
        self.open(replica).map_err(|error| to_api_error(replica, &error))
    }

    fn open(&self, replica: ReplicaId) -> Result<Arc<Handle>, HandleError> {
        let mut handles = self.handles();
        if let Some(handle) = handles.get(&replica) {
            return Ok(Arc::clone(handle));
        }
        let handle = Arc::new(Handle::open(&self.bundle(replica), &self.layout)?);
        handles.insert(replica, Arc::clone(&handle));
        Ok(handle)
    }

    fn handles(&self) -> MutexGuard<'_, HashMap<ReplicaId, Arc<Handle>>> {
        self.handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn create_rootfs(&self, launch: &LaunchSpec) -> Result<(), LaunchError> {
        let image = image_defaults(launch);
        let container = self.with_user_ids(launch.container.clone());
        let devices = cdi::resolve(&container.cdi_devices).map_err(LaunchError::Invalid)?;
        let mut input = self.input(launch, &container, &image, self.log(launch.id));
        input.options.user_ids = self.own_ids(launch, &container)?;
        devices.add_to(&mut input);
        gantry_runtime::prepare_root(&input, &self.layout)
    }

    /// Takes the prewarmed shim, or spawns a new one that starts up while the container is being prepared.
    fn take_shim(&self) -> Result<Shim, LaunchError> {
        let spare = self.spare.try_lock().ok().and_then(|mut spare| spare.take());
        match spare.filter(Shim::is_waiting) {
            Some(spare) => Ok(spare),
            None => Shim::spare(&self.shim, &self.layout, &self.cgroup_parent),
        }
    }

    /// Prewarms a shim for the next container. Shim startup is a third of the container start time.
    fn prewarm_shim(&self) {
        // The lock holder is already spawning one.
        let Ok(mut spare) = self.spare.try_lock() else { return };
        if spare.is_some() {
            return;
        }
        let shim = Shim::spare(&self.shim, &self.layout, &self.cgroup_parent);
        match shim.and_then(|mut shim| shim.wait_detached().map(|()| shim)) {
            Ok(shim) => *spare = Some(shim),
            // If this fails again, the next launch reports the error.
            Err(error) => tracing::debug!(%error, "failed to prewarm a shim"),
        }
    }

    fn launch(&self, launch: &LaunchSpec, attempt: Attempt) -> Result<StartedContainer, LaunchFailure> {
        let replica = launch.id;
        let to_failure = |error: LaunchError| failure(&launch.name, error);
        self.handles().remove(&replica);
        let forward = log_driver::plan(launch)?;
        let shim = self.take_shim().map_err(to_failure)?;
        let has_node_ids = !matches!(self.user_namespace(&launch.container), UserNamespace::Auto { .. });
        if launch.network == LaunchNetwork::Empty && has_node_ids {
            // If the shim has died, the launch below reports the cause.
            drop(shim.create_network());
        }
        let io = |action, path: &PathBuf, source| {
            to_failure(LaunchError::Io {
                action,
                path: path.clone(),
                source,
            })
        };
        let log = self.log(replica);
        let dir = self.dir(replica).join("log");
        fs::create_dir_all(&dir).map_err(|error| io("create", &dir, error))?;
        let own = self.dir(replica);
        kept_layer::restore(&own).map_err(|error| io("restore the writable layer in", &own, error))?;
        let image = image_defaults(launch);
        let invalid = |error| to_failure(LaunchError::Invalid(error));
        let devices = cdi::resolve(&launch.container.cdi_devices).map_err(invalid)?;
        let mut container = self.with_user_ids(devices.environment(&launch.container));
        let sandbox = launch.sandbox.as_ref();
        if sandbox.is_some_and(|sandbox| sandbox.shares_processes) && *container.pid == NamespaceMode::Private {
            *container.pid = NamespaceMode::Container("pause".to_string());
        }
        let mut resources = launch.resources.clone();
        resources.pids_limit.get_or_insert(self.default_pids_limit);
        let mut input = self.input(launch, &container, &image, log);
        input.resources = &resources;
        input.options.user_ids = self.own_ids(launch, &container).map_err(to_failure)?;
        input.log.forward = forward;
        if let Some(sandbox) = sandbox {
            let shared_ids = self.shared_ids(launch).map_err(to_failure)?;
            let joined = self
                .sandboxes
                .join(sandbox, &launch.network, shared_ids, &mut input.options);
            joined.map_err(to_failure)?;
        }
        devices.add_to(&mut input);
        let plan = gantry_runtime::prepare(&input, &self.layout).map_err(to_failure)?;
        if let Some(sandbox) = sandbox
            && let Some(limits) = &sandbox.limits
        {
            self.sandboxes.limit(sandbox.replica, limits);
        }
        // Written after the previous attempt's state is deleted and before this attempt's state appears.
        let marker = self.attempt_file(replica);
        fs::write(&marker, attempt.to_string()).map_err(|error| io("write", &marker, error))?;
        let launched = shim.launch(&plan).map_err(to_failure)?;
        Ok(StartedContainer {
            pid: launched.pid,
            started_at: launched.started_at,
        })
    }

    /// Returns the effective user namespace mode. Privileged containers need the host's user namespace.
    fn user_namespace(&self, container: &ContainerSpec) -> UserNamespace {
        match container.userns {
            UserNamespace::Default if !container.privileged => self.userns,
            explicit => explicit,
        }
    }

    /// Returns the user IDs of a container that has a user namespace.
    fn own_ids(&self, launch: &LaunchSpec, container: &ContainerSpec) -> Result<Option<UserIds>, LaunchError> {
        match self.shared_ids(launch)?.or(launch.options.user_ids) {
            Some(shared) => Ok(Some(shared)),
            None => self.allocate_ids(container.userns, self.dir(launch.id)),
        }
    }

    /// Returns the user IDs of the replica, if its containers share them. They are stored with the first container.
    fn shared_ids(&self, launch: &LaunchSpec) -> Result<Option<UserIds>, LaunchError> {
        match launch.sandbox.as_ref().filter(|sandbox| sandbox.shares_users) {
            Some(_) if launch.options.user_ids.is_some() => Ok(launch.options.user_ids),
            Some(sandbox) => self.allocate_ids(UserNamespace::Auto { size: None }, self.dir(sandbox.replica)),
            None => Ok(None),
        }
    }

    fn allocate_ids(&self, userns: UserNamespace, path: PathBuf) -> Result<Option<UserIds>, LaunchError> {
        let action = "save the user ID range in";
        let allocated = self.user_ids.allocate(userns, &path);
        allocated.map_err(|source| LaunchError::Io { action, path, source })
    }

    fn with_user_ids(&self, container: ContainerSpec) -> ContainerSpec {
        let userns = self.user_namespace(&container);
        ContainerSpec { userns, ..container }
    }

    fn input<'a>(
        &self,
        launch: &'a LaunchSpec,
        container: &'a ContainerSpec,
        image: &'a ImageDefaults,
        log: PathBuf,
    ) -> LaunchInput<'a> {
        LaunchInput {
            id: launch.id.to_string(),
            bundle: self.bundle(launch.id),
            layers: launch.image.layers.clone(),
            container,
            image,
            resources: &launch.resources,
            hostname: launch.hostname.clone(),
            network: launch.network.clone(),
            mounts: launch.mounts.iter().map(resolved).collect(),
            host_files: launch.host_files.clone(),
            data_files: launch.data_files.clone(),
            cgroup_parent: self.cgroup_parent.clone(),
            log: log_settings(log, &container.log, launch.namespace.is_some()),
            options: launch.options.clone(),
        }
    }

    /// Looks up a container, ignoring state that belongs to a different attempt.
    fn find(&self, replica: ReplicaId, attempt: Attempt) -> Result<RecoveredContainer, ApiError> {
        self.handles().remove(&replica);
        let handle = match Handle::open(&self.bundle(replica), &self.layout) {
            Err(HandleError::NotFound { .. }) => return Ok(RecoveredContainer::Missing),
            handle => Arc::new(handle.map_err(|error| to_api_error(replica, &error))?),
        };
        let state = match handle.state() {
            Err(HandleError::NotFound { .. }) => return Ok(RecoveredContainer::Missing),
            state => state.map_err(|error| to_api_error(replica, &error))?,
        };
        let marked = fs::read_to_string(self.attempt_file(replica)).unwrap_or_default();
        match state {
            State::Running { pid, started_at } => {
                self.handles().insert(replica, handle);
                Ok(RecoveredContainer::Running { pid, started_at })
            }
            // The previous agent exited between creating and starting the container.
            State::Created { .. } => {
                handle.kill_all().map_err(|error| to_api_error(replica, &error))?;
                Ok(RecoveredContainer::Missing)
            }
            State::Exited(exit) if marked == attempt.to_string() => Ok(RecoveredContainer::Exited(exit)),
            // Replicas are never left in the created state.
            State::Exited(_) => Ok(RecoveredContainer::Missing),
        }
    }

    fn release(&self, replica: ReplicaId) -> Result<(), ApiError> {
        self.handles().remove(&replica);
        self.freezer.forget(replica);
        self.user_ids.release(&self.dir(replica));
        match Handle::open(&self.bundle(replica), &self.layout) {
            Ok(handle) => handle
                .delete_or_move(|bundle| self.trash.take(bundle))
                .map_err(|error| to_api_error(replica, &error)),
            Err(HandleError::NotFound { path }) => gantry_sys::tree::remove_if_exists(&path).map_err(|error| {
                let reason = format!("failed to remove {}: {error}", path.display());
                ApiError::internal(object(replica), reason)
            }),
            Err(error) => Err(to_api_error(replica, &error)),
        }
    }
}

/// Converts a launch error. Errors caused by the spec or the image are permanent; host errors are retryable.
fn failure(name: &str, error: LaunchError) -> LaunchFailure {
    let exit_code = error.exit_code();
    let retryable = match &error {
        LaunchError::Invalid(_) => false,
        LaunchError::Step(step) => !matches!(step.exit_code(), 126 | 127),
        LaunchError::Io { .. }
        | LaunchError::Cgroup(_)
        | LaunchError::Spawn { .. }
        | LaunchError::NoResponse { .. } => true,
    };
    let error = error.into_api_error(name);
    let reason = if error.hint.is_empty() {
        error.reason
    } else {
        format!("{} ({})", error.reason, error.hint)
    };
    LaunchFailure {
        reason,
        retryable,
        exit_code,
    }
}

/// Converts the error of a created container that failed to execute its program.
fn start_failure(error: &HandleError) -> LaunchFailure {
    let exit_code = match error {
        HandleError::Failed(failure) => failure.exit_code(),
        _ => EXIT_NOT_RUN,
    };
    LaunchFailure {
        reason: error.to_string(),
        retryable: false,
        exit_code,
    }
}

fn image_defaults(launch: &LaunchSpec) -> ImageDefaults {
    let config = &launch.image.config;
    ImageDefaults {
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        env: config.env.clone(),
        user: config.user.clone(),
        working_dir: config.working_dir.clone(),
    }
}

fn log_settings(path: PathBuf, limits: &LogLimits, is_replica: bool) -> LogSettings {
    let defaults = LogSettings::at(path);
    if is_replica && !limits.has_limit() {
        return LogSettings {
            size_max: gantry_history::FILE_BYTES,
            files_max: gantry_history::FILES_MAX,
            ..defaults
        };
    }
    LogSettings {
        // A size of zero would retain nothing.
        size_max: limits.size_max.filter(|size| size.0 > 0).unwrap_or(defaults.size_max),
        files_max: limits.files_max.unwrap_or(defaults.files_max),
        ..defaults
    }
}

fn resolved(mount: &ReadyMount) -> ResolvedMount {
    ResolvedMount {
        target: PathBuf::from(&mount.target),
        read_only: mount.read_only,
        kind: match &mount.source {
            ReadySource::Bind { path, propagation } => ResolvedMountKind::Bind {
                source: path.clone(),
                propagation: *propagation,
            },
            ReadySource::Volume {
                path, subpath, no_copy, ..
            } => ResolvedMountKind::Volume {
                source: path.clone(),
                subpath: subpath.clone(),
                copy_up: !no_copy,
            },
            ReadySource::Tmpfs { options } => ResolvedMountKind::Tmpfs {
                options: options.clone(),
            },
        },
    }
}

#[async_trait]
impl Runtime for Containers {
    async fn launch(&self, launch: Arc<LaunchSpec>, attempt: Attempt) -> Result<StartedContainer, LaunchFailure> {
        // The path of a CSI volume does not show its name.
        let declared = volumes::mounted(launch.namespace.as_ref(), &launch.container);
        let names = launch
            .mounts
            .iter()
            .filter_map(volumes::name_of)
            .chain(declared)
            .collect();
        let claim = self.exclude_freezes(launch.id, names).await;
        let inner = Arc::clone(&self.inner);
        let namespace = launch.namespace.clone().filter(|_| launch.may_populate());
        let start = move || {
            let _claim = claim;
            inner.launch(&launch, attempt)
        };
        let launched = blocking_in_start_turn(namespace, start).await;
        // Prewarm in the background.
        let inner = Arc::clone(&self.inner);
        drop(task::spawn_blocking(move || inner.prewarm_shim()));
        launched
    }

    async fn start_created(&self, replica: ReplicaId) -> Result<Timestamp, LaunchFailure> {
        let started = self.between_freezes(replica, Handle::start).await;
        started.map_err(|error| start_failure(&error))
    }

    async fn attach(&self, replica: ReplicaId, stdin: bool) -> Result<AttachedStreams, ApiError> {
        let attach = move |handle: &Handle| -> Result<AttachedStreams, HandleError> {
            let output = handle.attach()?;
            let stdin = if stdin { Some(handle.stdin()?) } else { None };
            Ok(AttachedStreams { stdin, output })
        };
        self.call(replica, attach).await
    }

    async fn freeze(&self, replica: ReplicaId, frozen: bool) -> Result<(), ApiError> {
        let act = if frozen { Handle::pause } else { Handle::resume };
        let result = self.between_freezes(replica, act).await;
        result.map_err(|error| to_api_error(replica, &error))
    }

    async fn thawed(&self, replica: ReplicaId) {
        self.inner.freezer.thawed(replica).await
    }

    fn interrupt_freeze(&self, replica: ReplicaId) {
        self.inner.freezer.interrupt(replica);
    }

    fn freeze_count(&self, replica: ReplicaId) -> u64 {
        self.inner.freezer.count(replica)
    }

    async fn update_resources(&self, replica: ReplicaId, resources: Resources) -> Result<(), ApiError> {
        self.call(replica, move |handle| handle.update(&resources)).await
    }

    async fn memory_usage(&self, replica: ReplicaId) -> Option<gantry_model::ByteSize> {
        let stats = self.call(replica, |handle| handle.stats()).await;
        stats.ok().map(|stats| stats.memory.working_set)
    }

    async fn oom_cause(&self, replica: ReplicaId) -> Option<OomCause> {
        let handle = self.supervised(replica)?;
        blocking(move || handle.oom_cause()).await
    }

    async fn wait_oom_kill(&self, replica: ReplicaId, known: Option<u64>) -> Result<u64, ApiError> {
        oom_kills::wait(replica, self.call(replica, Handle::watch_oom).await?, known).await
    }

    async fn find(&self, replica: ReplicaId, attempt: Attempt) -> Result<RecoveredContainer, ApiError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.find(replica, attempt)).await
    }

    async fn is_of_earlier_boot(&self, replica: ReplicaId) -> bool {
        let inner = Arc::clone(&self.inner);
        let handle = blocking(move || Handle::open(&inner.bundle(replica), &inner.layout)).await;
        handle.is_ok_and(|handle| handle.is_of_earlier_boot())
    }

    async fn wait_process(&self, pid: u32) -> Result<(), ApiError> {
        let failed = |error: io::Error| wait_error(format!("process {pid}"), &error);
        match pidfd_open(Pid::from_raw(i32::try_from(pid).unwrap_or(i32::MAX))) {
            Err(Errno::ESRCH) => Ok(()),
            Err(errno) => Err(failed(io::Error::from(errno))),
            Ok(process) => readable(process).await.map_err(failed),
        }
    }

    async fn wait(&self, replica: ReplicaId) -> Result<Exit, ApiError> {
        let failed = |error: io::Error| wait_error(object(replica), &error);
        loop {
            let inner = Arc::clone(&self.inner);
            let handle = blocking(move || inner.handle(replica)).await?;
            if let Some(fd) = handle.exit_fd() {
                readable(fd.try_clone_to_owned().map_err(failed)?)
                    .await
                    .map_err(failed)?;
            }
            let state = blocking(move || handle.state()).await;
            if let State::Exited(exit) = state.map_err(|error| to_api_error(replica, &error))? {
                return Ok(exit);
            }
        }
    }

    async fn termination_message(&self, replica: ReplicaId, log_since: Option<Timestamp>) -> String {
        let bundle = self.bundle(replica);
        let log = self.log(replica);
        let read = blocking(move || match (termination::message(&bundle)?, log_since) {
            (text, Some(since)) if text.is_empty() => termination::end_of_log(&log, since),
            (text, _) => Ok(text),
        });
        match read.await {
            Ok(text) => String::from_utf8_lossy(&text).into_owned(),
            Err(error) => format!("failed to read the termination message: {error}"),
        }
    }

    async fn signal(&self, replica: ReplicaId, signal: i32) -> Result<(), ApiError> {
        let freezer = self.inner.freezer.clone();
        let signal = move |handle: &Handle| {
            freezer.interrupt(replica);
            handle.signal(signal)
        };
        self.call(replica, signal).await
    }

    async fn kill(&self, replica: ReplicaId) -> Result<(), ApiError> {
        self.call(replica, Handle::kill_all).await
    }

    async fn exec(&self, replica: ReplicaId, spec: ExecSpec, timeout: DurationMs) -> Result<(i32, String), ApiError> {
        exec::run(replica, self.thawed_handle(replica).await?, spec, timeout, Kept::Start)
            .await?
            .ok_or_else(|| ApiError::new(ErrorCode::Timeout, "health check", format!("timed out after {timeout}")))
    }

    async fn socket(&self, replica: ReplicaId) -> Result<TcpSocket, ApiError> {
        self.socket_in(replica, TcpSocket::new_v4).await
    }

    async fn keep_layer(&self, replica: ReplicaId) -> Result<(), ApiError> {
        let dir = self.inner.dir(replica);
        let kept = blocking(move || kept_layer::keep(&dir)).await;
        kept.map_err(|error| kept_layer::failure(replica, &error))
    }

    async fn inherit_layer(&self, replica: ReplicaId, predecessors: Vec<ReplicaId>) -> Result<bool, ApiError> {
        let dir = self.inner.dir(replica);
        let sources: Vec<PathBuf> = predecessors.into_iter().map(|id| self.inner.dir(id)).collect();
        let inherited = blocking(move || kept_layer::inherit(&dir, &sources)).await;
        inherited.map_err(|error| kept_layer::failure(replica, &error))
    }

    fn shared_user_ids(&self, namespace: Option<&gantry_model::Name>) -> std::io::Result<UserIds> {
        self.inner.user_ids.shared(namespace)
    }

    async fn forget_layer(&self, replica: ReplicaId) {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.user_ids.release(&inner.dir(replica).join(KEPT_DIRECTORY))).await;
    }

    async fn release(&self, replica: ReplicaId) -> Result<(), ApiError> {
        let inner = Arc::clone(&self.inner);
        blocking(move || inner.release(replica)).await
    }

    async fn limit_sandbox(&self, replica: ReplicaId, limits: Box<Resources>) {
        let sandboxes = Arc::clone(&self.inner.sandboxes);
        blocking(move || sandboxes.limit(replica, &limits)).await;
    }

    async fn sandbox_memory_usage(&self, replica: ReplicaId) -> Option<gantry_model::ByteSize> {
        let sandboxes = Arc::clone(&self.inner.sandboxes);
        blocking(move || sandboxes.memory_usage(replica)).await
    }

    async fn release_sandbox(&self, replica: ReplicaId) -> Result<(), ApiError> {
        let sandboxes = Arc::clone(&self.inner.sandboxes);
        blocking(move || sandboxes.release(replica)).await
    }
}

/// Waits for the descriptor of an exit without blocking a thread.
async fn readable(fd: OwnedFd) -> io::Result<()> {
    let fd = register_fd(fd, Interest::READABLE)?;
    fd.readable().await.map(drop)
}

fn wait_error(object: String, error: &io::Error) -> ApiError {
    ApiError::internal(object, format!("failed to wait: {error}"))
}
