//! Opens mount points in the container's root, and prevents the image's symlinks from redirecting them to reserved
//! paths.
//!
//! Masked and read-only paths protect the host only if `/proc`, `/sys` and `/dev` are the runtime's own mounts.
//! **Invariant:** a mount ends up on `/`, on `/dev`, or in `/proc` or `/sys` only if its target names that path
//! directly.

use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use gantry_sys::Errno;
use gantry_sys::path::{Kind, Resolve, ensure_in_root, proc_path};

use crate::Failure;
use crate::failure::FailureContext;
use crate::plan::{MountPlan, MountSource};

const CREATE: &str = "create mount point";

/// Opens the target of a mount, creating it if it is missing.
pub(crate) fn for_mount(root: &OwnedFd, plan: &MountPlan, kind: Kind) -> Result<OwnedFd, Failure> {
    let target = plan.target.as_path();
    let (is_system, is_volume) = match &plan.source {
        MountSource::FileSystem { kind, .. } => (kind == "proc" || kind == "sysfs", false),
        MountSource::Bind { copy_up, .. } => (false, *copy_up),
    };
    if is_system || target == Path::new("/dev") {
        let refused = || {
            Failure::with_reason(
                "mount",
                target.display(),
                "it is a symlink in the image; it must be a directory",
            )
        };
        return open_directly(root, target, kind)?.ok_or_else(refused);
    }
    // Images link log files to /dev/stdout and /run/shm to /dev/shm, and users mount over those links.
    open(root, target, kind, |resolved| {
        is_reserved(resolved) || (is_volume && resolved.starts_with("/dev"))
    })
}

/// Opens the target of a secret or config, creating it if it is missing.
pub(crate) fn for_file(root: &OwnedFd, target: &Path) -> Result<OwnedFd, Failure> {
    open(root, target, Kind::File, is_reserved)
}

fn is_reserved(path: &Path) -> bool {
    path == Path::new("/") || path == Path::new("/dev") || path.starts_with("/proc") || path.starts_with("/sys")
}

/// Returns `None` if the path contains a symlink or `..`.
fn open_directly(root: &OwnedFd, target: &Path, kind: Kind) -> Result<Option<OwnedFd>, Failure> {
    if target.components().any(|part| part == Component::ParentDir) {
        return Ok(None);
    }
    match Resolve::NoSymlinks.ensure(root, target, kind, |_| Ok(())) {
        Err(Errno::ELOOP) => Ok(None),
        result => result.map(Some).context(CREATE, target.display()),
    }
}

fn open(root: &OwnedFd, target: &Path, kind: Kind, is_refused: impl Fn(&Path) -> bool) -> Result<OwnedFd, Failure> {
    if let Some(point) = open_directly(root, target, kind)? {
        return Ok(point);
    }
    let object = target.display();
    let point = ensure_in_root(root, target, kind).context(CREATE, &object)?;
    let resolved = path_in_root(root, &point).context("resolve mount point", &object)?;
    if is_refused(&resolved) {
        let reason = format!(
            "it resolves to {}, which is reserved for the runtime; fix the symlink in the image or use another target",
            resolved.display()
        );
        return Err(Failure::with_reason("mount", object, reason));
    }
    Ok(point)
}

/// Returns the absolute path of a descriptor as the container sees it. `/proc` is still the host's.
fn path_in_root(root: &OwnedFd, point: &OwnedFd) -> Result<PathBuf, Errno> {
    let path_of = |fd: &OwnedFd| nix::fcntl::readlink(&proc_path(fd)).map(PathBuf::from);
    let root = path_of(root)?;
    let point = path_of(point)?;
    Ok(Path::new("/").join(point.strip_prefix(root).map_err(|_| Errno::EXDEV)?))
}
