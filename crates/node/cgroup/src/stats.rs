//! The resource usage of a cgroup, across all controllers.

use std::collections::BTreeMap;

use crate::path::CgroupPath;
use crate::{
    CgroupError, Controller, CpuStats, Device, Group, HugePageStats, IoDeviceStats, MemoryStats, PidsStats, Pressure,
    cpu, hugetlb, io, memory, pids, pressure,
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

impl Group {
    /// Returns the current resource usage.
    ///
    /// # Errors
    /// Fails if the cgroup does not exist.
    pub fn stats(&self) -> Result<Stats, CgroupError> {
        let cpu = self.dir(Controller::Cpu)?;
        // Optional controllers are read only if present.
        let optional = |controller| {
            self.dir(controller)
                .ok()
                .filter(|cgroup: &CgroupPath| cgroup.path().exists())
        };
        let pressure = |resource: &str| match self.unified_dir() {
            Some(dir) => pressure::stats(&dir.join(format!("{resource}.pressure"))),
            None => Ok(None),
        };
        Ok(Stats {
            cpu: cpu::stats(&cpu, &self.dir(Controller::CpuAccount)?)?,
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
            cpu_pressure: pressure("cpu")?,
            memory_pressure: pressure("memory")?,
            io_pressure: pressure("io")?,
        })
    }
}
