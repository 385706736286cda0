//! The cpuset controller: the CPUs and memory nodes that a cgroup may use.

use std::path::Path;

use crate::CgroupError;
use crate::error::{read, write};
use crate::path::CgroupPath;

/// The controller's files have the same names in v1 and v2.
const CPUS: &str = "cpuset.cpus";
const MEMS: &str = "cpuset.mems";

/// CPU and memory node lists in the kernel's format, e.g. `0-3,7`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpusetLimits {
    /// CPUs.
    pub cpus: Option<String>,
    /// Memory nodes.
    pub mems: Option<String>,
}

pub(crate) fn apply(cgroup: &CgroupPath, limits: &CpusetLimits) -> Result<(), CgroupError> {
    for (file, list) in [(CPUS, &limits.cpus), (MEMS, &limits.mems)] {
        if let Some(list) = list.as_deref().filter(|list| !list.is_empty()) {
            write(&cgroup.path().join(file), list)?;
        }
    }
    Ok(())
}

/// Copies the parent's CPUs and memory nodes into each new v1 cgroup, outermost first, since no process can join an
/// empty cpuset. In v2 an empty list already means inherit.
pub(crate) fn inherit_v1(mount: &Path, group: &Path) -> Result<(), CgroupError> {
    let mut dirs: Vec<&Path> = group.ancestors().take_while(|dir| *dir != mount).collect();
    dirs.reverse();
    let mut parent = mount;
    for dir in dirs {
        for file in [CPUS, MEMS] {
            let path = dir.join(file);
            if read(&path)?.trim().is_empty() {
                write(&path, read(&parent.join(file))?.trim())?;
            }
        }
        parent = dir;
    }
    Ok(())
}
