//! The container's bind mounts and file systems, attached by descriptor to targets resolved inside the root.

use std::os::fd::OwnedFd;
use std::path::Path;

use gantry_sys::Errno;
use gantry_sys::mount::{FsContext, MountChange, Propagation, attach, change, clone_tree, map_ids};
use gantry_sys::path::{Kind, kind_of, open_in_root, open_subpath};
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, fchmod, fstat};

use crate::failure::FailureContext;
use crate::namespaces::{self, UserNamespace};
use crate::plan::{AttributePlan, IdmapPlan, MountPlan, MountSource, PropagationMode, PropagationPlan};
use crate::{Failure, copy_up, mount_point};

/// `MOUNT_ATTR_RDONLY`
const READ_ONLY: u64 = 1;

/// Converts a propagation mode for `mount_setattr(2)`.
pub(crate) const fn propagation_of(plan: PropagationMode) -> Propagation {
    match plan {
        PropagationMode::Private => Propagation::Private,
        PropagationMode::Slave => Propagation::Slave,
        PropagationMode::Shared => Propagation::Shared,
        PropagationMode::Unbindable => Propagation::Unbindable,
    }
}

/// Returns a detached clone of each bind source in plan order, and `None` for each new file system. Must run before
/// propagation with the host is stopped, because a later clone could no longer be shared.
pub(crate) fn clone_sources(
    plans: &[MountPlan],
    userns: Option<&UserNamespace>,
) -> Result<Vec<Option<OwnedFd>>, Failure> {
    plans.iter().map(|plan| clone_source(plan, userns)).collect()
}

fn clone_source(plan: &MountPlan, userns: Option<&UserNamespace>) -> Result<Option<OwnedFd>, Failure> {
    let MountSource::Bind {
        path,
        subpath,
        namespace,
        recursive,
        ..
    } = &plan.source
    else {
        return Ok(None);
    };
    let object = || format!("{} on {}", path.display(), plan.target.display());
    let copy = match (namespace, subpath) {
        (Some(namespace), _) => clone_from_namespace(namespace, path, *recursive)?,
        (None, Some(subpath)) => clone_subpath(path, subpath, *recursive)?,
        (None, None) => clone_tree(AT_FDCWD, path.as_path(), *recursive).context("mount", object())?,
    };
    let writable = writable_for_copy_up(plan);
    adjust(&copy, &writable, writable.attributes, userns, &object())?;
    Ok(Some(copy))
}

/// Resolves the subpath once and clones what the descriptor refers to, so that a container cannot swap it in between.
fn clone_subpath(volume: &Path, subpath: &Path, recursive: bool) -> Result<OwnedFd, Failure> {
    let action = "mount volume subpath";
    let target_path = subpath.display();
    match open_subpath(volume, subpath) {
        Err(Errno::EXDEV) => Err(Failure::with_reason(action, target_path, "it escapes its volume")),
        result => result
            .and_then(|source| clone_tree(&source, "", recursive))
            .context(action, target_path),
    }
}

/// Clones a mount from another mount namespace. The kernel only clones mounts in the caller's namespace, so this
/// process temporarily switches to it.
fn clone_from_namespace(namespace: &Path, path: &Path, recursive: bool) -> Result<OwnedFd, Failure> {
    let object = || format!("{} of {}", path.display(), namespace.display());
    let own = namespaces::open_namespace(Path::new("/proc/self/ns/mnt"))?;
    let other = namespaces::open_namespace(namespace)?;
    setns(&other, CloneFlags::CLONE_NEWNS).context("enter mount namespace for", object())?;
    let copy = clone_tree(AT_FDCWD, path, recursive);
    setns(&own, CloneFlags::CLONE_NEWNS).context("return from mount namespace for", object())?;
    copy.context("mount", object())
}

/// Sets the ID mapping, propagation and attributes of a detached mount.
fn adjust(
    mount: &OwnedFd,
    plan: &MountPlan,
    attributes: AttributePlan,
    userns: Option<&UserNamespace>,
    object: &str,
) -> Result<(), Failure> {
    if let Some(idmap) = &plan.idmap {
        apply_idmap(mount, idmap, userns, object)?;
    }
    if let Some(PropagationPlan { mode, recursive }) = plan.propagation {
        let mode = MountChange {
            propagation: Some(propagation_of(mode)),
            recursive,
            ..MountChange::default()
        };
        change(mount, mode).context("set propagation of", object)?;
    }
    for (attributes, recursive) in [(plan.recursive_attributes, true), (attributes, false)] {
        let AttributePlan { set, clear } = attributes;
        if set | clear != 0 {
            let attribute_change = MountChange {
                set,
                clear,
                recursive,
                ..MountChange::default()
            };
            change(mount, attribute_change).context("set attributes of", object)?;
        }
    }
    Ok(())
}

/// Applies an ID mapping to a mount, using the container's user namespace or one created for the plan's ranges.
pub(crate) fn apply_idmap(
    mount: &OwnedFd,
    idmap: &IdmapPlan,
    userns: Option<&UserNamespace>,
    object: &str,
) -> Result<(), Failure> {
    let result = match (&idmap.ranges, userns) {
        (Some(ranges), _) => map_ids(mount, namespaces::mapping(ranges)?, idmap.recursive),
        (None, Some(userns)) => map_ids(mount, &userns.namespace, idmap.recursive),
        (None, None) => return Ok(()),
    };
    match result {
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) if idmap.is_optional => Ok(()),
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => Err(Failure {
            reason:
                "its file system does not support ID-mapped mounts (such as overlayfs and some network file systems)"
                    .to_string(),
            ..Failure::new("map IDs of", object, Errno::EINVAL)
        }),
        result => result.context("map IDs of", object),
    }
}

