//! The commands through which Gantry works with the replication of a stateful service. See [`crate::member`] for the protocol.

use serde::{Deserialize, Serialize};

use super::{Probe, ProbeAction};
use crate::DurationMs;

/// The commands of a service whose slots replicate each other's data. They run in the first container. An empty one is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Replication {
    /// Prints `primary` or `standby`, and optionally an epoch. Its action is a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<Probe>,
    /// Succeeds if the service can lose the member in which it runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub can_stop: Vec<String>,
    /// Makes another member the primary.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub switchover: Vec<String>,
    /// Notifies a surviving member that the node of another is down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub member_lost: Vec<String>,
}

impl Replication {
    /// Returns a role probe with the defaults: a period of 1 s, a timeout of 2 s, and a claim that expires after 3 failures. Clients
    /// wait for up to one period after each failover.
    #[must_use]
    pub fn role_probe(action: ProbeAction) -> Probe {
        Probe {
            period: DurationMs::secs(1),
            timeout: DurationMs::secs(2),
            ..Probe::with_defaults(action)
        }
    }
}
