//! The server of a development cluster, which runs inside a command.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use gantry_client::{Client, Config, Context};
use gantry_control_plane::{InitConfig, ServerConfig, init};
use gantry_env::System;
use gantry_model::object::{ClusterConfig, Role};
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{ClusterStatusReply, CreateJoinTokenRequest, Empty};
use gantry_rpc::Idempotency;
use tokio_util::sync::CancellationToken;

use super::dirs::{Dirs, context_in};
use crate::pools::{self, Pools};

/// The name of the cluster.
pub const NAME: &str = "dev";

/// The addresses that pulls and backups may connect to, because a developer's registry and object store usually run on the same machine.
pub const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Interval between checks while the server or the agent starts.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for the single server to elect itself.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the cluster and the admin's context.
pub fn create(dirs: &Dirs, address: SocketAddr) -> Result<(), ApiError> {
    let pools = Pools::choose(None, None, &pools::routes())?;
    let config = InitConfig {
        data_dir: dirs.server(),
        advertise: address.to_string(),
        name: NAME.to_string(),
        config: ClusterConfig {
            version: gantry_rpc::supported_versions()?.max,
            replica_pools: vec![pools.replicas],
            service_pools: vec![pools.services],
            allowed_addresses: LOOPBACK.map(Into::into).into(),
            ..ClusterConfig::default()
        },
    };
    let report = init(&config, &System)?;
    save_context(dirs, address, &report.admin)
}

/// Saves the admin's context with the address that the server listens on.
pub fn save_context(dirs: &Dirs, address: SocketAddr, admin: &gantry_pki::Identity) -> Result<(), ApiError> {
    let context = Context {
        cluster: NAME.to_string(),
        servers: vec![address.to_string()],
    };
    context.save(&context_in(dirs.context()), admin).map(drop)
}

/// Runs the server beside `task`. When either ends, `shutdown` is cancelled.
pub async fn run_with<T>(
    dirs: &Dirs,
    listen: SocketAddr,
    advertise: &str,
    shutdown: &CancellationToken,
    task: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let config = ServerConfig {
        data_dir: dirs.server(),
        listen,
        advertise: advertise.to_string(),
        is_advertise_detected: false,
        names: vec!["localhost".to_string()],
        join: None,
        unlock_key_file: None,
        remote_upgrade: gantry_upgrade::RemoteUpgrade::Refused("runs inside another command"),
        backups: None,
        machine_pools: Vec::new(),
        snapshot_entries: None,
        force_new_cluster: false,
        allows_device_flow: false,
        console: gantry_console_assets::FILES,
        manifest_trial: Some(gantry_upgrade::RUNNING_BINARY.into()),
        versions: gantry_rpc::supported_versions()?,
    };
    let server = Box::pin(gantry_control_plane::run(config, shutdown.clone()));
    let (server, outcome) = tokio::join!(cancel_on_exit(server, shutdown), cancel_on_exit(task, shutdown));
    server?;
    outcome
}

async fn cancel_on_exit<T>(task: impl Future<Output = T>, shutdown: &CancellationToken) -> T {
    let _guard = shutdown.clone().drop_guard();
    task.await
}

/// Returns a client once the server leads the cluster and has recorded the address `advertise`.
pub async fn connect(dirs: &Dirs, listen: SocketAddr, advertise: &str) -> Result<Client, ApiError> {
    let config = Config {
        servers: vec![listen.to_string()],
        ..context_in(dirs.context())
    };
    // The name is empty until the leader has stored the cluster object, and tokens cannot be created before then.
    let is_ready = |status: ClusterStatusReply| {
        !status.leader.is_empty()
            && !status.name.is_empty()
            && status.servers.iter().any(|server| server.address == advertise)
    };
    let client = Client::open(config.clone()).await?;
    let wait = async {
        while !client.cluster().cluster_status(&Empty {}).await.is_ok_and(is_ready) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, wait).await.map_err(|_| {
        let reason = format!("has no leader after {} s", START_TIMEOUT.as_secs());
        ApiError::new(ErrorCode::Timeout, format!("server {listen}"), reason)
    })?;
    // Opening a client renews its certificate, for which the server must be running.
    Client::open(config).await
}

/// Creates a join token.
pub async fn create_token(client: &Client, role: Role, ttl: DurationMs, single_use: bool) -> Result<String, ApiError> {
    let request = CreateJoinTokenRequest {
        role: role.to_proto(),
        ttl_ms: ttl.0,
        single_use,
    };
    // Retrying is safe, because a second token is harmless.
    let calls = client.cluster().with(Idempotency::Idempotent);
    Ok(calls.create_token(&request).await?.token)
}
