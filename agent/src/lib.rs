//! The node agent: maintains a session with the leader, runs one worker per replica, manages the node's network, and
//! serves the node API.
//!
//! ```text
//!   leader ⇄ session ⇄ replica (supervisor, workers) ──┬─ container ─ drivers → containers, images, volumes
//!                │       user ⇄ grpc ⇄ engine (actors) ─┘
//!                └──── desired network → network ─ drivers → links, rules, names
//! ```
//!
//! `node` holds what these tasks share in memory, and `data_dir` what they store.
//! **Invariant:** `replica` and `engine` import nothing from each other. What both do to a container is in `container`.
//!
//! **Invariant:** containers outlive the agent, and the agent outlives the control plane. Replicas keep running
//! whatever exits here, unless the cluster rejects the node (`membership`) or the machine shuts down (`poweroff`).
//! **Invariant:** the only interface to the control plane is `proto/`.
//! Out of scope: replica lifecycle decisions (`lifecycle`), address and rule planning (`netplan`), and the container,
//! image and packet mechanisms (`runtime`, `image`, `network`).

mod config;
mod container;
mod csi;
mod csi_tasks;
mod data_dir;
mod drivers;
mod engine;
mod grpc;
mod history;
mod host;
mod kubelet_dirs;
mod limits;
mod metrics;
mod mount_table;
mod network;
mod node;
mod offline;
mod poweroff;
mod pressure;
mod replica;
mod session;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod trial;
mod usage;
mod volume_moves;
mod volume_users;
mod workers;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use gantry_datapath::{LocalNetwork, NodeDatapath};
use gantry_env::{Env, System};
use gantry_image_store::Store;
use gantry_model::assignment::Assignment;
use gantry_model::{ApiError, NodeId};
use gantry_proto::api::engine_server::EngineServer;
use gantry_proto::api::upgrade_server::UpgradeServer;
use gantry_proto::internal::node_agent_server::NodeAgentServer;
use gantry_proto::internal::recovery_server::RecoveryServer;
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::local_address::listen_address;
use gantry_rpc::task::{self, JoinSetExt};
use gantry_rpc::{Channels, Credentials, PodListener, ServeOptions, ServerPool, WithLimits};
use gantry_upgrade::Upgrader;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::data_dir::Disk;
use crate::drivers::Drivers;
use crate::drivers::containers::Containers;
use crate::drivers::dns::DnsProcess;
use crate::drivers::images::NodeImages;
use crate::drivers::local_network::LocalBridge;
use crate::drivers::service_network::ServiceNetwork;
use crate::drivers::volumes::LocalVolumes;
use crate::engine::Engine;
use crate::engine::store::RecordStore;
use crate::grpc::NodeService;
use crate::grpc::docker::DockerSocket;
use crate::grpc::local::LocalSocket;
use crate::grpc::registry::Registries;
use crate::grpc::upgrade::UpgradeService;
use crate::host::clock::Clock;
use crate::host::{blocking, capacity};
use crate::limits::{INCOMING_QUEUE_CAPACITY, REPLICA_REQUESTS_MAX};
use crate::network::applier::{Datapath, DesiredNetwork, SetNumber};
use crate::network::host_ports::HostPorts;
use crate::network::probes::NetworkProbes;
use crate::node::context::Shared;
use crate::node::docker_sockets::DockerSockets;
use crate::node::ingress::NodeIngress;
use crate::node::lease::Lease;
use crate::node::outbox::StatusOutbox;
use crate::node::report::NodeDynamicInfo;
use crate::node::scans;
use crate::replica::supervisor::{self, Ack, Supervisor};
use crate::session::identity::{self, Member};
use crate::session::membership;
use crate::session::{NodeInfo, Session};
use crate::volume_moves::Moves;
pub use config::{AGENT_PORT, AgentConfig, EvictionConfig, HistoryConfig, Join};
pub use gantry_datapath::{run_dns_broker, run_dns_process, run_tunnel_daemon};
pub use gantry_ingress::Config as IngressConfig;
pub use gantry_ingress::process::run as serve_ingress;
pub use gantry_worker::enable as enable_workers;
pub use host::confinement::{confine_dns, confine_dns_broker, confine_ingress, confine_tunnel};
pub use mount_table::mounts_below;
pub use offline::{halt, run_dir_owner, set_servers};
pub use session::membership::is_rejected;
pub use workers::run_worker;

