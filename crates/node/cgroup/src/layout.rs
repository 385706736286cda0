//! Detects where each controller is mounted: in the unified hierarchy, in its own v1 hierarchy, or a mix of both.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::CgroupError;

/// A controller that Gantry uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Controller {
    /// CPU limits.
    Cpu,
    /// CPU accounting (v1 only; part of `cpu` in v2).
    CpuAccount,
    /// Allowed CPUs and memory nodes.
    Cpuset,
    /// Memory.
    Memory,
    /// Number of processes.
    Pids,
    /// Block I/O.
    Io,
    /// Huge pages.
    HugeTlb,
    /// RDMA resources.
    Rdma,
    /// Device access (a BPF program in v2).
    Devices,
    /// The freezer (a core feature in v2).
    Freezer,
    /// Traffic control class (v1 only).
    NetClass,
    /// Per-interface network priority (v1 only).
    NetPriority,
}

impl Controller {
    /// All controllers.
    pub const ALL: [Self; 12] = [
        Self::Cpu,
        Self::CpuAccount,
        Self::Cpuset,
        Self::Memory,
        Self::Pids,
        Self::Io,
        Self::HugeTlb,
        Self::Rdma,
        Self::Devices,
        Self::Freezer,
        Self::NetClass,
        Self::NetPriority,
    ];

    /// Returns the kernel's v1 name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::CpuAccount => "cpuacct",
            Self::Cpuset => "cpuset",
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::Io => "blkio",
            Self::HugeTlb => "hugetlb",
            Self::Rdma => "rdma",
            Self::Devices => "devices",
            Self::Freezer => "freezer",
            Self::NetClass => "net_cls",
            Self::NetPriority => "net_prio",
        }
    }

    pub(crate) const fn in_v2(self) -> V2Support {
        match self {
            Self::Cpu => V2Support::Listed("cpu"),
            Self::Cpuset => V2Support::Listed("cpuset"),
            Self::Memory => V2Support::Listed("memory"),
            Self::Pids => V2Support::Listed("pids"),
            Self::Io => V2Support::Listed("io"),
            Self::HugeTlb => V2Support::Listed("hugetlb"),
            Self::Rdma => V2Support::Listed("rdma"),
            Self::CpuAccount | Self::Devices | Self::Freezer => V2Support::Core,
            Self::NetClass | Self::NetPriority => V2Support::Absent,
        }
    }

    /// Returns whether every cgroup needs the controller, even without a limit for it.
    const fn is_always_used(self) -> bool {
        !matches!(self, Self::HugeTlb | Self::Rdma | Self::NetClass | Self::NetPriority)
    }
}

/// How v2 provides a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum V2Support {
    /// Listed under this name in `cgroup.controllers` if available.
    Listed(&'static str),
    /// Built into every cgroup.
    Core,
    /// Not available in v2.
    Absent,
}

/// The hierarchy that has a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hierarchy<'a> {
    /// The unified hierarchy at this mount point.
    V2(&'a Path),
    /// A v1 hierarchy at this mount point.
    V1(&'a Path),
}

/// The cgroup hierarchies visible to this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    v1: BTreeMap<Controller, PathBuf>,
    v2: Option<PathBuf>,
    /// Controllers of [`Controller::ALL`] that the unified hierarchy offers.
    in_v2: Vec<Controller>,
}

impl Layout {
    /// Detects the layout from this process's mount table.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or the cpu, memory or pids controller is missing.
    pub fn detect() -> Result<Self, CgroupError> {
        let path = Path::new("/proc/self/mountinfo");
        let table = fs::read_to_string(path).map_err(|source| CgroupError::MountTable {
            path: path.to_path_buf(),
            source,
        })?;
        let listed = |mount: &Path| fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
        let layout = Self::from_table(&table, listed);
        for controller in [Controller::Cpu, Controller::Memory, Controller::Pids] {
            layout.hierarchy(controller)?;
        }
        Ok(layout)
    }

    /// Parses a mount table. `listed` reads the controllers of a unified hierarchy.
    fn from_table(table: &str, listed: impl Fn(&Path) -> String) -> Self {
        let mut layout = Self {
            v1: BTreeMap::new(),
            v2: None,
            in_v2: Vec::new(),
        };
        for line in table.lines() {
            let Some((before, after)) = line.split_once(" - ") else {
                continue;
            };
            let Some(mount) = before.split(' ').nth(4).map(PathBuf::from) else {
                continue;
            };
            let mut fields = after.split(' ');
            match (fields.next(), fields.nth(1)) {
                (Some("cgroup2"), _) if layout.v2.is_none() => layout.v2 = Some(mount),
                (Some("cgroup"), Some(options)) => layout.add_v1(&mount, options),
                _ => {}
            }
        }
        let listed = layout.v2.as_deref().map(listed).unwrap_or_default();
        layout.in_v2 = Controller::ALL
            .into_iter()
            .filter(|controller| match controller.in_v2() {
                V2Support::Listed(name) => listed.split_whitespace().any(|listed| listed == name),
                V2Support::Core => true,
                V2Support::Absent => false,
            })
            .collect();
        layout
    }

