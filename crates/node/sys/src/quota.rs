//! Project quotas of XFS and ext4: the project of an inode (`ioctl_xfs_fsgetxattr(2)`) and the limit of a project (`quotactl(2)`).

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::sys::stat::{SFlag, fstat, major, minor};

use crate::tree::file_type;
use crate::{Errno, Result};

/// The project of inodes that were never assigned to one.
pub const PROJECT_NONE: u32 = 0;

const FS_IOC_FSGETXATTR: libc::Ioctl = nix::request_code_read!(b'X', 31, size_of::<Attributes>());
const FS_IOC_FSSETXATTR: libc::Ioctl = nix::request_code_write!(b'X', 32, size_of::<Attributes>());
const FS_XFLAG_PROJINHERIT: u32 = 0x200;
const PRJQUOTA: u32 = 2;
const Q_GETQUOTA: u32 = 0x80_0007;
const Q_SETQUOTA: u32 = 0x80_0008;
const Q_XGETQSTAT: u32 = 0x5805;
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;
const QIF_BLIMITS: u32 = 1;
/// The unit of the block limits in `struct if_dqblk`.
const BLOCK_BYTES: u64 = 1024;

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default, Clone, Copy, PartialEq, Eq)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    rest: [u32; 3],
}

fn attributes(file: BorrowedFd<'_>) -> Result<Attributes> {
    let mut attributes = Attributes::default();
    // SAFETY: the argument is a pointer to a `struct fsxattr` that outlives the call.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FSGETXATTR, &raw mut attributes) })?;
    Ok(attributes)
}

/// Returns the project of an open directory or regular file.
///
/// # Errors
/// `ENOTTY` or `EOPNOTSUPP` if the file system has no projects.
pub fn project(file: impl AsFd) -> Result<u32> {
    attributes(file.as_fd()).map(|attributes| attributes.project)
}

/// Assigns an open directory or regular file to a project. New entries of a directory inherit it, unless it is [`PROJECT_NONE`].
///
/// # Errors
/// `ENOTTY` or `EOPNOTSUPP` if the file system has no projects, `EDQUOT` if the file does not fit, `EPERM` if it is immutable.
pub fn set_project(file: impl AsFd, project: u32) -> Result<()> {
    let file = file.as_fd();
    let old = attributes(file)?;
    let mut new = Attributes { project, ..old };
    new.flags &= !FS_XFLAG_PROJINHERIT;
    if project != PROJECT_NONE && file_type(&fstat(file)?) == SFlag::S_IFDIR {
        new.flags |= FS_XFLAG_PROJINHERIT;
    }
    if new == old {
        return Ok(());
    }
    // SAFETY: the argument is a pointer to a `struct fsxattr` that outlives the call.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FSSETXATTR, &raw const new) }).map(drop)
}

/// The usage and the hard limit of a project.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// Allocated space.
    pub used_bytes: u64,
    /// The inodes that belong to the project.
    pub inodes: u64,
    /// 0 if there is no limit.
    pub limit_bytes: u64,
}

/// Returns whether the file system of `file` enforces project limits, as opposed to only counting or having no quotas.
#[must_use]
pub fn is_enforced(file: impl AsFd) -> bool {
    // `struct fs_quota_stat` has 80 bytes. Its flags are the second 16-bit word.
    let mut status = [0_u16; 64];
    // SAFETY: the buffer is larger than the structure that this command writes.
    let result = unsafe { control(file.as_fd(), Q_XGETQSTAT, 0, status.as_mut_ptr().cast()) };
    result.is_ok() && status[1] & FS_QUOTA_PDQ_ENFD != 0
}

/// Returns the quota of a project on the file system of `file`.
///
/// # Errors
/// `ESRCH` or `ENOSYS` if project quotas are off, `EPERM` without CAP_SYS_ADMIN.
pub fn quota(file: impl AsFd, project: u32) -> Result<Quota> {
    // SAFETY: all-zero is a valid `dqblk`.
    let mut record: libc::dqblk = unsafe { std::mem::zeroed() };
    // SAFETY: this command writes one `dqblk`.
    match unsafe { control(file.as_fd(), Q_GETQUOTA, project, (&raw mut record).cast()) } {
        // XFS has no record of an unused project.
        Err(Errno::ENOENT) => Ok(Quota::default()),
        result => result.map(|()| Quota {
            used_bytes: record.dqb_curspace,
            inodes: record.dqb_curinodes,
            limit_bytes: record.dqb_bhardlimit.saturating_mul(BLOCK_BYTES),
        }),
    }
}

/// Sets the hard limit of a project on the file system of `file`, rounded up to KiB. 0 removes it.
///
/// # Errors
/// Those of [`quota`], and `ERANGE` if the file system cannot store the limit.
pub fn set_limit(file: impl AsFd, project: u32, limit_bytes: u64) -> Result<()> {
    // SAFETY: all-zero is a valid `dqblk`.
    let mut record: libc::dqblk = unsafe { std::mem::zeroed() };
    record.dqb_bhardlimit = limit_bytes.div_ceil(BLOCK_BYTES);
    record.dqb_valid = QIF_BLIMITS;
    // SAFETY: this command reads one `dqblk`.
    unsafe { control(file.as_fd(), Q_SETQUOTA, project, (&raw mut record).cast()) }
}

/// Calls `quotactl_fd(2)`, or `quotactl(2)` with the block device before Linux 5.14.
///
/// # Safety
/// `data` must point to the structure that `command` reads or writes.
unsafe fn control(file: BorrowedFd<'_>, command: u32, project: u32, data: *mut libc::c_void) -> Result<()> {
    let command = (command << 8) | PRJQUOTA;
    // SAFETY: the caller guarantees that `data` fits the command.
    let result = unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, project, data) };
    if Errno::result(result) != Err(Errno::ENOSYS) {
        return Errno::result(result).map(drop);
    }
    let device = block_device(fstat(file)?.st_dev).ok_or(Errno::ENOSYS)?;
    // SAFETY: likewise, and `device` is a C string that outlives the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_quotactl, command, device.as_ptr(), project, data) }).map(drop)
}

fn block_device(device: libc::dev_t) -> Option<CString> {
    let event = std::fs::read_to_string(format!("/sys/dev/block/{}:{}/uevent", major(device), minor(device))).ok()?;
    let name = event.lines().find_map(|line| line.strip_prefix("DEVNAME="))?;
    CString::new(format!("/dev/{name}")).ok()
}
