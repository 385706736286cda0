//! Traits for the host operations that replica workers need, so that workers can be tested with fakes.
//!
//! Every operation is idempotent: an interrupted worker or a restarted agent repeats it, and existing state is kept.

pub(crate) mod cdi;
pub(crate) mod containers;
pub(crate) mod dns;
mod exec;
pub(crate) mod file_check;
pub(crate) mod freezer;
pub(crate) mod handle_error;
mod image_progress;
pub(crate) mod images;
mod kept_layer;
pub(crate) mod local_network;
mod log_driver;
mod oom_kills;
mod sandbox;
pub(crate) mod service_network;
mod user_ids;
pub(crate) mod volumes;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use gantry_datapath::{
    Connections, Drift, ListeningPorts, LocalAttachment, LocalPort, MulticastUse, NetworkProblems, TunnelStatus,
};
use gantry_helper::Helpers;
use gantry_image_store::ImageConfig;
use gantry_lifecycle::{Attempt, Failure, RecoveredContainer};
use gantry_model::container::AnonymousVolume;
use gantry_model::net::Ipv4Net;
use gantry_model::phase::{Exit, OomCause};
use gantry_model::spec::{Behavior, Container, ContainerSpec, Mount, Propagation, Resources, SharedVolume};
use gantry_model::{ApiError, Digest, DurationMs, Name, ReplicaId, Timestamp};
use gantry_netplan::Plan;
use gantry_runtime::{DataFile, ExecSpec, HostFile, LaunchOptions};
use tokio::net::TcpSocket;
use volumes::MountGuard;

pub(crate) use gantry_runtime::{AttachedStreams as AttachedOutput, Network as LaunchNetwork};
pub(crate) use image_progress::ImageProgress;

/// The set of drivers used by workers.
#[derive(Clone)]
pub struct Drivers {
    /// Containers.
    pub runtime: Arc<dyn Runtime>,
    /// Images.
    pub images: Arc<dyn Images>,
    /// The service network.
    pub network: Arc<dyn Network>,
    /// Volumes.
    pub volumes: Arc<dyn Volumes>,
}

/// An unpacked image, ready to run.
#[derive(Debug, Clone, PartialEq)]
pub struct ReadyImage {
    /// The manifest digest.
    pub digest: Digest,
    /// The image config.
    pub config: ImageConfig,
    /// Layer directories, topmost first.
    pub layers: Vec<PathBuf>,
}

/// A mount whose source has been resolved on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyMount {
    /// Absolute path inside the container.
    pub target: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// The mount source.
    pub source: ReadySource,
}

/// The resolved source of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadySource {
    /// A host path.
    Bind {
        /// Absolute host path.
        path: PathBuf,
        /// Mount propagation mode.
        propagation: Propagation,
    },
    /// A volume directory. If empty, it is populated with the image's content at the target, unless `no_copy` is set.
    Volume {
        /// Absolute host path.
        path: PathBuf,
        /// The part of the volume that is mounted. The runtime resolves it beneath `path`.
        subpath: Option<PathBuf>,
        /// Disables populating the volume from the image.
        no_copy: bool,
        /// Keeps the volume's file system mounted while held.
        mounted: Option<Arc<MountGuard>>,
    },
    /// An in-memory file system.
    Tmpfs {
        /// Options in `mount(8)` syntax.
        options: Vec<String>,
    },
}

/// Everything needed to start a container.
#[derive(Debug, Clone)]
pub struct LaunchSpec {
    /// ID of the replica or standalone container.
    pub id: ReplicaId,
    /// Human-readable name.
    pub name: String,
    /// The namespace of a replica.
    pub namespace: Option<Name>,
    /// The container spec, with templates expanded.
    pub container: ContainerSpec,
    /// Resource limits and reservations.
    pub resources: Resources,
    /// The image.
    pub image: ReadyImage,
    /// Hostname inside the container.
    pub hostname: String,
    /// The network namespace to use.
    pub network: LaunchNetwork,
    /// Mounts.
    pub mounts: Vec<ReadyMount>,
    /// The files for name resolution.
    pub host_files: Vec<HostFile>,
    /// Configs and secrets.
    pub data_files: Vec<DataFile>,
    /// What it shares with the other containers of its replica.
    pub sandbox: Option<Sandbox>,
    /// Optional launch settings.
    pub options: LaunchOptions,
}

