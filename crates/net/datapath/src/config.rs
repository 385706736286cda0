//! The configuration of a datapath.

use std::path::PathBuf;

/// Names of a datapath's resources. Two datapaths on one host need different names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of the link that has the gateway address, at most 15 characters.
    pub link: String,
    /// The nftables table.
    pub table: String,
    /// Directory of the replicas' network namespaces, created if missing. Must be on a file system that is cleared on
    /// reboot.
    pub run_dir: PathBuf,
    /// Link to the other nodes, used for its MTU. Derived from the routes if unset.
    pub underlay: Option<String>,
    /// Arguments that make this executable call [`run_tunnel_daemon`](crate::run_tunnel_daemon), which encrypts traffic
    /// if the kernel lacks WireGuard. Each such link has a directory named after it, next to `run_dir`.
    pub tunnel_daemon_args: Option<Vec<String>>,
    /// Directory that keeps the private WireGuard keys across reboots, created if missing. Without it, other nodes need a server to
    /// learn the new keys of a rebooted node.
    pub key_dir: Option<PathBuf>,
    /// Directory for the pipes of the process that keeps connections across `nft flush ruleset`, created if missing. The process runs
    /// until [`teardown`](crate::NodeDatapath::teardown), and is not started if this is unset.
    pub anchor_dir: Option<PathBuf>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            link: "gantry0".to_string(),
            table: "gantry".to_string(),
            run_dir: PathBuf::from("/run/gantry/netns"),
            underlay: None,
            tunnel_daemon_args: None,
            key_dir: None,
            anchor_dir: None,
        }
    }
}
