//! `gantry dev`: a single-process cluster for development.
//!
//! **Invariant:** unlike an agent, it stops its containers when it is stopped, or else prints that they keep running.
//! **Invariant:** it never runs, stops or deletes a member of another cluster.

mod conversion;
mod dirs;
mod server;
mod stop;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use gantry_agent::{AGENT_PORT, AgentConfig, Join};
use gantry_cli_library::{Outcome, output};
use gantry_client::{AGENT_SOCKET, Client, Config};
use gantry_control_plane::{SERVER_PORT, identity_dir};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_pki::Identity;
use nix::unistd::{Group, geteuid};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

pub use self::conversion::convert_to_cluster;
use self::dirs::Dirs;
pub use self::server::NAME;
use crate::daemon::agent::NodeArgs;
use crate::daemon::{self, LogArgs};

/// The group that may use the cluster, if it exists and `--group` names no other.
const DEFAULT_GROUP: &str = "gantry";

// Arguments of `gantry dev`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, mut_arg("log", |flag| flag.default_value("warn")))]
pub struct DevArgs {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    dirs: Dirs,
    /// Address for the server and the agent to listen on
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
    address: IpAddr,
    /// Group whose members may use the cluster, which gives them root access to this machine [default: gantry, if it exists]
    #[arg(short = 'G', long, value_name = "NAME")]
    group: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    log: LogArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Stop the cluster and its containers, and keep its data
    Stop(Dirs),
    /// Stop the cluster, and delete its containers, images, volumes and all other data
    Reset(stop::ResetArgs),
}

/// Runs the cluster until it receives a signal, or runs a subcommand.
pub async fn run(args: DevArgs) -> Outcome {
    if !geteuid().is_root() {
        let error = ApiError::denied("gantry dev", "requires root");
        let hint = format!("run it with sudo; members of the group {DEFAULT_GROUP} need no sudo for other commands");
        return Err(error.hint(hint).into());
    }
    match &args.command {
        Some(Command::Stop(dirs)) => return stop::stop(dirs).await,
        Some(Command::Reset(reset)) => return stop::reset(reset).await,
        None => {}
    }
    let traces = args.log.start("gantry-dev")?;
    let group = find_group(args.group.as_deref())?;
    let shutdown = daemon::shutdown_on_signal()?;
    cancel_on_hangup(&shutdown)?;
    let dirs = &args.dirs;
    let _lock = dirs.claim()?;
    let address = SocketAddr::new(args.address, SERVER_PORT);
    if Identity::exists(&identity_dir(&dirs.server())) {
        let admin = Identity::load(&dirs.context()).map_err(ApiError::from)?;
        server::save_context(dirs, address, &admin)?;
    } else {
        server::create(dirs, address)?;
    }
    let agent = Box::pin(run_agent(&args, group.as_ref(), &shutdown));
    let outcome = server::run_with(dirs, address, &address.to_string(), &shutdown, agent).await;
    let is_taken_over = !dirs.forget_process();
    drop(traces);
    if outcome.is_err() && gantry_agent::run_dir_owner(&dirs.run_dir) == Some(dirs.agent()) {
        output::warn("containers keep running; stop them with `gantry dev stop`");
    }
    outcome?;
    if is_taken_over {
        output::note("Stopped by `gantry dev stop` or `gantry dev reset`, which now stops the containers.");
        return Ok(());
    }
    // A new process has none of the agent's tasks and locks.
    let mut stop = std::process::Command::new(gantry_upgrade::RUNNING_BINARY);
    stop.arg0("gantry")
        .args(["dev", "stop", "--data-dir"])
        .arg(&dirs.data_dir);
    Err(stop.arg("--run-dir").arg(&dirs.run_dir).exec().into())
}

fn find_group(given: Option<&str>) -> Result<Option<Group>, ApiError> {
    match daemon::find_group(given.unwrap_or(DEFAULT_GROUP)) {
        Err(error) if error.code == ErrorCode::NotFound && given.is_none() => Ok(None),
        found => found.map(Some),
    }
}

