//! `gantry dev`: a single-process cluster for development.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use gantry_agent::{AGENT_PORT, AgentConfig, Join};
use gantry_cli_library::{Global, Outcome, output};
use gantry_client::{AGENT_RUN_DIR, Client, Config, Context};
use gantry_control_plane::{InitConfig, SERVER_PORT, ServerConfig, identity_dir, init};
use gantry_env::System;
use gantry_model::object::{ClusterConfig, Role};
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_pki::Identity;
use gantry_proto::Convert;
use gantry_proto::api::{CreateJoinTokenRequest, Empty};
use gantry_rpc::Idempotency;
use tokio_util::sync::CancellationToken;

use super::LogArgs;
use super::agent::NodeArgs;
use crate::daemon;

/// Timeout for the single server to elect itself.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between leader checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

// Arguments of `gantry dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Data directory for the server and the agent
    #[arg(long, value_name = "DIR", default_value = "/var/lib/gantry/dev")]
    data_dir: PathBuf,
    /// Directory for runtime state that does not need to survive a reboot
    #[arg(long, value_name = "DIR", default_value = AGENT_RUN_DIR)]
    run_dir: PathBuf,
    /// Address for the server and the agent to listen on
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    address: IpAddr,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    log: LogArgs,
}

/// Runs the cluster until it receives a signal.
pub async fn run(global: &Global, args: DevArgs) -> Outcome {
    let _traces = args.log.start("gantry-dev")?;
    let server_dir = args.data_dir.join("server");
    let agent_dir = args.data_dir.join("agent");
    let address = SocketAddr::new(args.address, SERVER_PORT).to_string();
    let mut global = select_context(global, &args.data_dir);
    if !Identity::exists(&identity_dir(&server_dir)) {
        create_cluster(&global, &server_dir, &address)?;
    }
    global.server = vec![address.clone()];
    let shutdown = daemon::shutdown_on_signal()?;
    let server = ServerConfig {
        data_dir: server_dir,
        listen: SocketAddr::new(args.address, SERVER_PORT),
        advertise: address.clone(),
        is_advertise_detected: false,
        names: vec!["localhost".to_string()],
        join: None,
        unlock_key_file: None,
        remote_upgrade: gantry_upgrade::RemoteUpgrade::Refused("runs inside another command"),
        backups: None,
        force_new_cluster: false,
        console: gantry_console_assets::FILES,
        manifest_trial: Some(gantry_upgrade::RUNNING_BINARY.into()),
        versions: gantry_rpc::supported_versions()?,
    };
    let server = gantry_control_plane::run(server, shutdown.clone());
    let agent = async {
        let joining = shutdown.run_until_cancelled(join(&global, &agent_dir, &address));
        let Some(join) = joining.await.transpose()? else {
            return Ok(());
        };
        let config = AgentConfig {
            data_dir: agent_dir,
            run_dir: args.run_dir,
            listen: SocketAddr::new(args.address, AGENT_PORT),
            advertise: SocketAddr::new(args.address, AGENT_PORT).to_string(),
            join,
            runs_server: true,
            versions: gantry_rpc::supported_versions()?,
            ..args.node.into_config()
        };
        let context = match &global.context {
            Some(dir) => format!(" with --context {}", dir.display()),
            None => String::new(),
        };
        output::note(&format!(
            "gantry is ready; use it from another terminal{context}, and stop it with Ctrl-C"
        ));
        gantry_agent::run(config, shutdown.clone()).await
    };
    // When either task exits, for any reason, the other is shut down.
    let (server, agent) = tokio::join!(cancel_on_exit(server, &shutdown), cancel_on_exit(agent, &shutdown));
    server?;
    agent?;
    Ok(())
}

/// Selects the context, leaving the user's default context untouched if it belongs to another cluster.
fn select_context(global: &Global, data_dir: &Path) -> Global {
    let dev_context = data_dir.join("context");
    let mut global = global.clone();
    if Identity::exists(&dev_context)
        || (global.context.is_none() && Config::from(&global).check_overwrite(None).is_err())
    {
        // Use the default context only if an earlier run stored this cluster's identity there.
        let default_dir = Config::from(&global).read_dir_path();
        let ours = Identity::load(&default_dir).ok().and_then(|own| own.ca_digest().ok());
        let server = Identity::load(&identity_dir(&data_dir.join("server"))).ok();
        let theirs = server.and_then(|server| server.ca_digest().ok());
        if ours.is_none() || ours != theirs {
            global.context = Some(dev_context);
        }
    }
    global
}

async fn cancel_on_exit<T>(task: impl Future<Output = T>, shutdown: &CancellationToken) -> T {
    let _guard = shutdown.clone().drop_guard();
    task.await
}

fn create_cluster(global: &Global, server_dir: &Path, address: &str) -> Result<(), ApiError> {
    let config = InitConfig {
        data_dir: server_dir.to_path_buf(),
        advertise: address.to_string(),
        name: "dev".to_string(),
        config: ClusterConfig {
            version: gantry_rpc::supported_versions()?.max,
            // A developer's registry and object store usually run on the same machine.
            allowed_addresses: vec![
                IpAddr::V4(Ipv4Addr::LOCALHOST).into(),
                IpAddr::V6(Ipv6Addr::LOCALHOST).into(),
            ],
            ..ClusterConfig::default()
        },
    };
    Config::from(global).check_overwrite(None)?;
    let report = init(&config, &System)?;
    let context = Context {
        cluster: "dev".to_string(),
        servers: vec![address.to_string()],
    };
    let dir = context.save(&Config::from(global), &report.admin)?;
    output::note(&format!("created cluster dev; your identity is in {}", dir.display()));
    Ok(())
}

/// Waits for the server to become leader. Creates a join token for the agent on the first start and after the node was
/// removed.
async fn join(global: &Global, agent_dir: &Path, address: &str) -> Result<Option<Join>, ApiError> {
    let client = Client::open(global).await?;
    tokio::time::timeout(START_TIMEOUT, wait_for_leader(&client))
        .await
        .map_err(|_| {
            let reason = format!("has no leader after {} s", START_TIMEOUT.as_secs());
            ApiError::new(ErrorCode::Timeout, format!("server {address}"), reason)
        })?;
    let is_enrolled = Identity::exists(&agent_dir.join("identity")) || Identity::exists(agent_dir);
    if is_enrolled && !gantry_agent::is_rejected(agent_dir) {
        return Ok(None);
    }
    let request = CreateJoinTokenRequest {
        role: Role::Agent.to_proto(),
        ttl_ms: DurationMs::secs(600).0,
        single_use: true,
    };
    let reply = client
        // Retrying is safe, because a second token is harmless. A new leader may still be storing the cluster object.
        .cluster()
        .with(Idempotency::Idempotent)
        .create_token(&request)
        .await?;
    Ok(Some(Join {
        servers: vec![address.to_string()],
        token: reply.token,
    }))
}

async fn wait_for_leader(client: &Client) {
    loop {
        let status = client.cluster().cluster_status(&Empty {}).await;
        // The name is empty until the leader has stored the cluster object, and tokens cannot be created before then.
        if status.is_ok_and(|status| !status.leader.is_empty() && !status.name.is_empty()) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