impl LaunchSpec {
    /// Returns whether the start locks a volume, and populates it if it is empty.
    fn may_populate(&self) -> bool {
        let mut sources = self.mounts.iter().map(|mount| &mount.source);
        sources.any(|source| matches!(source, ReadySource::Volume { no_copy: false, .. }))
    }
}

/// The namespaces and the cgroup that the containers of a replica share.
#[derive(Debug, Clone)]
pub struct Sandbox {
    /// The replica.
    pub replica: ReplicaId,
    /// Whether they share an IPC namespace.
    pub shares_ipc: bool,
    /// Whether they share a PID namespace.
    pub shares_processes: bool,
    /// Whether they share a user namespace.
    pub shares_users: bool,
    /// The limits of the cgroup, if they share one.
    pub limits: Option<Box<Resources>>,
}

impl Sandbox {
    /// Returns the sandbox of a replica, if it has one. Its limits are not set yet.
    pub(crate) fn of(replica: ReplicaId, behavior: &Behavior) -> Option<Self> {
        let sandbox = Self {
            replica,
            shares_ipc: behavior.containers_share_ipc(),
            shares_processes: behavior.containers_share_processes,
            shares_users: behavior.containers_share_users,
            limits: behavior.containers_share_limits.then(Box::default),
        };
        let shares_namespace = sandbox.shares_ipc || sandbox.shares_processes || sandbox.shares_users;
        (shares_namespace || sandbox.limits.is_some()).then_some(sandbox)
    }
}

/// A failed container start. No process of the container is running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchFailure {
    /// Human-readable description.
    pub reason: String,
    /// Whether a retry on this node may succeed.
    pub retryable: bool,
    /// Shell-style exit code: 127 if the program was not found, 126 if it is not executable, otherwise 125.
    pub exit_code: i32,
}

/// Exit status of a container that failed to start for another reason than its program, as in the Docker CLI.
pub(crate) const EXIT_NOT_RUN: i32 = 125;

impl LaunchFailure {
    /// Returns a final failure for which the container's program is not to blame.
    pub(crate) const fn not_run(reason: String) -> Self {
        Self {
            reason,
            retryable: false,
            exit_code: EXIT_NOT_RUN,
        }
    }
}

impl From<Failure> for LaunchFailure {
    fn from(failure: Failure) -> Self {
        Self {
            retryable: failure.retryable,
            ..Self::not_run(failure.reason)
        }
    }
}

impl From<LaunchFailure> for Failure {
    fn from(failure: LaunchFailure) -> Self {
        Self {
            reason: failure.reason,
            retryable: failure.retryable,
        }
    }
}

/// The owner of the requested volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeOwner {
    /// ID of the replica or standalone container.
    pub id: ReplicaId,
    /// Namespace of its named volumes, or `None` if names are used unqualified.
    pub namespace: Option<Name>,
    /// The replica's service as `NAMESPACE/NAME`; empty for a standalone container.
    pub service: String,
    /// Set if anonymous volumes belong to a slot and outlive the replica: their name prefix, and the container name
    /// (empty for the main container).
    pub slot: Option<(String, String)>,
    /// Names of the volumes that a replica's service declares external.
    pub external: Vec<String>,
}

/// A started container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartedContainer {
    /// PID of its init process.
    pub pid: u32,
    /// Start time.
    pub started_at: Timestamp,
}

/// The standard streams of an attached container.
#[derive(Debug)]
pub struct AttachedStreams {
    /// Writes to the container's stdin or terminal. `None` if it has neither.
    pub stdin: Option<OwnedFd>,
    /// The container's output from now on.
    pub output: AttachedOutput,
}

