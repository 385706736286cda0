//! Gantry's container runtime: starts a container from a spec and reports its exit status.
//!
//! [`prepare`] turns a [`LaunchInput`] into a [`LaunchPlan`] and creates the directories and cgroup that the plan
//! refers to. [`launch`] passes the plan to a shim, which starts and supervises the container. A [`Handle`]
//! communicates with that shim, including after an agent restart. Unless documented otherwise, functions block for at
//! most a few milliseconds; call them from a blocking thread. To wait for many containers, poll each one's
//! [`Handle::exit_fd`].
//!
//! **Invariant:** a container does not depend on the process that launched it.
//! **Invariant:** no path in an image or volume is resolved outside the container's root.
//! Out of scope: pulling and unpacking images, creating volumes and networks, restart policies and health checks.

mod apparmor;
mod archive;
mod capability;
mod devices;
mod embed;
mod error;
mod exec;
mod handle;
mod input;
mod launch;
mod live;
pub mod logs;
mod mounts;
mod namespaces;
mod oom_cause;
mod options;
mod paths;
mod prepare;
mod process;
mod propagation;
mod record_check;
mod seccomp;
mod shimless;
mod sysctl;
pub mod termination;

pub use archive::{COPY_JOBS, ChangeKind, CopyError, CopyInOptions, FileChange, LAYER_JOBS, PathStat};
pub use capability::bit as capability_bit;
pub use embed::{install_shim, install_verified_shim};
pub use error::{HandleError, LaunchError};
pub use exec::{ExecSession, ExecSpec, ExecStreams};
pub use gantry_shim::plan::{self, LaunchPlan};
pub use gantry_shim::{Failure, LeaseRecord, PAUSE_PROGRAM, since_boot_ms};
pub use handle::{Handle, State};
pub use input::{
    DataFile, HostFile, ImageDefaults, LOOPBACK_HOSTS, LaunchInput, LaunchOptions, LogSettings, NamespacePeers,
    Network, ResolvedMount, ResolvedMountKind, UserIds,
};
pub use launch::{Launched, PassedFds, SPARE_SHIM_ARG, Shim, exec_shimless, launch, run_hooks};
pub use live::AttachedStreams;
pub use options::{BindDepth, MountOptions};
pub use paths::{cgroup_mounts, default_device_rules, default_devices};
pub use prepare::{prepare, prepare_root};
pub use process::rlimit_number;
pub use record_check::check_records;
pub use seccomp::{filter as default_seccomp_filter, seccomp_plan};
pub use shimless::{ShimlessContainer, ShimlessStatus};
