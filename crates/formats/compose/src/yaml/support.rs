//! How far a key of a mapping is supported.

/// The level of support for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// The key is implemented.
    Supported,
    /// The key has no effect, and none would be expected.
    Silent,
    /// The key has no effect. A warning gives the reason.
    Ignored(&'static str),
    /// The key is not allowed in this part of `x-gantry`. An error gives an alternative.
    Unsupported(&'static str),
}

/// A key and its level of support.
pub(crate) type Key = (&'static str, Support);

/// Returns whether an empty string means the same as omitting the key. This is usually the result of `${VARIABLE:-}`.
pub(crate) fn is_unset_if_empty(key: &str) -> bool {
    const KEYS: &str = "cgroup_parent condition context cpuset dns dns_search dockerfile dockerfile_inline domainname \
        driver endpoint_mode failure_action gateway gid hostname image interface_name ip_range ipc ipv4_address \
        ipv6_address isolation mac_address mode name network network_mode permissions pid platform propagation protocol \
        provenance published pull_refresh_after restart runtime sbom source stop_signal subnet subpath target \
        template_driver tmpfs uid user userns_mode uts working_dir";
    KEYS.split(' ').any(|known| known == key)
}
