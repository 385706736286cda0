//! Node conditions: problems that an agent detects on its machine and reports to the leader with the node's facts.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::ServiceId;
use crate::spec::Protocol;

/// Maximum number of conditions that a node reports. Each change rewrites the node's record in the Raft log.
pub const NODE_CONDITIONS_MAX: usize = 64;

/// A problem on a node. A condition carries no measurements, so it changes only when the problem starts or ends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeCondition {
    /// The machine is shutting down. The node gets no new replicas, and those that can run elsewhere are replaced.
    ShuttingDown,
    /// The agent has stopped all containers for a shutdown. The node is down without waiting for its lease.
    ShutDown,
    /// The file system of the agent's data directory is almost out of space or inodes. The node gets no new replicas.
    DiskPressure,
    /// The node is almost out of memory. It gets no new replicas.
    MemoryPressure,
    /// The node is almost out of process IDs. It gets no new replicas.
    PidPressure,
    /// The node's probes show that its replicas cannot use the cluster network. It gets no new replicas.
    NetworkUnavailable,
    /// Writes to the agent's data directory fail or hang, with this cause. The node gets no new replicas, and the failures of those that
    /// it has do not count against their revision.
    DiskUnwritable(String),
    /// An operation of the agent keeps failing, or needs a file that is damaged.
    OperationFailing(NodeFault),
    /// A host program listens on a published port, and keeps it.
    PortInUse(PortConflict),
}

/// What an agent fails to do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFault {
    /// The operation and its error.
    pub cause: String,
    /// What an operator can do.
    pub remedy: String,
}

/// A published port that a host program listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortConflict {
    /// The service that publishes the port; absent for a port of the HTTP ingress.
    pub service: Option<ServiceId>,
    /// The port number.
    pub port: u16,
    /// The port's protocol.
    pub protocol: Protocol,
    /// The address that the host program is bound to; absent for a wildcard address.
    pub address: Option<IpAddr>,
}

impl NodeCondition {
    /// Returns whether the node is short of a resource.
    #[must_use]
    pub const fn is_pressure(&self) -> bool {
        matches!(self, Self::DiskPressure | Self::MemoryPressure | Self::PidPressure)
    }

    /// Returns whether the node gets no new replicas.
    #[must_use]
    pub const fn blocks_scheduling(&self) -> bool {
        !matches!(self, Self::PortInUse(_) | Self::OperationFailing(_))
    }

    /// Returns the name of the condition in metrics and in the event that is recorded when it starts.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::ShuttingDown => "shutting_down",
            Self::ShutDown => "shut_down",
            Self::DiskPressure => "disk_pressure",
            Self::MemoryPressure => "memory_pressure",
            Self::PidPressure => "pid_pressure",
            Self::NetworkUnavailable => "network_unavailable",
            Self::DiskUnwritable(_) => "disk_unwritable",
            Self::OperationFailing(_) => "operation_failing",
            Self::PortInUse(_) => "port_in_use",
        }
    }

    /// Returns the cause of [`Self::DiskUnwritable`].
    #[must_use]
    pub fn write_error(&self) -> Option<&str> {
        let Self::DiskUnwritable(cause) = self else {
            return None;
        };
        Some(cause)
    }
}

impl fmt::Display for NodeCondition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ShuttingDown => formatter.write_str("shutting down"),
            Self::ShutDown => formatter.write_str("shut down"),
            Self::DiskPressure => formatter.write_str("disk pressure"),
            Self::MemoryPressure => formatter.write_str("memory pressure"),
            Self::PidPressure => formatter.write_str("PID pressure"),
            Self::NetworkUnavailable => formatter.write_str("network unavailable"),
            Self::DiskUnwritable(cause) => write!(formatter, "disk unwritable: {cause}"),
            Self::OperationFailing(fault) => formatter.write_str(&fault.cause),
            Self::PortInUse(conflict) => write!(formatter, "port {conflict} is in use by a host program"),
        }
    }
}

impl fmt::Display for PortConflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(formatter, "{}/{}", SocketAddr::new(address, self.port), self.protocol),
            None => write!(formatter, "{}/{}", self.port, self.protocol),
        }
    }
}
