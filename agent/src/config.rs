//! Agent startup configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use gantry_model::net::Ipv4Net;
use gantry_model::spec::{GenericResource, UserNamespace};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu};
use gantry_upgrade::RemoteUpgrade;

use crate::limits::{LINK_NAME_MAX, LOCAL_POOL_SIZE_MIN, RESERVE_MEMORY_DEFAULT, WORK_CPU_MIN, WORK_MEMORY_MIN};

/// The default agent port.
pub const AGENT_PORT: u16 = gantry_model::system_ports::AGENT_PORT;

/// Configuration of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentConfig {
    /// Directory for state that survives a reboot: identity, images, volumes, logs and replica records.
    pub data_dir: PathBuf,
    /// Directory for runtime state: network namespaces and secrets. Must be on an in-memory file system.
    pub run_dir: PathBuf,
    /// The machine's `/var`, for `lib/kubelet`, `log/pods` and `log/containers`; `None` to leave those alone.
    pub var_dir: Option<PathBuf>,
    /// Listen address.
    pub listen: SocketAddr,
    /// The `address:port` advertised to servers and other nodes. If empty, uses this host's source address towards the
    /// first server and the port of `listen`.
    pub advertise: String,
    /// Node name. Defaults to the hostname.
    pub name: Option<String>,
    /// Node labels, available as `engine.labels.*` in constraints.
    pub labels: BTreeMap<String, String>,
    /// Generic resources that the node offers.
    pub generic: Vec<GenericResource>,
    /// Join settings. Only required while `data_dir` has no identity.
    pub join: Option<Join>,
    /// Parent of all cgroups created by the agent. Must be unique per agent on a host.
    pub cgroup_parent: String,
    /// Name of the link that holds the gateway address, and of the nftables table. Must be unique per agent in a
    /// network namespace.
    pub bridge: String,
    /// Address pool for standalone containers. If unset, a pool that conflicts with no route is chosen.
    pub local_pool: Option<Ipv4Net>,
    /// The ID of a group whose members may use the agent's socket, like root.
    pub socket_group: Option<u32>,
    /// Where the Docker Engine API is served, if at all. A relative path is in `run_dir`.
    pub docker_socket: Option<PathBuf>,
    /// The ID of a group whose members may use the Docker socket, like root.
    pub docker_socket_group: Option<u32>,
    /// Whether this host also runs a server.
    pub runs_server: bool,
    /// User namespace mode for containers whose spec does not set one.
    pub userns: UserNamespace,
    /// The limit on processes and threads of build steps, and of containers whose spec does not set one.
    pub default_pids_limit: u32,
    /// The memory that the builds, imports, copies and backups of one namespace share; `None` for half of the node's.
    pub work_memory_limit: Option<ByteSize>,
    /// The CPU that they share; `None` for no limit.
    pub work_cpu_limit: Option<MilliCpu>,
    /// CPU that replicas may not reserve.
    pub reserve_cpu: MilliCpu,
    /// Memory that replicas may not reserve.
    pub reserve_memory: ByteSize,
    /// The most replicas that the node runs; `None` for as many as a subnet of the cluster's default size holds.
    pub max_replicas: Option<u32>,
    /// Identifies the machine to its cloud provider, unless the node already has such an ID.
    pub provider_id: Option<String>,
    /// When replicas are evicted under node pressure.
    pub eviction: EvictionConfig,
    /// How much the node keeps of logs and measurements.
    pub history: HistoryConfig,
    /// HTTP ingress listeners, opened once a service has an ingress rule.
    pub ingress: gantry_ingress::Config,
    /// The cluster versions that the agent supports.
    pub versions: VersionRange,
    /// Which binaries the agent accepts through the API. If it accepts any, the caller of `run` must follow it with
    /// `gantry_upgrade::restart_if_upgrading`.
    pub remote_upgrade: RemoteUpgrade,
}

