//! Converts the user's mounts, host files and data files into plan steps.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use gantry_model::ApiError;
use gantry_model::spec::Propagation;
use gantry_shim::plan::{AttributePlan, FilePlan, IdmapPlan, MountPlan, MountSource, PropagationMode, PropagationPlan};
use gantry_sys::mount::attribute::READ_ONLY;

use crate::options::MountOptions;
use crate::{DataFile, HostFile, LaunchError, ResolvedMount, ResolvedMountKind};

pub(crate) const PRIVATE: PropagationPlan = PropagationPlan {
    mode: PropagationMode::Private,
    recursive: true,
};

/// Returns the default mounts that the user does not replace, followed by the user's mounts, outermost first.
pub(crate) fn merge(defaults: Vec<MountPlan>, mut user_mounts: Vec<MountPlan>) -> Vec<MountPlan> {
    user_mounts.sort_by_key(|mount| mount.target.components().count());
    let is_replaced = |default: &MountPlan| user_mounts.iter().any(|mount| replaces(&mount.target, &default.target));
    let mut merged: Vec<MountPlan> = defaults.into_iter().filter(|default| !is_replaced(default)).collect();
    merged.append(&mut user_mounts);
    merged
}

/// As in Docker, mounting over `/dev` or `/sys/fs/cgroup` also drops the default mounts below it, whose mount points
/// would be missing.
fn replaces(own: &Path, default: &Path) -> bool {
    let is_whole = [Path::new("/dev"), Path::new("/sys/fs/cgroup")].contains(&own);
    own == default || (is_whole && default.starts_with(own))
}

pub(crate) fn plan(mount: &ResolvedMount) -> Result<MountPlan, LaunchError> {
    check_target(&mount.target)?;
    let read_only = if mount.read_only { READ_ONLY } else { 0 };
    let mut plan = match &mount.kind {
        ResolvedMountKind::Bind { source, propagation } => {
            require_source(source)?;
            crate::propagation::check(source, *propagation)?;
            bind(source, &mount.target, propagation_mode(*propagation))
        }
        ResolvedMountKind::Volume {
            source,
            subpath,
            copy_up,
        } => {
            require_source(source)?;
            MountPlan {
                source: MountSource::Bind {
                    path: source.clone(),
                    subpath: subpath.clone(),
                    namespace: None,
                    recursive: true,
                    copy_up: *copy_up,
                },
                ..bind(source, &mount.target, PRIVATE)
            }
        }
        ResolvedMountKind::Tmpfs { options } => tmpfs(&mount.target, options.iter().map(String::as_str)),
    };
    // Also applies to submounts of a bind, as in Docker since Engine 25.
    plan.recursive_attributes.set |= read_only;
    // The mount of an image is an overlay, which cannot be mapped. To read it, the permissions of other users usually suffice.
    if let Some(idmap) = &mut plan.idmap {
        idmap.is_optional = mount.read_only;
    }
    Ok(plan)
}

/// Returns whether a mount binds a path below the node's `/dev`, whose devices the user means to share.
pub(crate) fn is_from_dev(mount: &ResolvedMount) -> bool {
    matches!(&mount.kind, ResolvedMountKind::Bind { source, .. } if source.starts_with("/dev"))
}

/// Plans a tmpfs with Docker's defaults: noexec, nodev and nosuid unless overridden. The mode defaults to that of the
/// covered directory.
fn tmpfs<'a>(target: &Path, options: impl Iterator<Item = &'a str>) -> MountPlan {
    let parsed = MountOptions::parse(["nosuid", "nodev", "noexec"].into_iter().chain(options));
    MountPlan {
        target: target.to_path_buf(),
        source: MountSource::FileSystem {
            kind: "tmpfs".to_string(),
            source: String::new(),
            options: parsed.data,
            copy_up: parsed.copy_up,
        },
        attributes: AttributePlan::setting(parsed.attributes.set),
        recursive_attributes: AttributePlan::default(),
        propagation: parsed.propagation,
        idmap: None,
    }
}

/// Plans a bind mount. Files keep their on-disk IDs, even if the container has its own ID range.
pub(crate) fn bind(path: &Path, target: &Path, propagation: PropagationPlan) -> MountPlan {
    MountPlan {
        target: target.to_path_buf(),
        source: MountSource::Bind {
            path: path.to_path_buf(),
            subpath: None,
            namespace: None,
            recursive: true,
            copy_up: false,
        },
        attributes: AttributePlan::default(),
        recursive_attributes: AttributePlan::default(),
        propagation: Some(propagation),
        idmap: Some(IdmapPlan::CONTAINER),
    }
}

fn propagation_mode(propagation: Propagation) -> PropagationPlan {
    let (mode, recursive) = match propagation {
        Propagation::Rprivate => (PropagationMode::Private, true),
        Propagation::Private => (PropagationMode::Private, false),
        Propagation::Rshared => (PropagationMode::Shared, true),
        Propagation::Shared => (PropagationMode::Shared, false),
        Propagation::Rslave => (PropagationMode::Slave, true),
        Propagation::Slave => (PropagationMode::Slave, false),
    };
    PropagationPlan { mode, recursive }
}

fn check_target(target: &Path) -> Result<(), LaunchError> {
    if target.is_absolute() && target.parent().is_some() {
        return Ok(());
    }
    let error = ApiError::invalid("", format!("invalid mount target '{}'", target.display()))
        .hint("use an absolute path other than /");
    Err(LaunchError::Invalid(error))
}

fn require_source(source: &Path) -> Result<(), LaunchError> {
    if source.exists() {
        return Ok(());
    }
    let error = ApiError::invalid("", format!("{} does not exist on this node", source.display()))
        .hint("create it on the node, or constrain the service to nodes that have it");
    Err(LaunchError::Invalid(error))
}

/// Writes the files into `dir` and bind-mounts them. Their paths are stable across restarts, and each start rewrites
/// them.
pub(crate) fn host_files(files: &[HostFile], dir: &Path) -> Result<Vec<MountPlan>, LaunchError> {
    files
        .iter()
        .enumerate()
        .map(|(index, file)| host_file(file, &dir.join(index.to_string())))
        .collect()
}

fn host_file(file: &HostFile, path: &Path) -> Result<MountPlan, LaunchError> {
    check_target(&file.target)?;
    // Set the mode regardless of the umask, because every user in the container must be able to read these files.
    let written =
        fs::write(path, &file.content).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)));
    written.map_err(LaunchError::io("write", path))?;
    Ok(bind(path, &file.target, PRIVATE))
}

pub(crate) fn data_files(files: &[DataFile]) -> Result<Vec<FilePlan>, LaunchError> {
    files.iter().map(data_file).collect()
}

fn data_file(file: &DataFile) -> Result<FilePlan, LaunchError> {
    check_target(&file.target)?;
    Ok(FilePlan {
        target: file.target.clone(),
        uid: file.uid,
        gid: file.gid,
        mode: file.mode & 0o7777,
        content_hex: hex(&file.content),
    })
}

fn hex(bytes: &[u8]) -> String {
    let digits = |byte: &u8| [byte >> 4, byte & 15].map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]));
    bytes.iter().flat_map(digits).collect()
}