/// Runs the agent until `stop` is cancelled. Containers keep running afterwards, unless systemd is shutting the machine down.
///
/// # Errors
/// Fails if the agent cannot start (invalid configuration, no identity, directories in use), the cluster rejects the
/// node, or one of its tasks fails.
pub async fn run(mut config: AgentConfig, stop: CancellationToken) -> Result<(), ApiError> {
    config.check()?;
    capacity::raise_file_limit(&config)?;
    if gantry_upgrade::is_on_trial() {
        trial::check_as_new_binary(config.data_dir.clone(), config.run_dir.clone()).await?;
    }
    let disk = {
        let data_dir = config.data_dir.clone();
        let run_dir = config.run_dir.clone();
        let versions = config.versions;
        blocking(move || Disk::open(&data_dir, &run_dir, versions)).await?
    };
    let mut listener = listen(config.listen).await?;
    let name = match &config.name {
        Some(name) => name.clone(),
        None => capacity::host_name()?,
    };
    let joined = stop.run_until_cancelled(identity::establish(&config, &disk, &name));
    let Some(member) = joined.await else { return Ok(()) };
    let member = member?;
    // The advertised address may follow from the servers, which are known only now.
    let address = listen_address(config.listen, &identity::advertised(&config, &member.servers)?);
    if address != config.listen {
        drop(listener);
        listener = listen(address).await?;
    }
    config.listen = listener.local_addr().unwrap_or(address);
    offline::claim(&config);
    let scope = CancellationToken::new();
    let agent = Agent::assemble(config.clone(), disk, name, member, scope.clone()).await?;
    let shared = Arc::clone(&agent.service.shared);
    let engine = agent.service.engine.clone();
    let moves = agent.service.moves.clone();
    let requests = poweroff::StopRequests {
        signal: stop,
        upgrade: agent.upgrade_requested.clone(),
    };
    let running = async {
        let _cancels_scope = scope.drop_guard_ref();
        gantry_rpc::systemd::supervised("running", || async {}, agent.run(listener)).await
    };
    let stopping = poweroff::stop_on_request(&shared, &engine, &moves, &requests, &scope);
    let (outcome, exit_by) = tokio::join!(running, stopping);
    if let Some(exit_by) = exit_by {
        poweroff::stop_remaining_processes(&config, exit_by.since(shared.clock.now())).await;
    }
    outcome
}

async fn listen(address: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(address).await.map_err(|error| {
        ApiError::unavailable("agent", format!("failed to listen on {address}: {error}"))
            .hint("stop the process that uses the address, or choose another address with --listen")
    })
}

/// Returns the node's name in the cluster, if it has had a session. That name stays when the host name or `--name` changes.
async fn registered_name(shared: &Arc<Shared>, id: NodeId) -> Option<String> {
    let shared = Arc::clone(shared);
    let saved = blocking(move || shared.disk.load_set()).await;
    saved.into_iter().find_map(|item| match item {
        Assignment::Node(node) if node.id == id => Some(node.name),
        _ => None,
    })
}

/// A fully assembled agent, ready to run.
struct Agent {
    service: NodeService,
    token_id: Option<String>,
    /// The join token; empty if there is none.
    token: String,
    node_info: NodeInfo,
    socket: LocalSocket,
    docker_socket: Option<DockerSocket>,
    kubelet: TcpListener,
    pressure: pressure::Monitor,
    history: HistoryConfig,
    upgrader: Upgrader,
    /// Cancelled when the agent must exit for a new binary.
    upgrade_requested: CancellationToken,
}

/// The tasks of an agent, which end together.
struct Tasks {
    running: JoinSet<Result<(), ApiError>>,
    scope: CancellationToken,
}

impl Tasks {
    /// Runs a task that watches the scope itself.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.running.spawn_boxed(task.map(Ok));
    }

    /// Runs a task until the scope is cancelled.
    fn spawn_until_cancelled(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.scope.clone().run_until_cancelled_owned(task).map(drop));
    }

    /// Waits for all tasks. The first one that ends cancels the others.
    async fn join(mut self) -> Result<(), ApiError> {
        let mut outcome = Ok(());
        while let Some(ended) = self.running.join_next().await {
            let crashed = |_| Err(ApiError::internal("agent", "a task crashed"));
            if let Err(error) = ended.unwrap_or_else(crashed) {
                tracing::error!(%error, "agent is exiting; replicas keep running");
                outcome = outcome.and(Err(error));
            }
            self.scope.cancel();
        }
        outcome
    }
}

