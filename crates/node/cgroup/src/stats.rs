//! The resource usage of a cgroup, across all controllers.

use std::collections::BTreeMap;

use gantry_model::ByteSize;

use crate::error::{parse_keyed, read, read_keyed, read_number};
use crate::path::CgroupPath;
use crate::{
    CgroupError, Controller, CpuStats, Device, Group, HugePageStats, IoDeviceStats, MemoryStats, OomSource, PidsStats,
    Pressure, cpu, hugetlb, io, memory, pids, pressure,
};

/// The resource usage of a cgroup.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Stats {
    /// CPU usage.
    pub cpu: CpuStats,
    /// Memory.
    pub memory: MemoryStats,
    /// Processes and threads.
    pub pids: PidsStats,
    /// Block I/O by device. Empty without I/O accounting.
    pub io: BTreeMap<Device, IoDeviceStats>,
    /// Huge pages by size. Empty without hugetlb accounting.
    pub hugetlb: BTreeMap<String, HugePageStats>,
    /// CPU pressure, or `None` if the kernel has no PSI.
    pub cpu_pressure: Option<Pressure>,
    /// Memory pressure.
    pub memory_pressure: Option<Pressure>,
    /// I/O pressure.
    pub io_pressure: Option<Pressure>,
}

/// The part of [`Stats`] that is sampled for every container. It takes four files instead of about twenty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The total CPU time in microseconds.
    pub cpu_us: u64,
    /// The total time for which its CPU limit has stopped it, in microseconds.
    pub throttled_us: u64,
    /// The memory in use, without the inactive page cache.
    pub working_set: ByteSize,
    /// The memory in use, without any page cache.
    pub unreclaimable: ByteSize,
    /// The number of processes that the OOM killer has killed.
    pub oom_kills: u64,
}

impl Group {
    /// Returns the current CPU and memory usage.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn usage(&self) -> Result<Usage, CgroupError> {
        let cpu_us = match self.dir(Controller::CpuAccount)? {
            CgroupPath::V2(group) => read_keyed(&group.join("cpu.stat"), "usage_usec")?,
            CgroupPath::V1(group) => read_number(&group.join("cpuacct.usage"))? / 1000,
        };
        let memory = self.dir(Controller::Memory)?;
        let (used, inactive, active) = match memory {
            CgroupPath::V2(_) => ("memory.current", "inactive_file", "active_file"),
            CgroupPath::V1(_) => ("memory.usage_in_bytes", "total_inactive_file", "total_active_file"),
        };
        let stat = read(&memory.path().join("memory.stat"))?;
        let working_set = read_number(&memory.path().join(used))?.saturating_sub(parse_keyed(&stat, inactive));
        Ok(Usage {
            cpu_us,
            throttled_us: self
                .dir(Controller::Cpu)
                .and_then(|dir| cpu::throttled_us(&dir))
                .unwrap_or(0),
            working_set: ByteSize(working_set),
            unreclaimable: ByteSize(working_set.saturating_sub(parse_keyed(&stat, active))),
            oom_kills: OomSource::of(&memory).count()?,
        })
    }

    /// Returns the CPU statistics, and the CPU pressure if the kernel has PSI.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn cpu_stats(&self) -> Result<(CpuStats, Option<Pressure>), CgroupError> {
        let stats = cpu::stats(&self.dir(Controller::Cpu)?, &self.dir(Controller::CpuAccount)?)?;
        Ok((stats, self.pressure("cpu")?))
    }

    fn pressure(&self, resource: &str) -> Result<Option<Pressure>, CgroupError> {
        match self.unified_dir() {
            Some(dir) => pressure::stats(&dir.join(format!("{resource}.pressure"))),
            None => Ok(None),
        }
    }

    /// Returns the current resource usage.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn stats(&self) -> Result<Stats, CgroupError> {
        let (cpu, cpu_pressure) = self.cpu_stats()?;
        // Optional controllers are read only if present.
        let optional = |controller| {
            self.dir(controller)
                .ok()
                .filter(|cgroup: &CgroupPath| cgroup.path().exists())
        };
        Ok(Stats {
            cpu,
            memory: memory::stats(&self.dir(Controller::Memory)?)?,
            pids: pids::stats(self.dir(Controller::Pids)?.path())?,
            io: optional(Controller::Io)
                .map(|cgroup| io::stats(&cgroup))
                .transpose()?
                .unwrap_or_default(),
            hugetlb: optional(Controller::HugeTlb)
                .map(|cgroup| hugetlb::stats(&cgroup))
                .transpose()?
                .unwrap_or_default(),
            cpu_pressure,
            memory_pressure: self.pressure("memory")?,
            io_pressure: self.pressure("io")?,
        })
    }
}
