//! Opens a container's root as a descriptor, on a dedicated thread.

use std::os::fd::OwnedFd;
use std::path::Path;

use gantry_shim::plan::IdRanges;
use gantry_sys::Errno;
use gantry_sys::mount::{FsContext, MountChange, attach, attribute, change, clone_tree, mount_overlay};
use gantry_sys::path::{Kind, ensure_in_root, kind_of, open_in_root, open_subpath};
use nix::fcntl::{AT_FDCWD, OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;
use nix::sys::statfs::{PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs};

use super::CopyError;
use crate::handle::require_record;
use crate::prepare::{BindRecord, ROOT_FILE, RootRecord};
use crate::{Handle, HandleError, State};

/// Where a container has procfs and sysfs. Without host access, it can neither move those nor mount others.
const KERNEL_MOUNTS: [&str; 2] = ["/proc", "/sys"];

/// A container's root and the ID mapping of its files.
pub(super) struct RootView {
    pub(super) root: OwnedFd,
    /// The mapping between container and host IDs, or `None` if they are identical.
    pub(super) ranges: Option<IdRanges>,
}

impl RootView {
    /// Maps a file's host IDs to container IDs. Unmapped IDs become the overflow ID.
    pub(super) fn to_container_ids(&self, uid: u32, gid: u32) -> (u32, u32) {
        /// `overflowuid` and `overflowgid`.
        const OVERFLOW_ID: u32 = 65_534;
        match &self.ranges {
            Some(ranges) => (
                ranges.uid_inside(uid).unwrap_or(OVERFLOW_ID),
                ranges.gid_inside(gid).unwrap_or(OVERFLOW_ID),
            ),
            None => (uid, gid),
        }
    }

    /// Maps container IDs to host IDs. Returns `None` if they are unmapped.
    pub(super) fn to_host_ids(&self, uid: u32, gid: u32) -> Option<(u32, u32)> {
        match &self.ranges {
            Some(ranges) => Some((ranges.uid_outside(uid)?, ranges.gid_outside(gid)?)),
            None => Some((uid, gid)),
        }
    }
}

impl Handle {
    /// Runs `operation` on the root, including its mounts.
    pub(super) fn in_root<T: Send>(
        &self,
        operation: impl FnOnce(RootView) -> Result<T, CopyError> + Send,
    ) -> Result<T, CopyError> {
        self.with_view(open_running, |record| assemble(record, true), operation)
    }

    /// Runs `operation` on the root without its mounts.
    pub(super) fn in_bare_root<T: Send>(
        &self,
        operation: impl FnOnce(RootView) -> Result<T, CopyError> + Send,
    ) -> Result<T, CopyError> {
        self.with_view(open_running_bare, |record| assemble(record, false), operation)
    }

    pub(super) fn init_pid(&self) -> Result<Option<u32>, HandleError> {
        match self.state() {
            Ok(State::Created { pid } | State::Running { pid, .. }) => Ok(Some(pid)),
            // Prepared, but never started.
            Ok(State::Exited(_)) | Err(HandleError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Uses a dedicated thread, because the mount namespace is per thread.
    fn with_view<T: Send>(
        &self,
        open_running: fn(u32, &RootRecord) -> Result<RootView, CopyError>,
        assemble: fn(&RootRecord) -> Result<RootView, CopyError>,
        operation: impl FnOnce(RootView) -> Result<T, CopyError> + Send,
    ) -> Result<T, CopyError> {
        let record: RootRecord = require_record(&self.bundle, ROOT_FILE)?;
        let pid = self.init_pid()?;
        let result = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let view = match pid {
                    Some(pid) => open_running(pid, &record)?,
                    None => detach(assemble(&record)?)?,
                };
                // Otherwise the PID may have been reused, and this may be the root of the host or of another container.
                if pid.is_some() && self.init_pid()? != pid {
                    return Err(CopyError::from_errno("open", Path::new("/"), Errno::ESRCH));
                }
                operation(view)
            });
            thread.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn open_dir(path: &Path) -> Result<OwnedFd, CopyError> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    open(path, flags, Mode::empty()).map_err(|errno| CopyError::from_errno("open", path, errno))
}

/// Opens a copy of a running container's mounts, without the kernel's file systems. A helper has capabilities of the node, with which it
/// could read what those hide from a user namespace, and change the owners and modes that all containers see in `/proc`.
fn open_running(pid: u32, record: &RootRecord) -> Result<RootView, CopyError> {
    let root = in_mount_namespace(pid, || {
        unshare_mounts(Path::new("/"))?;
        for target in KERNEL_MOUNTS.map(Path::new) {
            let Ok(point) = open_dir(target) else { continue };
            if fstatfs(&point).is_ok_and(|found| [PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&found.filesystem_type())) {
                cover(&point, target)?;
            }
        }
        clone_root(true)
    })?;
    Ok(RootView {
        root,
        ranges: record.ranges.clone(),
    })
}

/// Returns a copy of an assembled root from which `..` does not lead to the node's files.
fn detach(view: RootView) -> Result<RootView, CopyError> {
    let root = clone_tree(&view.root, "", true);
    Ok(RootView {
        root: root.map_err(|errno| CopyError::from_errno("clone the mount of", Path::new("/"), errno))?,
        ranges: view.ranges,
    })
}

/// Opens the root of a running container without its mounts.
fn open_running_bare(pid: u32, record: &RootRecord) -> Result<RootView, CopyError> {
    Ok(RootView {
        root: in_mount_namespace(pid, || clone_root(false))?,
        ranges: record.ranges.clone(),
    })
}

fn clone_root(recursive: bool) -> Result<OwnedFd, CopyError> {
    let root = Path::new("/");
    clone_tree(AT_FDCWD, root, recursive).map_err(|errno| CopyError::from_errno("clone the mount of", root, errno))
}

/// Runs `operation` in the mount namespace of a process. After an error the thread is still there, and must end.
fn in_mount_namespace(pid: u32, operation: impl FnOnce() -> Result<OwnedFd, CopyError>) -> Result<OwnedFd, CopyError> {
    let path = format!("/proc/{pid}/ns/mnt");
    let failed = |operation| move |errno| CopyError::from_errno(operation, Path::new("/"), errno);
    let open_namespace = |path: &str| open(path, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty());
    let namespace = open_namespace(&path).map_err(failed("open the mount namespace of"))?;
    let own = open_namespace("/proc/thread-self/ns/mnt").map_err(failed("open the mount namespace of"))?;
    // A thread can switch mount namespaces only if it does not share its root with other threads.
    unshare(CloneFlags::CLONE_FS)
        .and_then(|()| setns(&namespace, CloneFlags::CLONE_NEWNS))
        .map_err(failed("enter the mount namespace of"))?;
    let root = operation()?;
    // Files are opened through /proc, which must be the host's.
    setns(&own, CloneFlags::CLONE_NEWNS).map_err(failed("leave the mount namespace of"))?;
    Ok(root)
}

/// Gives this thread a copy of its mount namespace that propagates nothing. `object` is for messages.
fn unshare_mounts(object: &Path) -> Result<(), CopyError> {
    let failed = |operation| move |errno| CopyError::from_errno(operation, object, errno);
    unshare(CloneFlags::CLONE_NEWNS).map_err(failed("create a mount namespace for"))?;
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, private, None::<&str>).map_err(failed("stop propagation for"))
}

/// Mounts the layers of a container's image read-only, in a namespace private to this thread.
fn assemble_image(record: &RootRecord) -> Result<RootView, CopyError> {
    let point = record.mount_point.as_path();
    unshare_mounts(point)?;
    let mut lower = open_layers(record)?;
    // Overlayfs does not accept a single layer, so an empty one is the lowest.
    if lower.len() == 1 {
        cover(&open_dir(point)?, point)?;
        lower.push(open_dir(point)?);
    }
    let mounted = mount_overlay(point, &lower, None, MsFlags::MS_RDONLY);
    mounted.map_err(|errno| CopyError::from_errno("mount the image at", point, errno))?;
    Ok(RootView {
        root: open_dir(point)?,
        ranges: None,
    })
}

/// Opens the files of a container's image, without the container's changes.
pub(super) fn open_image(record: &RootRecord) -> Result<OwnedFd, CopyError> {
    let opened = std::thread::scope(|scope| scope.spawn(|| detach(assemble_image(record)?)).join());
    Ok(opened.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?.root)
}

fn open_layers(record: &RootRecord) -> Result<Vec<OwnedFd>, CopyError> {
    record.lower.iter().map(|layer| open_dir(layer)).collect()
}

/// Mounts the container's layers, and optionally its bind mounts, in a namespace private to this thread.
fn assemble(record: &RootRecord, with_mounts: bool) -> Result<RootView, CopyError> {
    let point = record.mount_point.as_path();
    let failed = |operation| move |errno| CopyError::from_errno(operation, point, errno);
    unshare_mounts(point)?;
    let lower = open_layers(record)?;
    let upper = open_dir(&record.writable.join("upper"))?;
    let work = open_dir(&record.writable.join("work"))?;
    mount_overlay(point, &lower, Some([&upper, &work]), MsFlags::empty()).map_err(failed("mount the root at"))?;
    let root = open_dir(point)?;
    if !with_mounts {
        return Ok(RootView { root, ranges: None });
    }
    for mount in &record.binds {
        bind(&root, mount, record.unpopulated.contains(&mount.target))?;
    }
    mask_tmpfs_targets(&root, record)?;
    if record.is_read_only {
        let read_only = MountChange {
            set: attribute::READ_ONLY,
            ..MountChange::default()
        };
        change(&root, read_only).map_err(failed("restrict the root at"))?;
    }
    // Files on disk have container IDs.
    Ok(RootView { root, ranges: None })
}

/// Mounts a bind or volume, unless its source no longer exists. A file that is copied into an empty volume would keep the first start
/// from populating it, so `populates` does that first.
fn bind(root: &OwnedFd, record: &BindRecord, populates: bool) -> Result<(), CopyError> {
    let target = &record.target;
    let failed = |errno| match errno {
        Errno::EXDEV => CopyError::Subpath { target: target.clone() },
        errno => CopyError::from_errno("mount", target, errno),
    };
    let cloned = match &record.subpath {
        Some(subpath) => open_subpath(&record.source, subpath).and_then(|source| clone_tree(&source, "", true)),
        None => clone_tree(AT_FDCWD, record.source.as_path(), true),
    };
    let copy = match cloned {
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(()),
        result => result.map_err(failed)?,
    };
    let kind = kind_of(&copy).map_err(failed)?;
    if populates && kind == Kind::Directory {
        let populated = gantry_shim::populate(&copy, root, target);
        populated.map_err(|failure| CopyError::Handle(HandleError::Failed(failure)))?;
    }
    if record.is_read_only {
        let read_only = MountChange {
            set: attribute::READ_ONLY,
            recursive: true,
            ..MountChange::default()
        };
        change(&copy, read_only).map_err(failed)?;
    }
    attach(&copy, ensure_in_root(root, target, kind).map_err(failed)?).map_err(failed)
}

/// Covers tmpfs targets with read-only mounts. Their contents are gone, and the container would never see files written
/// there.
fn mask_tmpfs_targets(root: &OwnedFd, record: &RootRecord) -> Result<(), CopyError> {
    for target in &record.tmpfs_targets {
        let is_covered = |other: &&std::path::PathBuf| *other != target && target.starts_with(other);
        let opened = open_in_root(root, target, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty());
        let (Ok(mount_point), false) = (opened, record.tmpfs_targets.iter().any(|other| is_covered(&other))) else {
            continue;
        };
        cover(&mount_point, target)?;
    }
    Ok(())
}

/// Mounts an empty read-only file system on `point`, whose path is `target`.
fn cover(point: &OwnedFd, target: &Path) -> Result<(), CopyError> {
    let empty = FsContext::open("tmpfs").and_then(|context| context.mount(attribute::READ_ONLY));
    let covered = empty.and_then(|empty| attach(&empty, point));
    covered.map_err(|errno| CopyError::from_errno("mask", target, errno))
}