impl Agent {
    async fn assemble(
        config: AgentConfig,
        disk: Disk,
        name: String,
        member: Member,
        shutdown: CancellationToken,
    ) -> Result<Self, ApiError> {
        // Containers that the engine restarts may mount it.
        let docker_socket = DockerSocket::bind(&config).await?;
        let kubelet = metrics::kubelet::listen(config.listen.ip()).await?;
        let mut node_info = NodeInfo {
            name,
            address: identity::advertised(&config, &member.servers)?,
            facts: capacity::gather(&config)?,
        };
        node_info.facts.kubelet_port = kubelet.local_addr().ok().map(|address| address.port());
        node_info.facts.agent_run = format!("{:016x}", System.random_u64());
        tracing::info!(node = %member.id, name = node_info.name, address = node_info.address, "starting agent");
        let credentials = Credentials::new(member.identity)?;
        membership::load_revocations(&disk, credentials.revocations());
        let channels = Channels::new(credentials.clone());
        let servers = ServerPool::with_channels(member.servers, channels.clone());
        let channels = channels.with_tunnels(servers.clone());
        let kubelet_dirs = kubelet_dirs::KubeletDirs::open(&config);
        let containers = Containers::open(&config).await?;
        let store = {
            let dir = config.data_dir.join("images");
            let store = blocking(move || Store::open(dir)).await?;
            Arc::new(store.with_helpers(containers.helpers().clone()))
        };
        let images = NodeImages::new(store, servers.clone(), channels.clone());
        let datapath = NodeDatapath::new(gantry_datapath::Config {
            // A clone that joins as a new node must not have the keys of its original.
            key_dir: Some(config.data_dir.join("tunnel-keys").join(member.id.to_string())),
            ..config.cluster_network()
        })?;
        datapath.init_encryption().await;
        let tunnels = datapath.tunnels();
        let dns = DnsProcess::new(
            config.run_dir.join("dns.sock"),
            config.namespace_dir(),
            config.cgroup_parent.clone(),
            shutdown.clone(),
        );
        let connection_demand = datapath.connection_demand();
        let trials = node::trials::NodeTrials::new(datapath.connection_counters());
        let network = ServiceNetwork::new(datapath, dns);
        let volumes = LocalVolumes::new(config.data_dir.clone());
        let shared = Arc::new(Shared {
            drivers: Drivers {
                runtime: Arc::new(containers.clone()),
                images: Arc::new(images.clone()),
                network: Arc::new(network),
                volumes: Arc::new(volumes.clone()),
            },
            outbox: StatusOutbox::default(),
            disk,
            kubelet_dirs,
            clock: Clock::new(Arc::new(System)),
            cluster_view: arc_swap::ArcSwap::default(),
            ingress: NodeIngress::new(&config),
            connection_demand,
            trials,
            lease: Lease::open(&config.run_dir),
            evictions: Default::default(),
            node_shutdown: Default::default(),
            one_offs: Default::default(),
            demand: Default::default(),
            requests: tokio::sync::broadcast::Sender::new(REPLICA_REQUESTS_MAX),
            pod_data: Default::default(),
            pod_tokens: node::pod_tokens::PodTokens::new(servers.clone()),
            docker_sockets: DockerSockets::new(config.run_dir.join("docker.replicas"), servers.clone()),
            volume_moves: Default::default(),
            volume_gate: volumes.gate(),
            csi: Default::default(),
            has_session: Default::default(),
            session_server: Default::default(),
            standalone: Default::default(),
            versions: config.versions,
            dynamic_info: watch::Sender::new(NodeDynamicInfo {
                tunnels,
                volumes: volumes.last_used(),
                devices: drivers::cdi::inventory(),
                ..NodeDynamicInfo::default()
            }),
        });
        // The first session may allocate the node's subnet.
        scans::scan_routes(&shared).await;
        csi_tasks::restore(&shared, &config.data_dir).await?;
        volume_moves::restore(&shared, &config.data_dir).await?;
        let mut pressure = pressure::Monitor::new(&config, Arc::clone(&shared), containers.clone());
        pressure.check().await;
        let probes = NetworkProbes::new(
            Arc::clone(&shared),
            member.id,
            &node_info.address,
            channels.clone(),
            &config.run_dir,
        );
        let name = registered_name(&shared, member.id)
            .await
            .unwrap_or_else(|| node_info.name.clone());
        containers.adopt_user_ids();
        let standalone = containers.with_dir(config.data_dir.join("containers"));
        standalone.adopt_user_ids();
        let engine = engine(&config, &shared, &standalone, &name, &shutdown).await?;
        let node = (Arc::clone(&shared), engine.clone());
        let drivers = (volumes.clone(), containers.clone(), standalone.clone());
        let dialer = network::dialer::restricted(Arc::clone(&shared), servers.clone(), config.local_run_dir());
        let moves = Moves::new(
            (member.id, config.listen),
            node,
            drivers,
            (Arc::new(images.clone()), channels, dialer.clone()),
            shutdown.clone(),
        );
        let registries = Registries::new(images.clone(), dialer.clone(), Arc::clone(&shared), name.clone())?;
        let builder = grpc::build::builder(grpc::build::BuilderDeps {
            data_dir: &config.data_dir,
            run_dir: &config.run_dir,
            containers: &standalone,
            images: &images,
            registries: &registries,
            pids_limit: config.default_pids_limit,
            dialer,
            engine: &engine,
        })
        .await?;
        let socket = LocalSocket::bind(&config.run_dir, config.socket_group)?;
        let upgrade_requested = CancellationToken::new();
        let upgrader = Upgrader::new(
            format!("node {name}"),
            &config.data_dir,
            config.remote_upgrade.clone(),
            upgrade_requested.clone(),
        );
        let service = NodeService {
            usage: Arc::new(usage::Recorder::new(
                Arc::clone(&shared),
                containers.clone(),
                servers.clone(),
            )),
            shared,
            containers,
            engine,
            moves,
            volumes,
            standalone,
            images,
            registries,
            readers: grpc::TransferLimiter::default(),
            forwarded: Arc::new(KeyedLimiter::per_key(limits::NAMESPACE_FORWARDS_MAX)),
            searches: Arc::new(KeyedLimiter::per_key(limits::LOG_SEARCHES_MAX)),
            copies: Arc::new(KeyedLimiter::per_key(limits::NAMESPACE_COPIES_MAX)),
            execs: Default::default(),
            builder,
            builds: grpc::build::limiter(),
            diagnostics: grpc::Diagnostics {
                node: member.id,
                credentials,
                servers,
                data_dir: config.data_dir.clone(),
                local_run_dir: config.local_run_dir(),
                probes: Arc::new(probes),
            },
            node: name,
            address: gantry_model::system_ports::host_of(&node_info.address).parse().ok(),
            shutdown,
        };
        Ok(Self {
            service,
            token_id: membership::token_id(&config),
            token: config.join.map(|join| join.token).unwrap_or_default(),
            node_info,
            socket,
            docker_socket,
            kubelet,
            pressure,
            history: config.history,
            upgrader,
            upgrade_requested,
        })
    }

