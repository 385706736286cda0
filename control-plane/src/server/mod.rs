//! The server process: identity, Raft log, listener and leadership.

mod clocks;
mod collectors;
mod follow;
mod leadership;
mod machines;
mod memory;
mod notifier;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use gantry_env::{Env, System};
use gantry_model::{ApiError, ServerId, system_ports};
use gantry_pki::{Identity, RetrySecret};
use gantry_proto::api::access_server::AccessServer;
use gantry_proto::api::backups_server::BackupsServer;
use gantry_proto::api::capacity_server::CapacityServer;
use gantry_proto::api::ci_server::CiServer;
use gantry_proto::api::cluster_server::ClusterServer;
use gantry_proto::api::diagnostics_server::DiagnosticsServer;
use gantry_proto::api::enrollment_server::EnrollmentServer;
use gantry_proto::api::keys_server::KeysServer;
use gantry_proto::api::manifests_server::ManifestsServer;
use gantry_proto::api::notifications_server::NotificationsServer;
use gantry_proto::api::resources_server::ResourcesServer;
use gantry_proto::api::sign_in_server::SignInServer;
use gantry_proto::api::summaries_server::SummariesServer;
use gantry_proto::api::upgrade_server::UpgradeServer;
use gantry_proto::api::usage_server::UsageServer;
use gantry_proto::internal::raft_server::RaftServer;
use gantry_proto::internal::recovery_server::RecoveryServer;
use gantry_proto::internal::reverse_tunnels_server::ReverseTunnelsServer;
use gantry_raft::{Divergence, Keyring, OpenError, Options, Replicated};
use gantry_rpc::{AgentRuntime, Channels, Credentials, PodListener, ServeOptions, WithLimits, systemd, task};
use gantry_state::{Key, Object, Op, Precondition, Transaction};
use gantry_sys::process::is_locked_by_exiting_process;
use gantry_upgrade::Upgrader;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::agents::reverse_tunnel::{ReverseTunnelService, ServerTunnels};
use crate::api::accounts::ServerAccounts;
use crate::api::grpc::{
    AccessService, BackupService, CapacityService, CiService, ClusterService, DiagnosticsService, EngineRelay,
    KeysService, ManifestsService, NotificationsService, ResourcesService, SignInService, SummariesService,
    UpgradeService, UsageService, with_discovery,
};
use crate::api::metrics;
use crate::context::{Components, Context, PeerAddresses, PeerBuilds};
use crate::membership::config::ServerConfig;
use crate::membership::enrollment::EnrollmentService;
use crate::membership::init::{delete_bootstrap, identity_dir, raft_dir, raft_options, read_bootstrap};
use crate::membership::keys::{self, LocalKeys};
use crate::membership::peer::{FRAME_BYTES_MAX, GrpcTransport, RaftService};
use crate::membership::{address, join, renewal, restore, revocation};
use crate::recovery::Fence;
use crate::recovery::{agreement, backup, repairs};
use crate::session::{self, RelayService, SessionService, UdpHeartbeats};
use crate::{access, registry};

/// Why a server has stopped serving without an error.
enum Stopped {
    Shutdown,
    /// Its state differs from that of the majority.
    Diverged(Divergence),
}

