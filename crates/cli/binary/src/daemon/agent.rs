//! `gantry agent`: runs the node agent.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use gantry_agent::{AGENT_PORT, AgentConfig, EvictionConfig, HistoryConfig, IngressConfig, Join};
use gantry_cli_library::output::age;
use gantry_cli_library::{Outcome, address};
use gantry_client::{AGENT_RUN_DIR, DOCKER_SOCKET};
use gantry_control_plane::SERVER_PORT;
use gantry_model::limits::{NODE_REPLICAS_MAX, PIDS_DEFAULT, PIDS_UNLIMITED};
use gantry_model::net::{Cidr, Ipv4Net};
use gantry_model::spec::{GenericResource, UserNamespace};
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu};

use super::{JoinArgs, LogArgs, RemoteUpgradeArgs};
use crate::daemon;

// Arguments of `gantry agent`.
#[derive(Debug, Args)]
pub struct AgentArgs {
    /// Configuration file, whose keys are these flags [default: /etc/gantry/agent.yaml, if it exists]
    // Read by `config_file` before the command line is parsed.
    #[arg(long = "config", id = "config", value_name = "FILE")]
    _config: Option<PathBuf>,
    /// Directory for persistent state (identity, images, volumes, logs)
    #[arg(long, value_name = "DIR", default_value = daemon::AGENT_DIR)]
    data_dir: PathBuf,
    /// Directory for runtime state that does not need to survive a reboot
    #[arg(long, value_name = "DIR", default_value = AGENT_RUN_DIR)]
    run_dir: PathBuf,
    /// Address to listen on; 0.0.0.0 includes IPv6 if the advertised address is IPv6
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = SocketAddr::from(([0, 0, 0, 0], AGENT_PORT)))]
    listen: SocketAddr,
    /// Address advertised to servers and other nodes [default: the local address used to reach a server]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = daemon::parse_advertised)]
    advertise: Option<String>,
    /// Node name [default: the hostname]
    #[arg(long)]
    name: Option<String>,
    /// Group whose members may use the Docker socket, which gives them root access to this machine
    #[arg(long, value_name = "NAME")]
    docker_socket_group: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    join: JoinArgs,
    #[command(flatten)]
    upgrade: RemoteUpgradeArgs,
    #[command(flatten)]
    log: LogArgs,
}

