//! `linux.resources`, which is also the input of `update --resources`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::or_default;

/// The resource limits of a container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// Device access rules, applied in order.
    #[serde(default, deserialize_with = "or_default")]
    pub devices: Vec<DeviceRuleSpec>,
    /// Memory.
    pub memory: Option<Memory>,
    /// CPU.
    pub cpu: Option<Cpu>,
    /// Processes.
    pub pids: Option<Pids>,
    /// Block I/O.
    #[serde(rename = "blockIO", alias = "blkio")]
    pub block_io: Option<BlockIo>,
    /// Huge pages.
    #[serde(default, deserialize_with = "or_default")]
    pub hugepage_limits: Vec<HugePageLimit>,
    /// Classification of outgoing traffic.
    pub network: Option<NetworkMarks>,
    /// RDMA resources, by device.
    #[serde(default, deserialize_with = "or_default")]
    pub rdma: BTreeMap<String, Rdma>,
    /// Raw cgroup v2 files.
    #[serde(default, deserialize_with = "or_default")]
    pub unified: BTreeMap<String, String>,
}

/// A device access rule.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DeviceRuleSpec {
    /// Whether to allow or deny access.
    pub allow: bool,
    /// `a`, `c` or `b`; all when absent.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Major number; all when absent or −1.
    pub major: Option<i64>,
    /// Minor number; all when absent or −1.
    pub minor: Option<i64>,
    /// Letters `r`, `w`, `m`; all when absent.
    pub access: Option<String>,
}

/// Memory limits in bytes; −1 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Memory {
    /// Hard limit.
    pub limit: Option<i64>,
    /// Soft limit.
    pub reservation: Option<i64>,
    /// Limit of memory plus swap.
    pub swap: Option<i64>,
    /// Deprecated and no longer supported by the kernel.
    pub kernel: Option<i64>,
    /// TCP buffers.
    #[serde(rename = "kernelTCP")]
    pub kernel_tcp: Option<i64>,
    /// 0 to 100.
    pub swappiness: Option<u64>,
    /// Pause processes instead of OOM-killing them.
    #[serde(rename = "disableOOMKiller")]
    pub disable_oom_killer: Option<bool>,
    /// Hierarchical accounting, which is always on in current kernels.
    pub use_hierarchy: Option<bool>,
    /// Reject a limit below the current usage.
    pub check_before_update: Option<bool>,
}

/// CPU limits. Times are in microseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cpu {
    /// CPU shares (relative weight).
    pub shares: Option<u64>,
    /// CFS quota per period; −1 means unlimited.
    pub quota: Option<i64>,
    /// The maximum unused quota that can accumulate.
    pub burst: Option<u64>,
    /// CFS period.
    pub period: Option<u64>,
    /// Real-time runtime per real-time period.
    pub realtime_runtime: Option<i64>,
    /// Real-time period.
    pub realtime_period: Option<u64>,
    /// The CPUs to use.
    pub cpus: Option<String>,
    /// Memory nodes.
    pub mems: Option<String>,
    /// If 1, run only when the CPU is otherwise idle.
    pub idle: Option<i64>,
}

/// The limit on processes and threads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Pids {
    /// 0 or less means unlimited.
    pub limit: Option<i64>,
}

/// Block I/O limits.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlockIo {
    /// 10 to 1000.
    pub weight: Option<u16>,
    /// For the CFQ scheduler, which has been removed from the kernel.
    pub leaf_weight: Option<u16>,
    /// Weights per device.
    #[serde(default, deserialize_with = "or_default")]
    pub weight_device: Vec<WeightDevice>,
    /// Bytes per second.
    #[serde(default, deserialize_with = "or_default")]
    pub throttle_read_bps_device: Vec<ThrottleDevice>,
    /// Bytes per second.
    #[serde(default, deserialize_with = "or_default")]
    pub throttle_write_bps_device: Vec<ThrottleDevice>,
    /// Reads per second.
    #[serde(default, rename = "throttleReadIOPSDevice", deserialize_with = "or_default")]
    pub throttle_read_iops_device: Vec<ThrottleDevice>,
    /// Writes per second.
    #[serde(default, rename = "throttleWriteIOPSDevice", deserialize_with = "or_default")]
    pub throttle_write_iops_device: Vec<ThrottleDevice>,
}

/// A weight on one device.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WeightDevice {
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
    /// 10 to 1000.
    pub weight: Option<u16>,
    /// For the CFQ scheduler, which has been removed from the kernel.
    pub leaf_weight: Option<u16>,
}

/// A rate limit for one device.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ThrottleDevice {
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
    /// Per second.
    pub rate: u64,
}

/// Huge pages of one size.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HugePageLimit {
    /// Such as `2MB`.
    pub page_size: String,
    /// Bytes.
    pub limit: u64,
}

/// Classification of outgoing traffic.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NetworkMarks {
    /// The traffic control class ID.
    #[serde(rename = "classID")]
    pub class_id: Option<u32>,
    /// Priorities per interface.
    #[serde(default, deserialize_with = "or_default")]
    pub priorities: Vec<InterfacePriority>,
}

/// Priority on one interface.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct InterfacePriority {
    /// The interface.
    pub name: String,
    /// The priority.
    pub priority: u32,
}

/// RDMA resources.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rdma {
    /// Handles.
    pub hca_handles: Option<u32>,
    /// Objects.
    pub hca_objects: Option<u32>,
}