/// Attaches all mounts in order.
pub(crate) fn attach_all(
    root: &OwnedFd,
    plans: &[MountPlan],
    sources: Vec<Option<OwnedFd>>,
    userns: Option<&UserNamespace>,
) -> Result<(), Failure> {
    for (plan, source) in plans.iter().zip(sources) {
        attach_one(root, plan, source, userns)?;
    }
    Ok(())
}

fn attach_one(
    root: &OwnedFd,
    plan: &MountPlan,
    source: Option<OwnedFd>,
    userns: Option<&UserNamespace>,
) -> Result<(), Failure> {
    let target_path = plan.target.display();
    let (mount, kind, copies_up) = match (&plan.source, source) {
        (MountSource::FileSystem { copy_up, .. }, _) => (create_file_system(plan, userns)?, Kind::Directory, *copy_up),
        (MountSource::Bind { copy_up, .. }, Some(copy)) => {
            let kind = kind_of(&copy).context("stat source of", &target_path)?;
            (copy, kind, *copy_up)
        }
        (MountSource::Bind { path, .. }, None) => {
            return Err(Failure::with_reason("mount", path.display(), "was not cloned"));
        }
    };
    let covered_mode = covered_mode(root, plan);
    let is_in_image = copies_up && open_in_root(root, &plan.target, OFlag::O_PATH, Mode::empty()).is_ok();
    let target = mount_point::for_mount(root, plan, kind)?;
    if let Some(mode) = covered_mode {
        let dir = openat(
            &mount,
            ".",
            OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
            Mode::empty(),
        );
        dir.and_then(|dir| fchmod(&dir, mode))
            .context("set mode of", &target_path)?;
    }
    if is_in_image {
        copy_up::populate(&mount, root, &plan.target)?;
    }
    if copies_up {
        apply_read_only(&mount, plan).context("make read-only", &target_path)?;
    }
    attach(&mount, &target).context("mount", target_path)
}

/// Returns the plan without the read-only flag if the mount is to be populated from the image. The flag is set
/// afterwards.
fn writable_for_copy_up(plan: &MountPlan) -> MountPlan {
    let (MountSource::Bind { copy_up, .. } | MountSource::FileSystem { copy_up, .. }) = &plan.source;
    let mut plan = plan.clone();
    if *copy_up {
        plan.attributes.set &= !READ_ONLY;
        plan.recursive_attributes.set &= !READ_ONLY;
    }
    plan
}

fn apply_read_only(mount: &OwnedFd, plan: &MountPlan) -> Result<(), Errno> {
    for (attributes, recursive) in [(plan.attributes, false), (plan.recursive_attributes, true)] {
        if attributes.set & READ_ONLY != 0 {
            let set = READ_ONLY;
            change(
                mount,
                MountChange {
                    set,
                    recursive,
                    ..MountChange::default()
                },
            )?;
        }
    }
    Ok(())
}

/// Returns the mode of the directory that a tmpfs covers, unless the options set one. The tmpfs inherits that mode, as
/// in runc.
fn covered_mode(root: &OwnedFd, plan: &MountPlan) -> Option<Mode> {
    let MountSource::FileSystem { kind, options, .. } = &plan.source else {
        return None;
    };
    if kind != "tmpfs" || options.iter().any(|(key, _)| key == "mode") {
        return None;
    }
    let covered = open_in_root(root, &plan.target, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty()).ok()?;
    let status = fstat(&covered).ok()?;
    Some(Mode::from_bits_truncate(status.st_mode & 0o7777))
}

fn create_file_system(plan: &MountPlan, userns: Option<&UserNamespace>) -> Result<OwnedFd, Failure> {
    let plan = &writable_for_copy_up(plan);
    let MountSource::FileSystem {
        kind, source, options, ..
    } = &plan.source
    else {
        return Err(Failure::with_reason(
            "mount",
            plan.target.display(),
            "is not a file system",
        ));
    };
    let object = || format!("{kind} on {}", plan.target.display());
    let context = FsContext::open(kind).context("mount", object())?;
    let source = if source.is_empty() { kind } else { source };
    context.set("source", source).context("mount", object())?;
    for (key, value) in options {
        let set = match value {
            Some(value) => context.set(key, &host_owner_option(key, value, userns)?),
            None => context.set_flag(key),
        };
        set.context("mount", format!("{} with option {key}", object()))?;
    }
    let mount = context.mount(plan.attributes.set).context("mount", object())?;
    let rest = AttributePlan {
        set: 0,
        ..plan.attributes
    };
    adjust(&mount, plan, rest, userns, &object())?;
    Ok(mount)
}

/// Maps `uid` and `gid` options to host IDs, because the file system is created outside the container's user namespace.
fn host_owner_option(key: &str, value: &str, userns: Option<&UserNamespace>) -> Result<String, Failure> {
    let (Some(userns), Ok(id)) = (userns, value.parse::<u32>()) else {
        return Ok(value.to_string());
    };
    match key {
        "uid" => userns.uid(id).map(|id| id.to_string()),
        "gid" => userns.gid(id).map(|id| id.to_string()),
        _ => Ok(value.to_string()),
    }
}