    /// Runs all tasks. The first failure cancels the others.
    async fn run(self, listener: TcpListener) -> Result<(), ApiError> {
        let shared = Arc::clone(&self.service.shared);
        let member = &self.service.diagnostics;
        let id = member.node;
        let mut tasks = Tasks {
            running: JoinSet::new(),
            scope: self.service.shutdown.clone(),
        };
        let Some((supervisor, session, datapath)) = self.connect(&tasks.scope).await? else {
            return Ok(());
        };
        let port = listener.local_addr().map_or(AGENT_PORT, |address| address.port());
        let families = network::host_ports::address_families(&self.node_info.address);
        let host_ports = HostPorts::new(member.servers.clone(), port, member.local_run_dir.clone(), families);
        tasks.running.spawn_boxed(supervisor.run());
        tasks.running.spawn_boxed(self.service.moves.clone().run());
        tasks.spawn(datapath.with_host_ports(host_ports).run());
        tasks.spawn_until_cancelled(csi_tasks::run(Arc::clone(&shared), member.servers.clone()));
        self.spawn_membership(&mut tasks, &session);
        self.spawn_monitors(&mut tasks);
        self.spawn_services(&mut tasks, listener, &session);
        // The session outlives the other tasks, so that the time that they take to stop does not count against the lease.
        let stopped = CancellationToken::new();
        let session = AbortOnDropHandle::new(task::spawn(session.run(stopped.clone())));
        let outcome = tasks.join().await;
        stopped.cancel();
        let rejection = session
            .await
            .map_err(|_| ApiError::internal("agent", "the session crashed"))?;
        if let Some(rejection) = rejection {
            tracing::error!(error = %rejection.error, "node rejected by the cluster; stopping its replicas");
            membership::stop_replicas(shared.drivers.runtime.as_ref(), &shared.disk).await;
            return Err(membership::reject(&shared.disk, id, rejection));
        }
        outcome
    }

