//! The plan for a process in a container.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A container's main process or an exec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessPlan {
    /// The program and its arguments.
    pub args: Vec<String>,
    /// Environment variables as `NAME=value`. HOME is added if missing.
    pub env: Vec<String>,
    /// Whether to also add PATH, HOSTNAME and, with a terminal, TERM if they are missing.
    pub add_default_env: bool,
    /// The working directory, created if missing.
    pub cwd: PathBuf,
    /// The user to run as.
    pub user: UserPlan,
    /// The umask. Defaults to 0o022.
    pub umask: Option<u32>,
    /// The capability sets.
    pub capabilities: CapabilitySets,
    /// Whether to set no_new_privs.
    pub no_new_privileges: bool,
    /// The seccomp filter, if any.
    pub seccomp: Option<SeccompPlan>,
    /// Name of an AppArmor profile that is loaded on the node.
    pub apparmor: Option<String>,
    /// Resource limits as resource number, soft limit and hard limit. `u64::MAX` is unlimited.
    pub rlimits: Vec<(u32, u64, u64)>,
    /// −1000 to 1000.
    pub oom_score_adj: Option<i32>,
    /// CPU scheduling attributes.
    pub scheduler: Option<SchedulerPlan>,
    /// I/O priority.
    pub io_priority: Option<IoPriorityPlan>,
    /// Execution domain (`personality(2)`).
    pub personality: Option<u32>,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// Initial terminal size in rows and columns.
    pub console_size: Option<(u16, u16)>,
    /// Whether stdin is a pipe that stays open instead of `/dev/null`. Ignored for a shimless container, which uses the
    /// streams passed with its plan (see [`crate::wire`]).
    pub stdin: bool,
    /// Number of descriptors from 3 upwards that a shimless container inherits. They are passed with its plan.
    pub passed_fds: u32,
    /// A Unix socket on the host that receives the terminal's master. If unset, the shim keeps the master.
    pub console_socket: Option<PathBuf>,
}

/// The user that a process runs as.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserPlan {
    /// Names or numeric IDs, resolved with the container's account files.
    Named {
        /// The user. Root if empty.
        user: String,
        /// The group. Defaults to the user's primary group.
        group: Option<String>,
        /// Supplementary groups.
        group_add: Vec<String>,
        /// Whether the groups that list the user as a member are supplementary groups too.
        #[serde(default)]
        adds_memberships: bool,
    },
    /// Exact numeric IDs.
    Numeric {
        /// User.
        uid: u32,
        /// Group.
        gid: u32,
        /// Supplementary groups.
        groups: Vec<u32>,
    },
}

/// The five sets of `capabilities(7)` as bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapabilitySets {
    /// Limits the capabilities that any executed program can gain.
    pub bounding: u64,
    /// The capabilities in effect. A non-root user keeps only those that are also ambient.
    pub effective: u64,
    /// The capabilities that can be made effective.
    pub permitted: u64,
    /// The capabilities that executed files can inherit.
    pub inheritable: u64,
    /// The capabilities kept when executing a program without file capabilities.
    pub ambient: u64,
}

impl CapabilitySets {
    /// Uses one set as the bounding, effective and permitted sets, as Docker does.
    #[must_use]
    pub const fn uniform(set: u64) -> Self {
        Self {
            bounding: set,
            effective: set,
            permitted: set,
            inheritable: 0,
            ambient: 0,
        }
    }
}

/// A seccomp filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeccompPlan {
    /// Packed instructions ([`gantry_sys::seccomp::pack`]).
    pub program: Vec<u64>,
    /// `SECCOMP_FILTER_FLAG_*`.
    pub flags: u32,
}

/// See `sched_setattr(2)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerPlan {
    /// `SCHED_*`.
    pub policy: u32,
    /// `SCHED_FLAG_*`.
    pub flags: u64,
    /// −20 to 19.
    pub nice: i32,
    /// 1 to 99 for real-time policies.
    pub priority: u32,
    /// Deadline policy, in nanoseconds.
    pub runtime_ns: u64,
    /// Deadline policy, in nanoseconds.
    pub deadline_ns: u64,
    /// Deadline policy, in nanoseconds.
    pub period_ns: u64,
}

/// See `ioprio_set(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IoPriorityPlan {
    /// 1 real-time, 2 best effort, 3 idle.
    pub class: u32,
    /// 0 (highest) to 7.
    pub level: u32,
}