/// Runs containers, one at a time per replica.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Starts the container and resolves once its program is running.
    async fn launch(&self, launch: Arc<LaunchSpec>, attempt: Attempt) -> Result<StartedContainer, LaunchFailure>;

    /// Lets a container that was launched in the created state execute its program.
    async fn start_created(&self, replica: ReplicaId) -> Result<Timestamp, LaunchFailure>;

    /// Attaches to the container's future output and, if open, its stdin.
    async fn attach(&self, replica: ReplicaId, stdin: bool) -> Result<AttachedStreams, ApiError>;

    /// Freezes or thaws the container.
    async fn freeze(&self, replica: ReplicaId, frozen: bool) -> Result<(), ApiError>;

    /// Waits while the container is frozen for a copy of its volumes.
    async fn thawed(&self, _replica: ReplicaId) {}

    /// Ends such a freeze, because the container is stopping.
    fn interrupt_freeze(&self, _replica: ReplicaId) {}

    /// Returns how many such freezes have begun.
    fn freeze_count(&self, _replica: ReplicaId) -> u64 {
        0
    }

    /// Updates the resource limits of a running container.
    async fn update_resources(&self, replica: ReplicaId, resources: Resources) -> Result<(), ApiError>;

    /// Returns the memory that a running container uses, if that is known.
    async fn memory_usage(&self, _replica: ReplicaId) -> Option<gantry_model::ByteSize> {
        None
    }

    /// Waits until the OOM killer has killed more processes of a container than `known`, by default than so far. Returns their number.
    async fn wait_oom_kill(&self, _replica: ReplicaId, _known: Option<u64>) -> Result<u64, ApiError> {
        std::future::pending().await
    }

    /// Returns whose memory ran out, given that a process of the container was OOM-killed.
    async fn oom_cause(&self, _replica: ReplicaId) -> Option<OomCause> {
        None
    }

    /// Looks up the container of the given attempt.
    async fn find(&self, replica: ReplicaId, attempt: Attempt) -> Result<RecoveredContainer, ApiError>;

    /// Returns whether the host is known to have rebooted since the container was last launched.
    async fn is_of_earlier_boot(&self, _replica: ReplicaId) -> bool {
        false
    }

    /// Waits for a container's init process to exit, which happens before its exit status is persisted.
    async fn wait_process(&self, pid: u32) -> Result<(), ApiError>;

    /// Waits until the container has exited and its exit status is persisted.
    async fn wait(&self, replica: ReplicaId) -> Result<Exit, ApiError>;

    /// Returns the termination message of a container that has exited. Without one, returns the end of its log from `log_since` on.
    async fn termination_message(&self, _replica: ReplicaId, _log_since: Option<Timestamp>) -> String {
        String::new()
    }

    /// Sends a signal to the container's init process.
    async fn signal(&self, replica: ReplicaId, signal: i32) -> Result<(), ApiError>;

    /// Kills all processes in the container.
    async fn kill(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Runs a command in the container and returns its exit status and output. On timeout, kills the command and
    /// returns an error.
    async fn exec(&self, replica: ReplicaId, spec: ExecSpec, timeout: DurationMs) -> Result<(i32, String), ApiError>;

    /// Creates an IPv4 socket in the network namespace of a running container.
    async fn socket(&self, replica: ReplicaId) -> Result<TcpSocket, ApiError>;

    /// Takes the writable layer of a container that has exited out of the reach of [`Self::release`]. Its next launch uses it again.
    async fn keep_layer(&self, _replica: ReplicaId) -> Result<(), ApiError> {
        Ok(())
    }

    /// Gives a container that has not been launched the first kept layer of `predecessors`. Returns whether it has a layer.
    async fn inherit_layer(&self, _replica: ReplicaId, _predecessors: Vec<ReplicaId>) -> Result<bool, ApiError> {
        Ok(true)
    }

    /// Returns the user IDs of an isolated namespace, or for `None` those of the programs that the builds of others run on the node.
    ///
    /// # Errors
    /// Fails if no range is free, or it cannot be recorded.
    fn shared_user_ids(&self, _namespace: Option<&gantry_model::Name>) -> std::io::Result<gantry_runtime::UserIds> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// Frees the user IDs of a kept layer, before the container's directory is removed.
    async fn forget_layer(&self, _replica: ReplicaId) {}

    /// Kills the replica's remaining processes and releases everything except its logs.
    async fn release(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Sets the limits of the cgroup that the containers of a replica share.
    async fn limit_sandbox(&self, _replica: ReplicaId, _limits: Box<Resources>) {}

    /// Returns the memory that the cgroup of a replica holds, which includes its volumes in memory, if that is known.
    async fn sandbox_memory_usage(&self, _replica: ReplicaId) -> Option<gantry_model::ByteSize> {
        None
    }

    /// Deletes the [`Sandbox`] of a replica whose containers have been released.
    async fn release_sandbox(&self, _replica: ReplicaId) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Keeps the [lasting layers](gantry_model::spec::ServiceSpec::lasting_layers) of a replica whose containers have exited.
pub(crate) async fn keep_layers(runtime: &dyn Runtime, item: &gantry_model::assignment::ReplicaAssignment) {
    let containers = item.spec.lasting_layers();
    let ids: Vec<ReplicaId> = containers
        .map(|container| item.spec.template.container_id(item.id, &container.name))
        .collect();
    for id in ids {
        if let Err(error) = runtime.keep_layer(id).await {
            tracing::error!(%error, container = %id, "failed to keep the writable layer");
        }
    }
}

/// Makes images available on the node.
#[async_trait]
pub trait Images: Send + Sync + 'static {
    /// Ensures that a container's image is ready, fetching it from another node if necessary. `namespace` is the one that uses
    /// the image, or empty. Dropping the future cancels it.
    async fn ensure(&self, namespace: &str, container: &ContainerSpec) -> Result<ReadyImage, Failure>;

    /// Returns the helpers that work on the files of images for a namespace.
    fn helpers(&self, _namespace: &Name) -> Helpers {
        Helpers::default()
    }

    /// Waits until the kernel has written the files of an image to disk. A failure is only logged, because the image is usable anyway.
    async fn flush(&self, image: ReadyImage);

    /// Returns how far [`Self::ensure`] is with an image, or for a while afterwards its final figures; `None` if it needed no fetch.
    fn progress(&self, image: Digest) -> Option<ImageProgress>;

    /// Returns the digest that the tag of a container means now, or why that image cannot be had.
    async fn pull_at_start(&self, _replica: ReplicaId, container: &Container) -> Result<String, ApiError> {
        Err(ApiError::unavailable(
            &container.spec.image,
            "the node cannot pull images",
        ))
    }
}

/// The network of a running container, as another container needs it.
#[derive(Debug)]
pub struct JoinedNetwork {
    /// Its namespace.
    pub network: LaunchNetwork,
    /// Its hostname.
    pub hostname: String,
    /// Its name resolution files, if they are readable.
    pub files: Option<Vec<HostFile>>,
}

/// The standalone containers of the node, whose volumes and namespaces replicas can use.
#[async_trait]
pub trait StandaloneContainers: Send + Sync + 'static {
    /// Returns the mounts of a container other than tmpfs and those at `except`. Its anonymous volumes get names and then outlive it.
    async fn shared_mounts(&self, container: &str, except: &[Mount]) -> Result<Vec<Mount>, ApiError>;

    /// Returns the PID of the init process of a running container.
    ///
    /// # Errors
    /// Fails if it does not exist or is not running.
    fn init_process(&self, container: &str) -> Result<u32, ApiError>;

    /// Returns the network of a running container.
    ///
    /// # Errors
    /// Fails if it does not exist or is not running.
    fn joined_network(&self, container: &str) -> Result<JoinedNetwork, ApiError>;
}

