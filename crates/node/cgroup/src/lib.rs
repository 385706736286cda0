//! Cgroup management: limits, membership, statistics, freezing and killing. One module per controller.
//!
//! The API is the same for cgroup v2, v1 and hybrid setups. [`Layout`] detects where each controller is mounted, and a
//! [`Group`] is one path under each of those hierarchies. [`Limits`] use the terms of the OCI runtime spec and Docker,
//! which are those of v1; each controller's module translates them for v2.
//!
//! **Invariant:** only cgroups under the caller's parent are created, written or removed. There are two necessary
//! exceptions for ancestors: the controllers that v2 enables for children, and the values that v1 leaves empty in a new
//! parent (cpuset, real-time budget).
//! **Invariant:** a limit that the kernel cannot enforce is reported as an error, never ignored.
//! Out of scope: which limits a replica gets (`runtime` derives them from its spec).

mod cpu;
mod cpuset;
mod device_filter;
mod devices;
mod error;
mod freezer;
mod group;
mod headroom;
mod hugetlb;
mod io;
mod layout;
mod limit;
mod limits;
mod memory;
mod network;
mod oom;
mod path;
mod pids;
mod pressure;
mod rdma;
mod resources;
mod stats;
mod unified;

pub use cpu::{CpuLimits, CpuStats, node_cpu};
pub use cpuset::CpusetLimits;
pub use devices::{Access, DeviceKind, DevicePolicy, DeviceRule, WildcardConflict};
pub use error::CgroupError;
pub use group::Group;
pub use headroom::Headroom;
pub use hugetlb::HugePageStats;
pub use io::{Device, IoDeviceStats, IoLimits};
pub use layout::{Controller, Layout};
pub use limit::Limit;
pub use limits::Limits;
pub use memory::{MemoryLimits, MemoryStats, Swap};
pub use network::NetworkLimits;
pub use oom::{OomSource, OomWatch};
pub use pids::PidsStats;
pub use pressure::{Pressure, Stall};
pub use rdma::RdmaLimit;
pub use stats::{Stats, Usage};