    /// Builds the components that run replicas, or returns `None` on shutdown. After a boot, first verifies that this
    /// host is not a clone.
    async fn connect(&self, scope: &CancellationToken) -> Result<Option<(Supervisor, Session, Datapath)>, ApiError> {
        let (incoming, from_session) = mpsc::channel(INCOMING_QUEUE_CAPACITY);
        let (acks, to_session) = watch::channel(Ack::default());
        let (desired, to_datapath) = watch::channel(DesiredNetwork::default());
        let (applied, from_datapath) = watch::channel(SetNumber::default());
        let shared = Arc::clone(&self.service.shared);
        let (saved, records) = blocking(move || (shared.disk.load_set(), shared.disk.records())).await;
        let records = records?;
        let supervisor_ports = supervisor::Channels {
            incoming: from_session,
            acks,
            desired,
            applied: from_datapath,
        };
        let ports = session::SessionChannels {
            incoming,
            acks: to_session,
            inventory: self.service.images.inventory(),
        };
        let mut session = Session::new(
            Arc::clone(&self.service.shared),
            self.service.diagnostics.servers.clone(),
            self.node_info.clone(),
            ports,
            scope.clone(),
        )
        .await;
        let disk = &self.service.shared.disk;
        let instance = &self.node_info.facts.instance;
        if !membership::is_known_instance(disk, instance) {
            if !records.is_empty()
                && let Some(rejected) = session.verify().await
            {
                return Err(membership::reject(disk, self.service.diagnostics.node, rejected));
            }
            if scope.is_cancelled() {
                return Ok(None);
            }
            membership::save_instance(disk, instance);
        }
        let supervisor = Supervisor::new(
            Arc::clone(&self.service.shared),
            supervisor_ports,
            saved,
            records,
            scope.clone(),
        );
        let datapath = Datapath::new(Arc::clone(&self.service.shared), to_datapath, applied);
        Ok(Some((supervisor, session, datapath)))
    }

    /// Saves what the agent must remember as a member, and renews its certificate.
    fn spawn_membership(&self, tasks: &mut Tasks, session: &Session) {
        let shared = Arc::clone(&self.service.shared);
        let credentials = self.service.diagnostics.credentials.clone();
        let revocations = credentials.revocations().subscribe();
        let persist = membership::persist(
            Arc::clone(&shared),
            self.token_id.clone(),
            session.opened(),
            revocations,
        );
        tasks.spawn_until_cancelled(persist);
        let servers = self.service.diagnostics.servers.clone();
        let certify = identity::certify_server_address(
            credentials.clone(),
            shared.disk.identity(),
            servers.clone(),
            self.node_info.address.clone(),
            session.opened(),
        );
        // A task that ends would stop the agent.
        tasks.spawn_until_cancelled(certify.then(|()| std::future::pending()));
        let token = self.token.clone();
        let scope = tasks.scope.clone();
        tasks.spawn(async move {
            let env: &dyn Env = &System;
            identity::renew_certificate(credentials, &shared.disk, (servers, token), env, scope.clone()).await;
            // If renewal stops, the agent keeps working until its certificate expires.
            scope.cancelled().await;
        });
    }

