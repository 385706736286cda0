//! Converts a spec's resources to cgroup limits.

use std::collections::BTreeMap;
use std::path::Path;

use gantry_model::spec::{Resources, SwapLimit};
use gantry_model::{ByteSize, MilliCpu};

use crate::cpu::{CpuLimits, node_cpu};
use crate::{CgroupError, CpusetLimits, Device, IoLimits, Layout, Limit, Limits, MemoryLimits, Swap};

impl Limits {
    /// Returns the limits for a container with these resources on this node. Device access rules are not included.
    ///
    /// # Errors
    /// Fails if a device with an I/O limit does not exist on this node.
    pub fn of(resources: &Resources) -> Result<Self, CgroupError> {
        Ok(Self {
            cpu: cpu(resources),
            cpuset: CpusetLimits {
                cpus: resources.cpuset_cpus.clone(),
                mems: resources.cpuset_mems.clone(),
            },
            memory: memory(resources),
            pids: resources.pids_limit.map(pids),
            io: io(resources)?,
            hugetlb: resources
                .hugetlb_limits
                .iter()
                .map(|(size, limit)| (size.clone(), limit.0))
                .collect(),
            ..Self::default()
        })
    }

    /// Removes the swappiness and `oom_kill_disable` if the node has cgroup v2, which has neither. Docker discards them too.
    #[must_use]
    pub fn for_layout(mut self, layout: &Layout) -> Self {
        if layout.has_memory_v2() {
            self.memory.swappiness = None;
            self.memory.oom_kill_disable = None;
        }
        self
    }
}

/// The kernel rejects a limit above its own, `PID_MAX_LIMIT`.
fn pids(limit: u32) -> Limit {
    match limit {
        0..=4_194_304 => Limit::Max(u64::from(limit)),
        _ => Limit::Unlimited,
    }
}

fn cpu(resources: &Resources) -> CpuLimits {
    let quota = match (resources.cpu_limit, resources.cpu_period_us) {
        (Some(limit), Some(period)) => CpuLimits::at_most_per(limit, period),
        (Some(limit), None) => CpuLimits::at_most(limit),
        (None, period_us) => CpuLimits {
            period_us,
            ..CpuLimits::default()
        },
    };
    let reserved = Some(resources.cpu_reservation).filter(|reserved| *reserved != MilliCpu::ZERO);
    CpuLimits {
        // A request of Kubernetes comes with the shares of its size. On the scale of the shares it would lose against other reservations.
        shares: resources
            .cpu_shares
            .filter(|shares| Some(*shares) != reserved.map(MilliCpu::to_shares)),
        reserved_permille: reserved.map(|reserved| reserved.0.saturating_mul(1000).div_ceil(node_cpu().0)),
        realtime_runtime_us: resources.cpu_rt_runtime_us,
        realtime_period_us: resources.cpu_rt_period_us,
        ..quota
    }
}

fn memory(resources: &Resources) -> MemoryLimits {
    let swap = match (resources.memory_swap_limit, resources.memory_limit) {
        (Some(SwapLimit::Total(total)), _) => Some(Swap::Total(Limit::Max(total.0))),
        (Some(SwapLimit::Unlimited), _) => Some(Swap::Total(Limit::Unlimited)),
        (None, Some(_)) => Some(Swap::SameAsMemory),
        (None, None) => None,
    };
    let reservation = Some(resources.memory_reservation).filter(|reservation| *reservation != ByteSize::ZERO);
    MemoryLimits {
        limit: resources.memory_limit.map(|limit| Limit::Max(limit.0)),
        reservation: reservation.map(|reservation| Limit::Max(reservation.0)),
        swap,
        swappiness: resources.memory_swappiness.map(u64::from),
        oom_kill_disable: resources.oom_kill_disable.then_some(true),
        ..MemoryLimits::default()
    }
}

fn io(resources: &Resources) -> Result<IoLimits, CgroupError> {
    fn by_device<T: Copy>(limits: &BTreeMap<String, T>) -> Result<BTreeMap<Device, T>, CgroupError> {
        let number = |(path, limit): (&String, &T)| Ok((Device::of(Path::new(path))?, *limit));
        limits.iter().map(number).collect()
    }
    let block_io = &resources.block_io;
    Ok(IoLimits {
        weight: block_io.weight,
        device_weights: by_device(&block_io.device_weight)?,
        read_bps: by_device(&block_io.device_read_bps)?,
        write_bps: by_device(&block_io.device_write_bps)?,
        read_iops: by_device(&block_io.device_read_iops)?,
        write_iops: by_device(&block_io.device_write_iops)?,
    })
}