// Node options, shared with `gantry dev`.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// Set a node label (`engine.labels.KEY` in placement constraints)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Advertise a generic resource that services can reserve
    #[arg(long = "generic", value_name = "KIND=COUNT", value_parser = generic)]
    generic: Vec<GenericResource>,
    /// Parent cgroup for all containers (must be unique per agent on a machine)
    #[arg(long, value_name = "NAME", default_value = "gantry")]
    cgroup_parent: String,
    /// Bridge to attach replicas to (must be unique per agent in a network namespace)
    #[arg(long, value_name = "NAME", default_value = "gantry0")]
    bridge: String,
    /// Address pool for standalone containers [default: a range that overlaps no existing route]
    #[arg(long, value_name = "NETWORK/PREFIX")]
    local_pool: Option<Ipv4Net>,
    /// Serve the Docker Engine API at an absolute path, or with `true` or no value at docker.sock in the run directory
    #[arg(long, value_name = "PATH", num_args = 0..=1, default_value = "false", default_missing_value = "true")]
    docker_socket: SocketPath,
    /// Default user namespace mode: host, or auto for a separate unprivileged id range per container
    #[arg(long, value_name = "MODE", default_value = "host", value_parser = userns)]
    userns: UserNamespace,
    /// Limit on the processes and threads of pods, build steps and other containers that set none (-1 for unlimited)
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true, value_parser = pids_limit, default_value_t = PIDS_DEFAULT)]
    default_pids_limit: u32,
    /// Memory that the builds, imports, copies and backups of one namespace share [default: half of the node's]
    #[arg(long, value_name = "BYTES")]
    work_memory_limit: Option<ByteSize>,
    /// CPU that the builds, imports, copies and backups of one namespace share [default: no limit]
    #[arg(long, value_name = "CORES")]
    work_cpu_limit: Option<MilliCpu>,
    /// CPU reserved for the system and unavailable to replica reservations
    #[arg(long, value_name = "CORES", default_value_t = AgentConfig::default().reserve_cpu)]
    reserve_cpu: MilliCpu,
    /// Memory reserved for the system and unavailable to replica reservations
    #[arg(long, value_name = "BYTES", default_value = "64m")]
    reserve_memory: ByteSize,
    /// Maximum number of replicas, for which the node's subnet is sized [default: 238, or what the cluster's --node-prefix allows]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(NODE_REPLICAS_MAX)))]
    max_replicas: Option<u32>,
    /// ID of the machine at its cloud provider, shown as spec.providerID in Kubernetes; cannot be changed once set
    #[arg(long, value_name = "ID")]
    provider_id: Option<String>,
    /// Leave /var/lib/kubelet, /var/log/pods and /var/log/containers alone, which CSI drivers and log shippers need
    #[arg(long)]
    no_kubelet_dirs: bool,
    /// Report memory, disk and PID pressure, but evict no replicas because of it
    #[arg(long)]
    no_eviction: bool,
    /// How long the disk must be almost full before replicas are evicted
    #[arg(long, value_name = "DURATION", default_value_t = EvictionConfig::default().disk_delay)]
    disk_eviction_delay: DurationMs,
    /// How long the node gets no new replicas after an eviction
    #[arg(long, value_name = "DURATION", default_value_t = EvictionConfig::default().transition_period)]
    eviction_transition_period: DurationMs,
    /// How long logs and measurements are kept
    #[arg(long, value_name = "DURATION", default_value_t = HistoryConfig::default().retention, value_parser = age::parse_duration)]
    history_retention: DurationMs,
    /// Disk space for those [default: a tenth of the file system]
    #[arg(long, value_name = "SIZE")]
    history_size: Option<ByteSize>,
    /// HTTP listen address of the ingress, or `off`
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:80")]
    ingress_http: OptionalAddress,
    /// HTTPS listen address of the ingress, or `off`
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:443")]
    ingress_https: OptionalAddress,
    /// Write the ingress access log to a file (one JSON object per line)
    #[arg(long, value_name = "FILE")]
    ingress_log: Option<PathBuf>,
    /// Trust X-Forwarded headers from proxies in this CIDR
    #[arg(long, value_name = "NETWORK/PREFIX")]
    ingress_trusted: Vec<Cidr>,
    /// Require a PROXY protocol header from load balancers in this CIDR
    #[arg(long, value_name = "NETWORK/PREFIX")]
    ingress_proxy_protocol: Vec<Cidr>,
    /// Also let the ingress upgrade connections to this protocol, besides websocket
    #[arg(long, value_name = "PROTOCOL")]
    ingress_upgrade: Vec<String>,
}

/// A listen address, or `off`.
#[derive(Debug, Clone, Copy)]
struct OptionalAddress(Option<SocketAddr>);

impl std::str::FromStr for OptionalAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self(None));
        }
        let address = text
            .parse()
            .map_err(|_| format!("invalid address '{text}': expected ADDRESS:PORT or off"))?;
        Ok(Self(Some(address)))
    }
}

/// The path of the Docker socket, relative to the run directory; `None` if it is disabled.
#[derive(Debug, Clone)]
struct SocketPath(Option<PathBuf>);

impl std::str::FromStr for SocketPath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text {
            "false" => Ok(Self(None)),
            "true" => Ok(Self(Some(DOCKER_SOCKET.into()))),
            _ if text.starts_with('/') => Ok(Self(Some(text.into()))),
            _ => Err("expected an absolute path, true or false"),
        }
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_string(), value.to_string())),
        _ => Err("expected KEY=VALUE".to_string()),
    }
}

fn userns(text: &str) -> Result<UserNamespace, String> {
    gantry_cli_library::userns(text).map_err(|ApiError { reason, hint, .. }| format!("{reason}: {hint}"))
}