/// The service network.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Applies the plan to the node's network.
    async fn apply(&self, plan: Arc<Plan>) -> Result<(), ApiError>;

    /// Waits until the kernel state may have been changed externally.
    async fn wait_for_drift(&self) -> Drift;

    /// Waits until the subnets of the nodes that do not answer differ from `known`, and returns them.
    async fn wait_for_silent_peers(&self, _known: &BTreeSet<Ipv4Net>) -> BTreeSet<Ipv4Net> {
        std::future::pending().await
    }

    /// Applies the plan, and restores whatever differs from it in the given kinds of state.
    async fn repair(&self, plan: Arc<Plan>, drift: Drift) -> Result<(), ApiError>;

    /// Adopts the previous agent's state using a plan that may be older than that state. Packet forwarding is left
    /// unchanged.
    async fn resume(&self, plan: Arc<Plan>, drift: Drift) -> Result<(), ApiError>;

    /// Waits until no connection that this node has sent to an endpoint of an earlier plan is still on its way there.
    fn settled(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Returns whether the replica with this address may have been sent a new TCP connection in the last two minutes.
    async fn has_recent_clients(&self, address: Ipv4Addr) -> bool;

    /// Returns the state of the encrypted tunnels to other nodes as of the last apply.
    fn tunnels(&self) -> TunnelStatus {
        TunnelStatus::default()
    }

    /// Returns the destinations of the machine's own routes.
    async fn routed_networks(&self) -> Result<Vec<Ipv4Net>, ApiError> {
        Ok(Vec::new())
    }

    /// Returns the known problems of the host firewall and of the paths to other nodes.
    fn problems(&self) -> NetworkProblems {
        NetworkProblems::default()
    }

    /// Returns the prober of the data path, if the network is a real one.
    fn prober(&self) -> Option<Arc<gantry_datapath::Prober>> {
        None
    }

    /// Returns the task that answers ARP for floating addresses, if the network is a real one.
    fn floating_announcer(&self) -> Option<gantry_datapath::FloatingAnnouncer> {
        None
    }

    /// Returns why the DNS server does not serve the current names, if that is so.
    fn dns_error(&self) -> Option<ApiError> {
        None
    }

    /// Returns a replica's client connections, or `None` if it has no network namespace of its own.
    async fn connections(&self, replica: ReplicaId) -> Result<Option<Connections>, ApiError>;

    /// Returns the TCP ports that a replica listens on, or `None` if it has no network namespace of its own.
    async fn listening(&self, replica: ReplicaId) -> Result<Option<ListeningPorts>, ApiError>;

    /// Returns whether a replica has used multicast or broadcast, if the network is a real one.
    async fn multicast_use(&self, _replica: ReplicaId) -> Result<MulticastUse, ApiError> {
        Ok(MulticastUse::default())
    }

    /// Creates a replica's network namespace.
    async fn attach(&self, replica: ReplicaId, address: Ipv4Addr) -> Result<PathBuf, ApiError>;

    /// Waits until the rules and names have the container at `address` on a network, or no longer have it there.
    async fn wait_for_membership(&self, _address: Ipv4Addr, _network: &str, _is_member: bool) -> Result<(), ApiError> {
        Ok(())
    }

    /// Deletes a replica's network namespace. Succeeds if it does not exist.
    async fn detach(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Reuses the namespace that the replica has on another network. Call before attaching.
    async fn share(&self, replica: ReplicaId, namespace: PathBuf) -> Result<(), ApiError>;

    /// Disconnects a replica from this network but keeps its namespace. Succeeds if it is not connected.
    async fn leave(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Lists the replicas that have a network namespace.
    async fn attached(&self) -> Result<Vec<ReplicaId>, ApiError>;
}

/// Manages volumes.
#[async_trait]
pub trait Volumes: Send + Sync + 'static {
    /// Prepares the mount sources, and creates an anonymous volume for each image volume that no mount covers.
    async fn ensure(
        &self,
        owner: &VolumeOwner,
        mounts: &[Mount],
        image: &ImageConfig,
    ) -> Result<Vec<ReadyMount>, Failure>;

    /// Creates a volume that the containers of a replica share unless it exists, and returns its directory.
    async fn ensure_shared(&self, replica: ReplicaId, volume: SharedVolume) -> Result<PathBuf, Failure>;

    /// Makes the files of an image available, read-only, as a [`ReadySource::Volume`].
    async fn mount_image(&self, layers: Vec<PathBuf>, subpath: Option<String>) -> Result<ReadySource, Failure>;

    /// Frees the shared volumes in memory of a replica that has ended.
    async fn release_shared(&self, replica: ReplicaId);

    /// Removes the anonymous volumes of a container that is about to start again.
    async fn discard_anonymous(&self, _container: ReplicaId) -> Result<(), Failure> {
        Ok(())
    }

    /// Removes the replica's anonymous and shared volumes.
    async fn remove(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Converts the replica's anonymous volumes to named volumes, which outlive it.
    async fn retain_anonymous(&self, replica: ReplicaId) -> Result<(), ApiError>;

    /// Names the anonymous volume that a container mounts at `target`, so that other containers can mount it. The
    /// volume then outlives the container.
    async fn share(&self, owner: ReplicaId, target: String) -> Result<String, ApiError>;

    /// Returns the owner's anonymous volumes, sorted by target.
    fn anonymous(&self, owner: ReplicaId) -> Vec<AnonymousVolume>;

    /// Returns the names of the owner's anonymous volumes that were shared.
    fn shared(&self, owner: ReplicaId) -> Vec<String>;

    /// Turns a named volume into a deleted copy, and returns the name of that; `None` if the volume does not exist.
    async fn delete(&self, name: String) -> Result<Option<String>, ApiError>;

    /// Removes a volume of scratch data at once. One that a service has used becomes a deleted copy instead.
    async fn discard(&self, name: String) -> Result<(), ApiError> {
        self.delete(name).await.map(drop)
    }

    /// Turns the owner's anonymous volumes into deleted copies, and removes the empty ones.
    async fn delete_anonymous(&self, owner: ReplicaId) -> Result<(), ApiError>;

    /// Checks that a volume which this node should have is not missing from its disk.
    ///
    /// # Errors
    /// Fails with the remedy if it is.
    fn check_present(&self, _name: &str) -> Result<(), Failure> {
        Ok(())
    }
}

/// The network of standalone containers. `avoid` lists address pools that its own pool must not overlap.
#[async_trait]
pub trait Bridge: Send + Sync + 'static {
    /// Adopts a container from the previous agent. Must be called before any other method.
    fn adopt(&self, container: ReplicaId, address: Ipv4Addr, ports: Vec<LocalPort>);

    /// Creates the shared network infrastructure if it is missing, and returns the gateway.
    async fn ready(&self, avoid: Vec<Ipv4Net>) -> Result<gantry_netplan::Gateway, ApiError>;

    /// Returns the name of the link that has the gateway address, and the MTU of the containers, once the network is ready.
    async fn link(&self) -> Option<(String, u32)> {
        None
    }

    /// Undoes external changes to the network. Runs until cancelled.
    async fn repair_drift(&self) {
        std::future::pending::<()>().await;
    }

    /// Creates a container's network namespace and allocates its address.
    async fn attach(&self, container: ReplicaId, avoid: Vec<Ipv4Net>) -> Result<LocalAttachment, ApiError>;

    /// Runs a DNS forwarder on the gateway, for nodes whose DNS servers are reachable only from the host.
    async fn serve_dns(&self, avoid: Vec<Ipv4Net>) -> Result<(), ApiError>;

    /// Releases a container's namespace and address. Succeeds if it has none.
    async fn detach(&self, container: ReplicaId) -> Result<(), ApiError>;

    /// Reuses the namespace that the container has on another network. Call before attaching.
    async fn share(&self, container: ReplicaId, namespace: PathBuf) -> Result<(), ApiError>;

    /// Disconnects a container from this network but keeps its namespace. Succeeds if it is not connected.
    async fn leave(&self, container: ReplicaId) -> Result<(), ApiError>;

    /// Publishes container ports on the host.
    async fn publish(&self, ports: Vec<LocalPort>, avoid: Vec<Ipv4Net>) -> Result<(), ApiError>;

    /// Unpublishes a container's ports, including those of a failed start. Succeeds if it has none.
    async fn withdraw(&self, container: ReplicaId) -> Result<(), ApiError>;

    /// Leaves published ports to host programs for as long as they listen on them. Runs until cancelled.
    async fn monitor_host_ports(&self) {
        std::future::pending::<()>().await;
    }

    /// Lists the containers that have a network namespace.
    async fn attached(&self) -> Result<Vec<ReplicaId>, ApiError>;
}
