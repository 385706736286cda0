//! The launch plan: everything that the shim does, decided in advance by `gantry-runtime` or the OCI runtime front end.
//! Both produce this plan, so every step has a single implementation.
//!
//! The plan is passed as JSON in a memfd and never stored in full, because it contains secrets.

mod filesystem;
mod hooks;
mod namespaces;
mod process;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use filesystem::{
    AttributePlan, DeviceKindPlan, DevicePlan, FilePlan, IdmapPlan, MountPlan, MountSource, PropagationMode,
    PropagationPlan, RootPlan, RootSource,
};
pub use hooks::{HookPlan, HookState, HooksPlan};
pub use namespaces::{IdRange, IdRanges, NamespacePlan, NamespacesPlan, TimeOffset, UserNamespacePlan};
pub use process::{CapabilitySets, IoPriorityPlan, ProcessPlan, SchedulerPlan, SeccompPlan, UserPlan};

/// The task that a shim is started for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Launch a container.
    Launch(Box<LaunchPlan>),
    /// Start an additional process in a shimless container.
    Exec(Box<ShimlessExecPlan>),
    /// Run hooks on the host in sequence, with the container's state on their stdin.
    Hooks {
        /// The hooks.
        hooks: Vec<HookPlan>,
        /// The state that they receive.
        state: HookState,
        /// Whether the first failure fails the task. Otherwise failures are ignored, as for poststart and poststop
        /// hooks.
        must_succeed: bool,
    },
}

/// The plan for starting one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchPlan {
    /// The container's name in messages and hooks.
    pub id: String,
    /// The container's directory, which holds its sockets and records.
    pub bundle: PathBuf,
    /// If set, the shim stays to supervise the container. Otherwise the container is reparented to the launcher's
    /// nearest child subreaper, as callers of an OCI runtime expect.
    pub supervisor: Option<SupervisorConfig>,
    /// Whether the container waits after setup before executing its program: for [`crate::wire::Request::Start`] or, if
    /// shimless, for a connection to [`crate::START_SOCKET_FILE`].
    pub hold: bool,
    /// The root file system.
    pub root: RootPlan,
    /// The namespaces to create or join.
    pub namespaces: NamespacesPlan,
    /// The hostname. Unchanged if `None`.
    pub hostname: Option<String>,
    /// The NIS domain name. Unchanged if `None`.
    pub domain_name: Option<String>,
    /// Mounts in order. A later mount may be nested in an earlier one.
    pub mounts: Vec<MountPlan>,
    /// Files placed in the root after the mounts, such as secrets on their tmpfs.
    pub files: Vec<FilePlan>,
    /// Device nodes.
    pub devices: Vec<DevicePlan>,
    /// Whether to create the standard symlinks in `/dev` (`/dev/fd`, `/dev/stdin`, `/dev/ptmx`…). False if `/dev` is
    /// the host's.
    pub device_links: bool,
    /// Paths to mask. Missing paths are skipped.
    pub masked_paths: Vec<PathBuf>,
    /// Paths to make read-only. Missing paths are skipped.
    pub read_only_paths: Vec<PathBuf>,
    /// Sysctls, by dotted name.
    pub sysctls: BTreeMap<String, String>,
    /// The container's cgroups.
    pub cgroup: CgroupPlan,
    /// The main process.
    pub process: ProcessPlan,
    /// Whether to run the built-in init, which reaps zombies and forwards signals, with the user's process as its
    /// child.
    pub init: bool,
    /// Lifecycle hooks.
    pub hooks: HooksPlan,
}

/// Settings for a shim that supervises its container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorConfig {
    /// Cgroup files that the shim writes `0` to, unless it is cloned into the v2 cgroup.
    pub shim_procs: Vec<PathBuf>,
    /// Log settings.
    pub log: LogPlan,
    /// A lease that the container must not outlive.
    pub lease: Option<LeasePlan>,
}

/// A lease under which a container runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePlan {
    /// The file in which the agent records the lease's expiry, as a [`crate::LeaseRecord`].
    pub file: PathBuf,
    /// Milliseconds that the agent has to stop the container after the lease expires, before the shim kills it.
    pub grace_ms: u64,
}

/// The container's cgroups, which must already exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupPlan {
    /// Cgroup files that the init process writes `0` to, unless it is cloned into the v2 cgroup.
    pub procs: Vec<PathBuf>,
    /// The cgroup directory that tracks the container's processes. Each exec gets a child cgroup in it.
    pub tracking_dir: PathBuf,
    /// A file of `key number` lines that counts OOM kills.
    pub oom_file: PathBuf,
    /// The key in that file.
    pub oom_key: String,
}

/// An additional process in a shimless container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimlessExecPlan {
    /// PID of the container's init process.
    pub container_pid: i32,
    /// Cgroup files that the process writes `0` to, unless it is cloned into the v2 cgroup.
    pub procs: Vec<PathBuf>,
    /// The process.
    pub process: ProcessPlan,
}

/// The location and retention of the container's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPlan {
    /// The log file. Rotated files get the suffixes `.1`, `.2` and so on.
    pub path: PathBuf,
    /// The file is rotated before it exceeds this size.
    pub size_max: u64,
    /// Number of files to keep, including the current one. At least 1.
    pub files_max: u32,
    /// The receiver of a copy of each line.
    pub forward: Option<ForwardPlan>,
    /// A file that gets a copy of each record, with the kubelet's rotation. Old files in its directory are deleted.
    pub pod_log: Option<PathBuf>,
}

/// How lines are sent to journald or a syslog server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardPlan {
    /// The receiver.
    pub address: ForwardAddress,
    /// The message format.
    pub format: ForwardFormat,
    /// The size of the buffer for unsent messages.
    pub buffer_bytes: u64,
    /// Whether a full buffer blocks the container while the receiver is connected. Otherwise lines are dropped.
    pub is_blocking: bool,
}

/// The address of a log receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardAddress {
    /// A datagram or stream socket.
    Unix(PathBuf),
    /// A UDP port.
    Udp(SocketAddr),
    /// A TCP port. Messages end with a newline (RFC 6587, section 3.4.2).
    Tcp(SocketAddr),
}

/// The format of a forwarded line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardFormat {
    /// journald's native protocol.
    Journal {
        /// The constant fields, as `NAME=value` lines.
        fields: String,
    },
    /// A syslog message.
    Syslog {
        /// The number of the facility.
        facility: u8,
        /// The format of the timestamp.
        time: SyslogTime,
        /// The fields between the timestamp and the text.
        header: String,
    },
}

/// The format of a syslog timestamp, which is always in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogTime {
    /// `Nov 23 10:00:00`.
    Rfc3164,
    /// RFC 3339 in seconds.
    Rfc5424,
    /// RFC 3339 in microseconds.
    Rfc5424Micro,
}