    fn add_v1(&mut self, mount: &Path, options: &str) {
        for controller in Controller::ALL {
            if options.split(',').any(|option| option == controller.name()) {
                self.v1.entry(controller).or_insert_with(|| mount.to_path_buf());
            }
        }
    }

    /// Returns a controller's hierarchy. v1 takes precedence, since a controller mounted there is absent from v2.
    pub(crate) fn hierarchy(&self, controller: Controller) -> Result<Hierarchy<'_>, CgroupError> {
        if let Some(mount) = self.v1.get(&controller) {
            return Ok(Hierarchy::V1(mount));
        }
        match &self.v2 {
            Some(mount) if self.in_v2.contains(&controller) => Ok(Hierarchy::V2(mount)),
            _ => Err(CgroupError::Missing {
                controller: controller.name(),
            }),
        }
    }

    /// Returns the unified hierarchy, if it has a controller that every cgroup needs.
    pub(crate) fn unified(&self) -> Option<&Path> {
        let is_used = Controller::ALL
            .into_iter()
            .filter(|controller| controller.is_always_used())
            .any(|controller| matches!(self.hierarchy(controller), Ok(Hierarchy::V2(_))));
        self.v2.as_deref().filter(|_| is_used)
    }

    /// Returns the unified hierarchy, regardless of its controllers.
    pub(crate) fn unified_mount(&self) -> Option<&Path> {
        self.v2.as_deref()
    }

    /// Returns the v1 mount points in use, with their controllers.
    #[must_use]
    pub fn v1_mounts(&self) -> BTreeMap<PathBuf, Vec<Controller>> {
        let mut mounts: BTreeMap<PathBuf, Vec<Controller>> = BTreeMap::new();
        for (controller, mount) in &self.v1 {
            mounts.entry(mount.clone()).or_default().push(*controller);
        }
        mounts
    }

    /// Returns whether all controllers are in the unified hierarchy.
    #[must_use]
    pub fn is_v2(&self) -> bool {
        self.v1.is_empty() && self.v2.is_some()
    }

    /// Returns whether the memory controller is in the unified hierarchy. Others may not be, such as the `net_cls` of a VPN client.
    #[must_use]
    pub fn has_memory_v2(&self) -> bool {
        matches!(self.hierarchy(Controller::Memory), Ok(Hierarchy::V2(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
30 27 0:26 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct,cpuset
31 27 0:27 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
32 27 0:28 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
33 27 0:29 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
";

    #[test]
    fn hybrid_layout_locates_each_controller() {
        let layout = Layout::from_table(HYBRID, |_| "pids hugetlb\n".to_string());
        assert_eq!(
            layout.hierarchy(Controller::Memory).ok(),
            Some(Hierarchy::V1(Path::new("/sys/fs/cgroup/memory")))
        );
        assert_eq!(
            layout.hierarchy(Controller::CpuAccount).ok(),
            Some(Hierarchy::V1(Path::new("/sys/fs/cgroup/cpu,cpuacct")))
        );
        assert_eq!(
            layout.hierarchy(Controller::Pids).ok(),
            Some(Hierarchy::V2(Path::new("/sys/fs/cgroup/unified")))
        );
        assert_eq!(layout.unified(), Some(Path::new("/sys/fs/cgroup/unified")));
        assert_eq!(layout.v1_mounts().len(), 2);
        assert!(!layout.is_v2());
    }

    #[test]
    fn unified_hierarchy_with_only_hugetlb_is_not_used_by_default() {
        let table = HYBRID.replace("rw,memory", "rw,memory,pids,devices,freezer,blkio");
        let layout = Layout::from_table(&table, |_| "hugetlb\n".to_string());
        assert_eq!(layout.unified(), None);
        let unified = Path::new("/sys/fs/cgroup/unified");
        assert_eq!(layout.hierarchy(Controller::HugeTlb).ok(), Some(Hierarchy::V2(unified)));
    }

    #[test]
    fn another_controller_in_v1_leaves_memory_in_v2() {
        let table = HYBRID.replace("rw,memory", "rw,net_cls");
        let layout = Layout::from_table(&table, |_| "memory pids\n".to_string());
        assert!(layout.has_memory_v2() && !layout.is_v2());
        assert!(!Layout::from_table(HYBRID, |_| String::new()).has_memory_v2());
    }

    #[test]
    fn missing_controller_is_named_in_the_error() {
        let layout = Layout::from_table(HYBRID, |_| String::new());
        let error = layout.hierarchy(Controller::Pids).err().map(|error| error.to_string());
        assert!(error.is_some_and(|text| text.contains("the pids controller")));
    }

    #[test]
    fn unified_layout_has_all_required_controllers() {
        let table = "25 22 0:22 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n";
        let layout = Layout::from_table(table, |_| "cpuset cpu io memory pids\n".to_string());
        for controller in Controller::ALL {
            let is_available = controller.is_always_used();
            assert_eq!(
                layout.hierarchy(controller).ok(),
                is_available.then_some(Hierarchy::V2(Path::new("/sys/fs/cgroup"))),
                "{controller:?}"
            );
        }
        assert!(layout.is_v2() && layout.v1_mounts().is_empty());
    }
}
