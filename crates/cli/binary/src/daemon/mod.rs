//! Code shared by `server`, `agent` and `dev`: addresses, join tokens, logging and shutdown.

pub mod agent;
pub mod data_owner;
pub mod helpers;
pub mod server;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use gantry_cli_library::address::{host_name, with_port};
use gantry_cli_library::output::style;
use gantry_cli_library::prompt::read_token;
use gantry_model::{ApiError, ErrorCode};
use gantry_pki::Identity;
use gantry_rpc::local_address::{default_source, route_to};
use gantry_telemetry::TraceExporter;
use gantry_upgrade::{RELEASE_KEYS_FILE, RemoteUpgrade};
use nix::unistd::Group;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

pub use crate::server_flags::{SERVER_DIR, parse_advertised};

/// Default data directory of an agent.
pub const AGENT_DIR: &str = "/var/lib/gantry/agent";
/// The context of a development cluster, which lies beside its data directories and marks them as such.
pub const DEV_CONTEXT: &str = "dev-context";
/// Exit code after a forced shutdown, as shells report for SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

// Options for joining a cluster, needed only on the first start.
#[derive(Debug, Clone, Default, Args)]
pub struct JoinArgs {
    /// Server addresses of the cluster to join
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Vec<String>,
    /// File with a token from `gantry cluster token create`, or - for stdin [default: the value of GANTRY_TOKEN]
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
}

impl JoinArgs {
    /// Returns the servers and the token if `--join` was given. A member that has joined needs no token, so its token may be empty.
    ///
    /// # Errors
    /// Fails if the token is missing or its file cannot be read.
    pub fn resolve(&self, port: u16, data_dir: &Path) -> Result<Option<(Vec<String>, String)>, ApiError> {
        if self.join.is_empty() {
            return Ok(None);
        }
        let servers = self.join.iter().map(|server| with_port(server, port)).collect();
        let has_joined = Identity::exists(&data_dir.join("identity"));
        let token = match read_token(self.token_file.as_deref()) {
            Err(error) if has_joined && error.code == ErrorCode::NotFound => String::new(),
            token => token?,
        };
        Ok(Some((servers, token)))
    }
}

// Options for `gantry cluster upgrade`.
#[derive(Debug, Clone, Args)]
pub struct RemoteUpgradeArgs {
    /// Refuse binaries from `gantry cluster upgrade`
    #[arg(long)]
    no_remote_upgrade: bool,
    /// File with the minisign public keys whose releases `gantry cluster upgrade` may install
    #[arg(long, value_name = "FILE", env = "GANTRY_RELEASE_KEYS", default_value = RELEASE_KEYS_FILE)]
    release_keys: PathBuf,
}

impl RemoteUpgradeArgs {
    /// Returns which binaries the daemon accepts.
    pub fn policy(&self) -> RemoteUpgrade {
        match self.no_remote_upgrade {
            true => RemoteUpgrade::Refused("runs with --no-remote-upgrade"),
            false => RemoteUpgrade::SignedBy(self.release_keys.clone()),
        }
    }
}

/// Returns whether the data directory of a server or an agent belongs to `gantry dev`.
pub fn is_dev(data_dir: &Path) -> bool {
    (data_dir.ends_with("server") || data_dir.ends_with("agent")) && data_dir.with_file_name(DEV_CONTEXT).exists()
}

/// Fails for the data of `gantry dev`, which trusts the programs on its machine and which `gantry dev reset` deletes.
pub fn check_not_dev(data_dir: &Path) -> Result<(), ApiError> {
    if !is_dev(data_dir) {
        return Ok(());
    }
    let object = format!("data directory {}", data_dir.display());
    Err(ApiError::conflict(object, "belongs to `gantry dev`")
        .hint("make it the first node of a cluster with `gantry cluster init`, or delete it with `gantry dev reset`"))
}

/// Looks up a group of this machine. Fails with `NotFound` if there is none.
pub fn find_group(name: &str) -> Result<Group, ApiError> {
    let object = format!("group {name}");
    match Group::from_name(name) {
        Ok(Some(group)) => Ok(group),
        Ok(None) => {
            Err(ApiError::not_found(object, "does not exist")
                .hint(format!("create it with `groupadd --system {name}`")))
        }
        Err(error) => Err(ApiError::internal(object, format!("failed to look it up: {error}"))),
    }
}

/// Continues an upgrade for which the daemon has stopped, unless a signal has cancelled `shutdown` meanwhile.
pub fn restart_if_upgrading(shutdown: &CancellationToken) -> std::io::Result<()> {
    match shutdown.is_cancelled() {
        true => Ok(()),
        false => gantry_upgrade::restart_if_upgrading(),
    }
}

/// Noisy log targets and their maximum levels, which apply unless the filter names them.
const NOISY_TARGETS: [(&str, &str); 6] = [
    ("openraft", "error"),
    // These log an error for each call that a clean stop interrupts. The caller gets that error too, and Raft's core logs a fatal one.
    ("openraft::raft::raft_inner", "off"),
    ("openraft::raft::stream_append", "off"),
    ("h2", "info"),
    ("hyper_util", "info"),
    ("rustls", "info"),
];