    fn spawn_services(self, tasks: &mut Tasks, listener: TcpListener, session: &Session) {
        let service = self.service;
        let shared = &service.shared;
        let credentials = service.diagnostics.credentials.clone();
        let sources = metrics::Sources {
            shared: Arc::clone(shared),
            containers: service.containers.clone(),
            credentials: credentials.clone(),
            data_dir: service.diagnostics.data_dir.clone(),
            servers: service.diagnostics.servers.clone(),
            node: service.node.clone(),
        };
        let (own_paths, kubelet_paths) = metrics::paths(sources);
        let options = ServeOptions {
            paths: metrics::health::paths(shared).merge(own_paths),
            pods: Some(PodListener {
                listener: self.kubelet,
                paths: kubelet_paths,
            }),
            accounts: Some(Box::new(metrics::health::Peers(Arc::clone(shared)))),
            tunnel_requests: Some(session.tunnel_requests()),
            ..ServeOptions::default()
        };
        let upgrade = UpgradeServer::new(UpgradeService {
            shared: Arc::clone(shared),
            node: service.node.clone(),
            upgrader: self.upgrader,
        });
        let trial = grpc::upgrade::pass_trial(Arc::clone(shared));
        task::spawn(tasks.scope.clone().run_until_cancelled_owned(trial));
        let recovery = RecoveryServer::new(session.recovery_service());
        let routes_of = |service: NodeService| {
            let mut routes = tonic::service::Routes::builder();
            routes.add_service(NodeAgentServer::new(service.clone()).with_limits());
            routes.add_service(upgrade.clone());
            routes.add_service(recovery.clone());
            routes.add_service(EngineServer::new(service).with_limits());
            gantry_rpc::check_compatibility(routes.routes(), shared.versions)
        };
        let routes = routes_of(service.clone());
        // Every caller on the socket has the rights of root.
        let local = NodeService {
            registries: service.registries.for_root(),
            ..service.clone()
        };
        if let Some(socket) = self.docker_socket {
            tasks.spawn(socket.serve(local.clone()));
        }
        let local_routes = routes_of(local);
        let scope = tasks.scope.clone();
        tasks.spawn(self.socket.serve(local_routes, scope.clone()));
        tasks.spawn(gantry_rpc::serve_with_options(
            listener,
            credentials,
            routes,
            options,
            scope,
        ));
        let naming = service.clone();
        let sessions = session.opened();
        tasks.spawn(async move { grpc::names::sync(&naming, sessions, &naming.shutdown).await });
        tasks.spawn(async move {
            grpc::run_maintenance(&service, &service.shutdown).await;
            history::flush(&service.shared).await;
            service.engine.finished().await;
        });
    }

    /// Monitors usage, devices, routes, shipped files, node pressure, the data path, and the network of standalone containers.
    fn spawn_monitors(&self, tasks: &mut Tasks) {
        let service = self.service.clone();
        let pressure = self.pressure.clone();
        let recorder = Arc::clone(&service.usage);
        tasks.spawn_until_cancelled(async move { recorder.run().await });
        tasks.spawn_until_cancelled(history::keep(Arc::clone(&service.shared), self.history));
        tasks.spawn_until_cancelled(network::floating::announce(
            Arc::clone(&service.shared),
            service.diagnostics.node,
        ));
        tasks.spawn_until_cancelled(async move {
            let shared = &service.shared;
            let bridge = &service.engine.context().bridge;
            tokio::join!(
                scans::monitor_devices(&shared.dynamic_info),
                scans::monitor_routes(shared),
                scans::monitor_clock(shared, &service.diagnostics.data_dir),
                scans::monitor_shipped_files(service.diagnostics.data_dir.clone(), &shared.dynamic_info),
                pressure.run(),
                grpc::monitor_layers(&service),
                node::health::monitor_disk(shared),
                node::health::monitor_faults(shared),
                service.diagnostics.probes.monitor(),
                bridge.monitor_host_ports(),
                bridge.repair_drift(),
            );
        });
    }
}

/// Opens the engine for standalone containers, which have their own network.
async fn engine(
    config: &AgentConfig,
    shared: &Arc<Shared>,
    standalone: &Containers,
    node: &str,
    shutdown: &CancellationToken,
) -> Result<Engine, ApiError> {
    let network = LocalNetwork::new(config.local_network())?;
    let forwarder = DnsProcess::new(
        config.run_dir.join("dns-local.sock"),
        config.local_run_dir(),
        config.cgroup_parent.clone(),
        shutdown.clone(),
    );
    let machine = engine::EngineDrivers {
        runtime: Arc::new(standalone.clone()),
        bridge: Arc::new(LocalBridge::new(network, forwarder)),
        store: RecordStore::open(&config.data_dir)?,
        docker: engine::docker_mounts::DockerMounts::new(config),
    };
    let shared = Arc::clone(shared);
    let env = Arc::new(System);
    Engine::open(
        shared,
        machine,
        env,
        node.to_string(),
        capacity::host_name()?,
        shutdown.clone(),
    )
    .await
}
