//! Enforces a device policy: with the files of the v1 controller, or with a BPF program in v2.

use std::path::Path;

use gantry_sys::bpf::{attach_device_program, load_device_program};

use crate::CgroupError;
use crate::devices::{DevicePolicy, DeviceRule, program};
use crate::error::{read, write, write_lines};
use crate::path::CgroupPath;

pub(crate) fn apply(cgroup: &CgroupPath, policy: &DevicePolicy) -> Result<(), CgroupError> {
    match cgroup {
        CgroupPath::V2(group) => apply_v2(group, policy),
        CgroupPath::V1(group) => apply_v1(group, policy),
    }
}

/// Writes only the differences. A running process thus never briefly loses access to a device, and a cgroup with
/// children, which cannot change its default, can still change its exceptions.
fn apply_v1(group: &Path, policy: &DevicePolicy) -> Result<(), CgroupError> {
    let listed = read(&group.join("devices.list"))?;
    let current = DevicePolicy::from_list(listed.lines().filter_map(DeviceRule::parse));
    let (to_default, to_exception) = if policy.allows_by_default() {
        ("devices.allow", "devices.deny")
    } else {
        ("devices.deny", "devices.allow")
    };
    let mut kept = Vec::new();
    // A cgroup that allows by default does not list its denied devices, so all exceptions are rewritten.
    if policy.allows_by_default() || current.allows_by_default() {
        write(&group.join(to_default), "a")?;
    } else {
        let (same, other): (Vec<DeviceRule>, Vec<DeviceRule>) = current
            .exceptions()
            .partition(|rule| policy.exceptions().any(|wanted| wanted == *rule));
        write_each(&group.join(to_default), other)?;
        kept = same;
    }
    let missing = policy.exceptions().filter(|rule| !kept.contains(rule));
    write_each(&group.join(to_exception), missing)
}

/// The kernel accepts one rule per write.
fn write_each(path: &Path, rules: impl IntoIterator<Item = DeviceRule>) -> Result<(), CgroupError> {
    let texts: Vec<String> = rules.into_iter().map(|rule| rule.to_string()).collect();
    write_lines(path, &texts)
}

fn apply_v2(group: &Path, policy: &DevicePolicy) -> Result<(), CgroupError> {
    let failed = |source: std::io::Error| CgroupError::DeviceProgram {
        path: group.to_path_buf(),
        source,
    };
    let dir = std::fs::File::open(group).map_err(failed)?;
    let program = load_device_program(&program::compile(policy)).map_err(|errno| failed(errno.into()))?;
    attach_device_program(&dir, &program).map_err(|errno| failed(errno.into()))
}
