//! Load balancing of new connections across a service's ready replicas.

use serde::{Deserialize, Serialize};

/// Load-balancing options for virtual IPs and published ports; the default is random selection. The HTTP ingress has
/// its own rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Balance {
    /// Source-IP affinity: all connections from one client address go to the same replica, whichever node they enter
    /// through. When a replica is added or removed, only the clients that it gains or loses move.
    #[serde(default)]
    pub sticky: bool,
    /// Prefer replicas on the node where the connection originates or enters, if there are any.
    #[serde(default)]
    pub near: bool,
    /// Otherwise, prefer replicas on nodes with the same `zone` label, if there are any.
    #[serde(default)]
    pub near_zone: bool,
}

impl Balance {
    /// Returns whether selection is purely random.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
