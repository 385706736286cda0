//! Server configuration.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::PathBuf;

use gantry_leader::tasks::machines::Pool;
use gantry_model::DurationMs;
use gantry_model::object::ClusterConfig;
use gantry_model::version::VersionRange;
use gantry_upgrade::RemoteUpgrade;

use crate::recovery::backup::BackupSchedule;

/// Default server port.
pub const SERVER_PORT: u16 = gantry_model::system_ports::SERVER_PORT;

/// Default token lifetime. Swarm's tokens never expire; a day is enough to set up machines.
pub const TOKEN_TTL_DEFAULT: DurationMs = DurationMs::secs(24 * 3600);

/// Settings of one server process.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Data directory for the identity, Raft log and snapshots.
    pub data_dir: PathBuf,
    /// Listen address.
    pub listen: SocketAddr,
    /// Address advertised to other members, as `host:port`.
    pub advertise: String,
    /// Whether `advertise` was detected instead of configured.
    pub is_advertise_detected: bool,
    /// Additional names and addresses that registry clients use. They are included in the server certificate.
    pub names: Vec<String>,
    /// Join settings, needed on the first start, and to find the other servers when all have moved.
    pub join: Option<JoinConfig>,
    /// The cluster versions that the server supports.
    pub versions: VersionRange,
    /// A file with unlock keys, one per line. If the data directory needs another, the server waits for it.
    pub unlock_key_file: Option<PathBuf>,
    /// Which binaries the server accepts through the API. If it accepts any, the caller of `run` must follow it with
    /// `gantry_upgrade::restart_if_upgrading`.
    pub remote_upgrade: RemoteUpgrade,
    /// The schedule of this server's backups.
    pub backups: Option<BackupSchedule>,
    /// The machine pools that this server scales while it leads. Their names are distinct.
    pub machine_pools: Vec<Pool>,
    /// Log entries between two Raft snapshots, instead of the default.
    pub snapshot_entries: Option<NonZeroU64>,
    /// Make this server the only member of its cluster before it starts.
    pub force_new_cluster: bool,
    /// The files of the web console.
    pub console: gantry_web::Files,
    /// Whether users may sign in with a device code.
    pub allows_device_flow: bool,
    /// A program that starts with [`crate::run_manifest_trial_if_invoked`]. Without one, nothing limits the memory and time that
    /// a submitted manifest takes to parse.
    pub manifest_trial: Option<PathBuf>,
}

impl ServerConfig {
    /// Returns the names and addresses that the server certificate must cover, in addition to the cluster-internal
    /// ones.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        let mut hosts = vec![host_of(&self.advertise)];
        hosts.extend(self.names.iter().map(|name| name.to_ascii_lowercase()));
        // Skip names that are invalid in a certificate, such as host names with an underscore.
        hosts.retain(|host| gantry_pki::is_host_name(host));
        hosts.sort();
        hosts.dedup();
        hosts
    }
}

/// Returns the host part of an address: `10.0.0.1` for `10.0.0.1:7600`, `::1` for `[::1]:7600`.
pub(crate) fn host_of(address: &str) -> String {
    gantry_model::system_ports::host_of(address).to_ascii_lowercase()
}

/// Settings for joining a cluster.
#[derive(Debug, Clone)]
pub struct JoinConfig {
    /// Addresses of existing servers, as `host:port`.
    pub servers: Vec<String>,
    /// A join token for the server role.
    pub token: String,
}

/// Settings of a new cluster.
#[derive(Debug, Clone)]
pub struct InitConfig {
    /// Data directory of the first server. Must not already contain a server.
    pub data_dir: PathBuf,
    /// Advertised address of the first server.
    pub advertise: String,
    /// Human-readable cluster name.
    pub name: String,
    /// Address pools, heartbeat interval, lease duration and certificate lifetime.
    pub config: ClusterConfig,
}