// Logging options.
#[derive(Debug, Clone, Args)]
pub struct LogArgs {
    /// Log level (error, warn, info, debug, trace), optionally per target, such as info,gantry_raft=debug
    #[arg(long, value_name = "FILTER", env = "GANTRY_LOG", default_value = "info")]
    log: String,
    /// Log format
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Export traces to an OpenTelemetry collector (OTLP over gRPC)
    #[arg(long, value_name = "URL")]
    otlp_endpoint: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl LogArgs {
    /// Starts logging to stderr, and exporting the traces of `service` until the returned exporter is dropped.
    ///
    /// # Errors
    /// Fails if the filter or the OTLP endpoint is invalid.
    pub fn start(&self, service: &'static str) -> Result<Option<TraceExporter>, ApiError> {
        let filter = EnvFilter::try_new(directives(&self.log)).map_err(|error| {
            let reason = format!("invalid log filter: {error}");
            ApiError::invalid(format!("--log {}", self.log), reason)
        })?;
        let log = tracing_subscriber::fmt::layer::<Registry>()
            // Otherwise a failed write is reported with `eprintln!`, which panics when the log is on a full disk.
            .log_internal_errors(false)
            .with_writer(std::io::stderr);
        let mut layers = vec![match self.log_format {
            LogFormat::Text => log.with_ansi(style::on_stderr()).with_filter(filter).boxed(),
            LogFormat::Json => log.json().with_filter(filter).boxed(),
        }];
        let endpoint = self.otlp_endpoint.as_deref();
        let exporter = endpoint.map(|endpoint| TraceExporter::start(endpoint, service, host_name()));
        let exporter = exporter.transpose()?;
        layers.extend(exporter.as_ref().map(TraceExporter::layer));
        let started = tracing_subscriber::registry().with(layers).try_init();
        started.map_err(|error| ApiError::internal("log", error.to_string()))?;
        Ok(exporter)
    }
}

fn directives(filter: &str) -> String {
    let limits = NOISY_TARGETS.iter().filter(|(part, _)| !filter.contains(part));
    let limits: String = limits.map(|(part, level)| format!("{part}={level},")).collect();
    format!("{limits}{filter}")
}

/// Returns a token that is cancelled by the first SIGTERM or SIGINT. A second signal exits the process immediately.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn shutdown_on_signal() -> std::io::Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let token = CancellationToken::new();
    let stop = token.clone();
    tokio::spawn(async move {
        for urgent in [false, true] {
            let name = tokio::select! {
                _ = terminate.recv() => "SIGTERM",
                _ = interrupt.recv() => "SIGINT",
            };
            if urgent {
                tracing::warn!(signal = name, "exiting immediately; any containers keep running");
                // Skip exit handlers: the database's handlers abort the process while it is open.
                gantry_sys::process::exit_now(EXIT_INTERRUPTED);
            }
            tracing::info!(signal = name, "stopping");
            stop.cancel();
        }
    });
    Ok(token)
}

/// Returns the default advertised address: the listen address if it is specific, otherwise the local address used to
/// reach `servers`.
pub fn advertised(listen: SocketAddr, servers: &[String]) -> String {
    if listen.ip().is_unspecified() {
        return local_address(servers, listen.port());
    }
    listen.to_string()
}

/// Returns the local address used to reach the first routable server, falling back to the default route and then to
/// loopback.
pub fn local_address(servers: &[String], port: u16) -> String {
    let towards_server = servers.iter().find_map(|server| route_to(server.as_str()).ok());
    let found = towards_server.map(|route| route.source).or_else(default_source);
    let ip = found.unwrap_or(IpAddr::from([127, 0, 0, 1]));
    SocketAddr::new(ip, port).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specific_listen_address_is_advertised() {
        let fixed: SocketAddr = "127.0.0.9:7600".parse().expect("an address");
        assert_eq!(advertised(fixed, &[]), "127.0.0.9:7600");
        let any: SocketAddr = "0.0.0.0:7600".parse().expect("an address");
        let found = advertised(any, &["127.0.0.1:1".to_string()]);
        assert_eq!(found, "127.0.0.1:7600");
    }

    #[test]
    fn noisy_targets_are_limited_unless_named() {
        assert_eq!(
            directives("info"),
            "openraft=error,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,\
             h2=info,hyper_util=info,rustls=info,info"
        );
        assert!(!directives("openraft=debug").contains("openraft=error"));
    }

    #[test]
    fn token_is_read_from_a_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("token");
        std::fs::write(&path, "GNTRY-1-x\n").expect("written");
        let args = JoinArgs {
            join: vec!["alpha".to_string()],
            token_file: Some(path.clone()),
        };
        let resolve = || args.resolve(7600, dir.path());
        let (servers, token) = resolve().expect("valid").expect("join is requested");
        assert_eq!((servers[0].as_str(), token.as_str()), ("alpha:7600", "GNTRY-1-x"));
        std::fs::remove_file(&path).expect("removed");
        assert!(resolve().is_err());

        let identity = dir.path().join("identity");
        std::fs::create_dir(&identity).expect("created");
        std::fs::write(identity.join(gantry_pki::IDENTITY_FILE), "").expect("written");
        assert_eq!(resolve(), Ok(Some((servers, String::new()))), "a member needs no token");
    }
}