fn pids_limit(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count) if count > 0 => Ok(count),
        _ if text == "-1" => Ok(PIDS_UNLIMITED),
        _ => Err("expected a positive number, or -1 for unlimited".to_string()),
    }
}

fn generic(text: &str) -> Result<GenericResource, String> {
    let (kind, count) = label(text).map_err(|_| "expected KIND=COUNT, such as gpu=2")?;
    let value = count.parse().map_err(|_| format!("invalid count '{count}'"))?;
    Ok(GenericResource { kind, value })
}

impl NodeArgs {
    /// Converts the arguments into an agent configuration.
    pub fn into_config(self) -> AgentConfig {
        AgentConfig {
            labels: self.labels.into_iter().collect(),
            generic: self.generic,
            var_dir: (!self.no_kubelet_dirs).then(|| PathBuf::from("/var")),
            cgroup_parent: self.cgroup_parent,
            bridge: self.bridge,
            local_pool: self.local_pool,
            docker_socket: self.docker_socket.0,
            userns: self.userns,
            default_pids_limit: self.default_pids_limit,
            work_memory_limit: self.work_memory_limit,
            work_cpu_limit: self.work_cpu_limit,
            reserve_cpu: self.reserve_cpu,
            reserve_memory: self.reserve_memory,
            max_replicas: self.max_replicas,
            provider_id: self.provider_id,
            eviction: EvictionConfig {
                is_enabled: !self.no_eviction,
                disk_delay: self.disk_eviction_delay,
                transition_period: self.eviction_transition_period,
            },
            history: HistoryConfig {
                retention: self.history_retention,
                size_max: self.history_size,
            },
            ingress: IngressConfig {
                http: self.ingress_http.0,
                https: self.ingress_https.0,
                access_log: self.ingress_log,
                trusted: self.ingress_trusted,
                proxy_protocol: self.ingress_proxy_protocol,
                upgrades: self.ingress_upgrade,
                ..IngressConfig::default()
            },
            ..AgentConfig::default()
        }
    }
}

/// Runs the agent until it receives a signal. Replicas keep running afterwards, unless the machine is shutting down.
pub async fn run(args: AgentArgs) -> Outcome {
    gantry_upgrade::reap_inherited_children();
    let _traces = args.log.start("gantry-agent")?;
    daemon::check_not_dev(&args.data_dir)?;
    let join = args.join.resolve(SERVER_PORT, &args.data_dir)?;
    let advertise = args
        .advertise
        .map(|advertise| address::with_port(&advertise, args.listen.port()));
    let fixed = (!args.listen.ip().is_unspecified()).then(|| args.listen.to_string());
    let group = args
        .docker_socket_group
        .as_deref()
        .map(daemon::find_group)
        .transpose()?;
    let config = AgentConfig {
        docker_socket_group: group.map(|group| group.gid.as_raw()),
        versions: gantry_rpc::supported_versions()?,
        remote_upgrade: args.upgrade.policy(),
        data_dir: args.data_dir,
        run_dir: args.run_dir,
        listen: args.listen,
        advertise: advertise.or(fixed).unwrap_or_default(),
        name: args.name,
        join: join.map(|(servers, token)| Join { servers, token }),
        // A server on the same machine is a separate process, and stores its identity in its default directory.
        runs_server: gantry_pki::Identity::exists(&gantry_control_plane::identity_dir(daemon::SERVER_DIR.as_ref())),
        ..args.node.into_config()
    };
    let shutdown = daemon::shutdown_on_signal()?;
    gantry_agent::enable_workers()?;
    let outcome = gantry_agent::run(config, shutdown.clone()).await;
    outcome.inspect_err(gantry_upgrade::report_trial_error)?;
    Ok(daemon::restart_if_upgrading(&shutdown)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_labels_and_generic_resources() {
        assert_eq!(label("disk=ssd"), Ok(("disk".to_string(), "ssd".to_string())));
        assert!(label("disk").is_err() && label("=x").is_err());
        assert_eq!(generic("gpu=2").map(|generic| generic.value), Ok(2));
        assert!(generic("gpu=many").is_err() && generic("gpu").is_err());
    }
}
