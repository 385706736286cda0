//! `linux.*`, except for the resources.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Resources, or_default};

/// Linux-specific settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Linux {
    /// The namespaces to create or join.
    #[serde(default, deserialize_with = "or_default")]
    pub namespaces: Vec<Namespace>,
    /// User ID mappings of a new user namespace.
    #[serde(default, deserialize_with = "or_default")]
    pub uid_mappings: Vec<IdMapping>,
    /// Group ID mappings of a new user namespace.
    #[serde(default, deserialize_with = "or_default")]
    pub gid_mappings: Vec<IdMapping>,
    /// Offsets of the `monotonic` and `boottime` clocks in a new time namespace.
    #[serde(default, deserialize_with = "or_default")]
    pub time_offsets: BTreeMap<String, TimeOffset>,
    /// Device nodes in `/dev`.
    #[serde(default, deserialize_with = "or_default")]
    pub devices: Vec<DeviceNode>,
    /// The path of the container's cgroup.
    pub cgroups_path: Option<String>,
    /// Resource limits.
    pub resources: Option<Resources>,
    /// Cache and memory bandwidth allocation.
    pub intel_rdt: Option<IntelRdt>,
    /// Kernel parameters.
    #[serde(default, deserialize_with = "or_default")]
    pub sysctl: BTreeMap<String, String>,
    /// The seccomp filter.
    pub seccomp: Option<Seccomp>,
    /// The mount propagation of the root file system.
    pub rootfs_propagation: Option<String>,
    /// Paths that are hidden from the container.
    #[serde(default, deserialize_with = "or_default")]
    pub masked_paths: Vec<PathBuf>,
    /// Paths that are read-only in the container.
    #[serde(default, deserialize_with = "or_default")]
    pub readonly_paths: Vec<PathBuf>,
    /// SELinux label of the container's mounts.
    pub mount_label: Option<String>,
    /// Execution domain.
    pub personality: Option<Personality>,
}

/// A seccomp profile, passed unchanged to its compiler.
pub type Seccomp = serde_json::Value;
/// Unsupported; parsed only so that it can be rejected.
pub type IntelRdt = serde_json::Value;

/// A namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Namespace {
    /// The namespace type.
    #[serde(rename = "type")]
    pub kind: NamespaceKind,
    /// An existing namespace to join. If absent, a new one is created.
    pub path: Option<PathBuf>,
}

/// Kinds of namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NamespaceKind {
    /// Processes.
    Pid,
    /// Network.
    Network,
    /// Mounts.
    Mount,
    /// System V IPC and POSIX message queues.
    Ipc,
    /// Host name.
    Uts,
    /// User and group IDs.
    User,
    /// The cgroup root.
    Cgroup,
    /// Clocks.
    Time,
}

/// A mapping of consecutive IDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IdMapping {
    /// The first ID in the container.
    #[serde(rename = "containerID")]
    pub container_id: u32,
    /// The first ID on the host.
    #[serde(rename = "hostID")]
    pub host_id: u32,
    /// The number of IDs.
    pub size: u32,
}

/// A clock offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOffset {
    /// Seconds.
    #[serde(default)]
    pub secs: i64,
    /// Nanoseconds.
    #[serde(default)]
    pub nanosecs: u32,
}

/// A device node in `/dev`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceNode {
    /// The absolute path in the container.
    pub path: PathBuf,
    /// `c`, `b`, `u` or `p`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Major number.
    #[serde(default)]
    pub major: i64,
    /// Minor number.
    #[serde(default)]
    pub minor: i64,
    /// Mode bits.
    pub file_mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
}

/// See `personality(2)`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Personality {
    /// `LINUX` or `LINUX32`.
    pub domain: String,
    /// None are defined.
    #[serde(default, deserialize_with = "or_default")]
    pub flags: Vec<String>,
}