/// How much the node keeps of logs and measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryConfig {
    /// The age at which they are deleted.
    pub retention: DurationMs,
    /// Their disk space; a tenth of the file system if unset, as for journald.
    pub size_max: Option<ByteSize>,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self {
            retention: DurationMs::secs(14 * 24 * 3600),
            size_max: None,
        }
    }
}

/// When replicas are evicted under node pressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictionConfig {
    /// Whether pressure evicts replicas. It is reported in any case.
    pub is_enabled: bool,
    /// How long a disk must be almost full before the first eviction.
    pub disk_delay: DurationMs,
    /// How long pressure lasts after an eviction, so that the replacement does not return to the node.
    pub transition_period: DurationMs,
}

impl Default for EvictionConfig {
    fn default() -> Self {
        Self {
            is_enabled: true,
            disk_delay: DurationMs::secs(60),
            transition_period: DurationMs::secs(60),
        }
    }
}

/// Settings for joining a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Join {
    /// Server addresses, as `host:port`.
    pub servers: Vec<String>,
    /// The join token. May be empty if the agent has an identity.
    pub token: String,
}

impl std::fmt::Debug for Join {
    /// Omits the token, which is a secret.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Join({})", self.servers.join(", "))
    }
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("/var/lib/gantry/agent"),
            run_dir: PathBuf::from("/run/gantry"),
            var_dir: None,
            listen: SocketAddr::from(([0, 0, 0, 0], AGENT_PORT)),
            advertise: String::new(),
            name: None,
            labels: BTreeMap::new(),
            generic: Vec::new(),
            join: None,
            cgroup_parent: "gantry".to_string(),
            bridge: "gantry0".to_string(),
            local_pool: None,
            socket_group: None,
            docker_socket: None,
            docker_socket_group: None,
            runs_server: false,
            userns: UserNamespace::Node,
            default_pids_limit: gantry_model::limits::PIDS_DEFAULT,
            work_memory_limit: None,
            work_cpu_limit: None,
            reserve_cpu: MilliCpu::ZERO,
            reserve_memory: RESERVE_MEMORY_DEFAULT,
            max_replicas: None,
            provider_id: None,
            eviction: EvictionConfig::default(),
            history: HistoryConfig::default(),
            ingress: gantry_ingress::Config::default(),
            versions: VersionRange::CURRENT,
            remote_upgrade: RemoteUpgrade::Refused("runs inside another command"),
        }
    }
}

