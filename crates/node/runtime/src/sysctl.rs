//! Container sysctls. Only namespaced ones may be set. The defaults are two that Docker sets and one needed for clients
//! that connect through several nodes.

use std::collections::BTreeMap;

use gantry_model::ApiError;
use gantry_model::spec::{ContainerSpec, NamespaceMode};

use crate::Network;

/// Sysctls of the IPC namespace (`namespaces(7)`).
const IPC: &[&str] = &[
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// In a private network namespace, ports below 1024 and ping need no privileges (moby#41030).
///
/// TIME_WAIT is also disabled. A replica sees the client's own address through any node. If a client reuses a port
/// within a minute through another node, the new connection's timestamps do not follow those of the closed one, because
/// Linux randomizes them per address pair (RFC 7323, 7.1). The server would then ignore the SYN, and the client would
/// retry after a second.
const DEFAULTS: [(&str, &str); 3] = [
    ("net.ipv4.ip_unprivileged_port_start", "0"),
    ("net.ipv4.ping_group_range", "0 2147483647"),
    ("net.ipv4.tcp_max_tw_buckets", "0"),
];

/// Returns the sysctls to set.
pub(crate) fn plan(container: &ContainerSpec, network: &Network) -> Result<BTreeMap<String, String>, ApiError> {
    let requested = &container.sysctls;
    let has_own_network = *network != Network::Host;
    let has_own_ipc = container.ipc != NamespaceMode::Host;
    for name in requested.keys() {
        let is_network = name.starts_with("net.");
        let is_ipc = IPC.contains(&name.as_str()) || name.starts_with("fs.mqueue.");
        let is_safe = !name.contains("..") && !name.contains('/');
        if !is_safe || !(is_ipc && has_own_ipc || is_network && has_own_network) {
            let error = ApiError::invalid(
                "",
                format!("sysctl '{name}' is not allowed: it would affect the whole node"),
            );
            return Err(error.hint(
                "only net.*, fs.mqueue.* and the System V sysctls kernel.shm*, kernel.msg* and kernel.sem can be set",
            ));
        }
    }
    let defaults = DEFAULTS.iter().filter(|_| has_own_network);
    let mut all: BTreeMap<String, String> = defaults
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    all.extend(requested.clone());
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_wide_sysctls_are_rejected() {
        let set = |name: &str, network| {
            let container = ContainerSpec {
                sysctls: [(name.to_string(), "1".to_string())].into(),
                ..ContainerSpec::default()
            };
            plan(&container, &network)
        };
        assert!(set("net.core.somaxconn", Network::Empty).is_ok_and(|all| all.len() == DEFAULTS.len() + 1));
        assert!(set("net.core.somaxconn", Network::Host).is_err());
        assert!(set("kernel.shmmax", Network::Host).is_ok_and(|all| all.len() == 1));
        for name in ["kernel.panic", "vm.swappiness", "net.../kernel.panic", "net..x"] {
            assert!(set(name, Network::Empty).is_err(), "{name}");
        }
    }
}
