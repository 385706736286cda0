//! What a container uses of another container on its node: volumes, or a namespace.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Name;
use crate::boxed_or_default::static_default;

/// One thing that a container shares with another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// The container that has it.
    pub source: JoinSource,
    /// What is shared.
    pub kind: JoinKind,
}

static_default!(Vec<Join>);

/// The container that a [`Join`] refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum JoinSource {
    /// An entry of `containers` in the same replica. Its volumes are all its mounts except tmpfs, and its configs and secrets.
    Container(Name),
    /// A container in the lowest slot of another service of the namespace. Its volumes are only the anonymous ones: any other
    /// mount must be repeated in the spec, where admission checks it.
    Service {
        /// The service.
        service: Name,
        /// An entry of its `containers`.
        container: Name,
    },
    /// A standalone container of the node, by name or ID. Its volumes are all its mounts except tmpfs.
    Standalone(String),
}

/// What a [`Join`] shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinKind {
    /// The volumes, at the same paths. The container's own mounts and earlier joins take precedence.
    Volumes,
    /// The volumes, read-only.
    ReadOnlyVolumes,
    /// The network namespace, host name and name resolution of a standalone container or of another service.
    Network,
    /// The PID namespace.
    Pid,
    /// The IPC namespace and `/dev/shm`.
    Ipc,
}

impl JoinKind {
    /// Returns whether volumes are shared rather than a namespace.
    #[must_use]
    pub const fn is_volumes(self) -> bool {
        matches!(self, Self::Volumes | Self::ReadOnlyVolumes)
    }
}

impl fmt::Display for JoinSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container(name) => write!(formatter, "container '{name}'"),
            Self::Service { service, .. } => write!(formatter, "service '{service}'"),
            Self::Standalone(name) => write!(formatter, "container '{name}'"),
        }
    }
}

impl fmt::Display for Join {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            JoinKind::Volumes | JoinKind::ReadOnlyVolumes => "volumes",
            JoinKind::Network => "network",
            JoinKind::Pid => "PID namespace",
            JoinKind::Ipc => "IPC namespace",
        };
        write!(formatter, "{what} of {}", self.source)
    }
}
