//! Host devices in a container: the device nodes to create and the cgroup rules that allow access.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use gantry_cgroup::{Access, DeviceKind, DevicePolicy, DeviceRule};
use gantry_model::ApiError;
use gantry_model::spec::DeviceSpec;
use gantry_shim::plan::{DeviceKindPlan, DevicePlan};

use crate::{LaunchInput, paths};

/// A container's device nodes and access policy.
#[derive(Debug)]
pub(crate) struct Devices {
    pub(crate) nodes: Vec<DevicePlan>,
    pub(crate) policy: DevicePolicy,
}

/// Returns the default and the requested devices. A privileged container gets all host devices.
pub(crate) fn plan(input: &LaunchInput<'_>) -> Result<Devices, ApiError> {
    let container = input.container;
    let requested = container.devices.iter().chain(&input.options.devices);
    let mut nodes = if container.privileged {
        host_devices()
    } else {
        paths::default_devices()
    };
    let mut rules = paths::default_device_rules();
    for device in requested {
        add(device, &mut nodes, &mut rules)?;
    }
    for text in container.device_cgroup_rules.iter() {
        rules.push(DeviceRule::parse(text).ok_or_else(|| {
            ApiError::invalid("", format!("invalid device cgroup rule '{text}'"))
                .hint("specify type, major:minor and access, such as 'c 42:* rmw'")
        })?);
    }
    if input.mounts.iter().any(|mount| mount.target == Path::new("/dev")) {
        // The mount provides its own device nodes.
        nodes.clear();
    }
    let policy = if container.privileged {
        DevicePolicy::everything()
    } else {
        DevicePolicy::only(&rules)
    };
    Ok(Devices { nodes, policy })
}

fn add(device: &DeviceSpec, nodes: &mut Vec<DevicePlan>, rules: &mut Vec<DeviceRule>) -> Result<(), ApiError> {
    let source = Path::new(&device.source);
    let letters = if device.permissions.is_empty() {
        "rwm"
    } else {
        &device.permissions
    };
    let access = Access::parse(letters).ok_or_else(|| {
        let reason = format!("invalid permissions '{letters}' for device {}", device.source);
        ApiError::invalid("", reason).hint("use a combination of r (read), w (write) and m (mknod)")
    })?;
    let missing = |reason: &str| {
        ApiError::invalid("", format!("device {} {reason}", device.source))
            .hint("attach it to the node, or constrain the service to nodes that have it")
    };
    let found = fs::metadata(source).map_err(|error| missing(&format!("cannot be used: {error}")))?;
    let mut all = Vec::new();
    if found.is_dir() {
        collect(source, Path::new(&device.target), &mut all);
    } else {
        all.extend(node(Path::new(&device.target), &found));
    }
    if all.is_empty() {
        return Err(missing("is not a device or a directory of devices"));
    }
    for node in all {
        rules.push(rule(&node, access));
        nodes.retain(|other| other.path != node.path);
        nodes.push(node);
    }
    Ok(())
}

fn rule(node: &DevicePlan, access: Access) -> DeviceRule {
    DeviceRule {
        kind: match node.kind {
            DeviceKindPlan::Block => DeviceKind::Block,
            DeviceKindPlan::Character | DeviceKindPlan::Fifo => DeviceKind::Character,
        },
        major: Some(node.major),
        minor: Some(node.minor),
        access,
    }
}

/// Directories with their own file systems, and entries that are created separately.
const NOT_COPIED: &[&str] = &[
    "/dev/pts",
    "/dev/shm",
    "/dev/mqueue",
    "/dev/fd",
    "/dev/console",
    "/dev/ptmx",
];

/// Returns all device nodes of the host.
fn host_devices() -> Vec<DevicePlan> {
    let mut found = Vec::new();
    collect(Path::new("/dev"), Path::new("/dev"), &mut found);
    found
}

/// Collects the device nodes below a directory. Symlinks below it are not followed.
fn collect(directory: &Path, target: &Path, found: &mut Vec<DevicePlan>) {
    let mut pending = vec![(directory.to_path_buf(), target.to_path_buf())];
    while let Some((directory, target)) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            let target = target.join(entry.file_name());
            if NOT_COPIED.iter().any(|skipped| path == Path::new(skipped)) {
                continue;
            }
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push((path, target)),
                Ok(metadata) => found.extend(node(&target, &metadata)),
                // The entry was removed concurrently.
                Err(_) => {}
            }
        }
    }
}

fn node(target: &Path, metadata: &Metadata) -> Option<DevicePlan> {
    let kind = metadata.file_type();
    let kind = if kind.is_block_device() {
        DeviceKindPlan::Block
    } else if kind.is_char_device() {
        DeviceKindPlan::Character
    } else {
        return None;
    };
    Some(DevicePlan {
        path: PathBuf::from(target),
        kind,
        major: nix::sys::stat::major(metadata.rdev()) as u32,
        minor: nix::sys::stat::minor(metadata.rdev()) as u32,
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
    })
}
