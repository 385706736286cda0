//! Mounts. A mount of type `cgroup` expands to one mount per hierarchy of the host.

use std::path::{Path, PathBuf};

use gantry_cgroup::{Group, Layout};
use gantry_runtime::plan::{IdmapPlan, MountPlan, MountSource, PropagationPlan};
use gantry_runtime::{BindDepth, MountOptions};
use gantry_sys::mount::attribute::READ_ONLY;

use super::namespaces::id_ranges;
use crate::OciError;
use crate::spec::Mount;

/// The container's view of the cgroup hierarchies.
#[derive(Debug)]
pub(super) struct CgroupView<'a> {
    pub(super) layout: &'a Layout,
    /// The container's cgroup, which is bind-mounted if no cgroup namespace makes it appear as the root.
    pub(super) group: Option<&'a Group>,
}

/// Returns whether `/dev` is bind-mounted from the host.
pub(super) fn has_dev_bind(mounts: &[Mount]) -> bool {
    let is_dev = |mount: &&Mount| mount.destination == Path::new("/dev");
    mounts.iter().filter(is_dev).any(|mount| {
        let options = MountOptions::parse(mount.options.iter().map(String::as_str));
        mount.kind.as_deref() == Some("bind") || options.bind.is_some()
    })
}

/// `linux.rootfsPropagation`.
pub(super) fn propagation(name: Option<&str>) -> Result<Option<PropagationPlan>, OciError> {
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let options = MountOptions::parse([name]);
    let is_propagation_only = options.data.is_empty() && options.propagation.is_some();
    if is_propagation_only {
        return Ok(options.propagation);
    }
    let reason =
        format!("invalid value '{name}': expected private, slave, shared or unbindable, optionally prefixed with r");
    Err(OciError::invalid("linux.rootfsPropagation", reason))
}

pub(super) fn plan(mounts: &[Mount], bundle: &Path, cgroups: &CgroupView<'_>) -> Result<Vec<MountPlan>, OciError> {
    let mut plans = Vec::new();
    for (index, mount) in mounts.iter().enumerate() {
        let invalid = |reason: String| OciError::invalid(format!("mounts[{index}]"), reason);
        if mount.kind.as_deref() == Some("cgroup") {
            plans.extend(cgroup(mount, cgroups));
        } else {
            plans.push(plan_mount(mount, bundle).map_err(|error| invalid(error.to_string()))?);
        }
    }
    Ok(plans)
}

/// Returns the absolute destination. The specification allowed relative ones before 1.1, which are relative to the
/// root.
fn target(mount: &Mount) -> PathBuf {
    Path::new("/").join(&mount.destination)
}

/// Why a mount is invalid.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("the remount option is not supported; list the mount once, with its final options")]
    Remount,
    #[error("a bind mount requires a source")]
    NoSource,
    #[error("a mount requires a type or the bind option")]
    NoType,
    #[error("uidMappings and gidMappings must be set together")]
    IncompleteMappings,
}

fn plan_mount(mount: &Mount, bundle: &Path) -> Result<MountPlan, MountError> {
    let mut options = MountOptions::parse(mount.options.iter().map(String::as_str));
    if options.data.iter().any(|(key, _)| key == "remount") {
        return Err(MountError::Remount);
    }
    let kind = mount.kind.clone().unwrap_or_default();
    let bind = options.bind.or((kind == "bind").then_some(BindDepth::Single));
    let source = match bind {
        Some(depth) => {
            let path = mount.source.as_deref().filter(|path| !path.is_empty());
            let path = path.ok_or(MountError::NoSource)?;
            // The remaining options are file system options, which do not apply to a bind mount.
            options.data.clear();
            MountSource::Bind {
                path: bundle.join(path),
                subpath: None,
                namespace: None,
                recursive: depth == BindDepth::Recursive,
                copy_up: false,
            }
        }
        None if kind.is_empty() || kind == "none" => {
            return Err(MountError::NoType);
        }
        None => MountSource::FileSystem {
            source: mount.source.clone().unwrap_or_default(),
            options: std::mem::take(&mut options.data),
            copy_up: options.copy_up,
            kind,
        },
    };
    let idmap = idmap(mount, &options)?;
    Ok(MountPlan {
        target: target(mount),
        source,
        attributes: options.attributes,
        recursive_attributes: options.recursive_attributes,
        propagation: options.propagation,
        idmap,
    })
}

fn idmap(mount: &Mount, options: &MountOptions) -> Result<Option<IdmapPlan>, MountError> {
    let has_mappings = !mount.uid_mappings.is_empty() || !mount.gid_mappings.is_empty();
    if !has_mappings {
        return Ok(options.idmap.clone());
    }
    if mount.uid_mappings.is_empty() || mount.gid_mappings.is_empty() {
        return Err(MountError::IncompleteMappings);
    }
    Ok(Some(IdmapPlan {
        ranges: Some(id_ranges(&mount.uid_mappings, &mount.gid_mappings)),
        recursive: options.idmap.as_ref().is_some_and(|idmap| idmap.recursive),
        is_optional: false,
    }))
}

/// Plans one mount for cgroup v2, or otherwise a tmpfs with one mount per hierarchy. With a cgroup namespace, the
/// cgroup file systems are mounted; without one, only the container's own cgroup is bind-mounted.
fn cgroup(mount: &Mount, view: &CgroupView<'_>) -> Vec<MountPlan> {
    let options = MountOptions::parse(mount.options.iter().map(String::as_str));
    let target = target(mount);
    let is_read_only = options.attributes.set & READ_ONLY != 0;
    let mut plans = gantry_runtime::cgroup_mounts(view.layout, !is_read_only);
    for plan in &mut plans {
        let below = plan
            .target
            .strip_prefix("/sys/fs/cgroup")
            .unwrap_or(Path::new(""))
            .to_path_buf();
        let group_path = view.group.and_then(|group| group_dir(group, view.layout, &below));
        if let Some(path) = group_path {
            plan.source = MountSource::Bind {
                path,
                subpath: None,
                namespace: None,
                recursive: true,
                copy_up: false,
            };
        }
        // Joining an empty path would add a trailing slash.
        plan.target = if below.as_os_str().is_empty() {
            target.clone()
        } else {
            target.join(below)
        };
        plan.propagation = options.propagation;
    }
    plans
}

/// Returns the tmpfs above the v1 hierarchies if it is to be read-only, which is possible only after they are all
/// mounted.
pub(super) fn read_only_cgroups<'a>(mounts: &'a [Mount], layout: &Layout) -> impl Iterator<Item = PathBuf> + use<'a> {
    let is_read_only_cgroup = |mount: &&Mount| {
        let options = MountOptions::parse(mount.options.iter().map(String::as_str));
        mount.kind.as_deref() == Some("cgroup") && options.attributes.set & READ_ONLY != 0
    };
    let is_v1 = !layout.is_v2();
    mounts
        .iter()
        .filter(is_read_only_cgroup)
        .filter(move |_| is_v1)
        .map(target)
}

/// Returns the cgroup's directory in the hierarchy mounted at `below`, or `None` for the tmpfs above the v1
/// hierarchies.
fn group_dir(group: &Group, layout: &Layout, below: &Path) -> Option<PathBuf> {
    if layout.is_v2() {
        return group.procs_files().first()?.parent().map(Path::to_path_buf);
    }
    let mounts = layout.v1_mounts();
    let mount = mounts.keys().find(|mount| mount.file_name() == below.file_name())?;
    Some(mount.join(group.path()))
}
