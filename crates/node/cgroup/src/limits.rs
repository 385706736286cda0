//! The resource limits of a cgroup, across all controllers.

use std::collections::BTreeMap;

use crate::{CpuLimits, CpusetLimits, DevicePolicy, IoLimits, Limit, MemoryLimits, NetworkLimits, RdmaLimit};

/// The limits of a cgroup. Unset limits are left unchanged, which means unlimited in a new cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    /// CPU limits.
    pub cpu: CpuLimits,
    /// Allowed CPUs and memory nodes.
    pub cpuset: CpusetLimits,
    /// Memory and swap.
    pub memory: MemoryLimits,
    /// Maximum number of processes and threads.
    pub pids: Option<Limit>,
    /// Block I/O limits.
    pub io: IoLimits,
    /// Maximum bytes of huge pages, by page size as the kernel spells it: `2MB`, `1GB`.
    pub hugetlb: BTreeMap<String, u64>,
    /// RDMA limits, by device.
    pub rdma: BTreeMap<String, RdmaLimit>,
    /// Tagging of outgoing packets.
    pub network: NetworkLimits,
    /// Device access policy. All devices are allowed if unset.
    pub devices: Option<DevicePolicy>,
    /// Raw v2 files and their values, written after everything else.
    pub unified: BTreeMap<String, String>,
}
