//! Creates the device nodes and standard symlinks in `/dev`.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use gantry_sys::path::{Kind, Resolve, ensure_in_root};
use gantry_sys::tree::file_type;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{Mode, SFlag, fstat, makedev, mknodat};
use nix::unistd::{Gid, Uid, fchownat, symlinkat};

use crate::Failure;
use crate::failure::FailureContext;
use crate::namespaces::UserNamespace;
use crate::plan::{DeviceKindPlan, DevicePlan, LaunchPlan};

/// Link and target, as in Docker.
const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// Whether the descriptor refers to the null device, character device 1:3.
pub(crate) fn is_null(fd: impl AsFd) -> bool {
    fstat(fd).is_ok_and(|status| file_type(&status) == SFlag::S_IFCHR && status.st_rdev == makedev(1, 3))
}

/// Returns an `O_PATH` descriptor of the container's `/dev/null`, verified to be the null device.
pub(crate) fn null(root: &OwnedFd) -> Result<OwnedFd, Failure> {
    open_null(root, OFlag::O_PATH)
}

/// Opens the container's `/dev/null`, and fails if an image, a mount or the container put anything else there.
pub(crate) fn open_null(root: &OwnedFd, flags: OFlag) -> Result<OwnedFd, Failure> {
    let path = "/dev/null";
    let null = Resolve::InRoot
        .open(root, Path::new(path), flags)
        .context("open", path)?;
    if is_null(&null) {
        return Ok(null);
    }
    let reason = "it is not the null device (character device 1:3); remove the mount or device that replaces it";
    Err(Failure::with_reason("open", path, reason))
}

pub(crate) fn create_all(root: &OwnedFd, plan: &LaunchPlan, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    for device in &plan.devices {
        create(root, device, userns)?;
    }
    if !plan.device_links {
        return Ok(());
    }
    let dir = ensure_in_root(root, Path::new("/dev"), Kind::Directory).context("open", "/dev")?;
    for (link, target) in LINKS {
        match symlinkat(target, &dir, link) {
            Ok(()) | Err(Errno::EEXIST) => {}
            result => result.context("link", format!("/dev/{link}"))?,
        }
    }
    Ok(())
}

fn create(root: &OwnedFd, plan: &DevicePlan, userns: Option<&UserNamespace>) -> Result<(), Failure> {
    let object = plan.path.display();
    let (Some(parent), Some(name)) = (plan.path.parent(), plan.path.file_name()) else {
        return Err(Failure::with_reason("create device", object, "not a file path"));
    };
    let dir = ensure_in_root(root, parent, Kind::Directory).context("create directory for device", &object)?;
    let number = makedev(u64::from(plan.major), u64::from(plan.minor));
    let (kind, number) = match plan.kind {
        DeviceKindPlan::Block => (SFlag::S_IFBLK, number),
        DeviceKindPlan::Character => (SFlag::S_IFCHR, number),
        DeviceKindPlan::Fifo => (SFlag::S_IFIFO, 0),
    };
    match mknodat(&dir, name, kind, Mode::from_bits_truncate(plan.mode), number) {
        Ok(()) => {}
        Err(Errno::EEXIST) => return Ok(()),
        result => result.context("create device", &object)?,
    }
    // An owner that is unmapped in the container stays unmapped.
    let owner = |userns: &UserNamespace| {
        let uid = userns.ranges.uid_outside(plan.uid);
        let gid = userns.ranges.gid_outside(plan.gid);
        (uid.unwrap_or(plan.uid), gid.unwrap_or(plan.gid))
    };
    let (uid, gid) = userns.map_or((plan.uid, plan.gid), owner);
    let uid = Uid::from_raw(uid);
    let gid = Gid::from_raw(gid);
    fchownat(&dir, name, Some(uid), Some(gid), AtFlags::AT_SYMLINK_NOFOLLOW).context("change owner of device", object)
}
