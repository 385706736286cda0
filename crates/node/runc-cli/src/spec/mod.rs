//! `config.json` as defined by the OCI runtime specification 1.2, with every property of Linux containers. Unknown
//! properties are ignored, as the specification requires. Known but unsupported ones are rejected during planning.

mod linux;
mod resources;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use linux::{DeviceNode, IdMapping, IntelRdt, Linux, Namespace, NamespaceKind, Personality, Seccomp, TimeOffset};
pub use resources::{
    BlockIo, Cpu, DeviceRuleSpec, HugePageLimit, InterfacePriority, Memory, NetworkMarks, Pids, Rdma, Resources,
    ThrottleDevice, WeightDevice,
};

use crate::OciError;

/// Name of the file in a bundle.
pub const CONFIG_FILE: &str = "config.json";

/// A container's configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The version of the specification.
    #[serde(default)]
    pub oci_version: String,
    /// The root file system.
    pub root: Option<Root>,
    /// The mounts, in the order in which they are performed.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// The init process. A container without one can be created but not started.
    pub process: Option<Process>,
    /// The container's host name.
    pub hostname: Option<String>,
    /// The container's NIS domain name.
    pub domainname: Option<String>,
    /// Lifecycle hooks.
    pub hooks: Option<Hooks>,
    /// Arbitrary metadata.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    /// Linux-specific settings.
    pub linux: Option<Linux>,
}

impl Spec {
    /// Reads a config file. Errors include the location in the file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or violates the specification.
    pub fn read(path: &Path) -> Result<Self, OciError> {
        let text = std::fs::read(path).map_err(|source| OciError::io("read", path, source))?;
        serde_json::from_slice(&text).map_err(|source| OciError::Document {
            path: path.to_path_buf(),
            source,
        })
    }
}

/// The root file system.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Root {
    /// Absolute, or relative to the bundle.
    pub path: PathBuf,
    /// Mount the root file system read-only.
    #[serde(default)]
    pub readonly: bool,
}

/// One mount.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    /// The absolute path in the container.
    pub destination: PathBuf,
    /// The file system type.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The mount source.
    pub source: Option<String>,
    /// Flags and data, as for mount(8).
    #[serde(default, deserialize_with = "or_default")]
    pub options: Vec<String>,
    /// User ID mappings of an idmapped mount.
    #[serde(default, deserialize_with = "or_default")]
    pub uid_mappings: Vec<IdMapping>,
    /// Group ID mappings of an idmapped mount.
    #[serde(default, deserialize_with = "or_default")]
    pub gid_mappings: Vec<IdMapping>,
}

/// Go writes an empty list as `null`.
pub(crate) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// A process.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Process {
    /// Allocate a terminal.
    #[serde(default)]
    pub terminal: bool,
    /// The terminal's size.
    pub console_size: Option<ConsoleSize>,
    /// The user to run as.
    #[serde(default)]
    pub user: User,
    /// The program and its arguments.
    #[serde(default, deserialize_with = "or_default")]
    pub args: Vec<String>,
    /// Environment variables as `NAME=value`.
    #[serde(default, deserialize_with = "or_default")]
    pub env: Vec<String>,
    /// The absolute working directory.
    #[serde(default)]
    pub cwd: PathBuf,
    /// The capability sets.
    pub capabilities: Option<Capabilities>,
    /// Resource limits.
    #[serde(default, deserialize_with = "or_default")]
    pub rlimits: Vec<Rlimit>,
    /// Prevent the process from gaining new privileges.
    #[serde(default)]
    pub no_new_privileges: bool,
    /// Name of an AppArmor profile.
    pub apparmor_profile: Option<String>,
    /// The OOM score adjustment, −1000 to 1000.
    pub oom_score_adj: Option<i32>,
    /// CPU scheduling settings.
    pub scheduler: Option<Scheduler>,
    /// SELinux label.
    pub selinux_label: Option<String>,
    /// I/O scheduling settings.
    pub io_priority: Option<IoPriority>,
    /// The CPU affinity of exec processes.
    #[serde(rename = "execCPUAffinity")]
    pub exec_cpu_affinity: Option<serde_json::Value>,
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ConsoleSize {
    /// Rows.
    pub height: u16,
    /// Columns.
    pub width: u16,
}

/// The user that a process runs as.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// User ID.
    #[serde(default)]
    pub uid: u32,
    /// Group ID.
    #[serde(default)]
    pub gid: u32,
    /// The file mode creation mask.
    pub umask: Option<u32>,
    /// Supplementary groups.
    #[serde(default, deserialize_with = "or_default")]
    pub additional_gids: Vec<u32>,
}

/// The five capability sets, with names such as `CAP_CHOWN`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The bounding set.
    #[serde(default, deserialize_with = "or_default")]
    pub bounding: Vec<String>,
    /// The effective set.
    #[serde(default, deserialize_with = "or_default")]
    pub effective: Vec<String>,
    /// The inheritable set.
    #[serde(default, deserialize_with = "or_default")]
    pub inheritable: Vec<String>,
    /// The permitted set.
    #[serde(default, deserialize_with = "or_default")]
    pub permitted: Vec<String>,
    /// The ambient set.
    #[serde(default, deserialize_with = "or_default")]
    pub ambient: Vec<String>,
}

/// One resource limit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rlimit {
    /// Such as `RLIMIT_NOFILE`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Soft limit.
    pub soft: u64,
    /// Hard limit.
    pub hard: u64,
}

/// See `sched_setattr(2)`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Scheduler {
    /// Such as `SCHED_FIFO`.
    pub policy: String,
    /// −20 to 19.
    #[serde(default)]
    pub nice: i32,
    /// 1 to 99 for real-time policies.
    #[serde(default)]
    pub priority: i32,
    /// Such as `SCHED_FLAG_RESET_ON_FORK`.
    #[serde(default, deserialize_with = "or_default")]
    pub flags: Vec<String>,
    /// Nanoseconds.
    #[serde(default)]
    pub runtime: u64,
    /// Nanoseconds.
    #[serde(default)]
    pub deadline: u64,
    /// Nanoseconds.
    #[serde(default)]
    pub period: u64,
}

/// See `ioprio_set(2)`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct IoPriority {
    /// Such as `IOPRIO_CLASS_BE`.
    #[serde(rename = "class")]
    pub class: String,
    /// 0 to 7.
    #[serde(default)]
    pub priority: u32,
}

/// Lifecycle hooks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hooks {
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub prestart: Vec<Hook>,
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub create_runtime: Vec<Hook>,
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub create_container: Vec<Hook>,
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub start_container: Vec<Hook>,
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub poststart: Vec<Hook>,
    /// See the specification.
    #[serde(default, deserialize_with = "or_default")]
    pub poststop: Vec<Hook>,
}

/// A hook program.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Hook {
    /// The absolute path on the host.
    pub path: PathBuf,
    /// The arguments, starting with the program name.
    #[serde(default, deserialize_with = "or_default")]
    pub args: Vec<String>,
    /// The environment variables.
    #[serde(default, deserialize_with = "or_default")]
    pub env: Vec<String>,
    /// The timeout in seconds.
    pub timeout: Option<i64>,
}