impl AgentConfig {
    /// Validates the configuration without accessing the host.
    ///
    /// # Errors
    /// Returns all validation failures in a single error.
    pub fn check(&self) -> Result<(), ApiError> {
        let mut errors = Vec::new();
        for (what, path) in [("data directory", &self.data_dir), ("run directory", &self.run_dir)] {
            if !path.is_absolute() {
                errors.push(format!(
                    "invalid {what} '{}': expected an absolute path",
                    path.display()
                ));
            }
        }
        if let Some(Err(error)) = self.provider_id.as_deref().map(gantry_model::object::check_provider_id) {
            errors.push(format!("invalid provider ID: {error}"));
        }
        // They become the sources of bind mounts, which are text.
        for path in [&self.data_dir, &self.run_dir].into_iter().chain(&self.docker_socket) {
            if path.to_str().is_none() {
                errors.push(format!("invalid path '{}': expected UTF-8", path.display()));
            }
        }
        if self.advertise.is_empty() {
            if self.listen.port() == 0 {
                errors.push("an advertised address is required when listening on port 0".to_string());
            }
        } else if self.advertise.parse::<SocketAddr>().is_err() {
            errors.push(format!(
                "invalid advertised address '{}': expected ADDRESS:PORT",
                self.advertise
            ));
        }
        let is_valid_name = |text: &str| {
            !text.is_empty()
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        if !is_valid_name(&self.cgroup_parent) {
            errors.push(format!("invalid cgroup name '{}'", self.cgroup_parent));
        }
        if let Some(name) = self.name.as_ref().filter(|name| name.trim().is_empty()) {
            errors.push(format!("invalid node name '{name}'"));
        }
        if let Some(limit) = self.work_memory_limit.filter(|limit| *limit < WORK_MEMORY_MIN) {
            errors.push(format!(
                "invalid work memory limit {limit}: expected at least {WORK_MEMORY_MIN}"
            ));
        }
        if let Some(limit) = self.work_cpu_limit.filter(|limit| *limit < WORK_CPU_MIN) {
            errors.push(format!(
                "invalid work CPU limit {limit}: expected at least {WORK_CPU_MIN}"
            ));
        }
        if let Some(pool) = self.local_pool.filter(|pool| pool.size() < LOCAL_POOL_SIZE_MIN) {
            errors.push(format!("address pool {pool} is too small"));
        }
        if self.join.as_ref().is_some_and(|join| join.servers.is_empty()) {
            errors.push("a server address is required to join".to_string());
        }
        if self.docker_socket.is_none() && self.docker_socket_group.is_some() {
            errors.push("--docker-socket-group requires --docker-socket".to_string());
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(ApiError::invalid("agent configuration", errors.join("; ")))
    }

    /// Returns the settings of the cluster network, without a directory for its keys.
    pub(crate) fn cluster_network(&self) -> gantry_datapath::Config {
        gantry_datapath::Config {
            link: self.bridge.clone(),
            table: table_of(&self.bridge),
            run_dir: self.namespace_dir(),
            underlay: None,
            tunnel_daemon_args: Some(["network", "tunnel-daemon"].map(String::from).into()),
            key_dir: None,
            anchor_dir: Some(self.run_dir.join("anchor")),
        }
    }

    /// Returns the settings of the network of standalone containers.
    pub(crate) fn local_network(&self) -> gantry_datapath::LocalConfig {
        gantry_datapath::LocalConfig {
            link: local_link(&self.bridge),
            table: format!("{}_local", table_of(&self.bridge)),
            run_dir: self.local_run_dir(),
            pool: self.local_pool,
            anchor_dir: self.cluster_network().anchor_dir,
        }
    }

    /// Returns the directory of the network namespaces on the cluster network.
    pub(crate) fn namespace_dir(&self) -> PathBuf {
        self.run_dir.join("netns")
    }

    /// Returns the run directory of the network of standalone containers.
    pub(crate) fn local_run_dir(&self) -> PathBuf {
        self.run_dir.join("netns-local")
    }

    /// Returns the absolute path of the Docker socket, if it is enabled.
    #[must_use]
    pub fn docker_socket_path(&self) -> Option<PathBuf> {
        self.docker_socket.as_ref().map(|path| self.run_dir.join(path))
    }

    /// Returns the control socket of the ingress process.
    pub(crate) fn ingress_socket(&self) -> PathBuf {
        self.run_dir.join("ingress.sock")
    }
}

/// Derives the nftables table name from the bridge name: `gantry` for `gantry0`.
fn table_of(bridge: &str) -> String {
    match bridge {
        "gantry0" => "gantry".to_string(),
        other => other.to_string(),
    }
}

/// Derives the local network's link name from the cluster bridge name, within the 15-character limit for link names.
fn local_link(bridge: &str) -> String {
    let stem: String = bridge.chars().take(LINK_NAME_MAX - 1).collect();
    let suffix = if bridge.ends_with('l') { 'm' } else { 'l' };
    format!("{stem}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_valid_and_all_errors_are_reported_together() {
        assert_eq!(AgentConfig::default().check(), Ok(()));
        let errors = AgentConfig {
            data_dir: "data".into(),
            run_dir: <std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(b"/run/\xff").into(),
            advertise: "alpha".into(),
            cgroup_parent: "../up".into(),
            ..AgentConfig::default()
        };
        let error = errors.check().expect_err("four errors");
        for word in ["data directory", "UTF-8", "'alpha'", "'../up'"] {
            assert!(error.reason.contains(word), "{error}");
        }
    }

    #[test]
    fn debug_output_omits_the_token() {
        let join = Join {
            servers: vec!["10.0.0.1:7600".into()],
            token: "GNTRY-secret".into(),
        };
        assert!(!format!("{join:?}").contains("secret"));
    }
}
