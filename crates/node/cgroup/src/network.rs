//! Tagging of a cgroup's outgoing packets: a traffic control class and per-interface priorities. v1 only; in v2, a BPF
//! program or firewall rule matches the cgroup path instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::CgroupError;
use crate::error::write;
use crate::layout::{Controller, Hierarchy, Layout};

/// Packet tagging settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkLimits {
    /// Traffic control class, `0xAAAABBBB` for AAAA:BBBB.
    pub class_id: Option<u32>,
    /// Priority by interface.
    pub priorities: BTreeMap<String, u32>,
}

pub(crate) fn apply(layout: &Layout, group: &Path, limits: &NetworkLimits) -> Result<(), CgroupError> {
    if let Some(class) = limits.class_id.filter(|class| *class != 0) {
        let directory = dir(layout, group, Controller::NetClass, "net_cls.classid", &class)?;
        write(&directory.join("net_cls.classid"), &class.to_string())?;
    }
    for (interface, priority) in &limits.priorities {
        let value = format!("{interface} {priority}");
        let directory = dir(layout, group, Controller::NetPriority, "net_prio.ifpriomap", &value)?;
        write(&directory.join("net_prio.ifpriomap"), &value)?;
    }
    Ok(())
}

fn dir(
    layout: &Layout,
    group: &Path,
    controller: Controller,
    setting: &str,
    value: &dyn ToString,
) -> Result<PathBuf, CgroupError> {
    match layout.hierarchy(controller) {
        Ok(Hierarchy::V1(mount)) => Ok(mount.join(group)),
        Ok(Hierarchy::V2(_)) | Err(_) => Err(CgroupError::Unsupported {
            controller: controller.name(),
            setting: setting.to_string(),
            value: value.to_string(),
            reason: "this cgroup v1 controller is not mounted on this host",
            hint: "mark the traffic with a firewall rule that matches the cgroup, or omit it",
        }),
    }
}