/// Runs a server until `shutdown` is cancelled, then transfers leadership if it is the leader.
///
/// # Errors
/// Fails if the server has no identity and cannot obtain one, its data directory is unusable, its address is in use, or
/// its Raft store fails.
pub async fn run(config: ServerConfig, shutdown: CancellationToken) -> Result<(), ApiError> {
    // An upgrade stops the server, but not the caller.
    let shutdown = shutdown.child_token();
    let raft_dir = raft_dir(&config.data_dir);
    // A path that cannot be read gets a more precise error from the steps below.
    match gantry_raft::check_version(&raft_dir, config.versions) {
        Ok(()) | Err(OpenError::Io { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    gantry_pki::ensure_private_dir(&config.data_dir)?;
    if gantry_upgrade::is_on_trial() {
        notifier::check_files(&config.data_dir)?;
    }
    if shutdown
        .run_until_cancelled(wait_for_predecessor(&raft_dir))
        .await
        .is_none()
    {
        return Ok(());
    }
    // Unlock before listening, so that the clients of a locked server fail over at once.
    let opening = keys::open(&config.data_dir, config.unlock_key_file.as_deref());
    let Some(keys) = shutdown.run_until_cancelled(opening).await.transpose()? else {
        return Ok(());
    };
    // A rebuild stays in this process, which has the keys: a new one might have to wait for the unlock key.
    while let Stopped::Diverged(_) = Box::pin(serve(config.clone(), keys.clone(), &shutdown)).await? {}
    Ok(())
}

/// Opens the Raft directory and serves. If the state turns out to differ from that of the majority, it is discarded for the next call.
async fn serve(config: ServerConfig, keys: Keyring, shutdown: &CancellationToken) -> Result<Stopped, ApiError> {
    let env: Arc<dyn Env> = Arc::new(System);
    let raft_dir = raft_dir(&config.data_dir);
    repairs::check_not_recurring(&config.data_dir)?;
    let listener = bind(config.listen).await?;
    let pod_port = system_ports::pod_port(config.listen.port());
    let pod_listener = bind(SocketAddr::new(config.listen.ip(), pod_port)).await?;
    let has_run = has_run(&config, &keys)?;
    // Enrollment may block for minutes until the cluster is reachable.
    let Some(identity) = shutdown.run_until_cancelled(identity(&config, &keys)).await else {
        return Ok(Stopped::Shutdown);
    };
    let identity = identity?;
    let server = server_id(&identity)?;
    let credentials = Credentials::new(identity)?;
    let channels = Channels::new(credentials.clone());
    let agent_runtime =
        AgentRuntime::start().map_err(|error| ApiError::exhausted("agent runtime", error.to_string()))?;
    let mut options = Options {
        versions: config.versions,
        keys,
        has_run,
        repairs_damage: !gantry_upgrade::is_on_trial(),
        ..raft_options(&config.data_dir, server, &config.advertise)
    };
    if let Some(entries) = config.snapshot_entries {
        options.snapshot_every = entries.get();
        options.keep_entries = options.keep_entries.min(entries.get());
    }
    let fence = Fence::open(&config.data_dir, server)?;
    restore::force_new_cluster(&config, &options, &channels, env.as_ref()).await?;
    let peer_builds = Arc::<PeerBuilds>::default();
    let peer_addresses = Arc::<PeerAddresses>::default();
    let transport = GrpcTransport::new(channels.clone(), peer_builds.clone(), peer_addresses.clone());
    let raft = Replicated::open(options.clone(), Arc::new(transport)).await?;
    if let Some(damage) = raft.damage()
        && let Err(error) = repairs::record_damage(&config.data_dir, damage)
    {
        raft.shutdown().await;
        return Err(error);
    }
    let context = Arc::new_cyclic(|context| {
        let components = Components {
            server,
            listen_port: config.listen.port(),
            env,
            channels: channels.with_tunnels(ServerTunnels(context.clone())),
            term: ArcSwapOption::empty(),
            term_started: Default::default(),
            warmup: Default::default(),
            pending_audit: Default::default(),
            admission_rules: Default::default(),
            ingress_writes: Default::default(),
            isolation: Default::default(),
            instruments: Default::default(),
            task_statuses: Default::default(),
            peer_addresses,
            peer_builds,
            watches: Default::default(),
            pending_tunnels: Default::default(),
            receivers: Default::default(),
            signature_limiter: Default::default(),
            comparisons: Default::default(),
            measured_symptoms: Default::default(),
            issuers: Default::default(),
            allows_device_flow: config.allows_device_flow,
            backup_schedule: Default::default(),
            machine_pools: config.machine_pools.clone(),
            clock_history: Default::default(),
        };
        Context::new(raft, components)
    });

    let udp_heartbeats = Arc::new(UdpHeartbeats::default());
    let stop = CancellationToken::new();
    let revoking = task::spawn(revocation::follow(context.clone(), stop.clone()));
    let local_keys = LocalKeys::new(context.clone(), credentials.clone(), &config);
    let rotating = task::spawn(local_keys.clone().follow(stop.clone()));
    let diagnostics = DiagnosticsService::new(context.clone(), credentials.clone(), config.data_dir.clone());
    let notifying = notifier::run(context.clone(), diagnostics.clone(), config.data_dir.clone());
    let notifying = task::spawn(stop.clone().run_until_cancelled_owned(notifying));
    let upgrader = Upgrader::new(
        format!("server {}", config.advertise),
        &config.data_dir,
        config.remote_upgrade.clone(),
        shutdown.clone(),
    );
    let upgrade = UpgradeService::new(context.clone(), upgrader, local_keys.clone());
    task::spawn(
        stop.clone()
            .run_until_cancelled_owned(UpgradeService::pass_trial(context.clone())),
    );
    let kubernetes = crate::api::kubernetes::paths(&context);
    let api = routes(
        &context,
        fence.clone(),
        diagnostics,
        local_keys,
        upgrade,
        udp_heartbeats.clone(),
        (manifests(&context, kubernetes.clone(), &config), &config),
    );
    let console = crate::api::console::paths(&context, config.console, &api);
    let docker = crate::api::docker::paths(&context, &api, config.data_dir.clone());
    let (scraped, discovery) = metrics::paths(&context, credentials.clone(), config.data_dir.clone());
    let for_pods = crate::api::health::paths(&context).merge(kubernetes).merge(scraped);
    let serving = task::spawn(gantry_rpc::serve_with_options(
        listener,
        credentials.clone(),
        api,
        ServeOptions {
            agent_runtime: Some(agent_runtime),
            has_access_layer: true,
            docker: Some(docker),
            tunnel_requests: None,
            accounts: Some(Box::new(ServerAccounts(context.clone()))),
            pods: Some(PodListener {
                listener: pod_listener,
                paths: for_pods.clone(),
            }),
            paths: for_pods.merge(console).merge(discovery),
        },
        stop.clone(),
    ));
    let heartbeats = task::spawn(session::listen(
        context.clone(),
        udp_heartbeats,
        config.listen,
        stop.clone(),
    ));
    let auditing = task::spawn(context.clone().write_audit_batches(stop.clone()));
    let leading = task::spawn(leadership::follow(context.clone(), stop.clone()));
    let comparing = task::spawn(stop.clone().run_until_cancelled_owned(agreement::run(context.clone())));
    let backing_up = task::spawn(backup::run_schedule(
        context.clone(),
        config.backups.clone(),
        stop.clone(),
    ));
    let timing = task::spawn(crate::server::clocks::monitor(
        context.clone(),
        config.data_dir.clone(),
        stop.clone(),
    ));
    let releasing = task::spawn(memory::release_after_bursts(context.clone(), stop.clone()));
    let renewing = task::spawn(renewal::renew_server(
        context.clone(),
        credentials,
        renewal::ServerCertificate {
            dir: identity_dir(&config.data_dir),
            hosts: config.hosts(),
        },
        stop.clone(),
    ));
    tracing::info!(server = %server, listen = %config.listen, advertise = config.advertise, "server started");

    let membership = async {
        bootstrap_or_join(&context, &config).await?;
        Err(tokio::select! {
            error = revocation::removed(&context) => error,
            error = address::announce(&context, &config) => error,
        })
    };
    let outcome = tokio::select! {
        outcome = systemd::supervised("running", || context.raft.progress(), membership) => outcome,
        () = shutdown.cancelled() => Ok(Stopped::Shutdown),
        divergence = context.raft.diverged() => Ok(Stopped::Diverged(divergence)),
        error = fence.replaced() => Err(error),
        reason = context.raft.stopped() => match gantry_raft::check_version(&raft_dir, config.versions) {
            Ok(()) => Err(store_failed(&config.data_dir, &reason)),
            Err(error) => Err(error.into()),
        },
    };
    tracing::info!("stopping");
    if let Ok(Stopped::Diverged(_)) = outcome {
        // A leader takes a moment to hand over, in which no client may read from it.
        stop.cancel();
    }
    context.raft.clone().shutdown().await;
    stop.cancel();
    context.pending_tunnels.stop.cancel();
    let _ = tokio::join!(
        serving, backing_up, heartbeats, leading, releasing, renewing, rotating, revoking, auditing, notifying,
        comparing, timing
    );
    if let Ok(Stopped::Diverged(divergence)) = outcome {
        // The new binary may read or apply the log differently, which discarding the log would not correct.
        if gantry_upgrade::is_on_trial() {
            return Err(
                ApiError::internal("this server", "its state differs from that of the majority")
                    .hint("if it also differs with the previous binary, that one rebuilds it; then upgrade again"),
            );
        }
        let rebuilding = repairs::rebuild(&context, &config.data_dir, options, divergence);
        let rebuilding = systemd::supervised("rebuilding the state", || async {}, rebuilding);
        if shutdown.run_until_cancelled(rebuilding).await.transpose()?.is_none() {
            return Ok(Stopped::Shutdown);
        }
    }
    outcome
}

async fn bind(address: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(address).await.map_err(|error| {
        let reason = format!("failed to listen: {error}");
        ApiError::unavailable(format!("address {address}"), reason)
            .hint("is another server running? choose another --listen; a server also uses the fifth port after it")
    })
}

/// Raft does not recover from a storage error in a running process, so the server exits and its supervisor restarts it.
fn store_failed(data_dir: &Path, reason: &str) -> ApiError {
    let object = format!("data directory {}", data_dir.display());
    ApiError::internal(object, format!("the Raft store failed: {reason}")).hint(
        "if the disk is full, read-only or failing, correct that; then restart the server, which checks its files",
    )
}

fn routes(
    context: &Arc<Context>,
    fence: Fence,
    diagnostics: DiagnosticsService,
    local_keys: Arc<LocalKeys>,
    upgrade: UpgradeService,
    udp_heartbeats: Arc<UdpHeartbeats>,
    (manifests, config): (ManifestsService, &ServerConfig),
) -> Routes {
    let enrollment = EnrollmentServer::new(EnrollmentService::new(context.clone()).with_hosts(config.hosts()));
    let sessions = SessionService::new(context.clone(), udp_heartbeats);
    let usage = Arc::new(UsageService::new(context.clone()));
    let services = Routes::new(enrollment)
        .add_service(ClusterServer::new(ClusterService::new(context.clone())).with_limits())
        .add_service(ResourcesServer::new(ResourcesService::new(context.clone())))
        .add_service(SummariesServer::new(SummariesService::new(context.clone())))
        .add_service(AccessServer::new(AccessService(context.clone())))
        .add_service(DiagnosticsServer::new(diagnostics))
        .add_service(ManifestsServer::new(manifests))
        .add_service(CiServer::new(CiService(context.clone())))
        .add_service(UpgradeServer::new(upgrade))
        .add_service(BackupsServer::new(BackupService(context.clone())))
        .add_service(SignInServer::new(SignInService(context.clone())))
        .add_service(NotificationsServer::new(NotificationsService(context.clone())))
        .add_service(CapacityServer::new(CapacityService::new(
            context.clone(),
            usage.clone(),
        )))
        .add_service(UsageServer::from_arc(usage))
        .add_service(RecoveryServer::new(fence))
        .add_service(KeysServer::new(KeysService::new(context.clone(), local_keys)))
        .add_service(EngineRelay::new(context.clone()))
        .add_service(RelayService::new(sessions.clone()))
        .add_service(sessions)
        .add_service(ReverseTunnelsServer::new(ReverseTunnelService(context.clone())))
        .add_service(
            RaftServer::new(RaftService::new(context.clone()))
                .max_decoding_message_size(FRAME_BYTES_MAX)
                .max_encoding_message_size(FRAME_BYTES_MAX),
        );
    let services = gantry_rpc::check_compatibility(services, context.raft.versions());
    let services = with_discovery(services);
    Routes::from(access::guard(context, services).merge(registry::router(context)))
}

/// Returns the `Manifests` service, with the APIs that it calls as its caller.
fn manifests(context: &Arc<Context>, kubernetes: axum::Router, config: &ServerConfig) -> ManifestsService {
    let services = Routes::new(ClusterServer::new(ClusterService::new(context.clone())).with_limits())
        .add_service(ResourcesServer::new(ResourcesService::new(context.clone())));
    let services = gantry_rpc::check_compatibility(services, context.raft.versions());
    let api = access::guard(context, services.into_axum_router()).merge(kubernetes);
    ManifestsService::new(api, config.manifest_trial.as_deref())
}

/// Returns whether the server has an identity and no cluster left to bootstrap. Fails if that cluster has an unsupported version,
/// which the Raft directory does not record before the first start.
fn has_run(config: &ServerConfig, keys: &Keyring) -> Result<bool, ApiError> {
    if !Identity::exists(&identity_dir(&config.data_dir)) {
        return Ok(false);
    }
    let Some(bootstrap) = read_bootstrap(keys, &config.data_dir)? else {
        return Ok(true);
    };
    let object = format!("data directory {}", config.data_dir.display());
    config.versions.check_stored(object, bootstrap.cluster.config.version)?;
    Ok(false)
}

/// Loads the identity from disk, or enrolls with the join token.
async fn identity(config: &ServerConfig, keyring: &Keyring) -> Result<Identity, ApiError> {
    if Identity::exists(&identity_dir(&config.data_dir)) {
        return keys::load_identity(keyring, &config.data_dir);
    }
    if raft_dir(&config.data_dir).exists() {
        return Err(keys::unusable_identity(
            &config.data_dir,
            "it is missing, but a Raft directory exists",
        ));
    }
    let join = config.join.as_ref().ok_or_else(|| {
        let object = config.data_dir.display().to_string();
        ApiError::not_found(object, "contains no server identity").hint(
            "start a new cluster with `gantry cluster init`, or join one with `gantry server --join ADDRESS --token-file FILE`",
        )
    })?;
    let secret = RetrySecret::load_or_create(&config.data_dir, &System)?;
    let enrolling = join::enroll(join, &config.advertise, &secret);
    let enrolled = systemd::supervised("joining the cluster", || async {}, enrolling).await?;
    if let Some(policy) = &enrolled.key_policy {
        keyring.initialize(policy)?;
    }
    keys::save_identity(keyring, &config.data_dir, &enrolled.identity)?;
    RetrySecret::delete(&config.data_dir)?;
    Ok(enrolled.identity)
}

fn server_id(identity: &Identity) -> Result<ServerId, ApiError> {
    let peer = identity.peer()?;
    peer.id
        .parse()
        .map_err(|_| ApiError::internal(format!("certificate of {}", peer.id), "does not contain a server ID"))
}

/// Bootstraps or joins the cluster if necessary.
async fn bootstrap_or_join(context: &Arc<Context>, config: &ServerConfig) -> Result<(), ApiError> {
    if let Some(bootstrap) = read_bootstrap(context.raft.keys(), &config.data_dir)? {
        context.raft.bootstrap().await.map_err(ApiError::from)?;
        let mut ops = vec![Op::put(bootstrap.cluster)];
        ops.extend(bootstrap.tokens.into_iter().map(|token| Op::put(Object::Token(token))));
        ops.extend(bootstrap.identities.into_iter().map(Op::put));
        let transaction = Transaction::new(context.env.now(), ops).requiring(Precondition::Absent(Key::Cluster));
        context.raft.propose(transaction).await.map_err(ApiError::from)?;
        return delete_bootstrap(&config.data_dir);
    }
    match &config.join {
        Some(join) => join::ensure_member(context, &join.servers, &config.advertise).await,
        None => Ok(()),
    }
}

/// Waits for a killed predecessor to exit. It holds the data directory and the address until its pending writes reach
/// the disk.
async fn wait_for_predecessor(raft_dir: &Path) {
    const POLL: Duration = Duration::from_millis(20);
    /// After one minute, proceed and let opening the data directory report the error.
    const POLLS_MAX: u32 = 3000;
    for _ in 0..POLLS_MAX {
        if !is_locked_by_exiting_process(raft_dir) {
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}