/// Treats a closed terminal like Ctrl-C, unless `nohup` has started this process.
fn cancel_on_hangup(shutdown: &CancellationToken) -> std::io::Result<()> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit of the mask is SIGHUP.
    if ignored.is_some_and(|mask| u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & 1 == 1)) {
        return Ok(());
    }
    let mut hangup = signal(SignalKind::hangup())?;
    let shutdown = shutdown.clone();
    tokio::spawn(async move {
        hangup.recv().await;
        shutdown.cancel();
    });
    Ok(())
}

async fn run_agent(args: &DevArgs, group: Option<&Group>, shutdown: &CancellationToken) -> Result<(), ApiError> {
    let dirs = &args.dirs;
    let address = SocketAddr::new(args.address, SERVER_PORT);
    let joining = shutdown.run_until_cancelled(async {
        let client = server::connect(dirs, address, &address.to_string()).await?;
        let join = join(&client, dirs, address).await?;
        Ok::<_, ApiError>((client, join))
    });
    let Some((client, join)) = joining.await.transpose()? else {
        return Ok(());
    };
    let socket_group = group.map(|group| group.gid.as_raw());
    dirs.share_context(socket_group)?;
    let listen = SocketAddr::new(args.address, AGENT_PORT);
    let node = args.node.clone().into_config();
    let config = dirs.agent_config(AgentConfig {
        listen,
        advertise: listen.to_string(),
        join,
        runs_server: true,
        socket_group,
        docker_socket_group: socket_group.filter(|_| node.docker_socket.is_some()),
        ..node
    })?;
    let docker_socket = config.docker_socket_path();
    gantry_agent::enable_workers()
        .map_err(|error| ApiError::internal("agent", format!("failed to start a thread: {error}")))?;
    tokio::select! {
        outcome = gantry_agent::run(config, shutdown.clone()) => outcome,
        never = announce(&client, dirs, group, docker_socket) => match never {},
    }
}

/// Creates a join token for the agent on the first start and after the node was removed.
async fn join(client: &Client, dirs: &Dirs, address: SocketAddr) -> Result<Option<Join>, ApiError> {
    let servers = vec![address.to_string()];
    if Identity::exists(&dirs.agent().join("identity")) && !gantry_agent::is_rejected(&dirs.agent()) {
        gantry_agent::set_servers(&dirs.agent_config(AgentConfig::default())?, servers)?;
        return Ok(None);
    }
    let token = server::create_token(client, Role::Agent, DurationMs::secs(600), true).await?;
    Ok(Some(Join { servers, token }))
}

/// Prints how to use the cluster once its node is ready.
async fn announce(client: &Client, dirs: &Dirs, group: Option<&Group>, docker_socket: Option<PathBuf>) -> Infallible {
    while UnixStream::connect(dirs.run_dir.join(AGENT_SOCKET)).await.is_err()
        || !client.status().await.is_ok_and(|status| status.nodes_ready > 0)
    {
        tokio::time::sleep(server::POLL_INTERVAL).await;
    }
    let shared = dirs.shared_context();
    let context = match Config::default().read_dir_path() == shared {
        true => format!(
            " (if you have a context of another cluster, with --context {})",
            shared.display()
        ),
        false => format!(" with --context {}", shared.display()),
    };
    let users = match group {
        Some(Group { name, .. }) => format!(
            "Root and the group {name} may use it; to join that, run `sudo usermod -aG {name} $USER` and log in again."
        ),
        None => format!(
            "Only root may use it, because there is no group {DEFAULT_GROUP}; `sudo groupadd --system {DEFAULT_GROUP}` creates it for the next start."
        ),
    };
    let docker = docker_socket.map_or_else(String::new, |path| {
        format!(
            "The Docker API is at {}; `gantry docker-context` points the docker CLI there.\n",
            path.display()
        )
    });
    output::note(&format!(
        "gantry is ready; use it from another terminal{context}.\n{users}\n{docker}Ctrl-C stops it and its containers, and keeps the data."
    ));
    std::future::pending().await
}
